//! Closes the connections of peers that the [gate](crate::admission) refuses, and reads the refusals
//! of peers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};

use super::error::code;
use crate::admission::{AdmissionError, Gate, PeerAddress};
use crate::wire::admission::{Introduce, MAX_FRAME, Tagged};

/// The gate of a QUIC transport.
#[derive(Debug)]
pub(crate) struct ConnectionGate {
    pub(crate) gate: Gate,
    /// Whether a peer has refused a connection. From then on, a node without a rule introduces
    /// itself on each connection, but does not wait for the answer.
    was_refused: AtomicBool,
}

impl ConnectionGate {
    pub(super) fn new(gate: Gate) -> Arc<Self> {
        gate.attach_to_transport();
        Arc::new(Self {
            gate,
            was_refused: AtomicBool::new(false),
        })
    }

    /// Whether this node introduces itself on the connections that it dials.
    pub(crate) fn introduces(&self) -> bool {
        self.gate.introduces_first() || self.was_refused.load(Ordering::Relaxed)
    }

    /// Waits until an admitted peer is refused. The gate keeps its verdict meanwhile.
    pub(crate) async fn refused(&self, peer: PeerAddress) {
        let _guard = self.gate.guard(peer.id);
        self.gate.refused(peer.id, Some(peer.address.ip())).await;
    }

    /// Waits until the peer of an admitted connection is refused, and closes the connection.
    pub(crate) async fn close_when_refused(&self, connection: &Connection, peer: PeerAddress) {
        self.refused(peer).await;
        tracing::debug!(peer = ?peer.id, address = %peer.address, "a connected peer is no longer admitted");
        let cause = self.gate.check_host(peer.address.ip()).err();
        self.refuse(connection, peer, cause.unwrap_or(AdmissionError::Excluded));
    }

    /// Reads the reason with which a peer has closed a connection. Returns whether it is a refusal.
    pub(crate) fn on_closed(&self, connection: &Connection) -> bool {
        match connection.close_reason() {
            Some(ConnectionError::ApplicationClosed(close))
                if code::is_refusal(close.error_code) =>
            {
                self.was_refused.store(true, Ordering::Relaxed);
                self.gate.on_notice(&close.reason);
                let cause = code::cause_of_refusal(close.error_code);
                let address = connection.remote_address();
                self.gate
                    .on_refusal("a peer has refused this node", cause, address);
                true
            }
            _ => false,
        }
    }

    pub(super) fn refuse(&self, connection: &Connection, peer: PeerAddress, cause: AdmissionError) {
        self.gate
            .on_refusal("this node has refused a peer", cause, peer.address);

        let notice = self.gate.notice_for(peer.id);
        let code = match cause {
            _ if !notice.is_empty() => code::EXPELLED,
            AdmissionError::OtherSecret => code::OTHER_SECRET,
            AdmissionError::PublicAddress => code::PUBLIC_ADDRESS,
            _ => code::NOT_ADMITTED,
        };
        connection.close(code, &notice);
    }

    /// Answers an INTRODUCE on a path that needed no exchange, or that has completed it. The type of
    /// the stream is already read. The error is the code with which to reset the stream.
    pub(crate) async fn answer_late(
        &self,
        peer: PeerAddress,
        send: &mut SendStream,
        recv: &mut RecvStream,
    ) -> Result<(), VarInt> {
        let request = read_introduce(recv).await.ok_or(code::UNKNOWN_STREAM)?;
        let introduction = self.gate.on_introduce(peer.into(), request).await;
        // The peer may not read the answer.
        let _ = send
            .write_chunk(introduction.map_err(|_| code::NOT_ADMITTED)?)
            .await;
        Ok(())
    }
}

pub(super) async fn read_introduce(recv: &mut RecvStream) -> Option<Tagged<Introduce>> {
    let frame = recv.read_to_end(MAX_FRAME).await.ok()?;
    Introduce::decode_tagged(&frame.into()).ok()
}
