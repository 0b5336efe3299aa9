//! Receives the messages of a session.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use kad_core::Contact;
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::time::Instant;

use super::{AdapterReply, Context, LARGE_BYTES, Session, address_on};
use crate::adapter::message::{HEADER_BYTES, Header, Kind, Message};
use crate::adapter::{AdapterError, Path, Reader};
use crate::quic::NodeAddress;
use crate::{Inbound, Locator};

/// Enough for the messages of a few packets. Larger bodies bypass the buffer.
const BUFFER_BYTES: usize = 4096;

/// Interval of progress reports, below the shortest request deadline of about 100 ms.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The fewest bytes that count as progress. Each report restarts the deadline of a request, so a peer
/// has to move this much within each timeout.
const MIN_PROGRESS_BYTES: usize = 1024;

impl Session {
    /// Handles messages until the channel ends, and returns why it has ended.
    pub(super) async fn read(
        self: &Arc<Self>,
        reader: Reader,
        path: &(dyn Fn() -> Path + Send + Sync),
        context: &Context,
    ) -> AdapterError {
        let reader = BufReader::with_capacity(BUFFER_BYTES, reader);
        let Err(cause) = self.read_messages(reader, path, context).await;
        cause
    }

    async fn read_messages(
        self: &Arc<Self>,
        mut reader: BufReader<Reader>,
        path: &(dyn Fn() -> Path + Send + Sync),
        context: &Context,
    ) -> Result<Infallible, AdapterError> {
        // The latest HELLO, and the path on which the address of the peer is based.
        let mut locator = None;
        let mut known_path = None;

        loop {
            let mut header = [0; HEADER_BYTES];
            reader
                .read_exact(&mut header)
                .await
                .map_err(|_| AdapterError::Lost)?;
            let header = Header::decode(header).ok_or(AdapterError::Malformed)?;
            let body = self.read_body(&mut reader, header).await?;
            context
                .counters
                .bytes_received
                .fetch_add(body.len() as u64, Relaxed);

            if header.kind == Some(Kind::Hello) {
                locator = Locator::new(&self.name, &body);
                known_path = None;
            }
            let locator = locator.as_ref().ok_or(AdapterError::Malformed)?;
            let path = path();
            if known_path.replace(path) != Some(path) {
                self.set_address(address_on(path, locator.clone()));
            }

            match header.kind {
                Some(Kind::Request) => self.on_request(header.id, body, context),
                Some(Kind::Answer) => self.on_answer(header.id, Ok(body)),
                Some(Kind::Busy) => self.on_answer(header.id, Err(AdapterError::Busy)),
                Some(Kind::Received) => self.on_received(header.id, &body),
                Some(Kind::Hello) | None => {}
            }
            // A peer whose bytes are always ready must not starve the other tasks.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Reads a body, and reports its progress. The buffer grows with the bytes that have arrived.
    async fn read_body(
        &self,
        reader: &mut BufReader<Reader>,
        header: Header,
    ) -> Result<Bytes, AdapterError> {
        let is_awaited = self.on_header(header);
        let mut body = Vec::new();
        let mut reported = (Instant::now(), 0);

        while body.len() < header.length {
            let missing = header.length - body.len();
            if body.len() == body.capacity() {
                body.reserve_exact(missing.min(LARGE_BYTES.max(3 * body.len())));
            }
            let read = (&mut *reader)
                .take(missing as u64)
                .read_buf(&mut body)
                .await;
            read.ok()
                .filter(|&count| count > 0)
                .ok_or(AdapterError::Lost)?;

            let (at, bytes) = reported;
            let has_progress =
                body.len() >= bytes + MIN_PROGRESS_BYTES && at.elapsed() >= PROGRESS_INTERVAL;
            let is_large_and_whole = body.len() == header.length && header.length > LARGE_BYTES;
            if has_progress || is_large_and_whole {
                reported = (Instant::now(), body.len());
                self.on_progress(header, body.len(), is_awaited);
            }
        }
        Ok(body.into())
    }

    /// Returns whether the message is the answer to a pending request.
    fn on_header(&self, header: Header) -> bool {
        self.activity.notify_one();
        let mut state = self.state.lock();
        state.last_used = Instant::now();
        state.unanswered_since = None;

        let is_answer = header.kind == Some(Kind::Answer);
        let pending = state.pending.get_mut(&header.id).filter(|_| is_answer);
        pending
            .map(|pending| pending.is_answer_arriving = true)
            .is_some()
    }

    fn on_progress(&self, header: Header, bytes: usize, is_awaited: bool) {
        // The requests of the peer may be waiting behind this message.
        let mut state = self.state.lock();
        state.unanswered_since = None;
        state.owes_sign_of_life = true;
        drop(state);
        self.activity.notify_one();

        if is_awaited {
            self.progress.send_replace(true);
        } else if header.kind == Some(Kind::Request) && header.length > LARGE_BYTES {
            self.send_or_drop(Message {
                kind: Kind::Received,
                id: header.id,
                body: Bytes::copy_from_slice(&(bytes as u32).to_be_bytes()),
            });
        }
    }

    fn set_address(&self, address: NodeAddress) {
        let mut state = self.state.lock();
        state.address = address;
        state.is_greeted = true;
        self.greeting.notify_waiters();
    }

    fn on_request(self: &Arc<Self>, id: u32, frame: Bytes, context: &Context) {
        let from = {
            let mut state = self.state.lock();
            state.owes_sign_of_life = true;
            Contact::new(self.peer, state.address.clone())
        };

        // A reply that is dropped answers *busy*.
        let permit = context.quotas.take(&from);
        let has_permit = permit.is_some();
        let reply = AdapterReply {
            session: Some(self.clone()),
            id,
            permit,
            quotas: context.quotas.clone(),
        };
        let is_queued = has_permit
            && context
                .inbound
                .try_send(Inbound { from, frame, reply })
                .is_ok();
        if !is_queued {
            context.counters.requests_refused.fetch_add(1, Relaxed);
        }
    }

    fn on_answer(&self, id: u32, answer: Result<Bytes, AdapterError>) {
        // The request may have been cancelled.
        if let Some(pending) = self.state.lock().pending.remove(&id) {
            let _ = pending.answer.send(answer);
        }
    }

    fn on_received(&self, id: u32, body: &[u8]) {
        let mut state = self.state.lock();
        let (Some(pending), Some(bytes)) = (state.pending.get_mut(&id), body.first_chunk()) else {
            return;
        };

        let received = pending.length.min(u32::from_be_bytes(*bytes) as usize);
        let next_step = pending.length.min(pending.received + MIN_PROGRESS_BYTES);
        if received > pending.received && received >= next_step {
            pending.received = received;
            self.progress.send_replace(received == pending.length);
        }
    }
}
