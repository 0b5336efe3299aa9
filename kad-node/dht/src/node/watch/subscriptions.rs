//! The waiting requests of this node: one for each holder, shared by all watches that use this
//! holder.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use kad_core::limits::Source;
use kad_core::record::RawRecord;
use kad_core::{Contact, ErrorChain, NodeId, Record};
use kad_net::Transport as _;
use kad_net::quic::{NodeAddress, QuicLimits};
use kad_net::wire::watch::{Changes, Filter, MAX_FILTERS, MAX_WAIT, Watch};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::view::View;
use crate::engine::watchers::ChangeFeed;
use crate::fair_queue::FairQueue;
use crate::tasks::TaskGuard;
use crate::{Decision, Node, RecordOrigin};

/// Watches that look up their holders and read at a time, so that other queries need not wait.
/// Further watches wait.
const MAX_REFRESHES: usize = 16;

/// The time for an answer, on top of the time that the holder may wait.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest interval between two requests to one holder.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// Early answers in a row without news, after which a holder counts as faulty.
const MAX_USELESS_ANSWERS: usize = 8;

/// The state that the watches of one node share.
pub(crate) struct Subscriptions {
    pub(super) feed: ChangeFeed,
    pub(super) refreshes: FairQueue,
    /// When a watch may warn again that it has to poll.
    pub(super) next_warning: Mutex<Instant>,
    sessions: Mutex<HashMap<NodeId, Weak<Session>>>,
    limits: QuicLimits,
}

/// The task that keeps a request waiting at one holder. It ends with its last subscription.
struct Session {
    subscribers: mpsc::Sender<Subscriber>,
    _task: TaskGuard,
}

/// While it lasts, the changes at one holder reach one view.
pub(super) struct Subscription {
    pub(super) holder: NodeId,
    /// Changes when the subscription starts, and closes when it ends.
    state: watch::Receiver<()>,
    _session: Arc<Session>,
}

/// A session's end of a [`Subscription`].
struct Subscriber {
    view: watch::Sender<View>,
    state: watch::Sender<()>,
    /// The revision of the view after the latest record of this holder.
    revision: u64,
    /// The holder's depth at the start of the subscription.
    depth: u8,
}

impl Subscriptions {
    pub(crate) fn new(feed: ChangeFeed, limits: &QuicLimits) -> Self {
        Self {
            feed,
            refreshes: FairQueue::new(MAX_REFRESHES),
            next_warning: Mutex::new(Instant::now()),
            sessions: Mutex::default(),
            limits: limits.clone(),
        }
    }

    /// Whether a request waits at this holder, so that a further subscription costs next to
    /// nothing.
    pub(super) fn has_session(&self, holder: NodeId) -> bool {
        self.sessions().get(&holder).and_then(running).is_some()
    }

    /// The session with a holder. `None` if sessions occupy half of the connections of the pool.
    fn session(&self, node: &Node, holder: &Contact<NodeAddress>) -> Option<Arc<Session>> {
        let mut sessions = self.sessions();
        if let Some(session) = sessions.get(&holder.id).and_then(running) {
            return Some(session);
        }
        sessions.retain(|_, session| running(session).is_some());
        let connections = if node.is_client() {
            self.limits.connections.min(self.limits.client_connections)
        } else {
            self.limits.connections
        };
        if holder.id != node.id()
            && sessions.keys().filter(|id| **id != node.id()).count() >= connections / 2
        {
            return None;
        }
        let (subscribers, arrivals) = mpsc::channel(MAX_REFRESHES);

        let mut requester = Requester {
            node: node.clone(),
            holder: holder.clone(),
            subscribers: BTreeMap::new(),
        };
        let task = TaskGuard::spawn(async move {
            let Err(error) = requester.run(arrivals).await;
            tracing::debug!(peer = %requester.holder.id, error, "a holder reports no further changes");
        });
        let session = Arc::new(Session {
            subscribers,
            _task: task,
        });
        sessions.insert(holder.id, Arc::downgrade(&session));
        Some(session)
    }

