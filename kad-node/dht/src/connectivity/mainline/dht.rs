//! The task that drives a Mainline client for each address family, and its first contacts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::mainline::{Answer, Client, OperationId, Output};
use kad_core::{ErrorChain, Now};
use kad_net::nat::observation::Family;
use kad_net::quic::KrpcSocket;
use kad_net::wire::Scope;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep_until, timeout};

use crate::environment::{Clock, Environment};
use crate::error::JoinError;
use crate::peer::{Peer, PeerError};
use crate::tasks::Tasks;
use crate::unstable::atomic_file;

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// Saved nodes of each address family.
const MAX_SAVED: usize = 32;

/// Larger files of saved nodes are ignored.
const MAX_SAVED_BYTES: u64 = 16 * 1024;

/// Operations that wait for the task; further callers wait until there is space.
const MAX_OPERATIONS: usize = 16;

/// How long one address family is awaited after the other has contacts: IPv6 often has a route, but
/// does not work.
const OTHER_FAMILY_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to the task.
struct Operation {
    family: Family,
    start: Start,
    answers: oneshot::Sender<Vec<Answer>>,
}

type Start = Box<dyn FnOnce(&mut Client, Now) -> OperationId + Send>;

/// The Mainline DHT in both address families. It sends nothing before it is used, and stops when it
/// is dropped.
pub(crate) struct Dht {
    operations: mpsc::Sender<Operation>,
    /// The contacts of the clients after their latest operations.
    contacts: watch::Receiver<Vec<SocketAddr>>,
    pub(super) clock: Clock,
    entry_points: Vec<Peer>,
    /// The file of saved nodes.
    file: Option<PathBuf>,
}

impl Dht {
    pub(crate) fn start(
        socket: KrpcSocket,
        scope: Scope,
        entry_points: Vec<Peer>,
        file: Option<PathBuf>,
        environment: &Environment,
        tasks: &Tasks,
    ) -> Self {
        let clock = Clock::new(environment.clone());
        let client = || Client::new(scope, environment.random(), clock.now());
        let (operations, waiting) = mpsc::channel(MAX_OPERATIONS);
        let (updates, contacts) = watch::channel(Vec::new());
        tasks.spawn_finite(
            "Mainline client",
            drive(
                [client(), client()],
                socket,
                clock.clone(),
                waiting,
                updates,
            ),
        );
        Self {
            operations,
            contacts,
            clock,
            entry_points,
            file,
        }
    }

    /// Runs an operation of the client of one family, and returns its answers.
    pub(super) async fn run(
        &self,
        family: Family,
        start: impl FnOnce(&mut Client, Now) -> OperationId + Send + 'static,
    ) -> Vec<Answer> {
        let (answers, finished) = oneshot::channel();
        let start = Box::new(start);
        let operation = Operation {
            family,
            start,
            answers,
        };
        // Both fail only while the runtime shuts down.
        let _ = self.operations.send(operation).await;
        finished.await.unwrap_or_default()
    }

