//! Requests and answers. Each uses one bidirectional stream: a type byte, one frame, and one frame back.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kad_core::Contact;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, WriteError};
use tokio::time::timeout;

use super::address::QuicAddress;
use super::error::{QuicError, code};
use super::frame::{FrameSender, ReadFrameError, read_frame};
use super::pool::ConnectionGuard;
use super::state::{QuicReply, TransportState};
use super::uplink::{Queue, SendError};
use crate::transport::{Inbound, MAX_FRAME, Reply};

/// The first byte of a stream with a DHT request.
pub(crate) const STREAM_RPC: u8 = 0x01;

/// The first byte of a stream with a request about NAT traversal.
pub(crate) const STREAM_NAT: u8 = 0x02;

/// How long a large request may wait for the peer's stream limit, as it blocks the uplink meanwhile.
const OPEN_STREAM_TIMEOUT: Duration = Duration::from_millis(250);

/// Why a request failed, and whether it may be repeated over another connection.
pub(crate) struct RequestError {
    pub(crate) error: QuicError,
    /// Whether the connection was lost before the first byte of the answer.
    pub(crate) is_retryable: bool,
}

impl RequestError {
    fn from_connection(error: &ConnectionError, is_retryable: bool) -> Self {
        let error = QuicError::from_connection(error);
        Self {
            is_retryable: is_retryable && matches!(error, QuicError::Lost { .. }),
            error,
        }
    }
}

impl From<QuicError> for RequestError {
    fn from(error: QuicError) -> Self {
        Self {
            error,
            is_retryable: false,
        }
    }
}

/// Sends a request over an open connection. Returns the answer and the round-trip time, which excludes the wait for the
/// uplink and for the peer's stream limit.
pub(crate) async fn request(
    state: &TransportState,
    pooled: &ConnectionGuard,
    kind: u8,
    frame: Bytes,
) -> Result<(Bytes, Duration), RequestError> {
    request_with_progress(state, pooled, kind, frame, &|_| ()).await
}

/// [`request`] with the progress reports of
/// [`Transport::request_with_progress`](crate::Transport::request_with_progress).
pub(super) async fn request_with_progress(
    state: &TransportState,
    pooled: &ConnectionGuard,
    kind: u8,
    frame: Bytes,
    progress: &(dyn Fn(bool) + Sync),
) -> Result<(Bytes, Duration), RequestError> {
    let (uplink, connection, size) = (&state.setup.uplink, &pooled.connection, frame.len());
    // The stream is opened only when the frame may be sent, as the peer waits a limited time for a request once a later
    // stream is open (RFC 9000, section 3.2).
    let (permit, opened) = if uplink.is_paced(connection, size) {
        progress(false);
        let permit = uplink.acquire_with_progress(|| progress(false)).await;
        let opened = timeout(OPEN_STREAM_TIMEOUT, connection.open_bi()).await;
        (Some(permit), opened.map_err(|_| QuicError::Busy)?)
    } else {
        (None, connection.open_bi().await)
    };
    let (send, mut recv) = opened.map_err(|e| RequestError::from_connection(&e, true))?;
    let mut started = Instant::now();
    let mut request = CancelOnDrop {
        state,
        pooled,
        sender: FrameSender::new(send),
        is_finished: false,
    };
    let header = Bytes::copy_from_slice(&[kind]);
    let sent = match permit {
        Some(permit) => {
            let sent = request.sender.send_paced(permit, connection, header, frame);
            sent.await.map(|()| {
                progress(true);
                started = Instant::now();
            })
        }
        None => request.sender.send(&mut [header, frame]).await,
    };
    match sent {
        Ok(()) => {}
        // The peer is alive, but the request should go to another one.
        Err(SendError::Slow) => return Err(QuicError::Busy.into()),
        Err(SendError::Write(error)) => {
            request.is_finished = true;
            return Err(match error {
                WriteError::Stopped(code) => QuicError::from_code(code).into(),
                WriteError::ConnectionLost(e) => RequestError::from_connection(&e, true),
                WriteError::ClosedStream | WriteError::ZeroRttRejected => QuicError::lost(&error).into(),
            });
        }
    }
    state.counters.bytes_sent.fetch_add(size as u64, Relaxed);
    let mut answer = Vec::new();
    let read = read_frame(&mut recv, &mut answer, MAX_FRAME, progress).await;
    request.is_finished = true;
    read.map_err(|error| match error {
        ReadFrameError::TooLarge => {
            let _ = recv.stop(code::TOO_LARGE);
            QuicError::AnswerTooLarge.into()
        }
        ReadFrameError::Stream(ReadError::Reset(code)) => QuicError::from_code(code).into(),
        ReadFrameError::Stream(ReadError::ConnectionLost(e)) => {
            RequestError::from_connection(&e, answer.is_empty())
        }
        ReadFrameError::Stream(e) => QuicError::lost(&e).into(),
    })?;
    let size = answer.len() as u64;
    state.counters.bytes_received.fetch_add(size, Relaxed);
    Ok((answer.into(), started.elapsed()))
}

