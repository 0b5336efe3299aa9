//! Handles through which the application and the tasks of a node send commands to the driver.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kad_core::driver::Outcome;
use kad_core::outcome::{self, QueryStats};
use kad_core::protocol::CallAnswer;
use kad_core::{Command, Contact, Event, Input, Kademlia, NodeId, QueryError, QueryId};
use kad_net::quic::NodeAddress;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;
use tracing::Span;

use crate::engine::driver::DriverCommand;
use crate::engine::join_state::{JoinState, RecentContacts, TableState};
use crate::error::NodeError;

/// How long a query waits for the first contact after the node has started: longer than the timeout
/// of a bootstrap node.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// The first and the longest pause of a query that waits because the node runs too many.
const MIN_BUSY_DELAY: Duration = Duration::from_millis(10);
const MAX_BUSY_DELAY: Duration = Duration::from_millis(500);

/// Sends commands to the driver and waits for their outcome.
#[derive(Clone)]
pub(crate) struct DriverHandle {
    commands: mpsc::Sender<DriverCommand>,
    /// If set, queries of a starting node wait for the first contact.
    startup: Option<Startup>,
    /// Notified when a query has failed for lack of peers.
    pub(crate) needs_peers: Arc<Notify>,
    pub(crate) observer: Arc<OnceLock<Observer>>,
    /// Takes the answers of peers to the [`Command::Query`] of this handle.
    peer_answers: Option<mpsc::Sender<(Contact<NodeAddress>, CallAnswer)>>,
}

/// Gets the kind and the cost of each query that has ended.
type Observer = Box<dyn Fn(&'static str, QueryStats) + Send + Sync>;

/// The progress of a starting node.
#[derive(Clone)]
pub(crate) struct Startup {
    pub(crate) table_state: watch::Receiver<TableState>,
    pub(crate) join: watch::Receiver<JoinState>,
}

impl Startup {
    fn is_over(&self) -> bool {
        *self.table_state.borrow() > TableState::Empty || *self.join.borrow() != JoinState::Joining
    }

    /// Waits for the first contact while the node joins; returns whether there is one.
    async fn first_contact(mut self) -> bool {
        tokio::select! {
            result = self.table_state.wait_for(|state| *state > TableState::Empty) => result.is_ok(),
            _ = self.join.wait_for(|state| *state != JoinState::Joining) => false,
        }
    }
}

/// Cancels a query whose future is dropped.
struct CancelOnDrop<'a> {
    commands: &'a mpsc::Sender<DriverCommand>,
    is_running: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.is_running {
            // If the channel is full, the query runs until it ends or another caller cancels.
            let _ = self.commands.try_send(DriverCommand::Cancel);
        }
    }
}

impl DriverHandle {
    pub(crate) fn new(commands: mpsc::Sender<DriverCommand>, startup: Option<Startup>) -> Self {
        Self {
            commands,
            startup,
            needs_peers: Arc::default(),
            observer: Arc::default(),
            peer_answers: None,
        }
    }

    /// A handle for one [`Command::Query`], whose answers go to `sender`.
    pub(crate) fn with_peer_answers(
        &self,
        sender: mpsc::Sender<(Contact<NodeAddress>, CallAnswer)>,
    ) -> Self {
        Self {
            peer_answers: Some(sender),
            ..self.clone()
        }
    }

    /// Like [`query`](Self::query), without the id.
    pub(crate) async fn ask<T: Outcome<NodeAddress, Error: Into<NodeError>>>(
        &self,
        command: Command<NodeAddress>,
    ) -> Result<(T, QueryStats), NodeError> {
        let (_, outcome, stats) = self.query(command).await?;
        Ok((outcome, stats))
    }

    /// Runs a command, and returns its outcome and its id in events. While the node starts, a
    /// lookup that fails for lack of contacts is repeated once there is a contact.
    pub(crate) async fn query<T: Outcome<NodeAddress, Error: Into<NodeError>>>(
        &self,
        command: Command<NodeAddress>,
    ) -> Result<(QueryId, T, QueryStats), NodeError> {
        let Some(startup) = self.startup.as_ref().filter(|startup| !startup.is_over()) else {
            return self.query_in_turn(command).await;
        };
        let error = match self.query_in_turn(command.clone()).await {
            Err(error @ NodeError::Query(QueryError::NoContacts)) => error,
            ended => return ended,
        };
        match timeout(FIRST_CONTACT_TIMEOUT, startup.clone().first_contact()).await {
            Ok(true) => self.query_in_turn(command).await,
            Ok(false) | Err(_) => Err(error),
        }
    }

