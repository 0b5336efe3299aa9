//! Limits the transfers that run at a time, and so their memory. Further transfers wait for their
//! turn.
//!
//! A client may be as slow as it likes while no request waits. Otherwise it loses its turn once it
//! has fallen behind [`MIN_RATE`] by the patience of its queue.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;

use super::server::{Connection, connection_limit};
use super::types::{Code, Problem};

/// Bytes per second that keep a turn.
const MIN_RATE: f64 = 32_768.0;

/// The longest pause of a client over TCP, which may have vanished. A local process may pause for
/// any time.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The interval at which a wait for a client checks these limits.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The patience of a queue, however many requests wait.
const MIN_PATIENCE: Duration = Duration::from_secs(2);

/// The watches and other event streams of all listeners together.
pub(super) const MAX_EVENT_STREAMS: usize = 512;

/// Event streams leave a third of the connections of a listener to other requests.
pub(super) fn event_stream_limit() -> usize {
    (connection_limit() * 2 / 3).min(MAX_EVENT_STREAMS)
}

/// The pieces of a response.
pub(super) type Pieces = BoxStream<'static, Result<Bytes, Problem>>;

pub(super) struct Queues {
    /// Each upload holds a stripe with its parity, about 10 MiB. An upload cannot be resumed, so
    /// the patience is long.
    pub(super) uploads: Queue,
    /// Uploads that are in memory completely.
    pub(super) small_uploads: Queue,
    /// Each download holds up to three chunks, besides the read-ahead of the node.
    pub(super) downloads: Queue,
    /// The downloads of the gateway, whose clients are not trusted with the turns of the API.
    pub(super) gateway: Queue,
    /// Each batch of key-value pairs holds up to 16 MiB of values.
    pub(super) batches: Queue,
    /// Event streams never end, so a further stream is refused.
    pub(super) event_streams: Arc<Semaphore>,
}

impl Default for Queues {
    fn default() -> Self {
        Self {
            uploads: Queue::new(8, Duration::from_secs(30)),
            small_uploads: Queue::new(64, Duration::ZERO),
            downloads: Queue::new(128, Duration::from_secs(5)),
            gateway: Queue::new(64, Duration::from_secs(5)),
            batches: Queue::new(16, Duration::from_secs(5)),
            event_streams: Arc::new(Semaphore::new(event_stream_limit())),
        }
    }
}

#[derive(Clone)]
pub(super) struct Queue {
    turns: Arc<Semaphore>,
    size: usize,
    patience: Duration,
    /// Each waiting request has a receiver.
    waiting: watch::Sender<()>,
}

/// The right to run one transfer.
pub(super) struct Turn {
    queue: Queue,
    connection: Connection,
    /// The time by which the client is behind [`MIN_RATE`].
    lag: Duration,
    _permit: OwnedSemaphorePermit,
}

impl Queue {
    fn new(size: usize, patience: Duration) -> Self {
        Self {
            turns: Arc::new(Semaphore::new(size)),
            size,
            patience,
            waiting: watch::Sender::default(),
        }
    }

    pub(super) async fn turn(&self, connection: Connection) -> Turn {
        let _waiting = self.waiting.subscribe();
        let permit = self
            .turns
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        Turn {
            queue: self.clone(),
            connection,
            lag: Duration::ZERO,
            _permit: permit,
        }
    }

    /// The patience shrinks once more requests wait than run. Otherwise a hundred stalled uploads
    /// would hold up their queue for six minutes.
    fn current_patience(&self) -> Duration {
        let share = self.size as f64 / self.waiting().max(self.size) as f64;
        self.patience.mul_f64(share).max(MIN_PATIENCE)
    }

    pub(super) fn running(&self) -> usize {
        self.size - self.turns.available_permits()
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.receiver_count()
    }
}

impl Turn {
    /// Waits for the client to send or take data.
    pub(super) async fn wait<T>(&mut self, client: impl Future<Output = T>) -> Result<T, Problem> {
        let began = Instant::now();
        let mut client = pin!(within_pause(&self.connection, client));
        while self.lag + began.elapsed() <= self.queue.current_patience()
            || self.queue.waiting() == 0
        {
            if let Ok(result) = timeout(CHECK_INTERVAL, &mut client).await {
                // A pause that harmed no other request does not count for longer than the patience.
                self.lag = (self.lag + began.elapsed()).min(self.queue.patience + CHECK_INTERVAL);
                return result;
            }
        }
        Err(Problem::new(
            Code::ClientTooSlow,
            "the transfer was too slow while other transfers were waiting",
        )
        .with_hint(format!(
            "run at most {} slow transfers at a time",
            self.queue.size
        )))
    }

