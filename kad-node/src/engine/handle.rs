//! Commands to the driver, and their outcomes.

use std::time::Duration;

use kad_core::{Command, Contact, Event, Kademlia, Outcome, QueryError, QueryId, QueryStats, outcome};
use kad_net::nat::reachability::Role;
use tokio::sync::{mpsc, oneshot, watch};

use crate::engine::driver::DriverCommand;
use crate::engine::membership::{JoinState, TableState};
use crate::error::NodeError;

/// How long a query waits for the first contact after the node has started: longer than the timeout of a bootstrap
/// node.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends commands to the driver and waits for their outcome.
pub(crate) struct DriverHandle<A> {
    commands: mpsc::Sender<DriverCommand<A>>,
    start: Option<Startup>,
}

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
        let first = async {
            tokio::select! {
                known = self.table_state.wait_for(|&table_state| table_state > TableState::Empty) => known.is_ok(),
                _ = self.join.wait_for(|state| *state != JoinState::Joining) => false,
            }
        };
        let first = tokio::time::timeout(FIRST_CONTACT_TIMEOUT, first);
        first.await.unwrap_or(false)
    }
}

impl<A> Clone for DriverHandle<A> {
    fn clone(&self) -> Self {
        Self {
            commands: self.commands.clone(),
            start: self.start.clone(),
        }
    }
}

/// Cancels a query whose future is dropped.
struct CancelOnDrop<'a, A> {
    commands: &'a mpsc::Sender<DriverCommand<A>>,
    is_running: bool,
}

impl<A> Drop for CancelOnDrop<'_, A> {
    fn drop(&mut self) {
        if self.is_running {
            // If the channel is full, the query runs until it ends or another caller cancels.
            let _ = self.commands.try_send(DriverCommand::Cancel);
        }
    }
}

impl<A: Clone> DriverHandle<A> {
    pub(crate) fn new(commands: mpsc::Sender<DriverCommand<A>>) -> Self {
        Self {
            commands,
            start: None,
        }
    }

    /// Makes queries of a starting node wait for the first contact.
    pub(crate) fn with_startup(self, start: Startup) -> Self {
        Self {
            start: Some(start),
            ..self
        }
    }

    pub(crate) async fn ask<T: Outcome<A>>(&self, command: Command<A>) -> Result<(T, QueryStats), NodeError> {
        let (_, outcome, effort) = self.query(command).await?;
        Ok((outcome, effort))
    }

    /// Runs a command, and returns its outcome and its id in events. While the node starts, a command that fails for
    /// lack of contacts is repeated once there is one.
    pub(crate) async fn query<T: Outcome<A>>(
        &self,
        command: Command<A>,
    ) -> Result<(QueryId, T, QueryStats), NodeError> {
        let Some(start) = self.start.as_ref().filter(|start| !start.is_over()) else {
            return self.query_once(command).await;
        };
        match self.query_once(command.clone()).await {
            Err(NodeError::Query(QueryError::NoContacts)) => {}
            ended => return ended,
        }
        match start.clone().first_contact().await {
            true => self.query_once(command).await,
            false => Err(QueryError::NoContacts.into()),
        }
    }

    async fn query_once<T: Outcome<A>>(
        &self,
        command: Command<A>,
    ) -> Result<(QueryId, T, QueryStats), NodeError> {
        let (answer, outcome) = oneshot::channel();
        self.commands
            .send(DriverCommand::Query { command, answer })
            .await
            .map_err(|_| NodeError::Stopped)?;
        let mut guard = CancelOnDrop {
            commands: &self.commands,
            is_running: true,
        };
        let outcome = outcome.await;
        guard.is_running = false;
        outcome_of(outcome.ok())
    }

    pub(crate) async fn bootstrap(&self, contacts: Vec<Contact<A>>) -> Result<usize, NodeError> {
        let (outcome::Bootstrapped { contacts }, _) = self.ask(Command::Bootstrap { contacts }).await?;
        Ok(contacts)
    }

    /// Waits until the driver has stopped, for whatever reason.
    pub(crate) async fn ended(&self) {
        self.commands.closed().await;
    }