    /// Waits while the node runs too many queries. Each of these ends within its own timeout.
    async fn query_in_turn<T: Outcome<NodeAddress, Error: Into<NodeError>>>(
        &self,
        command: Command<NodeAddress>,
    ) -> Result<(QueryId, T, QueryStats), NodeError> {
        let mut delay = MIN_BUSY_DELAY;
        loop {
            match self.query_once(command.clone()).await {
                Err(NodeError::Query(QueryError::TooMany)) => {}
                ended => return ended,
            }
            tokio::time::sleep(delay).await;
            delay = MAX_BUSY_DELAY.min(delay * 2);
        }
    }

    async fn query_once<T: Outcome<NodeAddress, Error: Into<NodeError>>>(
        &self,
        command: Command<NodeAddress>,
    ) -> Result<(QueryId, T, QueryStats), NodeError> {
        let (answer, outcome) = oneshot::channel();
        self.send(DriverCommand::Query {
            command,
            answer,
            peer_answers: self.peer_answers.clone(),
            caller: Span::current(),
        })
        .await?;
        let mut guard = CancelOnDrop {
            commands: &self.commands,
            is_running: true,
        };
        let outcome = outcome.await;
        guard.is_running = false;
        if let (Some(observer), Ok(Ok(event))) = (self.observer.get(), &outcome) {
            match event {
                Event::Closest(ended) => observer("lookup", ended.stats),
                Event::Located(ended) => observer("lookup", ended.stats),
                Event::Found(ended) => observer("read", ended.stats),
                Event::Written(ended) => observer("write", ended.stats),
                _ => {}
            }
        }

        let result = outcome_of(outcome.ok());
        if result.as_ref().is_err_and(NodeError::is_cut_off) {
            self.needs_peers.notify_waiters();
        }
        result
    }

    pub(crate) async fn bootstrap(
        &self,
        contacts: Vec<Contact<NodeAddress>>,
    ) -> Result<usize, NodeError> {
        let (outcome::Bootstrapped { contacts }, _) =
            self.ask(Command::Bootstrap { contacts }).await?;
        Ok(contacts)
    }

    /// Reads from the state machine, on the driver's task.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Kademlia<NodeAddress>) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        let (command, result) = inspection(read);
        self.send(command).await?;
        result.await.map_err(|_| NodeError::Stopped)
    }

    /// Passes an input to the state machine.
    pub(crate) async fn feed(&self, input: Input<NodeAddress>) -> Result<(), NodeError> {
        self.send(DriverCommand::Input(input)).await
    }

    /// Like [`feed`](Self::feed), for destructors: if the channel is full, a task waits for it.
    pub(crate) fn feed_soon(&self, input: Input<NodeAddress>) {
        if let Err(TrySendError::Full(command)) =
            self.commands.try_send(DriverCommand::Input(input))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let commands = self.commands.clone();
            // The driver may stop first.
            runtime.spawn(async move { commands.send(command).await.is_ok() });
        }
    }

    /// Returns a handle that does not keep the node alive.
    pub(crate) fn downgrade(&self) -> WeakDriverHandle {
        WeakDriverHandle {
            commands: self.commands.downgrade(),
        }
    }

    pub(crate) async fn send(&self, command: DriverCommand) -> Result<(), NodeError> {
        self.commands
            .send(command)
            .await
            .map_err(|_| NodeError::Stopped)
    }
}

/// The command that runs `read` on the driver's task, and the receiver of its result.
fn inspection<T: Send + 'static>(
    read: impl FnOnce(&Kademlia<NodeAddress>) -> T + Send + 'static,
) -> (DriverCommand, oneshot::Receiver<T>) {
    let (answer, result) = oneshot::channel();
    // The caller may have dropped the future.
    let read = move |machine: &Kademlia<NodeAddress>| drop(answer.send(read(machine)));
    (DriverCommand::Inspect(Box::new(read)), result)
}

