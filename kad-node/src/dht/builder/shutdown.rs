//! Stops a node, and saves its contacts and the storing nodes that it counts.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::raw::{Event, Input, Kademlia, NetworkKind, Request, StoringNode};
use kad_core::table::ClosestScratch;
use kad_core::{Contact, NetworkId, UnixTime};
use kad_net::wire::Codec;
use kad_net::{Transport, WireAddress};
use tokio::sync::broadcast;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use super::local_network::LocalNetwork;
use crate::dht::connectivity::saved_contacts;
use crate::dht::engine::driver::DriverCommand;
use crate::dht::engine::handle::{WeakDriverHandle, contacts_of};
use crate::dht::node::{ShutdownFn, ShutdownReport};
use crate::dht::storage::Storage;
use crate::dht::storage::saved_state::SavedState;

/// How often the contacts are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

/// The interval of attempts until the first contacts are saved, as the node may crash soon after
/// its start.
const FIRST_SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Contacts that are notified when a node stops: those closest to its id, which refer the most
/// lookups to it.
const MAX_NOTIFIED: usize = 64;

/// Time limit for notifying them: a round trip, and a handshake if the connection has expired.
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(500);

/// The task that saves the contacts regularly, and stops the node once its driver has ended, also
/// because the last handle was dropped.
pub(super) struct Supervisor<T: Transport> {
    pub(super) engine: WeakDriverHandle<T::Address>,
    pub(super) transport: Arc<T>,
    pub(super) storage: Arc<Storage>,
    pub(super) codec: Codec,
    pub(super) network: NetworkId,
    pub(super) saved: SavedState,
}

impl<T: Transport> Supervisor<T> {
    /// Starts the task, and returns a function that waits for its end.
    pub(super) fn start(
        self,
        mut driver: JoinHandle<Kademlia<T::Address>>,
        mut events: broadcast::Receiver<Event<T::Address>>,
        local_network: LocalNetwork,
    ) -> ShutdownFn {
        let mut recoveries = self.storage.recoveries();
        let task = tokio::spawn(async move {
            let mut next_save = Instant::now() + FIRST_SAVE_INTERVAL;
            let machine = loop {
                tokio::select! {
                    ended = &mut driver => break ended,
                    () = self.storage.ended() => {
                        tracing::error!(error = self.storage.error(), "the store's thread has ended, so the node stops");
                        // The driver may have stopped already.
                        let _ = self.engine.send(DriverCommand::Shutdown).await;
                        break driver.await;
                    }
                    Ok(()) = recoveries.changed() => {
                        // The store has refused records meanwhile, or has lost records.
                        let _ = self.engine.send(DriverCommand::Input(Input::Repair)).await;
                    }
                    () = storing_nodes_changed(&mut events), if self.saved.is_persistent() => {
                        self.save_current_storing_nodes().await;
                    }
                    () = sleep_until(next_save), if self.saved.is_persistent() => {
                        self.save_current_storing_nodes().await;
                        let contacts = self.engine.contacts().await.unwrap_or_default();
                        self.save(&contacts);
                        let interval = if contacts.is_empty() { FIRST_SAVE_INTERVAL } else { SAVE_INTERVAL };
                        next_save = Instant::now() + interval;
                    }
                }
            };
            let mut farewell = Request::Ping;
            if let Ok(machine) = &machine {
                self.save_storing_nodes(machine.storing_nodes());
                // The records end with the process, so the node is gone for good.
                if !self.saved.is_persistent() && machine.config().network_kind == NetworkKind::Own
                {
                    farewell = Request::Forget {
                        id: machine.local_id(),
                    };
                }
            }
            let (contacts, mut notified) = machine
                .map(|machine| (contacts_of(&machine), to_notify(&machine)))
                .inspect_err(|error| tracing::error!(%error, "the driver has panicked"))
                .unwrap_or_default();
            // The contacts would remove the successor, which has the same id.
            if self.storage.may_be_taken_over() {
                notified.clear();
            }
            self.save(&contacts);
            let storage = self.storage.clone();
            // Closing blocks until the thread has flushed.
            let flush = tokio::task::spawn_blocking(move || storage.close());
            let _ = tokio::join!(
                flush,
                local_network.close(),
                self.notify(notified, &farewell)
            );
            self.transport.close().await;
            ShutdownReport {
                contacts: contacts.len(),
                records: self.storage.stats().records,
            }
        });
        let contacts = 0;
        let records = 0;
        Box::new(move || {
            Box::pin(async move { task.await.unwrap_or(ShutdownReport { contacts, records }) })
        })
    }

    /// Saves the contacts. Without any, the file keeps those of the last run.
    fn save(&self, contacts: &[Contact<T::Address>]) {
        if !contacts.is_empty() {
            saved_contacts::save(&self.saved, &self.storage, &self.network, contacts);
        }
    }

    async fn save_current_storing_nodes(&self) {
        if let Some(nodes) = self
            .engine
            .inspect(|machine| machine.storing_nodes().to_vec())
            .await
        {
            self.save_storing_nodes(&nodes);
        }
    }

    fn save_storing_nodes(&self, nodes: &[StoringNode<T::Address>]) {
        saved_contacts::save_storing_nodes(&self.saved, &self.storage, &self.network, nodes);
    }

    /// Sends a request in client mode to contacts, which makes them remove this node from their
    /// routing tables. The transport authenticates the sender, so no node can do this for another
    /// one.
    async fn notify(&self, contacts: Vec<Contact<T::Address>>, request: &Request) {
        let Ok(frame) = self.codec.encode_request(UnixTime::system(), true, request) else {
            return;
        };
        let pings = stream::iter(contacts).for_each_concurrent(None, |contact| {
            let frame = frame.clone();
            async move {
                // A contact that is down refers no lookups to this node.
                let _ = self.transport.request(&contact, frame).await;
            }
        });
        // The remaining contacts detect the shutdown by a timeout.
        let _ = timeout(NOTIFY_TIMEOUT, pings).await;
    }
}

/// Waits until the storing nodes may have changed.
async fn storing_nodes_changed<A: Clone>(events: &mut broadcast::Receiver<Event<A>>) {
    loop {
        match events.recv().await {
            Ok(Event::StoringNodesChanged) | Err(broadcast::error::RecvError::Lagged(_)) => return,
            Ok(_) => {}
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// The contacts that refer other nodes to this one; none for a client.
fn to_notify<A: WireAddress>(machine: &Kademlia<A>) -> Vec<Contact<A>> {
    if machine.is_client() {
        return Vec::new();
    }
    let own = machine.local_id().to_key();
    let mut scratch = ClosestScratch::default();
    let closest = machine.table().closest(own, MAX_NOTIFIED, &mut scratch);
    let alive = closest.filter(|entry| entry.failures == 0);
    alive.map(|entry| entry.contact.clone()).collect()
}