    /// Returns a handle that does not keep the node alive.
    pub(crate) fn downgrade(&self) -> WeakDriverHandle<A> {
        WeakDriverHandle {
            commands: self.commands.downgrade(),
        }
    }

    pub(crate) async fn order(&self, order: DriverCommand<A>) -> Result<(), NodeError> {
        self.commands.send(order).await.map_err(|_| NodeError::Stopped)
    }
}

/// The outcome in the event that ended a query; a driver that has stopped sends none.
fn outcome_of<A, T: Outcome<A>>(event: Option<Event<A>>) -> Result<(QueryId, T, QueryStats), NodeError> {
    let finished = event.and_then(Event::finished).ok_or(NodeError::Stopped)?;
    Ok((finished.query, finished.result?, finished.stats))
}

/// A [`DriverHandle`] for tasks of the node, which must not keep the node alive.
pub(crate) struct WeakDriverHandle<A> {
    commands: mpsc::WeakSender<DriverCommand<A>>,
}

impl<A: kad_net::WireAddress> WeakDriverHandle<A> {
    fn upgrade(&self) -> Option<DriverHandle<A>> {
        Some(DriverHandle {
            commands: self.commands.upgrade()?,
            start: None,
        })
    }

    /// Whether the node has stopped, or is about to.
    pub(crate) fn is_gone(&self) -> bool {
        self.commands
            .upgrade()
            .is_none_or(|commands| commands.is_closed())
    }

    /// Runs a command, and returns its outcome. Dropping the future does not cancel it at once: callers
    /// stop with the node.
    pub(crate) async fn ask<T: Outcome<A>>(&self, command: Command<A>) -> Result<T, NodeError> {
        let engine = self.upgrade().ok_or(NodeError::Stopped)?;
        let (answer, outcome) = oneshot::channel();
        engine.order(DriverCommand::Query { command, answer }).await?;
        drop(engine); // Do not keep the node alive while waiting.
        Ok(outcome_of(outcome.await.ok())?.1)
    }

    pub(crate) async fn bootstrap(&self, contacts: Vec<Contact<A>>) -> Result<usize, NodeError> {
        let outcome::Bootstrapped { contacts } = self.ask(Command::Bootstrap { contacts }).await?;
        Ok(contacts)
    }

    /// Whether a peer answers a PING. It then becomes a contact, if the routing table has space.
    #[cfg(any(feature = "mainline", feature = "mdns"))]
    pub(crate) async fn ping(&self, contact: Contact<A>) -> bool {
        self.ask::<outcome::Pong<A>>(Command::Ping { contact })
            .await
            .is_ok()
    }

    /// Shuts the driver down.
    pub(crate) async fn shut_down(&self) {
        if let Some(engine) = self.upgrade() {
            // The driver may have stopped already.
            let _ = engine.order(DriverCommand::Shutdown).await;
        }
    }

    /// Switches the driver to server or client mode.
    pub(crate) async fn set_role(&self, role: Role) -> Result<(), NodeError> {
        let engine = self.upgrade().ok_or(NodeError::Stopped)?;
        let client_mode = role == Role::Client;
        engine.order(DriverCommand::Role { client_mode }).await
    }

    /// The contacts of the routing table; `None` if the node has stopped.
    pub(crate) async fn contacts(&self) -> Option<Vec<Contact<A>>> {
        self.look(|machine| {
            let contacts = machine.table().contacts();
            contacts.map(|entry| entry.contact.clone()).collect()
        })
        .await
    }

    /// The estimated number of nodes, this one included; `None` if the node has stopped.
    pub(crate) async fn network_size(&self) -> Option<u64> {
        self.look(|machine| {
            let contacts = machine.table().len() as u64 + 1;
            machine
                .network_size()
                .map_or(contacts, |size| size.nodes.max(contacts))
        })
        .await
    }

    /// Reads from the state machine; `None` if the node has stopped.
    pub(crate) async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Kademlia<A>) -> T + Send + 'static,
    ) -> Option<T> {
        let (answer, seen) = oneshot::channel();
        let look = move |machine: &Kademlia<A>| {
            // The caller may have dropped the future.
            let _ = answer.send(look(machine));
        };
        self.upgrade()?
            .order(DriverCommand::Look(Box::new(look)))
            .await
            .ok()?;
        seen.await.ok()
    }
}
