//! Proof of reachability before a node joins.
//!
//! Only nodes to which this one has never sent a packet can prove that it is reachable
//! (`kad_net::nat::reachability`). A joining node contacts its whole neighbourhood: in a small network, every server.
//! Then no uncontacted node is left, and a reachable node would stay in client mode. So it first contacts a few nodes,
//! which report its address and have uncontacted nodes probe it, and joins afterwards:
//!
//! - **Two bootstrap nodes, and two nodes near to its own id.** All joining nodes use the bootstrap nodes, while the
//!   other two differ.
//! - **One more each second** while the contacted nodes cannot help, as long as enough uncontacted nodes are left.
//! - **Longer while there is progress.** The node waits for up to 20 seconds after a first uncontacted node has reached
//!   it, or while a helper is being asked, as machines may be busy. Behind a NAT, where probes were sent but none
//!   arrived, it waits for five.
//!
//! Later packets of uncontacted nodes count as always.

use std::net::IpAddr;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Contact, MAX_SEEDS, NodeId, Request, Response};
use kad_net::nat::candidates::CandidateKind;
use kad_net::nat::reachability::ProbeProgress;
use kad_net::wire::Codec;
use kad_net::{Transport, WireAddress};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::clock::unix_now;
use crate::connectivity::role::{Reachability, Role};
use crate::peer::identify_at;

/// Bootstrap nodes that are contacted before the proof: helpers in two address groups.
pub(super) const INITIAL_BOOTSTRAP_DIALS: usize = 2;

/// Nodes that are contacted before the proof: three must report the same address, and one may not answer.
const INITIAL_DIALS: usize = 4;

/// Limit of the nodes contacted before the proof, if the first ones cannot help.
const MAX_DIALS: usize = 8;

/// The time without progress after which one more node is contacted: three round trips of a bad path.
const EXTRA_DIAL_DELAY: Duration = Duration::from_secs(1);

/// Helpers that a proof needs, in two address groups.
const HELPERS: usize = 2;

/// Uncontacted nodes that a proof needs, to probe this node.
const PROBERS: usize = 3;

/// How long a node waits for the proof before it joins without it. Three checks in sequence take about ten round trips,
/// and a lost probe is awaited for four seconds. A node behind a NAT always waits this long, once.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout is multiplied by this while a helper is being asked, or after a first uncontacted node has reached the
/// node.
const PROGRESS_FACTOR: u32 = 4;

/// The proof that a node is reachable, which is awaited before it joins.
pub(crate) struct ReachabilityCheck<A> {
    pub(crate) reachability: watch::Receiver<Reachability<A>>,
    pub(crate) codec: Codec,
    /// The timeout without progress.
    pub(crate) within: Duration,
}

impl<A: WireAddress> ReachabilityCheck<A> {
    /// Contacts a few more nodes besides `dialled`, and waits until uncontacted nodes have reached this node. The
    /// `saved` contacts of the last run were not contacted yet.
    pub(super) async fn run<T: Transport<Address = A>>(
        self,
        transport: &T,
        dialled: &[Contact<A>],
        saved: &[Contact<A>],
    ) {
        let within = self.within;
        let found = self.run_untimed(transport, dialled, saved);
        let outcome = match timeout(within * PROGRESS_FACTOR, found).await {
            Ok(CheckResult::Proven) => "other nodes have reached this one",
            Ok(CheckResult::TooFew) => "too few nodes are known for a proof that this one is reachable",
            Ok(CheckResult::TimedOut) | Err(_) => "no proof in time that this node is reachable",
        };
        tracing::debug!(?within, "{outcome}; joining");
    }

    async fn run_untimed<T: Transport<Address = A>>(
        self,
        transport: &T,
        dialled: &[Contact<A>],
        saved: &[Contact<A>],
    ) -> CheckResult {
        let own = transport.local().id;
        let mut dialled = dialled.to_vec();
        let mut known = Vec::new();
        // One answer is enough. The asked nodes count as contacted.
        let askable: Vec<_> = dialled.iter().chain(saved).take(INITIAL_DIALS).cloned().collect();
        for contact in askable {
            let answer = self.ask(transport, &contact).await;
            if dialled.iter().all(|one| one.id != contact.id) {
                dialled.push(contact);
            }
            if let Some(answer) = answer {
                known = answer;
                break;
            }
        }
        known.extend(saved.iter().take(MAX_SEEDS).cloned());
        let others = others(own, &dialled, known);
        let Some(more) = dial_count(dialled.len(), others.len()) else {
            return CheckResult::TooFew;
        };
        let spare = others.len().saturating_sub(PROBERS);
        let candidates = by_diversity(&dialled, others).into_iter().take(spare);
        self.wait(transport, candidates, dialled.len(), more).await
    }

