//! Sends requests about NAT traversal.

use std::time::Duration;

use kad_core::Contact;

use crate::nat::agent::NoAnswer;
use crate::peer::PeerNetwork;
use crate::quic::dial;
use crate::quic::error::{QuicError, code};
use crate::quic::pool::ConnectionGuard;
use crate::quic::rpc::{self, STREAM_NAT};
use crate::wire::Scope;
use crate::wire::nat::{NatRefusal, NatRequest, NatResponse};

/// Timeout of a request: a round trip, and lost packets.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Connections that are tried after a change of address. The first may come from the pool, where
/// another request has put it before a further change.
const MAX_RECONNECTS: usize = 2;

/// Sends a request over an open connection. A refusal is an error.
pub(crate) async fn ask(
    network: &PeerNetwork,
    pooled: &ConnectionGuard,
    request: &NatRequest,
    timeout: Duration,
) -> Result<NatResponse, NoAnswer> {
    let frame = request.encode().map_err(|_| NoAnswer::NoResponse)?;
    let asked = rpc::request(&network.transport, pooled, STREAM_NAT, frame);
    let answer = match tokio::time::timeout(timeout, asked).await {
        Ok(Ok((frame, _))) => frame,
        Ok(Err(broken)) => return Err(no_answer(&broken.error)),
        Err(_) => return Err(NoAnswer::NoResponse),
    };
    // The scope matters only for candidates, which are exchanged elsewhere.
    match NatResponse::decode(&answer, request, Scope::Any) {
        Ok(NatResponse::Refused(reason)) => Err(NoAnswer::Refused(reason)),
        Ok(answer) => Ok(answer),
        Err(_) => Err(NoAnswer::NoResponse),
    }
}

/// [`ask`], and again over a new connection if the peer refuses because the address of this
/// node has changed since the handshake. Returns the new connection too.
pub(crate) async fn ask_or_reconnect(
    network: &PeerNetwork,
    pooled: &ConnectionGuard,
    request: &NatRequest,
    timeout: Duration,
) -> (Result<NatResponse, NoAnswer>, Option<ConnectionGuard>) {
    const MOVED: Result<NatResponse, NoAnswer> = Err(NoAnswer::Refused(NatRefusal::AddressChanged));
    let mut answer = ask(network, pooled, request, timeout).await;
    let mut new: Option<ConnectionGuard> = None;
    for _ in 0..MAX_RECONNECTS {
        let refused = new.as_ref().unwrap_or(pooled);
        if answer != MOVED || !refused.dialled {
            break;
        }
        network.transport.pool.discard(refused);
        let peer = Contact::new(pooled.peer, pooled.address.into());
        new = dial::get_or_dial_in_family(&network.transport, &peer)
            .await
            .ok();
        answer = match &new {
            Some(new) => ask(network, new, request, timeout).await,
            None => Err(NoAnswer::NoResponse),
        };
    }
    if answer == MOVED {
        // It has changed again, and the peer keeps its state.
        answer = Err(NoAnswer::Refused(NatRefusal::Busy));
    }
    (answer, new)
}

fn no_answer(error: &QuicError) -> NoAnswer {
    match error {
        QuicError::Busy => NoAnswer::Refused(NatRefusal::Busy),
        // The peer does not know such streams.
        QuicError::Refused { code } if *code == code::UNKNOWN_STREAM.into_inner() => {
            NoAnswer::Refused(NatRefusal::Unsupported)
        }
        _ => NoAnswer::NoResponse,
    }
}
