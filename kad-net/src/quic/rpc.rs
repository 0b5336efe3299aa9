//! Requests and answers. Each uses one bidirectional stream: a type byte, one frame, and one frame
//! back.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use kad_core::Contact;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::time::{timeout, timeout_at};

use super::duplicate::STREAM_PROOF;
use super::error::{QuicError, code};
use super::frame::{FrameSender, PROGRESS_INTERVAL, ReadFrameError, read_frame, read_part};
use super::pool::ConnectionGuard;
use super::rate_limit::RateLimit;
use super::state::{QuicReply, TransportState};
use super::uplink::{LARGE_FRAME, MIN_SLOW_TIMEOUT, Recipient, SendError};
use crate::transport::{Inbound, MAX_FRAME, Reply};

/// The first byte of a stream with a DHT request.
pub(crate) const STREAM_RPC: u8 = 0x01;

/// The first byte of a stream with a request about NAT traversal.
pub(crate) const STREAM_NAT: u8 = 0x02;

/// The bytes that a peer must send or read within each
/// [`stream_deadline`](super::QuicLimits::stream_deadline).
const UNIT: usize = 64 * 1024;

/// Memory of the incomplete requests of one connection beyond the first [`UNIT`] of each, 2 MiB.
/// Full: refused as busy.
const MAX_INCOMPLETE_UNITS: usize = 32;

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

/// Sends a request over an open connection. Returns the answer and the round-trip time, which
/// excludes the wait for the uplink and for the peer's stream limit.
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
    let uplink = &state.setup.uplink;
    let connection = &pooled.connection;
    let size = frame.len();

    if let Some(limit) = limit_for(&state.setup.max_upload, size) {
        progress(false);
        report_while(limit.pay(&pooled.upload_turn, size), || progress(false)).await;
        progress(true);
    }

    // Open the stream only once the frame may be sent. Using a later stream implicitly opens this
    // stream at the peer (RFC 9000, section 3.2), which then waits only a limited time for the
    // request.
    let (permit, opened) = if uplink.is_paced(connection, size) {
        progress(false);
        let recipient = Recipient::at(pooled.address.ip());
        let permit = uplink
            .with_progress(uplink.acquire(recipient), || progress(false))
            .await;
        match connection.open_bi().now_or_never() {
            Some(opened) => (Some(permit), opened),
            // The peer's stream limit is reached. Release the permit while waiting for a stream, so
            // that frames to other peers are not blocked. The stream limit paces this frame
            // instead.
            None => {
                drop(permit);
                let opened = timeout(MIN_SLOW_TIMEOUT, connection.open_bi()).await;
                progress(true);
                (None, opened.map_err(|_| QuicError::Busy)?)
            }
        }
    } else {
        (None, connection.open_bi().await)
    };
    let (send, mut recv) = opened.map_err(|e| RequestError::from_connection(&e, true))?;

    // Until `is_finished` is set, dropping this guard resets the stream.
    let mut started = Instant::now();
    let mut request = CancelOnDrop {
        state,
        pooled,
        sender: FrameSender::new(send),
        is_finished: false,
    };
    if size > LARGE_FRAME {
        request.sender.yield_to_small_frames();
    }

    let header = Bytes::copy_from_slice(&[kind]);
    let sent = match permit {
        Some(permit) => {
            let sent = request.sender.send_paced(permit, connection, header, frame);
            uplink
                .with_progress(sent, || progress(false))
                .await
                .map(|()| {
                    progress(true);
                    // Keep the time spent on the paced upload out of the round-trip time.
                    started = Instant::now();
                })
        }
        None => request.sender.send(&mut [header, frame]).await,
    };
    match sent {
        Ok(()) => {}
        // The peer is alive but too slow. Report it as busy, so that the request goes to another
        // peer.
        Err(SendError::Slow) => return Err(QuicError::Busy.into()),
        Err(SendError::Write(error)) => {
            request.is_finished = true;
            return Err(match error {
                WriteError::Stopped(code) => QuicError::from_code(code).into(),
                WriteError::ConnectionLost(e) => RequestError::from_connection(&e, true),
                WriteError::ClosedStream | WriteError::ZeroRttRejected => {
                    QuicError::lost(&error).into()
                }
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
            // The request may be retried only if no part of the answer has arrived.
            RequestError::from_connection(&e, answer.is_empty())
        }
        ReadFrameError::Stream(e) => QuicError::lost(&e).into(),
    })?;

    state
        .counters
        .bytes_received
        .fetch_add(answer.len() as u64, Relaxed);
    state.on_frame(pooled, size.max(answer.len()));
    let elapsed = started.elapsed();

    // The size of the answer is only known now, so the download limit is enforced after the fact,
    // by delaying the result.
    if let Some(limit) = limit_for(&state.setup.max_download, answer.len()) {
        report_while(limit.pay(&pooled.download_turn, answer.len()), || {
            progress(true);
        })
        .await;
    }
    Ok((answer.into(), elapsed))
}