    fn sessions(&self) -> MutexGuard<'_, HashMap<NodeId, Weak<Session>>> {
        self.sessions.lock()
    }
}

fn running(session: &Weak<Session>) -> Option<Arc<Session>> {
    session
        .upgrade()
        .filter(|session| !session.subscribers.is_closed())
}

impl Subscription {
    /// Subscribes to all that a holder, which may be this node, stores after the return of this
    /// call. `None` if the holder refuses, lacks the kind or does not answer, or at a limit of this node.
    pub(super) async fn start(
        node: &Node,
        holder: &Contact<NodeAddress>,
        view: &watch::Sender<View>,
    ) -> Option<Self> {
        let session = node.inner.subscriptions.session(node, holder)?;
        let (sender, mut state) = watch::channel(());
        let subscriber = Subscriber {
            view: view.clone(),
            state: sender,
            revision: 0,
            depth: 0,
        };
        session.subscribers.send(subscriber).await.ok()?;
        state.changed().await.ok()?;
        Some(Self {
            holder: holder.id,
            state,
            _session: session,
        })
    }

    /// Waits until the holder has failed, or may no longer be close to the key. Returns its id.
    pub(super) async fn ended(&mut self) -> NodeId {
        while self.state.changed().await.is_ok() {}
        self.holder
    }
}

/// The state of a session's task.
struct Requester {
    node: Node,
    holder: Contact<NodeAddress>,
    subscribers: BTreeMap<Filter, Vec<Subscriber>>,
}

impl Requester {
    /// Long-polls one holder on behalf of all its subscribers. The error says why polling ended.
    async fn run(
        &mut self,
        mut arrivals: mpsc::Receiver<Subscriber>,
    ) -> Result<Infallible, String> {
        // An empty first request fetches the holder's cursor and the record kinds that it supports.
        let began = Instant::now();
        let Changes {
            mut cursor,
            mut depth,
            kinds,
            ..
        } = self.ask(Watch::default()).await?;

        // A remote holder has no records of an optional kind that it does not support.
        let is_local = self.holder.id == self.node.id();
        let may_hold = |subscriber: &Subscriber| {
            let kind = subscriber.view.borrow().kind;
            is_local || kind.replicas().optional_kind().is_none() || kinds.contains(&kind)
        };

        // A new subscriber restarts the pending request with new filters. Give each request a round
        // trip first, or a steady stream of subscribers would cancel every response.
        let patience = began.elapsed() + MIN_INTERVAL;

        let mut useless_answers = 0;
        let mut arrived = Vec::from_iter(arrivals.recv().await);
        while useless_answers < MAX_USELESS_ANSWERS {
            arrived.extend(std::iter::from_fn(|| arrivals.try_recv().ok()));
            arrived.retain(may_hold);
            self.update_subscribers(std::mem::take(&mut arrived), depth);

            let sent = Instant::now();
            let filters = self.subscribers.keys().copied().collect();
            let request = Watch {
                cursor: Some(cursor),
                filters,
            };
            let arrival = async {
                sleep_until(sent + patience).await;
                arrivals.recv().await
            };

            tokio::select! {
                biased;
                changes = self.ask(request) => {
                    let changes = changes?;
                    cursor = changes.cursor;
                    depth = changes.depth;
                    if changes.is_partial {
                        self.end_complete_lists();
                    }

                    // A response without news is normal after a long wait. A holder that keeps
                    // answering early without news is treated as faulty.
                    let is_useful = self.deliver(changes.records).await || sent.elapsed() > MAX_WAIT / 2;
                    useless_answers = if is_useful { 0 } else { useless_answers + 1 };
                    sleep_until(sent + MIN_INTERVAL).await;
                }
                Some(subscriber) = arrival => arrived.push(subscriber),
            }
        }

        Err("its answers have no news".to_owned())
    }