/// Resets the stream of a cancelled request, and discards its connection if that is unresponsive.
struct CancelOnDrop<'a> {
    state: &'a TransportState,
    pooled: &'a ConnectionGuard,
    sender: FrameSender,
    is_finished: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.sender.abandon();
            if !self.state.sockets.is_blackholed() && self.pooled.is_unresponsive_after_cancel() {
                self.state.pool.discard(self.pooled);
            }
        }
    }
}

/// Reads a request of a peer within the stream deadline and queues it, or refuses it with an error code.
pub(super) async fn receive(
    state: Arc<TransportState>,
    pooled: ConnectionGuard,
    send: SendStream,
    mut recv: RecvStream,
) {
    let mut sender = FrameSender::new(send);
    let (counters, incomplete) = (&state.counters, pooled.incomplete_requests.increment());
    let mut bytes = Vec::new();
    // One byte more than a frame, for the type of the stream.
    let read = read_frame(&mut recv, &mut bytes, 1 + MAX_FRAME, &|_| ());
    let code = match timeout(state.limits.stream_deadline, read).await {
        Ok(Ok(())) if matches!(bytes.first(), Some(&(STREAM_RPC | STREAM_NAT))) => {
            let is_nat = bytes[0] == STREAM_NAT;
            if let Some(permit) = state.request_permit(&pooled, is_nat) {
                drop(incomplete);
                sender.reset_code = code::BUSY;
                let reply = QuicReply {
                    sender,
                    pooled,
                    _permit: permit,
                    state,
                };
                return deliver(is_nat, Bytes::from(bytes).slice(1..), reply);
            }
            code::BUSY
        }
        Ok(Ok(())) => {
            counters.unknown_streams.fetch_add(1, Relaxed);
            code::UNKNOWN_STREAM
        }
        Ok(Err(ReadFrameError::TooLarge)) => code::TOO_LARGE,
        // The peer has cancelled the request or is gone.
        Ok(Err(ReadFrameError::Stream(_))) => return,
        Err(_) => {
            counters.slow_streams.fetch_add(1, Relaxed);
            code::TOO_SLOW
        }
    };
    counters.requests_refused.fetch_add(1, Relaxed);
    // An error means that the stream has ended already.
    let _ = recv.stop(code);
    sender.reset_code = code;
}

/// Queues a complete request. If the queue is full or closed, the request is dropped and so refused as busy. That of
/// the DHT is never full, as it has capacity for all admitted requests.
fn deliver(is_nat: bool, frame: Bytes, reply: QuicReply) {
    let (state, pooled) = (&reply.state, &reply.pooled);
    let (counters, mut address) = (&state.counters, QuicAddress::from(pooled.address));
    state.pool.mark_used(pooled);
    counters.bytes_received.fetch_add(frame.len() as u64, Relaxed);
    if is_nat {
        counters.nat_requests.fetch_add(1, Relaxed);
    } else {
        // Other nodes learn this address, so a peer that has migrated should connect again.
        if pooled.has_migrated() {
            state.pool.discard(pooled);
        }
        state.extension.contacting(pooled.address.ip());
        address = state.with_other_family(&pooled.peer, address);
    }
    let from = Contact::new(pooled.peer, address);
    if let Some(queue) = state.queue(is_nat) {
        let _ = queue.try_send(Inbound { from, frame, reply });
    }
}

impl Reply for QuicReply {
    /// Sends the answer. A frame that is too large is refused as busy instead. Sending stops if the peer does not read
    /// the answer within the deadline for streams.
    ///
    /// # Cancel safety
    /// Dropping the future resets the stream, so that the peer never takes a part for the whole answer.
    async fn send(mut self, frame: Bytes) {
        let size = frame.len();
        if size > MAX_FRAME {
            tracing::error!(size, "an answer larger than a frame was not sent");
            return;
        }
        let (state, connection, sender) = (&self.state, &self.pooled.connection, &mut self.sender);
        let sent = if state.setup.uplink.is_paced(connection, size) {
            let permit = state.setup.uplink.acquire(Queue::Answers).await;
            sender.send_paced(permit, connection, Bytes::new(), frame).await
        } else {
            let sent = timeout(state.limits.stream_deadline, sender.send(&mut [frame])).await;
            sent.unwrap_or(Err(SendError::Slow))
        };
        match sent {
            Ok(()) => state.counters.bytes_sent.fetch_add(size as u64, Relaxed),
            Err(SendError::Slow) => state.counters.slow_streams.fetch_add(1, Relaxed),
            // The peer has cancelled the request or is gone.
            Err(SendError::Write(_)) => return,
        };
    }
}
