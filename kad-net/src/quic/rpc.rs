//! Requests and answers. Each uses one bidirectional stream: a type byte, one frame, and one frame back.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kad_core::Contact;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};

use super::address::QuicAddress;
use super::error::{QuicError, code};
use super::frame::{FrameReader, FrameSender, ReadFrameError};
use super::pool::{InUse, Reading};
use super::state::{QuicReply, RequestPermit, Topic, TransportState};
use super::uplink::{Queue, Undelivered};
use crate::transport::{Inbound, MAX_FRAME, Reply};

/// The first byte of a stream with a DHT request.
pub(crate) const STREAM_RPC: u8 = 0x01;

/// The first byte of a stream with a request about NAT traversal.
pub(crate) const STREAM_REACH: u8 = 0x02;

/// Why a request failed, and whether it may be repeated over another connection.
pub(crate) struct RequestError {
    pub(crate) error: QuicError,
    /// The connection died before the first byte of the answer.
    pub(crate) before_answer: bool,
}

/// Sends a request over an open connection and waits for the answer. Returns the time since the stream was open,
/// without the wait for the peer's stream limit.
pub(crate) async fn ask(
    state: &TransportState,
    link: &InUse,
    kind: u8,
    frame: Bytes,
) -> Result<(Bytes, Duration), RequestError> {
    ask_reporting(state, link, kind, frame, &|_| ()).await
}

/// The same with progress reports, as in
/// [`Transport::request_reporting`](crate::Transport::request_reporting).
pub(crate) async fn ask_reporting(
    state: &TransportState,
    link: &InUse,
    kind: u8,
    frame: Bytes,
    progress: &(dyn Fn(bool) + Sync),
) -> Result<(Bytes, Duration), RequestError> {
    let connection = &link.link().connection;
    let size = frame.len() as u64;
    let uplink = &state.setup.uplink;
    // The stream is opened only when the frame may be sent, as the peer waits a limited time for a request once a later
    // stream is open (RFC 9000, section 3.2).
    let turn = if uplink.is_queue_for(connection, frame.len()) {
        progress(false);
        Some(uplink.turn_reporting(|| progress(false)).await)
    } else {
        None
    };
    let opened = match &turn {
        Some(_) => tokio::time::timeout(STREAM_WITHIN, connection.open_bi())
            .await
            .map_err(|_| RequestError::last(QuicError::Busy))?,
        None => connection.open_bi().await,
    };
    let (send, recv) = opened.map_err(|e| RequestError::of_connection(&e, true))?;
    let mut opened = Instant::now();
    let mut asking = CancelOnDrop {
        state,
        link,
        send: FrameSender::new(send, code::CANCELLED),
        answered: false,
    };
    let mut reader = FrameReader::new(recv);
    let sent = if let Some(turn) = turn {
        let sent = asking
            .send
            .large_frame(uplink, connection, turn, Queue::Requests, Some(kind), frame);
        match sent.await {
            Ok(()) => {
                progress(true);
                // The wait for this node's uplink does not count as the peer's time.
                opened = Instant::now();
                Ok(())
            }
            // The request goes to another peer; this one is alive.
            Err(Undelivered::Slow) => return Err(RequestError::last(QuicError::Busy)),
            Err(Undelivered::Broken(error)) => Err(error),
        }
    } else {
        let parts = &mut [Bytes::copy_from_slice(&[kind]), frame];
        asking.send.frame(parts).await
    };
    if let Err(error) = sent {
        // The error code of the stream or connection has the reason.
        asking.answered = true;
        return Err(match error {
            WriteError::Stopped(code) => RequestError::last(QuicError::of_code(code)),
            WriteError::ConnectionLost(e) => RequestError::of_connection(&e, true),
            WriteError::ClosedStream | WriteError::ZeroRttRejected => RequestError::last(QuicError::Lost {
                reason: error.to_string(),
            }),
        });
    }
    state.counters.bytes_sent.fetch_add(size, Relaxed);
    let result = reader.read(MAX_FRAME, progress).await;
    asking.answered = true;
    match result {
        Ok(()) => {
            state
                .counters
                .bytes_received
                .fetch_add(reader.frame.len() as u64, Relaxed);
            Ok((Bytes::from(reader.frame), opened.elapsed()))
        }
        Err(ReadFrameError::TooLarge) => {
            reader.refuse(code::TOO_LARGE);
            Err(RequestError::last(QuicError::AnswerTooLarge))
        }
        Err(ReadFrameError::Stream(ReadError::Reset(code))) => {
            Err(RequestError::last(QuicError::of_code(code)))
        }
        Err(ReadFrameError::Stream(ReadError::ConnectionLost(e))) => {
            Err(RequestError::of_connection(&e, reader.frame.is_empty()))
        }
        Err(ReadFrameError::Stream(e)) => Err(RequestError::last(QuicError::Lost {
            reason: e.to_string(),
        })),
    }
}

impl RequestError {
    fn of_connection(error: &ConnectionError, before_answer: bool) -> Self {
        let error = QuicError::of_connection(error);
        Self {
            before_answer: before_answer && matches!(error, QuicError::Lost { .. }),
            error,
        }
    }

