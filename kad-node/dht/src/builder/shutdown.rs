//! Supervises and stops a node, and saves its contacts and the storing nodes that it counts.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::protocol::Request;
use kad_core::replication::StoringNode;
use kad_core::routing::table::ClosestScratch;
use kad_core::{Contact, ErrorChain, Event, Input, Kademlia, NetworkId};
use kad_net::Transport;
use kad_net::quic::NodeAddress;
use kad_net::wire::Codec;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep_until, timeout};

use super::local_network::LocalNetwork;
use crate::connectivity::given_address::{GivenAddress, request_codec};
use crate::connectivity::saved_contacts;
use crate::engine::driver::DriverCommand;
use crate::engine::handle::{WeakDriverHandle, contacts_of};
use crate::environment::Environment;
use crate::error::{NodeFailure, panic_message};
use crate::node::{RunState, ShutdownFn, ShutdownReport};
use crate::storage::Storage;
use crate::storage::saved_state::SavedState;
use crate::tasks::Tasks;
use crate::transport::NodeTransport;

/// How often the contacts are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

/// The delay from the first contact to the first save, as the node may crash soon after its start.
const FIRST_SAVE_DELAY: Duration = Duration::from_secs(5);

/// Contacts that are notified when a node stops: those closest to its id, which refer the most
/// lookups to it.
const MAX_NOTIFIED: usize = 64;

/// Time limit for notifying them: a round trip, and a handshake if the connection has expired.
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(500);

/// The contacts by their ids, and the storing nodes.
type Lists = (Vec<Contact<NodeAddress>>, Vec<StoringNode<NodeAddress>>);

/// The task that saves the contacts regularly, and stops the node once a task has failed or the
/// driver has ended, also because the last handle was dropped.
pub(super) struct Supervisor {
    pub(super) engine: WeakDriverHandle,
    pub(super) transport: Arc<NodeTransport>,
    pub(super) storage: Arc<Storage>,
    pub(super) codec: Codec,
    pub(super) external_address: Option<GivenAddress>,
    pub(super) network: NetworkId,
    pub(super) saved: Arc<SavedState>,
    /// Whether the records end with the process, so that a node that stops is gone for good.
    pub(super) is_temporary: bool,
    pub(super) environment: Environment,
    pub(super) tasks: Tasks,
    pub(super) state: watch::Sender<RunState>,
}

impl Supervisor {
    /// Starts the task, and returns a function that waits for its end.
    pub(super) fn start(
        self,
        driver: JoinHandle<Kademlia<NodeAddress>>,
        events: broadcast::Receiver<Event<NodeAddress>>,
        local_network: LocalNetwork,
    ) -> ShutdownFn {
        let task = crate::spans::spawn(async move {
            let (machine, failure) = self.supervise(driver, events).await;
            if let Some(error) = &failure {
                tracing::error!(error = %ErrorChain(&error), "the node stops");
            }
            self.state.send_replace(RunState::Stopped(failure));
            self.close(machine, local_network).await
        });
        let nothing = ShutdownReport {
            contacts: 0,
            records: 0,
            handover: None,
        };
        Box::new(move || Box::pin(async move { task.await.unwrap_or(nothing) }))
    }

    /// Runs until the driver has ended. Returns the state machine unless the driver has panicked.
    async fn supervise(
        &self,
        mut driver: JoinHandle<Kademlia<NodeAddress>>,
        events: broadcast::Receiver<Event<NodeAddress>>,
    ) -> (Option<Kademlia<NodeAddress>>, Option<NodeFailure>) {
        let mut failure = None;
        let ended = tokio::select! {
            biased;
            ended = &mut driver => ended,
            failed = self.tasks.failed() => {
                // Once the driver has stopped, the other tasks end too.
                if !self.engine.is_stopped() {
                    failure = Some(failed);
                }
                let _ = self.engine.send(DriverCommand::Shutdown).await;
                driver.await
            }
            never = self.repair_after_recoveries() => match never {},
            never = self.save_changes(events), if self.saved.is_persistent() => match never {},
        };
        match ended.map_err(JoinError::try_into_panic) {
            Ok(machine) => (Some(machine), failure),
            Err(Ok(panic)) => {
                let message = panic_message(&*panic);
                (
                    None,
                    Some(NodeFailure::TaskPanicked {
                        task: "driver",
                        message,
                    }),
                )
            }
            // The runtime shuts down.
            Err(Err(_)) => (None, failure),
        }
    }

    /// A store that works again has refused records meanwhile, or has lost records.
    async fn repair_after_recoveries(&self) -> Infallible {
        let mut recoveries = self.storage.recoveries();
        while recoveries.changed().await.is_ok() {
            let missed = DriverCommand::Input(Input::RecordsMissed);
            let _ = self.engine.send(missed).await;
        }
        pending().await
    }

