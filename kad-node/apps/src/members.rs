//! Networks of members: an authority gives each node a name, and can revoke it.
//! `docs/apps/members.md` is the guide.
//!
//! ```
//! # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::members::{JoinFile, MemberOptions};
//! use kad_node::{Apps, Node, identity};
//!
//! let builder = Node::builder().listen("127.0.0.1:0".parse()?);
//!
//! // An application saves the key with `identity::write_new`, and each file with `JoinFile::write`.
//! let authority = identity::generate()?;
//! let file = JoinFile::new(&authority, "family".parse()?, "server".parse()?, identity::generate()?, true);
//! let server = Apps::new().membership(file).spawn(builder.clone()).await?;
//!
//! let file = server.members().add(&authority, "home".parse()?, MemberOptions::default()).await?;
//! let home = Apps::new().membership(file).spawn(builder.clone()).await?;
//! home.joined().await?;
//! assert_eq!(home.members().id_of(&"server".parse()?), Some(server.id()));
//!
//! server.members().revoke(&authority, &"home".parse()?).await?;
//! assert!(server.members().is_revoked(home.id()));
//! # Ok(())
//! # }
//! ```

mod adoption;
mod authority;
mod entries;
mod hooks;
pub(crate) mod join_file;
mod membership;
mod pin_list;
mod reference;
pub(crate) mod shared_set;
mod status;
mod upkeep;

use kad_core::NodeId;

pub use self::adoption::AdoptionError;
pub use self::authority::{MemberError, MemberOptions, Revoked};
pub use self::hooks::MemberProblem;
pub(crate) use self::hooks::State;
pub use self::join_file::{DEFAULT_REPLICATION_FACTOR, JoinFile};
use self::membership::Membership;
pub use self::membership::{Certificate, InvalidMemberName, MAX_MEMBERS, MemberName};
pub(crate) use self::pin_list::PinList;
pub use self::reference::{NameOrId, ParseNameOrIdError, ResolveError};
pub use self::shared_set::quota::MAX_PINS_PER_KEY;
pub use self::status::MemberStatus;
use crate::AppNode;

/// The members of a node's network; see [`AppNode::members`](crate::AppNode::members). Methods that are not `async` answer from
/// memory.
pub struct Members<'a> {
    node: &'a AppNode,
}

impl AppNode {
    fn members_state(&self) -> &State {
        self.state()
    }

    /// Whether the node was started with a [membership](crate::Apps::membership).
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.members().membership().is_some()
    }

    /// The members of this node's network. Other networks have no members.
    #[must_use]
    pub const fn members(&self) -> Members<'_> {
        Members { node: self }
    }
}

impl<'a> Members<'a> {
    fn membership(&self) -> Option<&'a Membership> {
        Some(&self.node.members_state().member.as_ref()?.membership)
    }

    fn join_file(&self) -> Option<&'a JoinFile> {
        Some(&self.node.members_state().member.as_ref()?.file)
    }

    /// The key with which this member signs entries of the shared set.
    pub(crate) fn author(&self) -> Option<shared_set::entry::Author> {
        self.join_file().map(shared_set::entry::Author::of_member)
    }

    /// Whether this member has not reached any other member lately. Its pins, names and services
    /// may then be outdated, and its changes spread later. False for the only member of a network.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.node.is_member() && !self.node.shared().is_current()
    }

    /// The name of the network.
    #[must_use]
    pub fn network(&self) -> Option<&MemberName> {
        Some(&self.join_file()?.network)
    }

    /// The certificates of the members that are not revoked, including this node's.
    #[must_use]
    pub fn certificates(&self) -> Vec<Certificate> {
        let mut all = self
            .membership()
            .map(Membership::certificates)
            .unwrap_or_default();
        all.retain(|certificate| !self.is_revoked(certificate.id()));
        all
    }

    /// The id of the member that has this name now. [`resolve`](Self::resolve) says why there is
    /// none.
    #[must_use]
    pub fn id_of(&self, name: &MemberName) -> Option<NodeId> {
        self.resolve(&name.clone().into()).ok()
    }

    /// The name in the certificate of a node. If the node is revoked, another member may have that
    /// name now.
    #[must_use]
    pub fn name_of(&self, id: NodeId) -> Option<MemberName> {
        Some(self.membership()?.get(id)?.name().clone())
    }

    /// The name of a node, or else its id: for output.
    #[must_use]
    pub fn name_or_id(&self, id: NodeId) -> NameOrId {
        self.name_of(id).map_or_else(|| id.into(), NameOrId::Name)
    }

    /// Whether this node has the revocation of that node.
    #[must_use]
    pub fn is_revoked(&self, id: NodeId) -> bool {
        self.membership()
            .is_some_and(|membership| membership.revocation(id).is_some())
    }

    /// The ids of the revoked keys that have had this name.
    pub(crate) fn revoked_keys(&self, name: &MemberName) -> Vec<NodeId> {
        let all = self.membership().map(Membership::certificates);
        all.into_iter()
            .flatten()
            .filter(|certificate| certificate.name() == name && self.is_revoked(certificate.id()))
            .map(|certificate| certificate.id())
            .collect()
    }

    /// The id for which a name stands. An id is returned unchanged, in any network.
    ///
    /// # Errors
    /// [`ResolveError`] unless exactly one member that is not revoked has the name.
    pub fn resolve(&self, node: &NameOrId) -> Result<NodeId, ResolveError> {
        let name = match node {
            NameOrId::Id(id) => return Ok(*id),
            NameOrId::Name(name) => name.clone(),
        };
        let Some(all) = self.membership().map(Membership::certificates) else {
            return Err(ResolveError::NoMembers(name));
        };
        let named = all.iter().filter(|certificate| *certificate.name() == name);
        let (revoked, current): (Vec<_>, Vec<_>) = named
            .map(Certificate::id)
            .partition(|id| self.is_revoked(*id));
        match current[..] {
            [id] => Ok(id),
            [] if revoked.is_empty() => Err(ResolveError::Unknown(name)),
            [] => Err(ResolveError::Revoked(name)),
            _ => Err(ResolveError::Ambiguous(name)),
        }
    }
}

impl std::fmt::Debug for Members<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Members").field(self.node).finish()
    }
}
