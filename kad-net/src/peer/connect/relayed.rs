//! Paths through relays: opened by this node, or by a peer. Hole punching begins beside each of
//! them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kad_core::Contact;

use super::candidates;
use super::direct::open_path;
use super::error::{DialError, rate_limited};
use super::hole_punch::HolePunchTask;
use crate::nat::observation::Family;
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::{Circuit, RelayError};
use crate::peer::session::PeerSession;
use crate::peer::session::accept::{NatStream, reset};
use crate::peer::session::path::{PathInfo, PathKind};
use crate::peer::sideband::Side;
use crate::quic::address::NodeAddress;
use crate::quic::error::{QuicError, code};
use crate::transport::WireAddress as _;

/// Opens a path through a relay at which the peer has a reservation.
pub(crate) async fn open(
    network: &Arc<PeerNetwork>,
    session: &Arc<PeerSession>,
    relay: &Contact<NodeAddress>,
) -> Result<(), DialError> {
    let failed = |error| DialError::Relay {
        relay: relay.clone(),
        error,
    };

    if !may_dial(network, relay) {
        return Err(failed(RelayError::Unreachable(rate_limited())));
    }
    let circuit = match Circuit::open(network, relay, session.peer).await {
        Ok(circuit) => circuit,
        Err(RelayError::Unreachable(QuicError::Closed)) => return Err(DialError::Closed),
        Err(error) => return Err(failed(error)),
    };

    let virtual_address = circuit.route.virtual_address();
    let handshake = open_path(
        network,
        network.relayed_endpoint(),
        virtual_address,
        session.peer,
    );
    let relayed = tokio::select! {
        result = handshake => result.map_err(|error| match error {
            QuicError::Closed => DialError::Closed,
            QuicError::WrongIdentity { .. } | QuicError::OtherNetwork => failed(RelayError::OtherNode),
            QuicError::Admission(error) => DialError::Admission(error),
            _ => failed(RelayError::PeerSilent),
        })?,
        // The peer refused the circuit or is gone.
        () = circuit.closed() => return Err(failed(RelayError::PeerSilent)),
    };

    // If both ends open a circuit at the same time, each could see the other's circuit first and
    // close its own. To break the tie, the node with the lower id keeps its circuit.
    let best = session.best().borrow().clone();
    let has_priority = network.transport.local < session.peer
        && best.is_some_and(|best| {
            best.kind() == PathKind::Relayed && best.connection.side().is_server()
        });
    if session.is_healthy() && !has_priority {
        // Another path was faster.
        relayed.close(code::UNUSED, b"");
        return Ok(());
    }

    if network.transport.tasks.is_closed() {
        return Err(DialError::Closed);
    }
    if !session.add_path(relayed.clone(), path_info(&circuit, true)) {
        return Err(DialError::TooMany);
    }

    // The relayed path is usable now. Try to upgrade to a direct path in the background.
    let task = HolePunchTask {
        network: network.clone(),
        session: session.clone(),
        circuit,
        relayed,
    };
    network.transport.tasks.spawn(task.initiate());
    Ok(())
}

/// Describes a path over this circuit. The path keeps the circuit open.
pub(crate) fn path_info(circuit: &Arc<Circuit>, dialled: bool) -> PathInfo {
    PathInfo {
        kind: PathKind::Relayed,
        relay: Some(circuit.relay),
        remote: circuit.route.relay_address(),
        dialled,
        reason: "relayed while a direct path is looked for".into(),
        resources: Some(Box::new(circuit.clone())),
    }
}

/// Whether a relay is connected already or may be dialled. Its address in a peer record may be that
/// of a third party.
pub(crate) fn may_dial(network: &PeerNetwork, relay: &Contact<NodeAddress>) -> bool {
    let mut hosts = relay.address.sockets().iter().map(|socket| socket.ip());
    if let Some(pooled) = network.transport.pool.get(&relay.id)
        && hosts
            .clone()
            .any(|host| Family::of(host) == Family::of(pooled.address.ip()))
    {
        return true;
    }
    let now = network.now();
    hosts.all(|host| network.connector.may_dial(now, host))
}

/// Answers the candidate exchange of a peer, and then punches holes.
pub(crate) fn on_candidates_request(network: &Arc<PeerNetwork>, stream: NatStream) {
    let NatStream {
        session,
        path,
        mut send,
        mut recv,
    } = stream;
    let circuit = network.circuits.get(path.connection.remote_address());
    let permit = network.connector.exchanges.clone().try_acquire_owned();
    let (Some(alive), Ok(permit)) = (network.transport.tasks.token(), permit) else {
        return reset(&mut send, &mut recv, code::BUSY);
    };
    let Some(circuit) = circuit else {
        // Only peers that connect through a relay need candidates.
        return reset(&mut send, &mut recv, code::UNKNOWN_STREAM);
    };
    let tasks = &network.transport.tasks;
    let network = network.clone();
    let relayed = path.connection.clone();
    tasks.spawn_untracked(async move {
        let _alive = alive;
        let exchange = candidates::answer(&network, &circuit, &mut send, &mut recv);
        let remote = tokio::time::timeout(network.transport.limits.stream_deadline, exchange).await;
        drop(permit);
        let Ok(remote) = remote else {
            return reset(&mut send, &mut recv, code::TOO_SLOW);
        };
        // One attempt for each inbound circuit; the end that opened a circuit starts its own.
        let is_first = circuit.info.side == Side::Responder
            && !circuit
                .has_exchanged_candidates
                .swap(true, Ordering::Relaxed);
        if let Some(remote) = remote.filter(|_| is_first) {
            HolePunchTask {
                network,
                session,
                circuit,
                relayed,
            }
            .run(remote)
            .await;
        }
    });
}