    const fn last(error: QuicError) -> Self {
        Self {
            error,
            before_answer: false,
        }
    }
}

/// Detects a cancelled request.
struct CancelOnDrop<'a> {
    state: &'a TransportState,
    link: &'a InUse,
    send: FrameSender,
    answered: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if !self.answered {
            self.send.abandon();
            self.state.pool.given_up(self.link.link(), &self.state.sockets);
        }
    }
}

/// A stream of a peer whose request is still incomplete.
pub(crate) struct InboundRequest {
    state: Arc<TransportState>,
    reading: Reading,
    link: InUse,
    reader: FrameReader,
    send: FrameSender,
}

impl InboundRequest {
    pub(crate) fn new(state: Arc<TransportState>, link: InUse, send: SendStream, recv: RecvStream) -> Self {
        Self {
            state,
            reading: Reading::new(link.link()),
            link,
            reader: FrameReader::new(recv),
            send: FrameSender::new(send, code::CANCELLED),
        }
    }

    /// Reads the rest of the request. It may be cancelled and called again.
    ///
    /// Returns whether the request is complete; if not, the stream was refused.
    pub(crate) async fn read(&mut self) -> bool {
        // One byte more than a frame, for the type of the stream.
        let refusal = match self.reader.read(1 + MAX_FRAME, &|_| ()).await {
            Ok(()) if matches!(self.reader.frame.first(), Some(&(STREAM_RPC | STREAM_REACH))) => return true,
            Ok(()) => code::UNKNOWN_STREAM,
            Err(ReadFrameError::TooLarge) => code::TOO_LARGE,
            // The peer has cancelled it or is gone.
            Err(ReadFrameError::Stream(_)) => return false,
        };
        self.refuse(refusal);
        false
    }

    pub(crate) fn refuse(&mut self, code: VarInt) {
        self.reader.refuse(code);
        self.send.otherwise = code;
        self.state.counters.requests_refused.fetch_add(1, Relaxed);
        if code == code::UNKNOWN_STREAM {
            self.state.counters.unknown_streams.fetch_add(1, Relaxed);
        } else if code == code::TOO_SLOW {
            self.state.counters.slow_streams.fetch_add(1, Relaxed);
        }
    }

    /// Queues the complete request, or refuses it as busy.
    pub(crate) fn deliver(mut self) {
        let mut frame = Bytes::from(std::mem::take(&mut self.reader.frame));
        let topic = match frame.split_to(1)[0] {
            STREAM_REACH => Topic::Nat,
            _ => Topic::Dht,
        };
        let Some(admitted) = RequestPermit::new(&self.state, self.link.link(), topic) else {
            self.refuse(code::BUSY);
            return;
        };
        drop(self.reading);
        self.state.pool.note_use(self.link.link());
        let counters = &self.state.counters;
        counters.bytes_received.fetch_add(frame.len() as u64, Relaxed);
        self.send.otherwise = code::BUSY;
        let link = self.link.link();
        let address = QuicAddress::from(link.at);
        let address = match topic {
            Topic::Nat => {
                counters.reach_requests.fetch_add(1, Relaxed);
                address
            }
            Topic::Dht => {
                // Other nodes learn this address, so a peer that has moved should connect again.
                if link.has_moved() {
                    self.state.pool.discard(link);
                }
                self.state.extension.contacting(link.at.ip());
                self.state.with_other_family(&link.peer, address)
            }
        };
        let request = Inbound {
            from: Contact::new(link.peer, address),
            frame,
            reply: QuicReply {
                send: self.send,
                link: self.link,
                admitted,
            },
        };
        self.state.deliver(topic, request);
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
        let state = self.admitted.state().clone();
        let (uplink, connection) = (&state.setup.uplink, &self.link.link().connection);
        if uplink.is_queue_for(connection, size) {
            let turn = uplink.turn(Queue::Answers).await;
            let sent = self
                .send
                .large_frame(uplink, connection, turn, Queue::Answers, None, frame);
            match sent.await {
                Ok(()) => {
                    state.counters.bytes_sent.fetch_add(size as u64, Relaxed);
                }
                // The peer has cancelled it or is gone.
                Err(Undelivered::Broken(_)) => {}
                Err(Undelivered::Slow) => {
                    state.counters.slow_streams.fetch_add(1, Relaxed);
                }
            }
            return;
        }
        let mut parts = [frame];
        let sent = tokio::time::timeout(state.limits.stream_deadline, self.send.frame(&mut parts)).await;
        match sent {
            Ok(Ok(())) => {
                state.counters.bytes_sent.fetch_add(size as u64, Relaxed);
            }
            // The peer has cancelled it or is gone.
            Ok(Err(_)) => {}
            Err(_) => {
                state.counters.slow_streams.fetch_add(1, Relaxed);
            }
        }
    }
}

/// How long a large request may wait for the peer's stream limit, as it keeps others from using the uplink.
const STREAM_WITHIN: Duration = Duration::from_millis(250);
