//! Paths through relays: opened by this node, or by a peer. Hole punching begins beside each of them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kad_core::Contact;
use quinn::{RecvStream, SendStream};

use super::candidates::{ask, own};
use super::circuit::Circuit;
use super::direct::{discard, open_path};
use super::error::{DialError, RelayDialError};
use super::hole_punch::HolePunchTask;
use crate::nat::candidates::Candidate;
use crate::nat::observation::{Family, NatClass};
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::{self, Opened, RelayError};
use crate::peer::session::PeerSession;
use crate::peer::session::accept::ReachStream;
use crate::quic::address::QuicAddress;
use crate::quic::error::{QuicError, code};
use crate::transport::WireAddress as _;
use crate::wire::reach::{MAX_REACH_FRAME, ReachAnswer, ReachRefusal, ReachRequest};

/// Timeout for the handshake of a peer that has opened a circuit.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// Opens a path through a relay at which the peer has a reservation.
pub(crate) async fn open(
    network: &Arc<PeerNetwork>,
    session: &Arc<PeerSession>,
    relay: &Contact<QuicAddress>,
) -> Result<(), DialError> {
    let failed = |why| DialError::Relay {
        relay: relay.clone(),
        why,
    };
    if !may_dial(network, relay) {
        let reason = "the host was dialled too often".to_owned();
        return Err(failed(RelayDialError::RelayError(RelayError::NoRelay(
            QuicError::Unreachable { reason },
        ))));
    }
    let opened = circuits::open(network, relay, session.peer).await;
    let opened = opened.map_err(|why| match why {
        RelayError::NoRelay(QuicError::Closed) => DialError::Closed,
        why => failed(RelayDialError::RelayError(why)),
    })?;
    let circuit = Circuit::new(network, opened, false);
    let virtual_address = circuit.opened.route.virtual_address();
    let handshake = open_path(network, network.relayed_endpoint(), virtual_address, session.peer);
    let connection = tokio::select! {
        shaken = handshake => shaken.map_err(|error| match error {
            QuicError::Closed => DialError::Closed,
            QuicError::WrongIdentity { .. } | QuicError::OtherNetwork => failed(RelayDialError::OtherNode),
            _ => failed(RelayDialError::Silent),
        })?,
        // The peer refused it or is gone.
        () = circuit.opened.over() => return Err(failed(RelayDialError::Silent)),
    };
    if session.is_healthy() {
        // Another path was faster.
        discard(&connection);
        return Ok(());
    }
    let Some(alive) = network.transport.tasks.token() else {
        return Err(DialError::Closed);
    };
    if !session.add_path(connection.clone(), circuit.path(network, true)) {
        return Err(DialError::TooMany);
    }
    let (network, session) = (network.clone(), session.clone());
    tokio::spawn(async move {
        let _alive = alive;
        let attempt = HolePunchTask::new(network, session, circuit, connection);
        let asking = ask(&attempt.network, &attempt.circuit, &attempt.relayed);
        if let Some((class, candidates)) = attempt.unless_closed(asking).await.flatten() {
            attempt.run(class, candidates, true).await;
        } else {
            attempt.idle().await;
        }
    });
    Ok(())
}

/// Whether a relay is connected already or may be dialled. Its address in a peer record may be that of a third party.
pub(crate) fn may_dial(network: &PeerNetwork, relay: &Contact<QuicAddress>) -> bool {
    let wait_for_report = |family| {
        let mut sockets = relay.address.sockets().iter();
        sockets.any(|socket| Family::of(socket.ip()) == family)
    };
    if let Some(link) = network.transport.pool.open(&relay.id)
        && wait_for_report(Family::of(link.link().at.ip()))
    {
        return true;
    }
    let now = network.now();
    let mut sockets = relay.address.sockets().iter();
    sockets.all(|socket| network.connector.may_dial(now, socket.ip()))
}

/// A peer has opened a circuit to this node and will connect through it.
pub(crate) fn arrived(network: &Arc<PeerNetwork>, opened: Opened) {
    let Some(alive) = network.transport.tasks.token() else {
        return;
    };
    let circuit = Circuit::new(network, opened, true);
    tokio::spawn(async move {
        let _alive = alive;
        // After that, the path holds the circuit.
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, circuit.opened.over()).await;
    });
}

/// Handles a request about NAT traversal on a path.
pub(crate) fn asked(network: &Arc<PeerNetwork>, asked: ReachStream) {
    let ReachStream {
        session,
        path,
        mut send,
        mut recv,
    } = asked;
    let circuit = network.connector.circuits.of(path.connection.remote_address());
    let permit = network.connector.exchanges.clone().try_acquire_owned();
    let (Some(alive), Ok(permit)) = (network.transport.tasks.token(), permit) else {
        return refuse(&mut send, &mut recv, code::BUSY);
    };
    let Some(circuit) = circuit else {
        // Only peers that connect through a relay need candidates.
        return refuse(&mut send, &mut recv, code::UNKNOWN_STREAM);
    };
    let (network, connection) = (network.clone(), path.connection.clone());
    tokio::spawn(async move {
        let _alive = alive;
        let deadline = network.transport.limits.stream_deadline;
        let answered = tokio::time::timeout(deadline, answer(&network, &circuit, &mut send, &mut recv)).await;
        drop(permit);
        let Ok(answered) = answered else {
            return refuse(&mut send, &mut recv, code::TOO_SLOW);
        };
        // One attempt for each inbound circuit; the end that opened a circuit starts its own.
        let first = circuit.arrived && !circuit.is_reported.swap(true, Ordering::Relaxed);
        if let Some((class, candidates)) = answered.filter(|_| first) {
            let attempt = HolePunchTask::new(network, session, circuit, connection);
            attempt.run(class, candidates, false).await;
        }
    });
}

/// Reads the candidates of the peer and answers with those of this node.
async fn answer(
    network: &Arc<PeerNetwork>,
    circuit: &Circuit,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Option<(NatClass, Vec<Candidate>)> {
    let Ok(frame) = recv.read_to_end(MAX_REACH_FRAME).await else {
        refuse(send, recv, code::TOO_LARGE);
        return None;
    };
    let request = ReachRequest::decode(&Bytes::from(frame), network.connector.scope());
    let (frame, result) = match request {
        Ok(request) => match &request {
            ReachRequest::Candidates { class, candidates } => {
                let (own, ours) = own(network, &circuit.opened);
                let answer = ReachAnswer::Candidates {
                    class: own,
                    candidates: ours,
                };
                (answer.encode(&request), Some((*class, candidates.clone())))
            }
            _ => (ReachAnswer::refusal(ReachRefusal::Unsupported), None),
        },
        Err(error) => (ReachAnswer::refusal(ReachRefusal::of_error(&error)), None),
    };
    // If the peer is gone, its connection reports that.
    send.write_chunk(frame.ok()?).await.ok()?;
    send.finish().ok()?;
    result
}

fn refuse(send: &mut SendStream, recv: &mut RecvStream, code: quinn::VarInt) {
    // An error means that it has ended already.
    let _ = send.reset(code);
    let _ = recv.stop(code);
}