    /// Saves both lists at intervals, and at each change of the storing nodes.
    async fn save_changes(
        &self,
        mut events: broadcast::Receiver<Event<NodeAddress>>,
    ) -> Infallible {
        // `None` while the node waits for its first contact.
        let mut next_save = None;
        let mut saved = None;
        loop {
            tokio::select! {
                event = events.recv() => match event {
                    Ok(Event::ContactAdded(_)) => {
                        next_save.get_or_insert_with(|| Instant::now() + FIRST_SAVE_DELAY);
                    }
                    Ok(Event::StoringNodesChanged) | Err(RecvError::Lagged(_)) => {
                        next_save.get_or_insert_with(|| Instant::now() + FIRST_SAVE_DELAY);
                        self.save_if_changed(&mut saved).await;
                    }
                    Ok(_) => {}
                    Err(RecvError::Closed) => return pending().await,
                },
                () = sleep_until(next_save.unwrap_or_else(Instant::now)), if next_save.is_some() => {
                    let has_contacts = self.save_if_changed(&mut saved).await;
                    next_save = has_contacts.then(|| Instant::now() + SAVE_INTERVAL);
                }
            }
        }
    }

    /// Saves the state of the machine, notifies the contacts, and closes the store and the
    /// transport.
    async fn close(
        &self,
        machine: Option<Kademlia<NodeAddress>>,
        local_network: LocalNetwork,
    ) -> ShutdownReport {
        let mut farewell = Request::Ping;
        let mut contacts = Vec::new();
        let mut notified = Vec::new();
        if let Some(machine) = machine {
            if self.is_temporary && machine.config().network_kind.is_trusted() {
                farewell = Request::Forget {
                    id: machine.local_id(),
                };
            }
            // The contacts would remove a successor, which has the same id.
            if !self.storage.may_be_taken_over() {
                notified = to_notify(&machine);
            }
            contacts = contacts_of(&machine);
            self.save(contacts.clone(), machine.storing_nodes().to_vec())
                .await;
        }
        tokio::join!(
            self.storage.close(),
            local_network.close(),
            self.notify(notified, &farewell)
        );
        self.transport.close().await;
        ShutdownReport {
            contacts: contacts.len(),
            records: self.storage.stats().records,
            handover: None,
        }
    }

    /// Saves the lists of the running machine, unless they equal `saved`. Returns whether the node
    /// has contacts.
    async fn save_if_changed(&self, saved: &mut Option<Lists>) -> bool {
        let inspect = |machine: &Kademlia<NodeAddress>| {
            (contacts_of(machine), machine.storing_nodes().to_vec())
        };
        let Some((contacts, storing_nodes)) = self.engine.inspect(inspect).await else {
            return false;
        };
        let has_contacts = !contacts.is_empty();
        // The order of the contacts changes with each response.
        let mut sorted = contacts.clone();
        sorted.sort_unstable_by_key(|contact| contact.id);
        let lists = Some((sorted, storing_nodes.clone()));
        if *saved != lists {
            self.save(contacts, storing_nodes).await;
            let stats = self.storage.stats();
            let may_have_failed = stats.is_failing || stats.is_disk_full;
            *saved = if may_have_failed { None } else { lists };
        }
        has_contacts
    }

    /// Saves both lists. Without contacts, the saved contacts stay.
    async fn save(
        &self,
        contacts: Vec<Contact<NodeAddress>>,
        storing_nodes: Vec<StoringNode<NodeAddress>>,
    ) {
        let saved = self.saved.clone();
        let storage = self.storage.clone();
        let network = self.network;
        let save = move || {
            // A cancelled call may still be writing.
            let _guard = saved.lock();
            saved_contacts::save_storing_nodes(&saved, &storage, &network, &storing_nodes);
            if !contacts.is_empty() {
                saved_contacts::save(&saved, &storage, &network, &contacts);
            }
        };
        if let Err(error) = self.environment.blocking(save).await {
            tracing::warn!(error = %ErrorChain(&error), "the contacts could not be saved");
        }
    }

    /// Sends a request in client mode to contacts, which makes them remove this node from their
    /// routing tables. The transport authenticates the sender, so no node can do this for another
    /// one.
    async fn notify(&self, contacts: Vec<Contact<NodeAddress>>, request: &Request) {
        let Ok(frame) = request_codec(&self.codec, self.external_address.as_ref()).encode_request(
            self.environment.now(),
            true,
            request,
        ) else {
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

/// The contacts that refer other nodes to this one; none for a client.
fn to_notify(machine: &Kademlia<NodeAddress>) -> Vec<Contact<NodeAddress>> {
    // A server becomes a client for its handover.
    if machine.is_client() && !machine.is_leaving() {
        return Vec::new();
    }
    let own = machine.local_id().to_key();
    let mut scratch = ClosestScratch::default();
    let closest = machine.table().closest(own, MAX_NOTIFIED, &mut scratch);
    let alive = closest.filter(|entry| entry.failures == 0);
    alive.map(|entry| entry.contact.clone()).collect()
}
