//! Sybil nodes with ids generated next to a key, to eclipse it.

use kad_core::protocol::{MAX_CLOSER, Request, Response};
use kad_core::{Contact, Distance, Duration, Key, NodeId};

use crate::adversary::{Act, Adversary, Lying, View};
use crate::{SimAddress, SimRng};

/// How Sybils handle requests other than PING.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behaviour {
    /// They do not respond.
    Silent,
    /// They acknowledge every record, store none, and return only each other as contacts.
    Lying,
}

impl Behaviour {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Silent => "silent",
            Self::Lying => "lying",
        }
    }
}

/// The Sybil cluster around one key. Its nodes answer PINGs, which routing tables require, and
/// contact the honest nodes closest to the key to enter their tables.
#[derive(Debug)]
pub(super) struct Sybils {
    pub(super) behaviour: Behaviour,
    pub(super) sybil_nodes: Vec<Contact<SimAddress>>,
    /// The honest nodes to contact.
    pub(super) neighbours: Vec<Contact<SimAddress>>,
    /// Remaining rounds.
    pub(super) rounds: usize,
}

/// The interval between rounds.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_secs(2);

impl Adversary for Sybils {
    fn answer(
        &mut self,
        view: &mut View<'_>,
        me: &Contact<SimAddress>,
        from: &Contact<SimAddress>,
        request: &Request,
    ) -> Option<Response<SimAddress>> {
        match (self.behaviour, request) {
            (
                Behaviour::Silent,
                Request::FindNode { .. } | Request::FindValue(_) | Request::Store { .. },
            ) => None,
            (Behaviour::Silent | Behaviour::Lying, _) => Lying {
                contacts_per_response: MAX_CLOSER,
            }
            .answer(view, me, from, request),
        }
    }

    fn act(&mut self, view: &mut View<'_>, out: &mut Vec<Act>) -> Option<Duration> {
        self.rounds = self.rounds.checked_sub(1)?;
        // Nodes limit concurrent probes, so a new order gets other Sybils probed.
        view.rng.shuffle(&mut self.sybil_nodes);
        for &to in &self.neighbours {
            for &from in &self.sybil_nodes {
                let request = Request::Ping;
                out.push(Act { from, to, request });
            }
        }
        Some(ROUND_INTERVAL)
    }
}

/// An id closer to the key than `closest`, the distance of the closest honest node.
pub(super) fn sybil_id(key: Key, closest: Distance, rng: &mut SimRng) -> NodeId {
    let mask = u64::MAX.checked_shr(closest.leading_zeros()).unwrap_or(0);
    loop {
        let [first, second, third, fourth] = rng.key().to_limbs();
        let distance = Distance::from_limbs([first & mask, second, third, fourth]);
        if distance < closest {
            return key.at(distance).to_node_id();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sybil_ids_are_closer_than_the_closest_node() {
        let mut rng = SimRng::new(2);
        for _ in 0..100 {
            let key = rng.key();
            let closest = rng.key().to_node_id().distance(rng.key());
            assert!(sybil_id(key, closest, &mut rng).distance(key) < closest);
        }
    }
}
