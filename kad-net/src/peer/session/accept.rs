//! Accepts paths and application connections, and serves the control streams of every path.
//!
//! ```text
//!   first byte 0x01 ─► INTRODUCE
//!   first byte 0x02 ─► requests about NAT traversal (CANDIDATES)
//!   first byte 0x03 ─► a `Header`: CONNECT, KNOWN or PATH
//!   first byte 0x04 ─► the request for the proof that this process is running
//!   all else ────────► reset, and counted
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use kad_core::NodeId;
use kad_core::limits::Source;
use quinn::{Connection, RecvStream, SendStream, VarInt};

use super::admission::Admission;
use super::connection::error::ConnectionError;
use super::header::{Answer, ConnectionId, Header, STREAM_APPLICATION, read_array};
use super::path::PathInfo;
use super::{Path, PeerSession};
use crate::admission::PeerAddress;
use crate::peer::PeerNetwork;
use crate::quic::duplicate::STREAM_PROOF;
use crate::quic::error::code;
use crate::quic::rpc::{STREAM_NAT, STREAM_RPC};

/// A request about NAT traversal on a path; its first byte is already read.
pub(crate) struct NatStream {
    pub(crate) session: Arc<PeerSession>,
    pub(crate) path: Arc<Path>,
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
}

/// Handles such requests. Called on the task that serves the path, so it must not wait.
pub(crate) type NatHandler = Box<dyn Fn(NatStream) + Send + Sync>;

/// Accepts the QUIC connection of an application connection, once the peer has requested that.
pub(crate) async fn accept_connection(
    network: Arc<PeerNetwork>,
    connection: Connection,
    peer: NodeId,
    id: ConnectionId,
) {
    // The path and the request on it may arrive a moment later.
    let from = network.transport.source(connection.remote_address().ip());
    let guard = network.sessions.get_or_accept(peer, from);
    let requested = async {
        Some(
            guard
                .as_ref()
                .ok()?
                .session()
                .wait_for_connection(&id)
                .await,
        )
    };
    match tokio::time::timeout(network.transport.limits.stream_deadline, requested).await {
        Ok(Some(state)) if !state.dialled => state.set_quic(connection),
        _ => {
            network.transport.counters.refused.fetch_add(1, Relaxed);
            connection.close(code::UNKNOWN_CONNECTION, b"");
        }
    }
}

/// Accepts a path from an authenticated peer.
pub(crate) fn accept_path(
    network: &Arc<PeerNetwork>,
    connection: Connection,
    peer: NodeId,
    mut path: PathInfo,
) {
    let permit = network
        .inbound_paths
        .take(match network.sessions.admission(peer) {
            // Strangers may hold all permits. The limits on sessions and on their paths still
            // apply.
            Admission::Named => Source::UNKNOWN,
            _ => network.transport.source(connection.remote_address().ip()),
        });
    let from = network.transport.source(path.remote.ip());
    let Some((permit, Ok(guard))) =
        permit.map(|permit| (permit, network.sessions.get_or_accept(peer, from)))
    else {
        network.transport.counters.refused.fetch_add(1, Relaxed);
        connection.close(code::BUSY, b"");
        return;
    };
    path.resources = Some(Box::new((permit, path.resources.take())));
    network.transport.counters.accepted.fetch_add(1, Relaxed);
    if !guard.session().add_path(connection, path) {
        network.transport.counters.refused.fetch_add(1, Relaxed);
    }
}

/// Serves a path until it ends. A refusal by either end ends the session.
pub(crate) async fn serve(session: Arc<PeerSession>, path: Arc<Path>) {
    let connection = &path.connection;
    let gate = &session.all.gate;
    let Some(peer) = session.all.peer_address(session.peer, connection) else {
        return;
    };
    let has_introduced = gate.introduces() || connection.side().is_server();
    let is_refused = tokio::select! {
        biased;
        () = gate.close_when_refused(connection, peer) => true,
        // Without an introduction, the next path begins with one.
        () = accept_streams(&session, &path, peer) => gate.on_closed(connection) && has_introduced,
    };
    if is_refused {
        session.end(&ConnectionError::NotAdmitted, code::NOT_ADMITTED);
    }
    if let Some(quinn::ConnectionError::ApplicationClosed(close)) = connection.close_reason()
        && close.error_code == code::SHUTDOWN
    {
        session.peer_has_shut_down();
    }
    session.all.duplicates.on_closed(connection, session.peer);
    session.wake();
}