    /// Contacts `more` candidates, and others instead of those that do not answer or cannot help, until the proof is
    /// there or nothing is left to wait for.
    async fn wait<T: Transport<Address = A>>(
        mut self,
        transport: &T,
        mut candidates: impl Iterator<Item = Contact<A>>,
        mut dialled: usize,
        more: usize,
    ) -> CheckResult {
        let first = candidates.by_ref().take(more);
        let mut dials: FuturesUnordered<_> = first.map(|contact| dial(transport, contact)).collect();
        dialled += dials.len();
        let mut since = Instant::now();
        let (mut quiet_since, mut last, mut is_first_round) = (since, ProbeProgress::Unclear, true);
        loop {
            let (proven, probe_progress) = {
                let reachability = self.reachability.borrow_and_update();
                (is_proven(&reachability), reachability.probe_progress)
            };
            let now = Instant::now();
            if proven {
                return CheckResult::Proven;
            }
            let waits = matches!(
                probe_progress,
                ProbeProgress::TooFew | ProbeProgress::Asked | ProbeProgress::Heard
            );
            if !waits && now >= since + self.within {
                return CheckResult::TimedOut;
            }
            if probe_progress != last {
                (last, quiet_since) = (probe_progress, now);
            }
            let others_might = matches!(probe_progress, ProbeProgress::Unclear | ProbeProgress::TooFew);
            let one_more = others_might && dials.is_empty() && dialled < MAX_DIALS;
            tokio::select! {
                changed = self.reachability.changed() => {
                    // The transport was closed.
                    if changed.is_err() {
                        return CheckResult::TimedOut;
                    }
                }
                Some(has_answered) = dials.next(), if !dials.is_empty() => {
                    quiet_since = Instant::now();
                    if !has_answered && let Some(next) = candidates.next() {
                        dials.push(dial(transport, next));
                    } else if is_first_round && dials.is_empty() {
                        // The timeout starts once there are enough helpers.
                        (since, is_first_round) = (quiet_since, false);
                    }
                }
                () = sleep_until(quiet_since + EXTRA_DIAL_DELAY), if one_more => {
                    quiet_since = Instant::now();
                    dialled += 1;
                    dials.extend(candidates.next().map(|contact| dial(transport, contact)));
                }
                () = sleep_until(since + self.within), if !waits => {}
            }
        }
    }

    /// Asks a node for its contacts near to this one; `None` without an answer.
    async fn ask<T: Transport<Address = A>>(
        &self,
        transport: &T,
        contact: &Contact<A>,
    ) -> Option<Vec<Contact<A>>> {
        let request = Request::FindNode {
            target: transport.local().id.to_key(),
            peer_record: false,
        };
        let frame = self.codec.encode_request(unix_now(), true, &request).ok()?;
        let answer = transport.request(contact, frame).await.ok()?;
        match self.codec.decode_response(unix_now(), answer.frame, &request) {
            Ok(Response::Nodes { closer, .. }) => Some(closer),
            _ => None,
        }
    }
}

/// Result of waiting for the proof.
enum CheckResult {
    /// Uncontacted nodes have reached this node.
    Proven,
    /// Too few nodes are known for a proof.
    TooFew,
    /// There was no progress in time.
    TimedOut,
}

/// Contacts a node; returns whether it answered.
async fn dial<T: Transport>(transport: &T, contact: Contact<T::Address>) -> bool {
    identify_at(transport, &contact.address).await.is_ok()
}

/// Whether uncontacted nodes have reached this node.
fn is_proven<A>(reachability: &Reachability<A>) -> bool {
    let mut candidates = reachability.peer_record.candidates.iter();
    reachability.role == Role::Server || candidates.any(|candidate| candidate.kind == CandidateKind::Verified)
}

/// The known contacts that were not contacted, without duplicates.
fn others<A>(own: NodeId, dialled: &[Contact<A>], known: Vec<Contact<A>>) -> Vec<Contact<A>> {
    let mut others: Vec<Contact<A>> = Vec::new();
    for contact in known {
        let is_new = |list: &[Contact<A>]| list.iter().all(|one| one.id != contact.id);
        if contact.id != own && is_new(dialled) && is_new(&others) {
            others.push(contact);
        }
    }
    others
}

/// How many more nodes to contact, so that enough uncontacted nodes are left; `None` if there are too few for a proof.
fn dial_count(dialled: usize, others: usize) -> Option<usize> {
    let spare = others.checked_sub(PROBERS)?;
    let more = INITIAL_DIALS.saturating_sub(dialled).min(spare);
    (dialled + more >= HELPERS).then_some(more)
}

/// Sorts contacts in new address groups first, and then those with a new IP address. Omits further contacts with the
/// same IP address.
fn by_diversity<A: WireAddress>(dialled: &[Contact<A>], others: Vec<Contact<A>>) -> Vec<Contact<A>> {
    let mut groups: Vec<u64> = dialled.iter().filter_map(group).collect();
    let mut hosts: Vec<IpAddr> = dialled.iter().filter_map(host).collect();
    let (mut by_diversity, mut in_known_groups) = (Vec::new(), Vec::new());
    for contact in others {
        match group(&contact) {
            Some(group) if !groups.contains(&group) => {
                groups.push(group);
                hosts.extend(host(&contact));
                by_diversity.push(contact);
            }
            _ => in_known_groups.push(contact),
        }
    }
    for contact in in_known_groups {
        match host(&contact) {
            Some(host) if !hosts.contains(&host) => {
                hosts.push(host);
                by_diversity.push(contact);
            }
            _ => {}
        }
    }
    by_diversity
}

/// The address group of a contact; `None` for addresses without groups.
fn group<A: WireAddress>(contact: &Contact<A>) -> Option<u64> {
    contact.address.groups().map(|groups| groups.narrow)
}

fn host<A: WireAddress>(contact: &Contact<A>) -> Option<IpAddr> {
    let sockets = contact.address.sockets();
    sockets.first().map(|socket| socket.ip().to_canonical())
}

#[cfg(test)]
mod tests;
