//! A session: the requests of both ends on one channel.
//!
//! One task reads, writes, and watches for a peer that has gone silent. Small messages overtake large
//! messages in the queue. The receiver of a large request reports its progress, so that the requests
//! behind it do not time out on a slow link.

mod reading;
mod writing;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use kad_core::{Contact, NodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use self::writing::{Outgoing, Queues};
use super::message::{Kind, Message};
use super::quotas::Quotas;
use super::{AdapterError, Channel, Path, Presence};
use crate::quic::NodeAddress;
use crate::semaphore::Permit;
use crate::{Answer, Inbound, Locator, MAX_FRAME, Reply};

/// Messages above this size wait behind the smaller messages, and report their progress.
const LARGE_BYTES: usize = 16 * 1024;

/// Messages of each size that wait for the channel. Full: further senders wait.
const MAX_QUEUED: usize = 256;

/// The time without a message after which a session ends, so that the stack can close its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The time after which the receiver of a request shows that it is alive, if it has sent nothing else.
const SIGN_OF_LIFE_DELAY: Duration = Duration::from_secs(1);

/// The time in which a peer has to show that it is alive after a request.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// What all sessions of an adapter share.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) inbound: mpsc::Sender<Inbound<NodeAddress, AdapterReply>>,
    pub(super) quotas: Arc<Quotas>,
    pub(super) presence: watch::Receiver<Presence>,
    pub(super) counters: Arc<Counters>,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) requests_refused: AtomicU64,
    pub(super) bytes_sent: AtomicU64,
    pub(super) bytes_received: AtomicU64,
}

pub(super) struct Session {
    pub(super) peer: NodeId,
    pub(super) name: Box<[u8]>,
    state: Mutex<State>,
    small: mpsc::Sender<Outgoing>,
    large: mpsc::Sender<Outgoing>,
    /// Signals the progress of large messages, as for [`Transport::request_with_progress`](crate::Transport).
    progress: watch::Sender<bool>,
    /// Signals the first HELLO, and the end of the session.
    greeting: Notify,
    activity: Notify,
    finishing: Notify,
}

struct State {
    /// The path at the latest message, and the routes of the latest HELLO.
    address: NodeAddress,
    is_greeted: bool,
    /// Why the session takes no more requests.
    end: Option<AdapterError>,
    /// The callers limit their number.
    pending: HashMap<u32, Pending>,
    next_id: u32,
    last_used: Instant,
    /// When this node wrote a request or its first HELLO, if the peer has sent nothing since.
    unanswered_since: Option<Instant>,
    /// Whether a request, or a part of a large message, has arrived since this node wrote last.
    owes_sign_of_life: bool,
}

/// A request of this node.
struct Pending {
    answer: oneshot::Sender<Result<Bytes, AdapterError>>,
    length: usize,
    /// The bytes that the peer has reported as received.
    received: usize,
    is_answer_arriving: bool,
}

impl Session {
    /// Returns the session, and the future that runs it.
    pub(super) fn new(
        channel: Channel,
        context: Context,
    ) -> Result<(Arc<Self>, impl Future<Output = ()> + Send + use<>), AdapterError> {
        let Channel {
            peer,
            name,
            reader,
            writer,
            path,
        } = channel;
        let locator = Locator::new(&name, &[]).ok_or(AdapterError::Malformed)?;
        let (small, small_queue) = mpsc::channel(MAX_QUEUED);
        let (large, large_queue) = mpsc::channel(MAX_QUEUED);
        let state = State {
            address: address_on(path(), locator),
            is_greeted: false,
            end: None,
            pending: HashMap::new(),
            next_id: 0,
            last_used: Instant::now(),
            // The HELLO of this node is answered by that of the peer.
            unanswered_since: Some(Instant::now()),
            owes_sign_of_life: false,
        };
        let session = Arc::new(Self {
            peer,
            name: name.into(),
            state: Mutex::new(state),
            small,
            large,
            progress: watch::Sender::new(true),
            greeting: Notify::new(),
            activity: Notify::new(),
            finishing: Notify::new(),
        });

        let this = session.clone();
        let queues = Queues {
            small: small_queue,
            large: large_queue,
        };
        let running = async move {
            let cause = tokio::select! {
                biased;
                cause = this.read(reader, &*path, &context) => cause,
                () = this.write(writer, queues, &context) => AdapterError::Lost,
                () = this.watch_for_silence() => AdapterError::Lost,
            };
            tracing::trace!(peer = ?this.peer, %cause, "a channel has ended");
            this.end(&cause);
        };
        Ok((session, running))
    }

    /// Sends a request, and waits for its answer.
    pub(super) async fn request(
        &self,
        frame: Bytes,
        report: &(dyn Fn(bool) + Sync),
    ) -> Result<Answer, AdapterError> {
        let started = Instant::now();
        let mut progress = self.progress.subscribe();
        let (sender, answer) = oneshot::channel();
        let guard = self.register(sender, frame.len())?;
        if frame.len() > LARGE_BYTES {
            report(false);
        }

        let exchange = async {
            let message = Message {
                kind: Kind::Request,
                id: guard.id,
                body: frame,
            };
            // An ended session has answered with the cause.
            self.send(message, None).await;
            answer.await.unwrap_or(Err(AdapterError::Lost))
        };
        let mut exchange = std::pin::pin!(exchange);
        let frame = loop {
            tokio::select! {
                biased;
                frame = &mut exchange => break frame?,
                Ok(()) = progress.changed() => {
                    let is_sent = *progress.borrow_and_update();
                    report(is_sent);
                }
            }
        };
        Ok(Answer {
            frame,
            reused: true,
            rtt: started.elapsed(),
        })
    }

