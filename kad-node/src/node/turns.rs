//! Makes the requests that a node sends for other programs wait for their turn.
//!
//! A peer sees all these programs as one node. Beyond its limits for one node, requests would wait where the sender cannot
//! tell that from a failure of the peer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use kad_core::{NodeId, Request};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// OFFERs in flight to one peer: as many as a peer fetches values for.
const MAX_OFFERS: usize = 32;

/// Other requests in flight to one peer: with the OFFERs, an eighth fewer than the streams that a peer allows.
const MAX_REQUESTS: usize = 24;

/// The interval at which a waiting request reports that it is queued.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The queues of the peers with requests in flight, by peer and by whether the requests are OFFERs.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<HashMap<(NodeId, bool), Weak<Semaphore>>>);

impl Turns {
    /// Waits until a request may be sent, and reports the wait as one for the uplink. A PING never waits, because it
    /// decides whether the peer is alive.
    pub(super) async fn wait(
        &self,
        to: NodeId,
        request: &Request,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Option<OwnedSemaphorePermit> {
        let queue = match request {
            Request::Ping => return None,
            request => self.queue(to, matches!(request, Request::Offer { .. })),
        };
        if let Ok(permit) = queue.clone().try_acquire_owned() {
            return Some(permit);
        }
        let mut turn = std::pin::pin!(queue.acquire_owned());
        loop {
            progress(false);
            if let Ok(permit) = timeout(PROGRESS_INTERVAL, &mut turn).await {
                progress(true);
                return permit.ok();
            }
        }
    }

    fn queue(&self, to: NodeId, is_offer: bool) -> Arc<Semaphore> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        queues
            .get(&(to, is_offer))
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                queues.retain(|_, queue| queue.strong_count() > 0);
                let queue = Arc::new(Semaphore::new(if is_offer { MAX_OFFERS } else { MAX_REQUESTS }));
                queues.insert((to, is_offer), Arc::downgrade(&queue));
                queue
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_beyond_the_limit_of_one_peer_waits_and_reports_that() {
        let (turns, peer) = (Turns::default(), NodeId::default());
        let offer = Request::Offer { entries: Vec::new() };
        let never = |_| panic!("this request does not wait");
        let mut permits = Vec::new();
        for _ in 0..MAX_OFFERS {
            permits.push(turns.wait(peer, &offer, &never).await);
        }
        turns.wait(NodeId::from_limbs([1; 4]), &offer, &never).await;
        turns.wait(peer, &Request::Space, &never).await;

        let reports = Mutex::new(Vec::new());
        let report = |sent| reports.lock().unwrap().push(sent);
        let ending = async {
            tokio::time::sleep(PROGRESS_INTERVAL * 3 / 2).await;
            permits.pop();
        };
        tokio::join!(turns.wait(peer, &offer, &report), ending);
        assert_eq!(*reports.lock().unwrap(), [false, false, true]);
    }
}
