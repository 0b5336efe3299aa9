//! The operations that need the authority's key: creating a network, and adding and revoking
//! members.

use std::net::{IpAddr, SocketAddr};

use kad_core::{Keypair, NodeId};
use kad_dht::cluster::RecoverError;
use kad_dht::diagnostics::ApplicationProblem;
use kad_dht::identity::{self, KeyFileError};
use kad_dht::{NodeAddress, NodeError, Peer};
use kad_net::WireAddress as _;
use kad_net::wire::Scope;

use super::entries::{Entries, certificate_entry};
use super::join_file::JoinFile;
use super::membership::{MAX_MEMBERS, MemberName, Membership, Revocation};
use super::reference::{NameOrId, ResolveError};
use super::{Members, upkeep};
use crate::members::shared_set::entry::revocation_entry;

/// The addresses in a join file. The first member that answers supplies the other members.
const MAX_BOOTSTRAP: usize = 16;

/// The options of [`Members::add`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MemberOptions {
    /// Whether the member holds replicas for others. Default true.
    pub stores: bool,
    /// The address at which the other members dial the member while it is absent. Default none: the
    /// member dials them.
    pub address: Option<Peer>,
    /// Whether the member may take over the pins and names of a revoked member with its name.
    /// Default false.
    pub inherits: bool,
}

impl Default for MemberOptions {
    fn default() -> Self {
        Self {
            stores: true,
            address: None,
            inherits: false,
        }
    }
}

impl MemberOptions {
    /// Sets `stores`.
    #[must_use]
    pub fn stores(self, stores: bool) -> Self {
        Self { stores, ..self }
    }

    /// Sets `inherits`.
    #[must_use]
    pub fn inherits(self, inherits: bool) -> Self {
        Self { inherits, ..self }
    }

    /// Sets `address`.
    #[must_use]
    pub fn address(self, address: impl Into<Option<Peer>>) -> Self {
        Self {
            address: address.into(),
            ..self
        }
    }
}

/// The result of [`Members::revoke`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revoked {
    /// The revoked node.
    pub id: NodeId,
    /// The other storing members that have acknowledged the revocation. The rest get it from any
    /// member that has it.
    pub notified: usize,
}