    /// Waits until the peer has sent its routes.
    pub(super) async fn greeted(&self) -> Result<(), AdapterError> {
        loop {
            // Created first, so that no signal is missed.
            let greeting = self.greeting.notified();
            if let Some(result) = self.state.lock().greeting() {
                return result;
            }
            greeting.await;
        }
    }

    pub(super) fn address(&self) -> NodeAddress {
        self.state.lock().address.clone()
    }

    pub(super) fn is_open(&self) -> bool {
        self.state.lock().end.is_none()
    }

    pub(super) fn is_direct(&self) -> bool {
        !self.state.lock().address.is_relayed()
    }

    /// Orders the sessions with one peer by how much they know about it.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let state = self.state.lock();
        (
            state.is_greeted,
            state.end.is_none(),
            !state.address.is_relayed(),
        )
    }

    /// Orders sessions for their eviction.
    pub(super) fn disuse(&self) -> impl Ord + use<> {
        let state = self.state.lock();
        (state.end.is_some(), state.last_used.elapsed())
    }

    pub(super) fn contact(&self) -> Contact<NodeAddress> {
        Contact::new(self.peer, self.address())
    }

    /// Fails the requests of this node, and closes the channel a second later.
    pub(super) fn finish(&self) {
        self.end(&AdapterError::Lost);
        self.finishing.notify_one();
    }

    /// Fails all present and further requests. The first cause stays.
    pub(super) fn end(&self, cause: &AdapterError) {
        let mut state = self.state.lock();
        state.end.get_or_insert_with(|| cause.clone());
        for (_, pending) in state.pending.drain() {
            let error = match cause {
                AdapterError::Lost if pending.is_answer_arriving => AdapterError::Interrupted,
                cause => cause.clone(),
            };
            // The caller may have dropped the future.
            let _ = pending.answer.send(Err(error));
        }
        self.greeting.notify_waiters();
    }

    fn register(
        &self,
        answer: oneshot::Sender<Result<Bytes, AdapterError>>,
        length: usize,
    ) -> Result<PendingGuard<'_>, AdapterError> {
        let mut state = self.state.lock();
        if let Some(cause) = &state.end {
            return Err(cause.clone());
        }

        let id = state.next_id;
        state.next_id = id.wrapping_add(1);
        let pending = Pending {
            answer,
            length,
            received: 0,
            is_answer_arriving: false,
        };
        state.pending.insert(id, pending);
        Ok(PendingGuard { session: self, id })
    }

    /// Queues a message, unless the session has ended.
    async fn send(&self, message: Message, permit: Option<Permit>) {
        let queue = if message.body.len() > LARGE_BYTES {
            &self.large
        } else {
            &self.small
        };
        let _ = queue.send(Outgoing { message, permit }).await;
    }

    /// Queues a message whose loss costs the peer only a timeout.
    fn send_or_drop(&self, message: Message) {
        let _ = self.small.try_send(Outgoing {
            message,
            permit: None,
        });
    }

    /// Ends when the session is idle, or the peer has not reacted to a request. It has no timer while
    /// nothing is due.
    async fn watch_for_silence(&self) {
        loop {
            if timeout(IDLE_TIMEOUT, self.activity.notified())
                .await
                .is_err()
            {
                return;
            }
            sleep(SIGN_OF_LIFE_DELAY).await;

            let state = self.state.lock();
            if state.owes_sign_of_life {
                self.send_or_drop(Message::empty(Kind::Received, 0));
            }
            match state.unanswered_since {
                Some(since) if since.elapsed() >= SILENCE_TIMEOUT => return,
                Some(_) => self.activity.notify_one(),
                None => {}
            }
        }
    }
}

impl State {
    /// `None` while the first HELLO may still arrive.
    fn greeting(&self) -> Option<Result<(), AdapterError>> {
        match &self.end {
            Some(cause) => Some(Err(cause.clone())),
            None => self.is_greeted.then_some(Ok(())),
        }
    }
}

/// The address of a peer on a path. A peer on a public path may name only public hosts.
fn address_on(path: Path, locator: Locator) -> NodeAddress {
    NodeAddress::located(locator.within(path.scope()), path.socket())
}

/// Forgets a request when its future is dropped.
struct PendingGuard<'a> {
    session: &'a Session,
    id: u32,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.session.state.lock().pending.remove(&self.id);
    }
}

/// Answers one request that has arrived over an [`Adapter`](super::Adapter).
pub struct AdapterReply {
    /// `None` once the answer is queued.
    session: Option<Arc<Session>>,
    id: u32,
    /// Held until the answer is written, except while the answer is deferred.
    permit: Option<Permit>,
    quotas: Arc<Quotas>,
}

impl Reply for AdapterReply {
    async fn send(mut self, frame: Bytes) {
        let Some(session) = self.session.as_ref().filter(|_| frame.len() <= MAX_FRAME) else {
            return;
        };
        let permit = self
            .permit
            .take()
            .or_else(|| self.quotas.take(&session.contact()));
        if permit.is_none() {
            // The peer does not read its answers. *Busy* would deny that the request was carried out.
            session.finish();
            self.session = None;
            return;
        }

        let message = Message {
            kind: Kind::Answer,
            id: self.id,
            body: frame,
        };
        session.send(message, permit).await;
        self.session = None;
    }

    fn defer(&mut self) {
        self.permit = None;
    }
}

impl Drop for AdapterReply {
    fn drop(&mut self) {
        if let Some(session) = &self.session {
            session.send_or_drop(Message::empty(Kind::Busy, self.id));
        }
    }
}

impl fmt::Debug for AdapterReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdapterReply")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