/// The rate limit that applies to a frame of this size.
fn limit_for(limit: &Option<Arc<RateLimit>>, size: usize) -> Option<&RateLimit> {
    limit.as_deref().filter(|_| size > LARGE_FRAME)
}

/// Reports progress during a wait for a rate limit, which is no fault of the peer.
async fn report_while(waiting: impl Future<Output = ()>, report: impl Fn()) {
    let mut waiting = std::pin::pin!(waiting);
    while timeout(PROGRESS_INTERVAL, &mut waiting).await.is_err() {
        report();
    }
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

/// Reads a request of a peer within the stream deadline and queues it, or refuses it with an error
/// code.
pub(super) async fn receive(
    state: Arc<TransportState>,
    pooled: ConnectionGuard,
    send: SendStream,
    mut recv: RecvStream,
) {
    let mut sender = FrameSender::new(send);
    let counters = &state.counters;
    let incomplete = pooled.incomplete_requests.increment();
    let code = match read_request(&state, &pooled, &mut recv).await {
        Ok(bytes) if matches!(bytes.first(), Some(&(STREAM_RPC | STREAM_NAT))) => {
            let is_nat = bytes[0] == STREAM_NAT;
            if let Some(permit) = state.request_permit(&pooled, is_nat) {
                if let Some(limit) = limit_for(&state.setup.max_download, bytes.len()) {
                    tokio::select! {
                        () = limit.pay(&pooled.download_turn, bytes.len()) => {}
                        () = sender.cancelled() => return,
                    }
                }
                drop(incomplete);
                sender.reset_code = code::BUSY;
                let reply = QuicReply {
                    sender,
                    pooled,
                    permit: Some(permit),
                    state,
                };
                return deliver(is_nat, Bytes::from(bytes).slice(1..), reply);
            }
            code::BUSY
        }
        Ok(bytes) if let Some(challenge) = challenge_in(&bytes) => {
            let mut proof = [state.duplicates.prove(&challenge)];
            // The peer may be gone.
            let _ = timeout(state.limits.stream_deadline, sender.send(&mut proof)).await;
            return;
        }
        Ok(_) => {
            counters.unknown_streams.fetch_add(1, Relaxed);
            code::UNKNOWN_STREAM
        }
        Err(Some(code)) => code,
        Err(None) => return,
    };
    counters.requests_refused.fetch_add(1, Relaxed);
    tracing::debug!(peer = ?pooled.peer, address = %pooled.address, reason = %code::name(code), "this node has refused a request");
    // An error means that the stream has ended already.
    let _ = recv.stop(code);
    sender.reset_code = code;
}

/// The challenge, if a stream asks for the proof that this process is running.
fn challenge_in(stream: &[u8]) -> Option<[u8; 32]> {
    stream.strip_prefix(&[STREAM_PROOF])?.try_into().ok()
}

/// Reads a stream to its end. The error is the code with which the request is refused; `None` if
/// the peer has cancelled the request or is gone.
async fn read_request(
    state: &TransportState,
    pooled: &ConnectionGuard,
    recv: &mut RecvStream,
) -> Result<Vec<u8>, Option<VarInt>> {
    let mut bytes = Vec::new();
    let mut units = Vec::new();
    let mut deadline = tokio::time::Instant::now() + state.limits.stream_deadline;
    loop {
        // One byte more than a frame, for the type of the stream.
        match timeout_at(deadline, read_part(recv, &mut bytes, 1 + MAX_FRAME)).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => return Ok(bytes),
            Ok(Err(ReadFrameError::TooLarge)) => return Err(Some(code::TOO_LARGE)),
            Ok(Err(ReadFrameError::Stream(_))) => return Err(None),
            Err(_) => {
                state.counters.slow_streams.fetch_add(1, Relaxed);
                return Err(Some(code::TOO_SLOW));
            }
        }
        while units.len() < bytes.len() / UNIT {
            let unit = pooled.incomplete_units.try_increment(MAX_INCOMPLETE_UNITS);
            units.push(unit.ok_or(Some(code::BUSY))?);
            deadline = tokio::time::Instant::now() + state.limits.stream_deadline;
        }
    }
}

