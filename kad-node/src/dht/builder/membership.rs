//! The settings of a member.

use kad_core::Keypair;
use kad_core::raw::NetworkKind;
use kad_net::membership::{Certificate, Membership};

use super::Builder;
use crate::members::join_file::JoinFile;
use crate::{ModePolicy, Scope};

impl Builder {
    /// Makes the node a [member](crate::members): it exchanges data only with nodes that the same
    /// authority has certified. Default none. Only [`spawn`](Self::spawn) supports it.
    ///
    /// The file replaces [`keypair`](Self::keypair), [`network`](Self::network) and
    /// [`parameters`](Self::parameters), adds bootstrap nodes, and has the defaults of
    /// [`copies`](Self::copies) and [`parity`](Self::parity). The kind of network is
    /// [`NetworkKind::Own`]. The node stores for others only if its certificate says so.
    ///
    /// Members reach each other by id, also behind NATs. So the [`mode`](Self::mode) is always
    /// server mode, no peer record is published, the default [`scope`](Self::scope) is
    /// [`Scope::Any`], and the node [relays](Self::relay) without limits other than
    /// `QuicLimits::max_upload`.
    ///
    /// A store from before the membership keeps its files and pins, and its pinned records are
    /// signed again. The store of a member with another name or network needs
    /// [`reassign_store`](Self::reassign_store).
    #[must_use]
    pub fn membership(mut self, file: JoinFile) -> Self {
        self.membership = Some(file);
        self
    }

    /// The membership with which the transports of a standalone node and of its local clients admit
    /// each other. Each of them has the authority's key, and certifies itself.
    pub(super) fn local_membership(&self, keypair: &Keypair) -> Option<Membership> {
        let authority = self.local_authority.as_ref()?;
        let name = "local".parse().expect("the name is valid");
        Some(Membership::new(
            authority.public(),
            Certificate::new(authority, name, keypair.public(), true),
        ))
    }

    /// Applies the join file, whatever the order of the settings was.
    pub(super) fn apply_membership(&mut self) {
        let Some(file) = &self.membership else { return };
        self.keypair = Some(file.keypair().clone());
        self.parameters = file.parameters;
        self.network_kind = Some(NetworkKind::Own);
        self.copies
            .get_or_insert_with(|| file.copies.min(file.parameters.k.into()));
        self.parity.get_or_insert(file.parity);
        self.stores &= file.certificate().stores();
        self.peers.extend(file.bootstrap.iter().cloned());
        self.scope.get_or_insert(Scope::Any);
        self.mode = ModePolicy::Server;
    }
}
