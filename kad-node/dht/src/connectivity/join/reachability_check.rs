//! The check whether a node is publicly reachable, before it joins; compare AutoNAT of libp2p.
//!
//! Only nodes to which this one has never sent a packet can prove that it is reachable
//! (`kad_net::nat::reachability`). A joining node contacts its whole neighbourhood: in a small
//! network, every server. Then no uncontacted node is left, and a reachable node would stay in
//! client mode. So it first contacts a few nodes, which report its address and have uncontacted
//! nodes probe it, and joins afterwards:
//!
//! - **Two bootstrap nodes, and two nodes near to its own id.** All joining nodes use the bootstrap
//!   nodes, while the other two differ.
//! - **One more each second** while the contacted nodes cannot help, as long as enough uncontacted
//!   nodes are left.
//! - **Longer while there is progress.** The node waits for up to 20 seconds after a first
//!   uncontacted node has reached it, or while a helper is being asked, as machines may be busy.
//!   Behind a NAT, where probes were sent but none arrived, it waits for five.
//!
//! Probes that arrive after the node has joined still count.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::driver::MAX_SEEDS;
use kad_core::protocol::{Request, Response};
use kad_core::{Address as _, Contact, NodeId};
use kad_net::nat::candidates::CandidateKind;
use kad_net::nat::reachability::ProbeProgress;
use kad_net::quic::NodeAddress;
use kad_net::wire::Codec;
use kad_net::{Transport, WireAddress};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::connectivity::mode::{Mode, Reachability};
use crate::environment::Environment;
use crate::peer::identify_at;
use crate::transport::NodeTransport;

/// Bootstrap nodes that are dialled for the check: helpers in two subnets.
pub(super) const INITIAL_BOOTSTRAP_DIALS: usize = 2;

/// All nodes that are dialled for the check: three must report the same address, and one may not
/// answer.
const INITIAL_DIALS: usize = 4;

/// The limit of dialled nodes, if the first ones cannot help.
const MAX_DIALS: usize = 8;

/// The time without progress after which one more node is dialled: three round trips of a bad path.
const EXTRA_DIAL_DELAY: Duration = Duration::from_secs(1);

/// Dialled nodes that the check needs, in two subnets.
const HELPERS: usize = 2;

/// Uncontacted nodes that the check needs, to probe this node.
const PROBERS: usize = 3;

/// How long a node waits for a result before it joins as a client. Three probes in sequence take
/// about ten round trips, and a lost one is awaited for four seconds. A node behind a NAT always
/// waits this long, once.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout is multiplied by this while a helper is being asked, or after a first probe has
/// arrived.
const PROGRESS_FACTOR: u32 = 4;

/// A check that has not run yet.
pub(crate) struct ReachabilityCheck {
    pub(crate) reachability: watch::Receiver<Reachability>,
    pub(crate) codec: Codec,
    pub(crate) environment: Environment,
    /// The timeout without progress.
    pub(crate) timeout: Duration,
}

impl ReachabilityCheck {
    /// Dials a few more nodes besides `dialled`, and waits until uncontacted nodes have reached
    /// this node. The `saved` contacts of the last run were not contacted yet.
    pub(super) async fn run(
        self,
        transport: &NodeTransport,
        dialled: &[Contact<NodeAddress>],
        saved: &[Contact<NodeAddress>],
    ) {
        let limit = self.timeout;
        let check = async {
            let (dialled, others) = self.find_peers(transport, dialled, saved).await;
            let more = dial_count(dialled.len(), others.len())?;
            let spare = others.len() - PROBERS;
            let candidates = by_diversity(&dialled, others).into_iter().take(spare);
            Some(self.wait(transport, candidates, dialled.len(), more).await)
        };
        let outcome = match timeout(limit * PROGRESS_FACTOR, check).await {
            Ok(Some(true)) => "other nodes have reached this one",
            Ok(None) => "too few nodes are known to check whether this one is reachable",
            Ok(Some(false)) | Err(_) => "no other node has reached this one in time",
        };
        tracing::debug!(timeout = ?limit, "{outcome}; joining");
    }

    /// Asks known nodes for contacts until one answers. Returns the contacted nodes, and the
    /// uncontacted ones.
    async fn find_peers(
        &self,
        transport: &NodeTransport,
        dialled: &[Contact<NodeAddress>],
        saved: &[Contact<NodeAddress>],
    ) -> (Vec<Contact<NodeAddress>>, Vec<Contact<NodeAddress>>) {
        let mut contacted = dialled.to_vec();
        let mut known = Vec::new();
        for contact in dialled.iter().chain(saved).take(INITIAL_DIALS) {
            if contacted.iter().all(|other| other.id != contact.id) {
                contacted.push(contact.clone());
            }
            if let Some(closer) = self.find_node(transport, contact).await {
                known = closer;
                break;
            }
        }
        known.extend(saved.iter().take(MAX_SEEDS).cloned());
        let others = uncontacted(transport.local().id, &contacted, known);
        (contacted, others)
    }