/// The outcome in the event that ended a query; a driver that has stopped sends none.
fn outcome_of<T: Outcome<NodeAddress, Error: Into<NodeError>>>(
    answer: Option<Result<Event<NodeAddress>, NodeError>>,
) -> Result<(QueryId, T, QueryStats), NodeError> {
    let event = answer.ok_or(NodeError::Stopped)??;
    let finished = event.finished().ok_or(NodeError::Stopped)?;
    Ok((
        finished.query,
        finished.result.map_err(Into::into)?,
        finished.stats,
    ))
}

/// A [`DriverHandle`] for tasks of the node, which must not keep the node alive.
#[derive(Clone)]
pub(crate) struct WeakDriverHandle {
    commands: mpsc::WeakSender<DriverCommand>,
}

impl WeakDriverHandle {
    /// Whether this node has met a peer in its own network: as a recent or a present contact, or as a
    /// storing node.
    pub(crate) async fn has_met(&self, id: NodeId, recent: &RecentContacts) -> bool {
        let is_listed = self.inspect(move |machine| {
            let mut storing_nodes = machine.storing_nodes().iter();
            machine.table().get(id).is_some() || storing_nodes.any(|node| node.contact.id == id)
        });
        recent.contains(id) || is_listed.await.unwrap_or(false)
    }

    /// Keeps the node alive only until the command is queued.
    pub(crate) async fn send(&self, command: DriverCommand) -> Result<(), NodeError> {
        let commands = self.commands.upgrade().ok_or(NodeError::Stopped)?;
        commands.send(command).await.map_err(|_| NodeError::Stopped)
    }

    /// Whether the node has stopped, or is about to.
    pub(crate) fn is_stopped(&self) -> bool {
        self.commands
            .upgrade()
            .is_none_or(|sender| sender.is_closed())
    }

    /// Runs a command, and returns its outcome. Dropping the future does not cancel the query
    /// immediately: callers stop with the node.
    pub(crate) async fn ask<T: Outcome<NodeAddress, Error: Into<NodeError>>>(
        &self,
        command: Command<NodeAddress>,
    ) -> Result<T, NodeError> {
        let (answer, outcome) = oneshot::channel();
        self.send(DriverCommand::Query {
            command,
            answer,
            peer_answers: None,
            caller: Span::current(),
        })
        .await?;
        Ok(outcome_of(outcome.await.ok())?.1)
    }

    pub(crate) async fn bootstrap(
        &self,
        contacts: Vec<Contact<NodeAddress>>,
    ) -> Result<(), NodeError> {
        let outcome::Bootstrapped { .. } = self.ask(Command::Bootstrap { contacts }).await?;
        Ok(())
    }

    /// Whether a peer answers a PING. It then becomes a contact, if the routing table has space.
    pub(crate) async fn ping(&self, contact: Contact<NodeAddress>) -> bool {
        let pong: Result<outcome::Pong<NodeAddress>, _> = self.ask(Command::Ping { contact }).await;
        pong.is_ok()
    }

    /// The contacts of the routing table; `None` if the node has stopped.
    pub(crate) async fn contacts(&self) -> Option<Vec<Contact<NodeAddress>>> {
        self.inspect(contacts_of).await
    }

    /// The estimated number of nodes, this one included; `None` if the node has stopped.
    pub(crate) async fn network_size(&self) -> Option<u64> {
        let estimate = |machine: &Kademlia<NodeAddress>| {
            let known = machine.table().len() as u64 + 1;
            machine
                .network_size()
                .map_or(known, |size| size.nodes.max(known))
        };
        self.inspect(estimate).await
    }

    /// Reads from the state machine; `None` if the node has stopped.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Kademlia<NodeAddress>) -> T + Send + 'static,
    ) -> Option<T> {
        let (command, result) = inspection(read);
        self.send(command).await.ok()?;
        result.await.ok()
    }
}

/// The contacts in the routing table of a state machine.
pub(crate) fn contacts_of(machine: &Kademlia<NodeAddress>) -> Vec<Contact<NodeAddress>> {
    let entries = machine.table().contacts();
    entries.map(|entry| entry.contact.clone()).collect()
}
