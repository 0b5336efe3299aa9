//! Sends the messages of a session.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::{Context, Session};
use crate::adapter::Writer;
use crate::adapter::message::{Kind, Message};
use crate::semaphore::Permit;

/// Bytes that are written in one step. Waiting small messages are joined up to this size.
const BATCH_BYTES: usize = 64 * 1024;

/// The time in which a peer has to take one step. Yamux opens its window for 128 KiB at a time, and 20 peers
/// may share a slow uplink.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a finished session goes on answering. Each request in flight then gets its refusal, which says
/// more than the end of the channel.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How long a finished session waits for its peer to read the last messages and close the channel.
const LINGER: Duration = Duration::from_secs(2);

pub(super) struct Outgoing {
    pub(super) message: Message,
    /// The permit of the request that the message answers.
    pub(super) permit: Option<Permit>,
}

pub(super) struct Queues {
    pub(super) small: mpsc::Receiver<Outgoing>,
    pub(super) large: mpsc::Receiver<Outgoing>,
}

impl Session {
    /// Writes messages until the session is finished, the channel fails, or the peer stops reading.
    pub(super) async fn write(&self, mut writer: Writer, mut queues: Queues, context: &Context) {
        let mut presence = context.presence.clone();
        presence.mark_changed();
        let mut finished = pin!(self.finishing.notified().then(|()| sleep(GRACE_PERIOD)));

        loop {
            let first = tokio::select! {
                biased;
                Ok(()) = presence.changed() => {
                    let body = Bytes::copy_from_slice(presence.borrow_and_update().locator().routes());
                    Outgoing { message: Message { kind: Kind::Hello, id: 0, body }, permit: None }
                }
                () = &mut finished => break,
                Some(outgoing) = queues.small.recv() => outgoing,
                Some(outgoing) = queues.large.recv() => outgoing,
            };

            let mut batch = Vec::new();
            let mut permits = Vec::new();
            let mut next = Some(first);
            while let Some(Outgoing { message, permit }) = next {
                if self.on_sending(&message) {
                    message.encode(&mut batch);
                    context
                        .counters
                        .bytes_sent
                        .fetch_add(message.body.len() as u64, Relaxed);
                }
                permits.extend(permit);
                next = if batch.len() < BATCH_BYTES {
                    queues.small.try_recv().ok()
                } else {
                    None
                };
            }

            if write_in_time(&mut writer, &batch).await.is_none() {
                return;
            }
        }

        // The peer sees the end of the channel, and drops it. That ends the session before this does.
        let _ = timeout(LINGER, writer.shutdown()).await;
        sleep(LINGER).await;
    }

    /// Returns whether the message is still wanted.
    fn on_sending(&self, message: &Message) -> bool {
        let mut state = self.state.lock();
        if message.kind == Kind::Request {
            if !state.pending.contains_key(&message.id) {
                return false;
            }
            state.unanswered_since.get_or_insert_with(Instant::now);
        }

        state.last_used = Instant::now();
        state.owes_sign_of_life = false;
        self.activity.notify_one();
        true
    }
}

/// `None` if the channel has failed, or the peer reads too slowly.
async fn write_in_time(writer: &mut Writer, batch: &[u8]) -> Option<()> {
    for part in batch.chunks(BATCH_BYTES) {
        let writing = async {
            writer.write_all(part).await?;
            writer.flush().await
        };
        timeout(STALL_TIMEOUT, writing).await.ok()?.ok()?;
    }
    Some(())
}
