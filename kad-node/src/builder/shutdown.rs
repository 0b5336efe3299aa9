//! Stops a node, and saves its contacts.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::table::ClosestScratch;
use kad_core::{Contact, Kademlia, NetworkId, Request};
use kad_net::wire::Codec;
use kad_net::{Transport, WireAddress};
use tokio::time::{Instant, sleep_until, timeout};

use super::local_network::LocalNetwork;
use crate::clock::unix_now;
use crate::connectivity::saved_contacts;
use crate::engine::handle::DriverHandle;
use crate::node::{Running, ShutdownReport};
use crate::storage::Storage;
use crate::storage::data_directory::DataDirectory;

/// How often the contacts are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

/// The interval of attempts until the first contacts are saved, as the node may crash soon after its start.
const FIRST_SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Contacts that are notified when a node stops: those nearest to its id, which refer the most lookups to it.
const MAX_NOTIFIED: usize = 64;

/// Time limit for notifying them: a round trip, and a handshake if the connection has expired.
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(500);

/// The parts that are needed to stop a node.
pub(super) struct Shutdown<'a, T: Transport> {
    pub(super) driver: tokio::task::JoinHandle<Kademlia<T::Address>>,
    pub(super) transport: Arc<T>,
    pub(super) storage: Arc<Storage>,
    pub(super) codec: Codec,
    pub(super) network: NetworkId,
    pub(super) files: Option<DataDirectory>,
    pub(super) local_network: Option<LocalNetwork>,
    pub(super) engine: &'a DriverHandle<T::Address>,
}

/// Starts a task that saves the contacts regularly, and stops the node once its driver has ended, also because the last
/// handle was dropped. Returns a function that waits for the end.
pub(super) fn ending<T: Transport>(ending: Shutdown<'_, T>) -> Running {
    let Shutdown {
        driver,
        transport,
        storage,
        codec,
        network,
        files,
        local_network,
        engine,
    } = ending;
    let (reported, report) = tokio::sync::oneshot::channel();
    let saving = engine.downgrade();
    tokio::spawn(async move {
        let mut driver = driver;
        let mut snapshot = Instant::now() + FIRST_SAVE_INTERVAL;
        let machine = loop {
            tokio::select! {
                ended = &mut driver => break ended,
                () = storage.ended() => {
                    tracing::error!("the store's thread has ended, so the node stops");
                    saving.shut_down().await;
                }
                () = sleep_until(snapshot), if files.is_some() => {
                    let contacts = saving.contacts().await.unwrap_or_default();
                    snapshot = Instant::now() + FIRST_SAVE_INTERVAL;
                    // Keep the contacts of the last run while there are no others.
                    if let (Some(files), false) = (&files, contacts.is_empty()) {
                        save(files, &network, &contacts);
                        snapshot = Instant::now() + SAVE_INTERVAL;
                    }
                }
            }
        };
        let (contacts, notified): (Vec<_>, _) = match &machine {
            Ok(machine) => {
                let contacts = machine.table().contacts();
                (
                    contacts.map(|entry| entry.contact.clone()).collect(),
                    to_notify(machine),
                )
            }
            Err(error) => {
                tracing::error!(%error, "the driver has panicked");
                (Vec::new(), Vec::new())
            }
        };
        drop(machine);
        let closing = storage.clone();
        // Closing blocks until the thread has flushed.
        let flush = tokio::task::spawn_blocking(move || closing.close());
        let farewell = async {
            if let Some(local_network) = local_network {
                local_network.close().await;
            }
        };
        let _ = tokio::join!(flush, farewell, notify(&*transport, &codec, notified));
        if let Some(files) = &files
            && !contacts.is_empty()
        {
            save(files, &network, &contacts);
        }
        transport.close().await;
        drop(files);
        let report = ShutdownReport {
            contacts: contacts.len(),
            records: storage.stats().records,
        };
        // The node may have been dropped instead of shut down.
        let _ = reported.send(report);
    });
    Box::new(move || {
        Box::pin(async move {
            report.await.unwrap_or(ShutdownReport {
                contacts: 0,
                records: 0,
            })
        })
    })
}

/// The contacts that refer other nodes to this one; none for a client.
fn to_notify<A: WireAddress>(machine: &Kademlia<A>) -> Vec<Contact<A>> {
    if machine.is_client() {
        return Vec::new();
    }
    let (own, mut scratch) = (machine.local_id().to_key(), ClosestScratch::default());
    let nearest = machine.table().closest(own, MAX_NOTIFIED, &mut scratch);
    let alive = nearest.filter(|entry| entry.failures == 0);
    alive.map(|entry| entry.contact.clone()).collect()
}

/// Sends a PING in client mode to contacts, which makes them remove this node from their routing tables. The transport
/// authenticates the sender, so no node can do this for another one.
async fn notify<T: Transport>(transport: &T, codec: &Codec, contacts: Vec<Contact<T::Address>>) {
    let Ok(frame) = codec.encode_request(unix_now(), true, &Request::Ping) else {
        return;
    };
    let notified = stream::iter(contacts).for_each_concurrent(None, |contact| {
        let frame = frame.clone();
        async move {
            // A node that has gone refers no lookups to this one.
            let _ = transport.request(&contact, frame).await;
        }
    });
    // The others detect it by a timeout.
    let _ = timeout(NOTIFY_TIMEOUT, notified).await;
}

fn save<A: WireAddress>(files: &DataDirectory, network: &NetworkId, contacts: &[Contact<A>]) {
    let path = files.path("contacts.json");
    if let Err(error) = saved_contacts::write(&path, network, contacts) {
        tracing::warn!(path = %path.display(), %error, "the contacts could not be saved");
    }
}