    /// Counts bytes that the client has sent or taken.
    pub(super) fn count(&mut self, bytes: usize) {
        self.lag = self
            .lag
            .saturating_sub(Duration::from_secs_f64(bytes as f64 / MIN_RATE));
    }

    /// The body of a response. After an error, the connection closes without completing the
    /// response.
    ///
    /// A task feeds the body, because the server does not poll a body while its client does not
    /// read.
    pub(super) fn into_body(mut self, mut pieces: Pieces) -> Body {
        let (sender, receiver) = mpsc::channel(1);
        let feeding = async move {
            loop {
                let space = match self.wait(sender.reserve()).await {
                    Ok(Ok(space)) => space,
                    Ok(Err(_)) => return,
                    Err(_) => return self.connection.close(),
                };
                let piece = tokio::select! {
                    piece = pieces.next() => piece.transpose(),
                    () = sender.closed() => return,
                };
                match &piece {
                    Ok(Some(bytes)) => self.count(bytes.len()),
                    Ok(None) => return space.send(piece),
                    Err(error) => {
                        tracing::debug!(%error, "a download has failed");
                        return space.send(piece);
                    }
                }
                space.send(piece);
            }
        };
        tokio::spawn(feeding.in_current_span());
        Body::from_stream(stream::try_unfold(receiver, |mut receiver| async move {
            let ended = || Problem::new(Code::ClientTooSlow, "the download has lost its turn");
            let piece = receiver.recv().await.ok_or_else(ended)??;
            Ok::<_, Problem>(piece.map(|piece| (piece, receiver)))
        }))
    }
}

/// Waits for a client, over TCP for at most [`MAX_PAUSE`].
pub(super) async fn within_pause<T>(
    connection: &Connection,
    client: impl Future<Output = T>,
) -> Result<T, Problem> {
    let limit = if connection.is_tcp() {
        MAX_PAUSE
    } else {
        Duration::MAX
    };
    let paused = |_| {
        Problem::new(
            Code::ClientTooSlow,
            format!("the client has paused for {} s", limit.as_secs()),
        )
    };
    timeout(limit, client).await.map_err(paused)
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paused_download_fails_only_if_another_request_needs_its_permit() {
        let queue = Queue::new(1, Duration::from_secs(5));
        for is_needed in [false, true] {
            let pieces = stream::repeat(Ok(Bytes::from("piece"))).take(9).boxed();
            let body = queue.turn(Connection::default()).await.into_body(pieces);
            sleep(Duration::from_secs(600)).await;
            if is_needed {
                queue.turn(Connection::default()).await;
            }
            let length = body.collect().await.map(|body| body.to_bytes().len());
            assert_eq!(length.ok(), (!is_needed).then_some(45));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_shortens_the_timeout_of_stalled_clients() {
        let queue = Queue::new(8, Duration::from_secs(30));
        let began = Instant::now();
        let _waiting = queue.waiting.subscribe();
        let stalled = (0..100).map(|_| async {
            let mut turn = queue.turn(Connection::default()).await;
            turn.wait(std::future::pending::<()>()).await.unwrap_err();
        });
        futures::future::join_all(stalled).await;
        assert!(began.elapsed() < Duration::from_secs(150));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_keeps_its_permit_only_at_the_minimum_rate_or_above() {
        for (bytes, keeps) in [(1, false), (MIN_RATE as usize / 2, true)] {
            let queue = Queue::new(1, Duration::from_secs(5));
            let mut turn = queue.turn(Connection::default()).await;
            let _waiting = queue.waiting.subscribe();
            let mut steps = 0;
            while steps < 100 && turn.wait(sleep(Duration::from_millis(500))).await.is_ok() {
                turn.count(bytes);
                steps += 1;
            }
            assert_eq!(steps == 100, keeps);
        }
    }
}