    /// Dropping a subscriber ends or refuses its subscription.
    fn update_subscribers(&mut self, arrived: Vec<Subscriber>, depth: u8) {
        self.subscribers.retain(|_, subscribers| {
            subscribers
                .retain(|subscriber| !subscriber.state.is_closed() && depth <= subscriber.depth);
            !subscribers.is_empty()
        });
        for subscriber in arrived {
            let filter = {
                let view = subscriber.view.borrow();
                Filter::new(view.kind, view.key)
            };
            if self.subscribers.len() < MAX_FILTERS || self.subscribers.contains_key(&filter) {
                subscriber.state.send_replace(());
                self.subscribers
                    .entry(filter)
                    .or_default()
                    .push(Subscriber {
                        depth,
                        ..subscriber
                    });
            }
        }
    }

    async fn ask(&self, request: Watch) -> Result<Changes, String> {
        let node = &self.node.inner;
        if self.holder.id == node.local.id {
            let changes = node.subscriptions.feed.wait(request).await;
            return changes.ok_or_else(|| "the store fails, or changes too fast".to_owned());
        }
        let limit = ANSWER_TIMEOUT + request.cursor.map_or(Duration::ZERO, |_| MAX_WAIT);
        let frame = request.encode().map_err(|error| error.to_string())?;
        let answer = timeout(limit, node.transport.request(&self.holder, frame)).await;
        let answer = answer.map_err(|error| error.to_string())?;
        let answer = answer.map_err(|error| ErrorChain(&error).to_string())?;
        Changes::decode(&answer.frame).map_err(|error| error.to_string())
    }

    /// Ends the subscriptions of lists that count as complete, as the holder has no space under one
    /// of their keys. Their watches then read again.
    fn end_complete_lists(&mut self) {
        for subscribers in self.subscribers.values_mut() {
            subscribers.retain(|subscriber| {
                !subscriber.view.send_if_modified(|view| {
                    view.kind.has_subkeys() && std::mem::replace(&mut view.is_complete, false)
                })
            });
        }
    }

    /// Merges the accepted records into their views. Returns whether one of these views has changed
    /// since this holder's previous record, as another holder may have been faster with the same
    /// news.
    async fn deliver(&mut self, records: Vec<Bytes>) -> bool {
        let node = &self.node.inner;
        let now = self.node.now();
        let verify =
            |bytes| Record::verify(RawRecord::parse(bytes, now).ok()?, &node.rules, now).ok();
        let mut records = Vec::from_iter(records.into_iter().filter_map(verify));
        if !self.node.network_kind().is_trusted() {
            records.retain(|record| !record.is_out_of_reach(now));
        }
        let (origin, sender) = if self.holder.id == node.local.id {
            (RecordOrigin::Local, Source::UNKNOWN)
        } else {
            (
                RecordOrigin::Holder(self.holder.id),
                Source::passed_on_by(&self.holder),
            )
        };
        let decisions = node.policy.decide_all(&records, origin, sender).await;
        let mut has_news = false;
        for (record, decision) in records.iter().zip(decisions) {
            let filter = Filter::new(record.kind(), record.key());
            match decision {
                Decision::Accept => {}
                Decision::Refuse(_) => continue,
                // The watches of the record read again, with growing pauses.
                Decision::Later => {
                    self.subscribers.remove(&filter);
                    continue;
                }
            }
            let Some(subscribers) = self.subscribers.get_mut(&filter) else {
                continue;
            };

            // A watch whose subscription ends reads again, and so asks the other holders.
            subscribers.retain(|subscriber| !subscriber.view.borrow().would_go_back(record, now));
            for Subscriber { view, revision, .. } in subscribers {
                view.send_if_modified(|view| view.merge(record, Some(self.holder.id), now));
                let current = view.borrow().revision;
                has_news |= std::mem::replace(revision, current) < current;
            }
        }
        has_news
    }
}