/// Queues a complete request. If the queue is full or closed, the request is dropped and so refused
/// as busy. That of the DHT is never full, as it has capacity for all admitted requests.
fn deliver(is_nat: bool, frame: Bytes, reply: QuicReply) {
    let state = &reply.state;
    let pooled = &reply.pooled;
    let counters = &state.counters;
    let mut address = pooled.contact_address();
    state.pool.mark_used(pooled);
    counters
        .bytes_received
        .fetch_add(frame.len() as u64, Relaxed);
    state.on_frame(pooled, frame.len());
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
    fn defer(&mut self) {
        self.permit.take();
    }

    /// Sends the answer. A frame that is too large is refused as busy instead. Sending stops if the
    /// peer reads less than 64 KiB of its connection within the deadline for streams, or if its
    /// subnet has the most of 256 waiting answers above 64 KiB.
    ///
    /// # Cancel safety
    /// Dropping the future resets the stream, so that the peer never takes a part for the whole
    /// answer.
    async fn send(mut self, frame: Bytes) {
        let size = frame.len();
        if size > MAX_FRAME {
            tracing::error!(size, "an answer larger than a frame was not sent");
            return;
        }
        let state = &self.state;
        let pooled = &self.pooled;
        let sender = &mut self.sender;
        let sent = if size <= LARGE_FRAME {
            let sent = timeout(state.limits.stream_deadline, sender.send(&mut [frame])).await;
            sent.unwrap_or(Err(SendError::Slow))
        } else if size <= UNIT {
            send_large(state, pooled, sender, frame).await
        } else {
            let waiting = state.waiting_answers.add(state.source(pooled.address.ip()));
            tokio::select! {
                biased;
                () = waiting.evicted() => {
                    state.counters.requests_refused.fetch_add(1, Relaxed);
                    return;
                }
                sent = send_large(state, pooled, sender, frame) => sent,
            }
        };
        match sent {
            Ok(()) => state.counters.bytes_sent.fetch_add(size as u64, Relaxed),
            Err(SendError::Slow) => state.counters.slow_streams.fetch_add(1, Relaxed),
            // The peer has cancelled the request or is gone.
            Err(SendError::Write(_)) => return,
        };
    }
}

/// Sends a large answer within the rate limit, after the small frames of its connection.
async fn send_large(
    state: &TransportState,
    pooled: &ConnectionGuard,
    sender: &mut FrameSender,
    mut frame: Bytes,
) -> Result<(), SendError> {
    let size = frame.len();
    sender.yield_to_small_frames();
    while let Some(limit) = state
        .setup
        .max_upload
        .as_ref()
        .filter(|_| !frame.is_empty())
    {
        let piece = frame.split_to(limit.piece().min(frame.len()));
        limit.pay(&pooled.upload_turn, piece.len()).await;
        while_peer_reads(state, pooled, sender.send_part(piece)).await?;
    }
    while_peer_reads(state, pooled, sender.send(&mut [frame])).await?;
    state.on_frame(pooled, size);
    Ok(())
}

/// Waits for a write while the connection carries a [`UNIT`] within each deadline, as other answers
/// may come first.
async fn while_peer_reads(
    state: &TransportState,
    pooled: &ConnectionGuard,
    write: impl Future<Output = Result<(), SendError>>,
) -> Result<(), SendError> {
    let mut write = std::pin::pin!(write);
    let sent_bytes = || pooled.connection.stats().udp_tx.bytes;
    loop {
        let before = sent_bytes();
        match timeout(state.limits.stream_deadline, &mut write).await {
            Ok(written) => return written,
            Err(_) if sent_bytes() - before >= UNIT as u64 => {}
            Err(_) => return Err(SendError::Slow),
        }
    }
}