    /// Gets first contacts where they are missing, and returns the families that have some.
    pub(super) async fn connect(&self) -> Result<Vec<Family>, JoinError> {
        let mut attempts =
            FuturesUnordered::from_iter(FAMILIES.map(|family| self.bootstrap(family)));
        let mut unresolved = Vec::new();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Err(errors) => unresolved = errors,
                Ok(()) => {
                    let _ = timeout(OTHER_FAMILY_TIMEOUT, attempts.next()).await;
                    let connected = FAMILIES
                        .into_iter()
                        .filter(|family| self.has_contacts(*family));
                    return Ok(connected.collect());
                }
            }
        }
        Err(self.unreachable(&unresolved))
    }

    /// The error if no node answers. It names the entry points, or the reason if none of their
    /// names was resolved.
    pub(super) fn unreachable(&self, unresolved: &[String]) -> JoinError {
        let reasons = if unresolved.len() == self.entry_points.len() {
            unresolved.iter().take(1).cloned().collect()
        } else {
            self.entry_points
                .iter()
                .map(Peer::to_string)
                .collect::<Vec<_>>()
        };
        JoinError::MainlineUnreachable(reasons.join(", "))
    }

    fn has_contacts(&self, family: Family) -> bool {
        let contacts = self.contacts.borrow();
        contacts
            .iter()
            .any(|contact| Family::of(contact.ip()) == family)
    }

    /// Asks the saved nodes, and the entry points only if none of those answers: entry points serve
    /// all clients in the world, and their names are blocked in places. The error has the names
    /// that cannot be resolved.
    async fn bootstrap(&self, family: Family) -> Result<(), Vec<String>> {
        let ask = async |mut addresses: Vec<SocketAddr>| {
            addresses.retain(|address| Family::of(address.ip()) == family);
            self.run(family, move |client, now| client.bootstrap(now, &addresses))
                .await;
            self.has_contacts(family)
        };
        if self.has_contacts(family) {
            return Ok(());
        }
        let has_answer = ask(self.saved().await).await;
        if has_answer {
            return Ok(());
        }
        // A name without an answer must not delay the others.
        let ask_entry_point =
            async |entry_point: &Peer| Ok::<_, PeerError>(ask(entry_point.resolve().await?).await);
        let mut attempts: FuturesUnordered<_> =
            self.entry_points.iter().map(ask_entry_point).collect();
        let mut unresolved = Vec::new();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => unresolved.push(ErrorChain(&error).to_string()),
            }
        }
        Err(unresolved)
    }

    /// The contacts of the last start.
    async fn saved(&self) -> Vec<SocketAddr> {
        let Some(file) = self.file.clone() else {
            return Vec::new();
        };
        spawn_blocking(move || read(&file))
            .await
            .unwrap_or_default()
    }

    /// Saves the contacts for the next start, unless the file has them.
    pub(super) async fn save(&self) {
        let contacts = self.contacts.borrow().clone();
        let Some(file) = self.file.clone().filter(|_| !contacts.is_empty()) else {
            return;
        };
        if self.saved().await == contacts {
            return;
        }
        let saved = spawn_blocking(move || atomic_file::write_json(&file, &contacts)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "the nodes of the Mainline DHT could not be saved");
        }
    }
}

/// The saved nodes. A missing or damaged file costs only a query to the entry points.
fn read(file: &Path) -> Vec<SocketAddr> {
    let is_small = std::fs::metadata(file).is_ok_and(|metadata| metadata.len() <= MAX_SAVED_BYTES);
    let bytes = is_small.then(|| std::fs::read(file).ok()).flatten();
    serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
}

/// Drives the clients of IPv4 and IPv6 until the [`Dht`] is dropped.
async fn drive(
    mut clients: [Client; 2],
    mut socket: KrpcSocket,
    clock: Clock,
    mut operations: mpsc::Receiver<Operation>,
    contacts: watch::Sender<Vec<SocketAddr>>,
) {
    let index = |family| usize::from(family == Family::V6);
    // The clients limit their operations.
    let mut running = BTreeMap::new();
    loop {
        let due = clients[0].poll_timeout().min(clients[1].poll_timeout());
        tokio::select! {
            biased;
            operation = operations.recv() => {
                let Some(Operation { family, start, answers }) = operation else { return };
                running.insert((family, start(&mut clients[index(family)], clock.now())), answers);
            }
            () = sleep_until(clock.at(due)) => {
                clients.iter_mut().for_each(|client| client.handle_timeout(clock.now()));
            }
            (from, datagram) = socket.receive() => {
                clients[index(Family::of(from.ip()))].handle_datagram(clock.now(), from, &datagram);
            }
        }
        for family in FAMILIES {
            while let Some(output) = clients[index(family)].poll_output() {
                match output {
                    Output::Send { to, datagram } => socket.send(to, &datagram),
                    Output::Finished { id, answers } => {
                        let all = clients
                            .iter()
                            .flat_map(|client| client.contacts().take(MAX_SAVED));
                        contacts.send_replace(all.collect());
                        if let Some(caller) = running.remove(&(family, id)) {
                            // The caller may have stopped waiting.
                            let _ = caller.send(answers);
                        }
                    }
                }
            }
        }
    }
}