    /// Waits for proof that this node is reachable, and returns whether it arrived in time.
    ///
    /// Dials `more` candidates to help with the probes, and replaces any candidate that does not
    /// answer or cannot help.
    async fn wait(
        mut self,
        transport: &NodeTransport,
        mut candidates: impl Iterator<Item = Contact<NodeAddress>>,
        mut dialled: usize,
        more: usize,
    ) -> bool {
        let first = candidates.by_ref().take(more);
        let mut dials: FuturesUnordered<_> =
            first.map(|contact| dial(transport, contact)).collect();
        dialled += dials.len();

        let mut started = Instant::now();
        let mut last_activity = started;
        let mut last_progress = ProbeProgress::NoHelpers;
        let mut is_first_round = true;
        loop {
            let progress = match &*self.reachability.borrow_and_update() {
                reachability if is_proven(reachability) => return true,
                reachability => reachability.probe_progress,
            };

            // The timeout is suspended while probing is under way.
            let now = Instant::now();
            let is_extended = matches!(
                progress,
                ProbeProgress::TooFewProbes | ProbeProgress::Pending | ProbeProgress::Confirmed
            );
            if !is_extended && now >= started + self.timeout {
                return false;
            }

            if progress != last_progress {
                last_progress = progress;
                last_activity = now;
            }
            let needs_helpers = matches!(
                progress,
                ProbeProgress::NoHelpers | ProbeProgress::TooFewProbes
            );
            let may_dial = needs_helpers && dials.is_empty() && dialled < MAX_DIALS;

            tokio::select! {
                changed = self.reachability.changed() => {
                    // The transport was closed.
                    if changed.is_err() {
                        return false;
                    }
                }
                Some(has_answered) = dials.next(), if !dials.is_empty() => {
                    last_activity = Instant::now();
                    if !has_answered && let Some(next) = candidates.next() {
                        dials.push(dial(transport, next));
                    } else if is_first_round && dials.is_empty() {
                        // The timeout starts once there are enough helpers.
                        started = last_activity;
                        is_first_round = false;
                    }
                }
                () = sleep_until(last_activity + EXTRA_DIAL_DELAY), if may_dial => {
                    last_activity = Instant::now();
                    dialled += 1;
                    dials.extend(candidates.next().map(|contact| dial(transport, contact)));
                }
                () = sleep_until(started + self.timeout), if !is_extended => {}
            }
        }
    }

    /// Asks a node for its contacts near to this one; `None` without an answer.
    async fn find_node(
        &self,
        transport: &NodeTransport,
        contact: &Contact<NodeAddress>,
    ) -> Option<Vec<Contact<NodeAddress>>> {
        let request = Request::FindNode {
            target: transport.local().id.to_key(),
            peer_record: false,
        };
        let frame = self
            .codec
            .encode_request(self.environment.now(), true, &request)
            .ok()?;
        let answer = transport.request(contact, frame).await.ok()?;
        match self
            .codec
            .decode_response(self.environment.now(), answer.frame, &request)
        {
            Ok(Response::Nodes { closer, .. }) => Some(closer),
            _ => None,
        }
    }
}

/// Contacts a node; returns whether it answered.
async fn dial(transport: &NodeTransport, contact: Contact<NodeAddress>) -> bool {
    identify_at(transport, &contact.address).await.is_ok()
}

/// Whether uncontacted nodes have reached this node.
fn is_proven(reachability: &Reachability) -> bool {
    let mut candidates = reachability.peer_record.candidates.iter();
    reachability.mode == Mode::Server
        || candidates.any(|candidate| candidate.kind == CandidateKind::Verified)
}

/// The known contacts that were not contacted, without duplicates.
fn uncontacted(
    own: NodeId,
    dialled: &[Contact<NodeAddress>],
    mut known: Vec<Contact<NodeAddress>>,
) -> Vec<Contact<NodeAddress>> {
    let mut seen: BTreeSet<_> = dialled
        .iter()
        .map(|contact| contact.id)
        .chain([own])
        .collect();
    known.retain(|contact| seen.insert(contact.id));
    known
}

/// How many more nodes to contact, so that enough uncontacted nodes are left; `None` if there are
/// too few for a check.
fn dial_count(dialled: usize, others: usize) -> Option<usize> {
    let spare = others.checked_sub(PROBERS)?;
    let more = INITIAL_DIALS.saturating_sub(dialled).min(spare);
    (dialled + more >= HELPERS).then_some(more)
}

/// Sorts contacts in new subnets first, and then those with a new IP address. Omits further
/// contacts with the same IP address.
fn by_diversity(
    dialled: &[Contact<NodeAddress>],
    others: Vec<Contact<NodeAddress>>,
) -> Vec<Contact<NodeAddress>> {
    let subnet = |contact: &Contact<NodeAddress>| Some(contact.address.subnets()?.narrow);
    let host = |contact: &Contact<NodeAddress>| {
        Some(contact.address.sockets().first()?.ip().to_canonical())
    };
    let mut subnets: BTreeSet<u64> = dialled.iter().filter_map(subnet).collect();
    let in_new_subnet = |contact: &Contact<NodeAddress>| {
        subnet(contact).is_some_and(|subnet| subnets.insert(subnet))
    };
    let (mut sorted, mut rest): (Vec<_>, Vec<_>) = others.into_iter().partition(in_new_subnet);
    let mut hosts: BTreeSet<IpAddr> = dialled.iter().chain(&sorted).filter_map(host).collect();
    rest.retain(|contact| host(contact).is_some_and(|host| hosts.insert(host)));
    sorted.extend(rest);
    sorted
}

#[cfg(test)]
mod tests;
