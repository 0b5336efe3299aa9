//! Follows the host name of the [external address](crate::Builder::external_address).

use std::sync::Weak;
use std::time::Duration;

use kad_core::{Command, outcome};
use kad_net::Transport as _;
use kad_net::quic::{NodeAddress, QuicTransport};
use tokio::time::sleep;

use super::given_address::GivenAddress;
use crate::engine::handle::WeakDriverHandle;

/// The interval at which a host name is resolved. The system's resolver does not report TTLs.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);

/// Announces each new address of the name, until the node stops.
pub(crate) async fn follow(
    address: GivenAddress,
    quic: Weak<QuicTransport>,
    engine: WeakDriverHandle,
) {
    let mut announced = address.socket();
    if announced.is_none() {
        tracing::warn!(name = %address.given, "the external address cannot be resolved yet");
    }
    while !engine.is_stopped() {
        sleep(RESOLVE_INTERVAL).await;
        address.resolve().await;
        let changed = address.socket().filter(|&socket| announced != Some(socket));
        let (Some(socket), Some(quic)) = (changed, quic.upgrade()) else {
            continue;
        };
        tracing::info!(name = %address.given, address = %socket, "the external address has changed");
        announced = changed;
        quic.reachability().set_mapped(vec![socket]);

        // Each request carries the address. If this lookup fails, later requests announce it.
        let target = quic.local().id.to_key();
        let _: Result<outcome::Closest<NodeAddress>, _> =
            engine.ask(Command::FindNode { target }).await;
    }
}
