//! Sends requests about NAT traversal.

use std::time::Duration;

use kad_core::Contact;

use crate::nat::agent::NoAnswer;
use crate::peer::PeerNetwork;
use crate::quic::dial;
use crate::quic::error::{QuicError, code};
use crate::quic::pool::InUse;
use crate::quic::rpc::{self, STREAM_REACH};
use crate::wire::Scope;
use crate::wire::reach::{ReachAnswer, ReachRefusal, ReachRequest};

/// Timeout of a request: a round trip, and lost packets.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request over an open connection. A refusal is an error.
pub(crate) async fn ask(
    network: &PeerNetwork,
    link: &InUse,
    request: &ReachRequest,
    timeout: Duration,
) -> Result<ReachAnswer, NoAnswer> {
    let frame = request.encode().map_err(|_| NoAnswer::Silent)?;
    let asked = rpc::ask(&network.transport, link, STREAM_REACH, frame);
    let answer = match tokio::time::timeout(timeout, asked).await {
        Ok(Ok((frame, _))) => frame,
        Ok(Err(broken)) => return Err(no_answer(&broken.error)),
        Err(_) => return Err(NoAnswer::Silent),
    };
    // The scope matters only for candidates, which are exchanged elsewhere.
    match ReachAnswer::decode(&answer, request, Scope::Any) {
        Ok(ReachAnswer::Refused(why)) => Err(NoAnswer::Refused(why)),
        Ok(answer) => Ok(answer),
        Err(_) => Err(NoAnswer::Silent),
    }
}

/// [`ask`], and once more over a new connection if the peer refuses because the address of this node has changed since
/// the handshake. Returns the new connection too.
pub(crate) async fn ask_or_reconnect(
    network: &PeerNetwork,
    link: &InUse,
    request: &ReachRequest,
    timeout: Duration,
) -> (Result<ReachAnswer, NoAnswer>, Option<InUse>) {
    const MOVED: Result<ReachAnswer, NoAnswer> = Err(NoAnswer::Refused(ReachRefusal::AddressChanged));
    let (mut answer, mut new) = (ask(network, link, request, timeout).await, None);
    let held = link.link();
    if answer == MOVED && held.dialled {
        network.transport.pool.discard(held);
        let peer = Contact::new(held.peer, held.at.into());
        new = dial::link_at(&network.transport, &peer).await.ok();
        answer = match &new {
            Some(new) => ask(network, new, request, timeout).await,
            None => Err(NoAnswer::Silent),
        };
    }
    if answer == MOVED {
        // It has changed again, and the peer keeps its state.
        answer = Err(NoAnswer::Refused(ReachRefusal::Busy));
    }
    (answer, new)
}

fn no_answer(error: &QuicError) -> NoAnswer {
    match error {
        QuicError::Busy => NoAnswer::Refused(ReachRefusal::Busy),
        // The peer does not know such streams.
        QuicError::Refused { code } if *code == code::UNKNOWN_STREAM.into_inner() => {
            NoAnswer::Refused(ReachRefusal::Unsupported)
        }
        _ => NoAnswer::Silent,
    }
}
