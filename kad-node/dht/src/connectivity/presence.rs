//! The automatic mode of a node on an adapter.
//!
//! The application's stack knows where it listens, and whether it has a relay. A relay is enough for a
//! server only where relayed peers count: in a trusted network with a secret or a rule for peers.

use kad_core::NetworkKind;
use kad_net::adapter::{Adapter, Reach};
use kad_net::admission::Gate;
use tokio::sync::watch;

use super::mode::Mode;
use crate::engine::driver::DriverCommand;
use crate::engine::handle::WeakDriverHandle;

/// Derives the mode from the presence of an adapter, and from the kind of network.
pub(crate) struct PresenceFollower {
    pub(crate) adapter: Adapter,
    /// Whether the node has no bootstrap nodes, so that its network needs it as a server.
    pub(crate) is_founder: bool,
    pub(crate) gate: Gate,
}

impl PresenceFollower {
    /// Sets up the adapter for a kind of network, and returns the mode in that network.
    pub(crate) fn apply(&self, kind: NetworkKind) -> Mode {
        let counts_relayed_peers =
            kind.is_trusted() && (self.gate.has_secret() || self.gate.has_rule());
        self.adapter
            .set_trusted(counts_relayed_peers.then(|| self.gate.clone()));

        let is_reachable = match self.adapter.presence().borrow().reach() {
            Reach::Direct => true,
            Reach::Relayed => counts_relayed_peers,
            Reach::None => false,
        };
        if is_reachable || self.is_founder {
            Mode::Server
        } else {
            Mode::Client
        }
    }

    /// Reports each change to the driver, until the node stops.
    pub(crate) async fn run(
        self,
        mut kinds: watch::Receiver<NetworkKind>,
        engine: WeakDriverHandle,
    ) {
        let mut presence = self.adapter.presence();
        loop {
            let mode = self.apply(*kinds.borrow_and_update());
            tracing::debug!(?mode, reach = ?presence.borrow().reach(), "the automatic mode was chosen");
            if engine
                .send(DriverCommand::DetectedMode(mode))
                .await
                .is_err()
            {
                return;
            }

            tokio::select! {
                Ok(()) = presence.changed() => {}
                // The channel closes with the driver.
                changed = kinds.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }
}
