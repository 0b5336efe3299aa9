//! The external addresses that peers claim, as with a published port of a container.
//!
//! A peer may claim another port of the host from which its connection comes. An address on another
//! host counts only after a handshake has found the peer there, so that a peer cannot enter routing
//! tables under a victim's address.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kad_core::NodeId;
use kad_net::Transport;
use kad_net::quic::NodeAddress;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use crate::transport::NodeTransport;

/// Remembered claims. Full: further peers are listed under their source addresses.
const MAX_CLAIMS: usize = 1024;

/// Remembered claims that are not confirmed, and so the handshakes per minute that peers can direct
/// at third parties.
const MAX_UNCONFIRMED: usize = 32;

/// How long the result of a handshake counts, if it has found the peer.
const CONFIRMED_LIFETIME: Duration = Duration::from_secs(3600);

/// How long the result of any other handshake counts.
const UNCONFIRMED_LIFETIME: Duration = Duration::from_secs(60);

/// Timeout of the handshake, for which the requests of the peer wait: half the timeout of a first
/// request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

struct Claim {
    made: Instant,
    is_true: OnceCell<bool>,
}

impl Claim {
    fn is_confirmed(&self) -> bool {
        self.is_true.get() == Some(&true)
    }

    fn is_expired(&self) -> bool {
        self.made.elapsed()
            >= if self.is_confirmed() {
                CONFIRMED_LIFETIME
            } else {
                UNCONFIRMED_LIFETIME
            }
    }
}

/// The claims of addresses on other hosts.
#[derive(Default)]
pub(crate) struct Claims(Mutex<HashMap<(NodeId, SocketAddr), Arc<Claim>>>);

impl Claims {
    /// Whether the peer answers at the address. Concurrent calls share one handshake.
    pub(super) async fn confirm(
        &self,
        transport: &NodeTransport,
        peer: NodeId,
        address: SocketAddr,
    ) -> bool {
        let (Some(target), Some(claim)) = (NodeAddress::new(&[address]), self.claim(peer, address))
        else {
            return false;
        };
        let handshake = async || {
            let found = timeout(HANDSHAKE_TIMEOUT, transport.identify(&target)).await;
            matches!(found, Ok(Ok(contact)) if contact.id == peer)
        };
        *claim.is_true.get_or_init(handshake).await
    }

    /// The known claim, or a new one within the limits.
    fn claim(&self, peer: NodeId, address: SocketAddr) -> Option<Arc<Claim>> {
        let mut claims = self.0.lock();
        if let Some(known) = claims
            .get(&(peer, address))
            .filter(|claim| !claim.is_expired())
        {
            return Some(known.clone());
        }
        claims.retain(|_, claim| !claim.is_expired());
        let unconfirmed = claims
            .values()
            .filter(|claim| !claim.is_confirmed())
            .count();
        if claims.len() >= MAX_CLAIMS || unconfirmed >= MAX_UNCONFIRMED {
            return None;
        }
        let made = Instant::now();
        let is_true = OnceCell::new();
        let claim = Arc::new(Claim { made, is_true });
        claims.insert((peer, address), claim.clone());
        Some(claim)
    }
}

#[cfg(test)]
mod tests {
    use kad_net::memory::{Conditions, Network};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_claim_needs_a_handshake_and_false_claims_are_limited() {
        let network = Network::new(1, Conditions::default());
        let id = |n: u8| NodeId::from_bytes([n; 32]);
        let address = |n: u8| SocketAddr::from(([8, 8, 8, n], 4000));
        let [own, _peer, _victim] = [1, 2, 3].map(|n| network.join(id(n), address(n)));
        let own = crate::transport::admitting_all(own);
        let claims = Claims::default();
        assert!(claims.confirm(&own, id(2), address(2)).await);
        assert!(!claims.confirm(&own, id(2), address(3)).await);
        for n in 100..200 {
            claims.claim(id(n), address(3));
        }
        assert!(
            !claims.confirm(&own, id(3), address(3)).await,
            "the limit is reached"
        );
        assert!(claims.confirm(&own, id(2), address(2)).await);
        tokio::time::advance(UNCONFIRMED_LIFETIME).await;
        assert!(claims.confirm(&own, id(3), address(3)).await);
    }
}
