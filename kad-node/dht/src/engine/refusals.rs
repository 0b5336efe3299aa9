//! Logs refused requests and records, at the node that refuses and at the node that has asked. Peers
//! can cause any number of refusals, so the level is DEBUG.

use std::fmt;

use kad_core::protocol::{CallAnswer, Request, Response};
use kad_core::{Contact, Key, Verdict};
use kad_net::quic::NodeAddress;
use tracing::field;

/// What the log says about a request. It has no value, and shows a key by its first digits.
pub(super) struct Exchange {
    peer: Contact<NodeAddress>,
    request: &'static str,
    /// The key, unless the request has none or several.
    key: Option<Key>,
}

impl Exchange {
    /// `None` if refusals are not logged.
    pub(super) fn new(peer: &Contact<NodeAddress>, request: &Request) -> Option<Self> {
        if !tracing::enabled!(tracing::Level::DEBUG) {
            return None;
        }

        let key = match request {
            Request::FindValue(query) => Some(query.key),
            Request::Store { entries, .. } if let [entry] = &entries[..] => entry.key(),
            Request::Offer { entries } if let [entry] = &entries[..] => Some(entry.key),
            _ => None,
        };
        Some(Self {
            peer: peer.clone(),
            request: name_of(request),
            key,
        })
    }

    /// Logs a response of the peer, if it is a refusal.
    pub(super) fn on_received(&self, response: &Response<NodeAddress>) {
        self.log_refusal(response, "a peer has refused a request");
    }

    /// Logs a response of this node, if it is a refusal.
    pub(super) fn on_sent(&self, response: &Response<NodeAddress>) {
        self.log_refusal(response, "this node has refused a request");
    }

    /// Of several refused records, it logs the number and the first reason.
    fn log_refusal(&self, response: &Response<NodeAddress>, message: &str) {
        let mut records = None;
        let reason: &dyn fmt::Debug = match response {
            Response::Rejected(reason) => reason,
            Response::Called {
                answer: answer @ (CallAnswer::Busy | CallAnswer::Failed),
                ..
            } => answer,
            Response::Stored { verdicts, .. } => {
                let mut refusals = verdicts.iter().filter(|verdict| is_refusal(verdict));
                records = Some(refusals.clone().count());
                let Some(first) = refusals.next() else { return };
                first
            }
            _ => return,
        };
        tracing::debug!(
            peer = ?self.peer.id,
            address = %self.peer.address,
            request = %self.request,
            key = self.key.map(field::debug),
            records,
            ?reason,
            "{message}"
        );
    }
}

/// A node that wants an offered value has not refused it.
fn is_refusal(verdict: &Verdict) -> bool {
    !verdict.is_acknowledgement() && *verdict != Verdict::Wanted
}

/// The name of a request in the specification.
pub(super) const fn name_of(request: &Request) -> &'static str {
    match request {
        Request::Ping => "PING",
        Request::FindNode { .. } => "FIND_NODE",
        Request::FindValue(_) => "FIND_VALUE",
        Request::Store { .. } => "STORE",
        Request::Offer { .. } => "OFFER",
        Request::Compare { .. } => "COMPARE",
        Request::Fetch { .. } => "FETCH",
        Request::Space => "SPACE",
        Request::Forget { .. } => "FORGET",
        Request::Roster(_) => "ROSTER",
        Request::Call(_) => "CALL",
    }
}
