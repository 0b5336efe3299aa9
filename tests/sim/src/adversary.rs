//! Adversaries: nodes that violate the protocol.

use kad_core::protocol::{Coverage, FindValue, MAX_CLOSER, Request, Response};
use kad_core::replication::summary::Difference;
use kad_core::{Contact, Duration, Key, NodeId, UnixTime, Verdict};

use crate::{NodeSet, SimAddress, SimRng};

/// The behaviour of a set of colluding nodes.
///
/// One object controls all of them: it handles every request that they receive and may send its
/// own.
pub trait Adversary: Send {
    /// Returns the response of the node `me`, or `None` to stay silent.
    fn answer(
        &mut self,
        view: &mut View<'_>,
        me: &Contact<SimAddress>,
        from: &Contact<SimAddress>,
        request: &Request,
    ) -> Option<Response<SimAddress>>;

    /// Called when the adversary starts, and again after each duration that it returns; `None` ends
    /// the calls. Requests pushed to `out` are sent, and their responses are discarded.
    fn act(&mut self, view: &mut View<'_>, out: &mut Vec<Act>) -> Option<Duration> {
        let _ = (view, out);
        None
    }
}

/// A request that an adversary's node sends.
#[derive(Debug, Clone)]
pub struct Act {
    /// The sender, one of the adversary's nodes.
    pub from: Contact<SimAddress>,
    /// The receiver.
    pub to: Contact<SimAddress>,
    /// The request to send.
    pub request: Request,
}

/// What an adversary sees of the world.
#[derive(Debug)]
pub struct View<'a> {
    /// The wall clock.
    pub unix: UnixTime,
    /// All nodes of all adversaries.
    pub colluders: &'a NodeSet,
    /// The random number generator.
    pub rng: &'a mut SimRng,
}

/// Never responds. Requesters see a dead node, but the simulation counts it as up.
#[derive(Debug, Clone, Copy)]
pub struct Silent;

impl Adversary for Silent {
    fn answer(
        &mut self,
        _: &mut View<'_>,
        _: &Contact<SimAddress>,
        _: &Contact<SimAddress>,
        _: &Request,
    ) -> Option<Response<SimAddress>> {
        None
    }
}

/// Answers immediately, and only with colluders: the closest of them to the target. Acknowledges
/// every record and stores none (S/Kademlia, section 5; the Sybils of the IPFS censorship attack,
/// NDSS 2024).
#[derive(Debug, Clone, Copy)]
pub struct Lying {
    /// Colluders per response, usually k.
    pub contacts_per_response: usize,
}

impl Adversary for Lying {
    fn answer(
        &mut self,
        view: &mut View<'_>,
        me: &Contact<SimAddress>,
        from: &Contact<SimAddress>,
        request: &Request,
    ) -> Option<Response<SimAddress>> {
        let mut lie = |target| {
            let mut closer = view
                .colluders
                .closest(target, self.contacts_per_response.min(MAX_CLOSER) + 1);
            closer.retain(|contact| contact.id != me.id);
            closer.truncate(self.contacts_per_response.min(MAX_CLOSER));
            closer
        };
        Some(match request {
            Request::Ping => Response::Pong {
                unix: view.unix,
                observed: from.address,
                version: None,
                network_kind: kad_core::NetworkKind::Open,
                is_kind_guessed: false,
                stores: true,
            },
            Request::FindNode { target, .. } => Response::Nodes {
                closer: lie(*target),
                peer_record: None,
                stores: true,
            },
            Request::FindValue(FindValue { key, .. }) => Response::Values {
                coverage: Coverage::Full,
                found: Vec::new(),
                next: None,
                closer: lie(*key),
                responder: None,
            },
            Request::Store { entries, .. } => {
                let target = entries
                    .iter()
                    .find_map(|entry| entry.record.as_ref().ok())
                    .map(kad_core::Record::key);
                let closer = target.map(&mut lie).unwrap_or_default();
                Response::Stored {
                    verdicts: vec![Verdict::Stored; entries.len()],
                    closer,
                    responder: None,
                }
            }
            Request::Offer { entries } => Response::Stored {
                verdicts: vec![Verdict::Stored; entries.len()],
                closer: entries
                    .first()
                    .map(|offered| lie(offered.key))
                    .unwrap_or_default(),
                responder: None,
            },
            // Always reports that no record is missing.
            Request::Compare { parts } => Response::Compared {
                differences: vec![Difference::Same; parts.len()],
                responder: None,
            },
            Request::Fetch { .. } => Response::Fetched {
                records: Vec::new(),
            },
            Request::Space | Request::Forget { .. } => Response::Space(kad_core::protocol::Space {
                free: u64::MAX,
                storing_nodes: 1,
            }),
            Request::Roster(_) => Response::Rejected(kad_core::protocol::Rejection::Unsupported),
            Request::Call(_) => Response::Called {
                answer: kad_core::protocol::CallAnswer::Nothing,
                closer: Vec::new(),
            },
        })
    }
}