/// Why an operation on the members failed. Nothing has changed, except perhaps after
/// [`MemberError::Node`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// The node was started without a membership.
    #[error("this node does not belong to a network of members")]
    NotAMember,
    /// The node is a member of this network.
    #[error("this node is already a member of the network {0}")]
    AlreadyAMember(MemberName),
    /// This node is revoked, so no member would get the change.
    #[error("this member was revoked")]
    Revoked,
    /// The key in a join file is revoked.
    #[error("the key in this join file was revoked")]
    RevokedFile,
    /// The key is not the authority of this network.
    #[error("this key is not the authority of the network {0}")]
    WrongAuthority(MemberName),
    /// A member that is not revoked has the name.
    #[error("a member is already named {0}")]
    NameTaken(MemberName),
    /// A revoked member with this name still owns pins, and [`MemberOptions::inherits`] is not set.
    #[error("the revoked member {0} still has pins, which a new member with its name would own")]
    HasPins(MemberName),
    /// The network has had [`MAX_MEMBERS`] members.
    #[error("member limit reached ({MAX_MEMBERS}, including revoked members)")]
    TooMany,
    /// A revoked node could not spread its own revocation.
    #[error("a member cannot revoke itself")]
    OwnRevocation,
    /// The member may hold the last good replica of this data.
    #[error("without the member {member}, {loss}")]
    LastReplica {
        /// The member that was to be revoked.
        member: MemberName,
        /// What the other members that answer do not have.
        loss: ApplicationProblem,
    },
    /// This node knows no certificate for the id.
    #[error("no member has the id {0}")]
    UnknownId(NodeId),
    /// The name stands for no member.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// No key could be generated.
    #[error(transparent)]
    Key(#[from] KeyFileError),
    /// The node has stopped, or its store fails.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl Members<'_> {
    /// The join file of this node as the first member of a new network, with its present key and
    /// parameters. Nothing changes until the node is started again with
    /// [`Apps::membership`](crate::Apps::membership).
    ///
    /// # Errors
    /// [`MemberError::AlreadyAMember`].
    pub fn create_network(
        &self,
        authority: &Keypair,
        network: MemberName,
        name: MemberName,
    ) -> Result<JoinFile, MemberError> {
        if let Some(network) = self.network() {
            return Err(MemberError::AlreadyAMember(network.clone()));
        }
        Ok(self.certify(
            authority,
            network,
            name,
            self.node.keypair().clone(),
            self.node.internals().config().stores,
        ))
    }

    /// Checks that this node can be started again with `file` as its membership, and keep its
    /// store.
    ///
    /// # Errors
    /// [`MemberError::AlreadyAMember`] if the node is a member with another name or network, or
    /// [`MemberError::RevokedFile`].
    pub fn check_join(&self, file: &JoinFile) -> Result<(), MemberError> {
        match self.join_file() {
            _ if self.is_revoked(file.certificate().id()) => Err(MemberError::RevokedFile),
            Some(own) if !file.can_replace(own) => {
                Err(MemberError::AlreadyAMember(own.network.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Adds a member with a new key, and returns its join file. No other copy of that key exists.
    /// The file has this node's replicas and parity, and up to 16 addresses of members. No other
    /// member needs to be online.
    ///
    /// # Errors
    /// [`MemberError::WrongAuthority`], [`MemberError::NameTaken`], and the other [`MemberError`]s.
    ///
    /// # Cancel safety
    /// The member may have been added. Revoke it to use its name again.
    pub async fn add(
        &self,
        authority: &Keypair,
        name: MemberName,
        options: MemberOptions,
    ) -> Result<JoinFile, MemberError> {
        let node = self.node;
        let (membership, own) = self.authorize(authority)?;
        node.shared().synchronize().await?;
        let _guard = node.members_state().adding.lock().await;
        let entries = upkeep::load(node, membership).await?;
        if self
            .certificates()
            .iter()
            .any(|certificate| *certificate.name() == name)
        {
            return Err(MemberError::NameTaken(name));
        }
        if !options.inherits && self.has_pins(&name).await? {
            return Err(MemberError::HasPins(name));
        }
        if entries.certified.len() >= MAX_MEMBERS {
            return Err(MemberError::TooMany);
        }
        let mut file = self.certify(
            authority,
            own.network.clone(),
            name,
            identity::generate()?,
            options.stores,
        );
        file.replication_factor = node.internals().config().chunk_replicas;
        file.parity = node.members_state().rows.pins().parity();
        file.revocations = membership.revocations();
        file.address = options.address;
        file.has_other_members = true;
        for address in self.addresses(own, &entries).await? {
            if !file.bootstrap.contains(&address) && file.address.as_ref() != Some(&address) {
                file.bootstrap.push(address);
            }
        }
        file.bootstrap.truncate(MAX_BOOTSTRAP);
        let entry = certificate_entry(&file, node.now()).map_err(NodeError::from)?;
        node.shared().insert(entry).await?;
        membership.insert(file.certificate().clone());
        Ok(file)
    }

    /// Revokes a member for good. Each member that gets the revocation closes its connections with
    /// that member, and no longer counts its replicas. Its pins and names remain. Revoking an id
    /// again is not an error.
    ///
    /// If the member holds replicas for others, the other members first read their replicas of all
    /// pinned files. A stolen member needs [`revoke_now`](Self::revoke_now), which does not wait
    /// for that.
    ///
    /// # Errors
    /// [`MemberError::LastReplica`], and as for [`revoke_now`](Self::revoke_now).
    ///
    /// # Cancel safety
    /// The member may have been revoked; the revocation then spreads in the background.
    pub async fn revoke(
        &self,
        authority: &Keypair,
        member: &NameOrId,
    ) -> Result<Revoked, MemberError> {
        let node = self.node;
        let (membership, _) = self.authorize(authority)?;
        node.shared().synchronize().await?;
        upkeep::load(node, membership).await?;
        let certificate = self.certificate_of(member)?;
        let id = certificate.id();
        let may_hold_replicas = certificate.stores() && id != node.id() && !self.is_revoked(id);
        if may_hold_replicas && let Some(loss) = node.internals().check_loss_of(id).await? {
            let member = certificate.name().clone();
            return Err(MemberError::LastReplica { member, loss });
        }
        self.revoke_now(authority, &id.into()).await
    }

    /// Like [`revoke`](Self::revoke), but takes effect on this node before any peer is asked, even if the
    /// member holds the last replica of a chunk. If the store of this node fails, the
    /// acknowledgement of another member is enough.
    ///
    /// If half of the voters or more are then revoked and all others answer, a storing member
    /// [recovers](kad_dht::cluster::Cluster::recover) the cluster without the revoked ones.
    ///
    /// # Errors
    /// [`MemberError::WrongAuthority`], [`MemberError::OwnRevocation`], and the other
    /// [`MemberError`]s.
    ///
    /// # Cancel safety
    /// The member may have been revoked; the revocation then spreads in the background.
    pub async fn revoke_now(
        &self,
        authority: &Keypair,
        member: &NameOrId,
    ) -> Result<Revoked, MemberError> {
        let node = self.node;
        let (membership, _) = self.authorize(authority)?;
        if self.certificate_of(member).is_err() {
            // Another member may have just added it.
            node.shared().synchronize().await?;
            upkeep::load(node, membership).await?;
        }
        let id = self.certificate_of(member)?.id();
        if id == node.id() {
            return Err(MemberError::OwnRevocation);
        }
        let revocation = Revocation::new(authority, id);
        membership.revoke(revocation);
        let entry = revocation_entry(revocation, node.rules(), node.now());
        let entry = entry.map_err(NodeError::from)?;
        let saved = node.internals().storage().insert(entry.clone()).await;
        let notified = node.shared().offer(entry).await?.saturating_sub(1);
        // The task of the member saves the revocation once the store works again.
        if notified == 0 {
            saved?;
        }
        self.recover_from_revocations().await?;
        Ok(Revoked { id, notified })
    }

    /// Revoked voters never answer again. If the others are too few for a majority and all of them
    /// answer, a recovery thus gives up nothing that could still be read.
    async fn recover_from_revocations(&self) -> Result<(), NodeError> {
        let cluster = self.node.cluster();
        let machines = cluster.roster().await?.map(|roster| roster.machines);
        let (revoked, remaining): (Vec<_>, Vec<_>) = (machines.iter().flatten())
            .filter(|machine| machine.role.has_vote())
            .partition(|machine| self.is_revoked(machine.id));
        if revoked.len() < remaining.len() || !remaining.iter().all(|voter| voter.is_answering) {
            return Ok(());
        }
        match cluster.recover().await {
            Err(RecoverError::Node(error)) => Err(error),
            // If this node cannot vote, its health says where to recover.
            _ => Ok(()),
        }
    }

    /// Whether a revoked member with this name owns any pin.
    async fn has_pins(&self, name: &MemberName) -> Result<bool, NodeError> {
        if self.resolve(&name.clone().into()) != Err(ResolveError::Revoked(name.clone())) {
            return Ok(false);
        }
        let node = self.node.clone();
        let name = name.clone();
        let read = self.node.internals().read_meta(move |meta| {
            let pins = node.members_state().rows.pins();
            pins.has_pins_of(meta, &name)
        });
        read.await
    }

    /// Checks that a key is the authority of this node's network, and that this node is not revoked.
    pub(crate) fn check_authority(&self, authority: &Keypair) -> Result<(), MemberError> {
        self.authorize(authority).map(drop)
    }

    fn authorize(&self, authority: &Keypair) -> Result<(&Membership, &JoinFile), MemberError> {
        match self.membership().zip(self.join_file()) {
            None => Err(MemberError::NotAMember),
            Some((_, own)) if own.authority() != authority.public() => {
                Err(MemberError::WrongAuthority(own.network.clone()))
            }
            Some(_) if self.is_revoked(self.node.id()) => Err(MemberError::Revoked),
            Some(both) => Ok(both),
        }
    }

    /// A join file with the parameters of this node.
    fn certify(
        &self,
        authority: &Keypair,
        network: MemberName,
        name: MemberName,
        keypair: Keypair,
        stores: bool,
    ) -> JoinFile {
        let mut file = JoinFile::new(authority, network, name, keypair, stores);
        file.parameters = self.node.internals().parameters();
        file
    }

    /// The addresses at which a new member may reach a member: those that the operator has given,
    /// then public addresses, then private addresses.
    async fn addresses(&self, own: &JoinFile, entries: &Entries) -> Result<Vec<Peer>, NodeError> {
        let node = self.node;
        let mut sockets = Vec::<SocketAddr>::new();
        for peer in node
            .peers()
            .list()
            .await?
            .iter()
            .filter(|peer| !is_relayed(&peer.contact.address))
        {
            sockets.extend(peer.contact.address.sockets());
        }
        sockets.extend(self.listening_addresses());
        sockets.sort_by_key(|socket| !Scope::Global.admits_host(socket.ip()));
        let given = own
            .address
            .iter()
            .chain(entries.addresses().map(|(_, address)| address));
        let found = sockets.into_iter().map(Peer::from);
        Ok(given
            .cloned()
            .chain(node.internals().given_external_address())
            .chain(found)
            .chain(own.bootstrap.iter().cloned())
            .collect())
    }

    /// The bound addresses. A wildcard stands for the addresses of the machine, or for loopback if
    /// it has none.
    fn listening_addresses(&self) -> Vec<SocketAddr> {
        let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        interfaces.retain(|interface| !interface.is_loopback() && !interface.is_link_local());
        let mut addresses = Vec::new();
        for bound in self.node.local().address.sockets() {
            let has_family = |ip: &IpAddr| ip.is_ipv4() == bound.is_ipv4();
            let mut requested = self
                .node
                .internals()
                .requested_addresses()
                .iter()
                .map(SocketAddr::ip)
                .filter(has_family);
            if requested.any(|ip| ip.is_unspecified()) && !interfaces.is_empty() {
                let ips = interfaces
                    .iter()
                    .map(if_addrs::Interface::ip)
                    .filter(has_family);
                addresses.extend(ips.map(|ip| SocketAddr::new(ip, bound.port())));
            } else {
                addresses.push(*bound);
            }
        }
        addresses
    }
}

/// Whether an address only says that its node is reached through a relay.
fn is_relayed(address: &NodeAddress) -> bool {
    NodeAddress::new(address.sockets()).is_some_and(|address| address.is_relayed())
}
