//! Applies the [gate](crate::admission) to connections: its exchange is their first requests.
//!
//! A node with a rule or a secret serves nothing else on a connection before it has admitted the peer, so a
//! stranger holds only the permit of a handshake. The metadata is not in the TLS handshake, where
//! the callee would present itself first. The exchange takes one round trip; the callers of this
//! module bound its time.

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream, Side};

use super::connection_gate::read_introduce;
use super::error::{QuicError, code};
use super::rpc::STREAM_RPC;
use super::state::TransportState;
use crate::admission::{AdmissionError, Gate, PeerAddress};
use crate::wire::admission::{Introduce, MAX_FRAME};

/// Runs the exchange if this end needs it. Closes the connection unless the peer is admitted.
pub(crate) async fn admit(
    state: &TransportState,
    connection: &Connection,
    peer: PeerAddress,
) -> Result<(), QuicError> {
    let admission = &state.admission;
    // A stream that is dropped before the connection is closed would arrive as an empty answer.
    let mut streams = Vec::new();
    let exchange = async {
        admission.gate.check_bans(peer)?;
        if connection.side().is_server() {
            admission.gate.check_caller(peer.address.ip())?;
        }
        match connection.side() {
            Side::Client if admission.introduces() => call(state, connection, peer).await,
            Side::Server if !admission.gate.needs_introduction() => Ok(()),
            // The peer introduces itself on the path of this connection.
            Side::Server if state.extension.is_carrier(connection) => {
                admission.gate.admitted(peer.id).await;
                Ok(())
            }
            Side::Server => answer(&admission.gate, connection, peer, &mut streams).await,
            Side::Client => Ok(()),
        }
    };
    let Err(error) = exchange.await else {
        return Ok(());
    };
    if let Some(reason) = connection.close_reason() {
        admission.on_closed(connection);
        state.duplicates.on_closed(connection, peer.id);
        return Err(QuicError::from_dial(&reason));
    }
    match error {
        QuicError::Busy | QuicError::Admission(AdmissionError::Undecided) => {
            connection.close(code::BUSY, b"");
        }
        QuicError::Admission(cause) => admission.refuse(connection, peer, cause),
        _ => admission.refuse(connection, peer, AdmissionError::Excluded),
    }
    Err(error)
}

async fn call(
    state: &TransportState,
    connection: &Connection,
    peer: PeerAddress,
) -> Result<(), QuicError> {
    let gate = state.admission.gate.clone();
    let waits = gate.introduces_first();
    let mut recv = send_request(connection, gate.first_request(peer.id)).await?;
    let judging = async move {
        let answer = recv
            .read_to_end(MAX_FRAME)
            .await
            .map_err(|error| match error {
                quinn::ReadToEndError::Read(quinn::ReadError::Reset(code)) => {
                    QuicError::from_code(code)
                }
                _ => AdmissionError::Malformed.into(),
            })?;
        Ok::<_, QuicError>(gate.on_introduction(peer.into(), &answer.into()).await?)
    };
    if !waits {
        state.tasks.spawn(async move { drop(judging.await) });
        return Ok(());
    }
    if let Some(second) = judging.await? {
        // It leaves with the first request. A refusal closes the connection.
        send_request(connection, second).await?;
    }
    Ok(())
}

/// Sends a request, and returns the stream of its answer.
async fn send_request(connection: &Connection, frame: Bytes) -> Result<RecvStream, QuicError> {
    let (mut send, recv) = connection.open_bi().await.map_err(QuicError::lost)?;
    let mut chunks = [Bytes::from_static(&[STREAM_RPC]), frame];
    send.write_all_chunks(&mut chunks)
        .await
        .map_err(QuicError::lost)?;
    send.finish().map_err(QuicError::lost)?;
    Ok(recv)
}

/// Answers the metadata of a caller, or its proof and then its metadata.
async fn answer(
    gate: &Gate,
    connection: &Connection,
    peer: PeerAddress,
    streams: &mut Vec<(SendStream, RecvStream)>,
) -> Result<(), QuicError> {
    for is_first in [true, false] {
        let accepted = connection.accept_bi().await.map_err(QuicError::lost)?;
        let (send, recv) = streams.push_mut(accepted);
        let mut stream_type = [0];
        let is_request =
            recv.read_exact(&mut stream_type).await.is_ok() && stream_type == [STREAM_RPC];
        if !is_request {
            break;
        }
        let Some(request) = read_introduce(recv).await else {
            break;
        };
        let is_proof = matches!(request.message, Introduce::Proof(_));
        if is_proof && !is_first {
            break;
        }
        let introduction = gate.on_introduce(peer.into(), request).await?;
        // A caller does not read the answer to its second request.
        let _ = send.write_chunk(introduction).await;
        let _ = send.finish();
        if !is_proof {
            return Ok(());
        }
    }
    Err(AdmissionError::Malformed.into())
}