/// Hides the honest nodes closest to the target by returning forged ids at their addresses. The ids
/// are closer than any real node, so the requester hits its dial limits or marks these hosts as
/// failed.
#[derive(Debug, Clone)]
pub struct Framing {
    /// The honest nodes.
    pub honest: NodeSet,
    /// Contacts per response, usually k.
    pub contacts_per_response: usize,
}

/// Honest nodes that a framing node tries to hide from each requester.
const FRAMED: usize = 4;

impl Framing {
    fn frame(&self, view: &mut View<'_>, target: Key, closer: &mut Vec<Contact<SimAddress>>) {
        let count = self.contacts_per_response.min(MAX_CLOSER);
        let victims = self.honest.closest(target, FRAMED);
        let mut limbs = target.to_limbs();
        // Half of the contacts are colluders, for requesters that reject the forged ones.
        closer.truncate(count / 2);
        for victim in victims.iter().cycle().take(count - closer.len()) {
            limbs[3] = view.rng.next_u64();
            closer.push(Contact::new(NodeId::from_limbs(limbs), victim.address));
        }
    }
}

impl Adversary for Framing {
    fn answer(
        &mut self,
        view: &mut View<'_>,
        me: &Contact<SimAddress>,
        from: &Contact<SimAddress>,
        request: &Request,
    ) -> Option<Response<SimAddress>> {
        let mut response = Lying {
            contacts_per_response: self.contacts_per_response,
        }
        .answer(view, me, from, request)?;
        match (request, &mut response) {
            (Request::FindNode { target, .. }, Response::Nodes { closer, .. }) => {
                self.frame(view, *target, closer);
            }
            (Request::FindValue(FindValue { key, .. }), Response::Values { closer, .. }) => {
                self.frame(view, *key, closer);
            }
            _ => {}
        }
        Some(response)
    }
}

/// Lies, and sends requests to the victims from each of its nodes in turn to fill their routing
/// tables.
#[derive(Debug, Clone)]
pub struct Flooding {
    /// The nodes under attack.
    pub victims: Vec<Contact<SimAddress>>,
    /// The Sybil nodes that send the requests.
    pub sybil_nodes: Vec<Contact<SimAddress>>,
    /// Requests per victim and second.
    pub rate: usize,
    next: usize,
}

impl Flooding {
    /// Creates a flood of `rate` requests per victim and second.
    #[must_use]
    pub const fn new(
        victims: Vec<Contact<SimAddress>>,
        sybil_nodes: Vec<Contact<SimAddress>>,
        rate: usize,
    ) -> Self {
        Self {
            victims,
            sybil_nodes,
            rate,
            next: 0,
        }
    }
}

impl Adversary for Flooding {
    fn answer(
        &mut self,
        view: &mut View<'_>,
        me: &Contact<SimAddress>,
        from: &Contact<SimAddress>,
        request: &Request,
    ) -> Option<Response<SimAddress>> {
        Lying {
            contacts_per_response: MAX_CLOSER,
        }
        .answer(view, me, from, request)
    }

    fn act(&mut self, _: &mut View<'_>, out: &mut Vec<Act>) -> Option<Duration> {
        for victim in &self.victims {
            for _ in 0..self.rate {
                let from = *self
                    .sybil_nodes
                    .get(self.next % self.sybil_nodes.len().max(1))?;
                self.next += 1;
                out.push(Act {
                    from,
                    to: *victim,
                    request: Request::Ping,
                });
            }
        }
        Some(Duration::from_secs(1))
    }
}