async fn accept_streams(session: &Arc<PeerSession>, path: &Arc<Path>, peer: PeerAddress) {
    loop {
        tokio::select! {
            accepted = path.connection.accept_bi() => {
                let Ok((send, recv)) = accepted else { break };
                session.all.tasks.spawn(serve_stream(session.clone(), path.clone(), peer, send, recv));
            }
            // Datagrams are only pings.
            datagram = path.connection.read_datagram() => if datagram.is_err() { break },
        }
    }
}

/// The beginning of a control stream.
enum Opening {
    Introduce,
    Nat,
    Header(Header),
    Challenge([u8; 32]),
}

/// Serves one control stream, whose header must arrive within the stream deadline. Each stream has
/// its own task, so the limit on open streams also bounds the number of tasks.
async fn serve_stream(
    session: Arc<PeerSession>,
    path: Arc<Path>,
    peer: PeerAddress,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let deadline = session.all.limits.stream_deadline;
    let read_opening = async {
        match read_array(&mut recv).await? {
            [STREAM_RPC] => Ok(Opening::Introduce),
            [STREAM_NAT] => Ok(Opening::Nat),
            [STREAM_APPLICATION] => Header::read(&mut recv).await.map(Opening::Header),
            [STREAM_PROOF] => read_array(&mut recv).await.map(Opening::Challenge),
            _ => Err(code::UNKNOWN_STREAM),
        }
    };
    let opening = tokio::time::timeout(deadline, read_opening).await;

    let header = match opening.unwrap_or(Err(code::TOO_SLOW)) {
        Ok(Opening::Header(header)) => header,
        Ok(Opening::Introduce) => {
            let answering = session.all.gate.answer_late(peer, &mut send, &mut recv);
            let answered = tokio::time::timeout(deadline, answering).await;
            if let Err(code) = answered.unwrap_or(Err(code::TOO_SLOW)) {
                session.all.refused_streams.fetch_add(1, Relaxed);
                reset(&mut send, &mut recv, code);
            }
            return;
        }
        Ok(Opening::Nat) => {
            let stream = NatStream {
                session: session.clone(),
                path,
                send,
                recv,
            };
            return (session.all.nat_handler)(stream);
        }
        Ok(Opening::Challenge(challenge)) => {
            // Ignore write errors, because the peer may be gone.
            let _ = send
                .write_chunk(session.all.duplicates.prove(&challenge))
                .await;
            return;
        }
        Err(code) => {
            session.all.refused_streams.fetch_add(1, Relaxed);
            return reset(&mut send, &mut recv, code);
        }
    };

    let answer = match header {
        Header::Connect { id, protocol } => session.on_connect_request(id, protocol),
        Header::Known { id } => match session.connection(&id) {
            Some(_) => Answer::Accepted,
            None => Answer::NotListening,
        },
        Header::Path { kind } => {
            path.set_kind(kind);
            session.select_path();
            Answer::Accepted
        }
    };

    // Ignore write errors. If this path has failed, the peer repeats the request over another path.
    let _ = send.write_all(&[answer as u8]).await;
    let _ = send.finish();
}

/// Reports the kind of a dialled path to the peer. Otherwise the peer judges it by the address.
pub(crate) async fn report_kind(path: Arc<Path>) {
    let kind = path.kind();
    let _ = ask(&path, &Header::Path { kind }).await;
}

/// Sends a header and reads the answer of one byte. `None` if the answer is unknown.
pub(crate) async fn ask(
    path: &Path,
    header: &Header,
) -> Result<Option<Answer>, quinn::ConnectionError> {
    let (mut send, mut recv) = path.connection.open_bi().await?;
    if send.write_chunk(header.bytes()).await.is_ok() {
        let _ = send.finish();
    }
    let mut answer = [0];
    match recv.read_exact(&mut answer).await {
        Ok(()) => Ok(Answer::from_number(answer[0])),
        Err(quinn::ReadExactError::ReadError(quinn::ReadError::ConnectionLost(error))) => {
            Err(error)
        }
        Err(_) => Ok(None),
    }
}

/// Aborts both directions of a stream.
pub(crate) fn reset(send: &mut SendStream, recv: &mut RecvStream, code: VarInt) {
    // An error means that it has ended already.
    let _ = send.reset(code);
    let _ = recv.stop(code);
}
