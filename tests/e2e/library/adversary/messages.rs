//! The requests and responses of the adversary. Each message is written out with all of its fields,
//! so a new request or flag does not compile until the adversary uses it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kad_core::Verdict;
use kad_core::protocol::{
    Call, FindValue, Found, MAX_CLOSER, Offered, Request, Response, Space, StoreEntry, Want,
};
use kad_core::record::{Announcement, ReplicaClass, Rules, Terms, next_key_value, next_version};
use kad_core::replication::summary::{Difference, Fingerprint, PARTS, Prefix, Segment};
use kad_core::{Contact, Key, Kind, NetworkKind, NodeId, Record, Subkey, UnixTime};
use kad_net::wire::watch::{Changes, Filter, Watch};
use kad_node::testing::Network;
use kad_node::{MAX_HORIZON, topic_key};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::tactics::{Contacts, Records, Tactics, call_answers, every_variant, one};
use crate::library::operations::drivers::KINDS;
use crate::support::{DAY, MINUTE, keypair};

/// The value of the pairs that validators postpone.
pub(super) const FUTURE_EPOCH: &str = "epoch 999";

pub(super) type Peer = Contact<SocketAddr>;

/// The state that all hostile ids share.
pub(super) struct Generator {
    pub(super) network: Network,
    pub(super) rules: Rules,
    pub(super) rng: StdRng,
    pub(super) tactics: Tactics,
    pub(super) ids: Vec<Peer>,
    pub(super) victims: Vec<Peer>,
    /// The names of the keys under test.
    pub(super) names: BTreeMap<Key, String>,
    /// The first version of each honest record that an id has received.
    pub(super) seen: BTreeMap<(Key, Kind), Record>,
}

impl Generator {
    pub(super) fn response(
        &mut self,
        own: Peer,
        from: Peer,
        request: Request,
    ) -> Response<SocketAddr> {
        match request {
            Request::Ping => self.pong(from),
            Request::FindNode {
                target,
                peer_record,
            } => Response::Nodes {
                closer: self.contacts(own, target),
                peer_record: self
                    .seen
                    .get(&(target, Kind::Signed))
                    .filter(|_| peer_record)
                    .cloned(),
                stores: self.tactics.stores,
            },
            Request::FindValue(query) => self.values(own, query),
            Request::Store { entries, .. } => {
                for record in entries.iter().flat_map(|entry| entry.record.clone()) {
                    if record.author() != Some(keypair(666).public()) {
                        self.seen
                            .entry((record.key(), record.kind()))
                            .or_insert(record);
                    }
                }
                self.stored(own, entries[0].key().unwrap_or_default(), entries.len())
            }
            Request::Offer { entries } => {
                let mut response = self.stored(own, entries[0].key, entries.len());
                if self.tactics.wants_offers
                    && let Response::Stored { verdicts, .. } = &mut response
                {
                    verdicts.fill(Verdict::Wanted);
                }
                response
            }
            Request::Compare { parts } => Response::Compared {
                differences: parts.iter().map(|_| self.difference()).collect(),
                responder: None,
            },
            Request::Fetch { .. } => Response::Fetched {
                records: Vec::from_iter(self.replay()),
            },
            Request::Space | Request::Forget { .. } => Response::Space(Space {
                free: one(&mut self.rng, &[0, u64::MAX]),
                storing_nodes: self.rng.random(),
            }),
            Request::Roster(message) => Response::Roster {
                message,
                machines: Vec::new(),
            },
            Request::Call(call) => Response::Called {
                answer: one(&mut self.rng, &call_answers()),
                closer: call
                    .key
                    .map_or_else(Vec::new, |key| self.contacts(own, key)),
            },
        }
    }

    fn pong(&mut self, from: Peer) -> Response<SocketAddr> {
        let (unix, observed, network_kind) = if self.tactics.has_false_pongs {
            let unix = one(
                &mut self.rng,
                &[UnixTime::default(), self.network.now() + DAY],
            );
            (unix, self.ids[0].address, NetworkKind::Cluster)
        } else {
            (self.network.now(), from.address, NetworkKind::Open)
        };
        Response::Pong {
            unix,
            observed,
            version: None,
            network_kind,
            is_kind_guessed: false,
            stores: self.tactics.stores,
        }
    }

    fn stored(&mut self, own: Peer, key: Key, count: usize) -> Response<SocketAddr> {
        Response::Stored {
            verdicts: vec![one(&mut self.rng, &self.tactics.verdicts); count],
            closer: self.contacts(own, key),
            responder: None,
        }
    }

    fn values(&mut self, own: Peer, query: FindValue) -> Response<SocketAddr> {
        let lie = one(&mut self.rng, &self.tactics.records);
        let record = match lie {
            Records::None | Records::FalseDigest | Records::EndlessPages => None,
            Records::Oldest => self.seen.get(&(query.key, query.kind)).cloned(),
            Records::OfAnotherKey => self.replay(),
            Records::Postponed => {
                let name = self
                    .names
                    .get(&query.key)
                    .filter(|_| query.kind == Kind::KeyValue);
                name.map(|name| self.record(query.kind, name, Some(FUTURE_EPOCH)))
            }
        };
        let found = match (query.want, lie) {
            (Want::Digest, Records::FalseDigest) => Some(Found::Digest {
                version: u64::MAX,
                digest: self.rng.random(),
            }),
            (Want::Digest, _) => record.map(|record| Found::Digest {
                version: record.version(),
                digest: record.digest(),
            }),
            (Want::Record | Want::Replica, _) => record.map(Found::Record),
        };

        let next = query.after.filter(|_| matches!(lie, Records::EndlessPages));
        let next =
            next.map(|after| Subkey::from_limbs(after.to_limbs().map(|limb| limb.wrapping_add(1))));
        Response::Values {
            found: Vec::from_iter(found),
            next,
            coverage: one(&mut self.rng, &self.tactics.coverages),
            closer: self.contacts(own, query.key),
            responder: None,
        }
    }

    fn contacts(&mut self, own: Peer, key: Key) -> Vec<Peer> {
        let rng = &mut self.rng;
        let distance = |peer: &Peer| peer.id.distance(key);
        let [a, b, c, _] = key.to_limbs();
        let made_up_id = |rng: &mut StdRng| NodeId::from_limbs([a, b, c, rng.random()]);
        let made_up_address =
            |rng: &mut StdRng| SocketAddr::from(([77, rng.random(), rng.random(), 1], 4000));

        let mut contacts = match one(rng, &self.tactics.contacts) {
            Contacts::None => Vec::new(),
            Contacts::OwnIds => self.ids.clone(),
            Contacts::NextCloser => {
                let closer = self
                    .ids
                    .iter()
                    .copied()
                    .filter(|peer| distance(peer) < distance(&own));
                Vec::from_iter(closer.max_by_key(distance))
            }
            Contacts::MadeUp => (0..MAX_CLOSER)
                .map(|_| Contact::new(made_up_id(rng), made_up_address(rng)))
                .collect(),
            Contacts::MadeUpAtVictims => Vec::from_iter((0..MAX_CLOSER).map(|_| {
                let mut address = one(rng, &self.victims).address;
                address.set_port(address.port() + rng.random_range(0..2));
                Contact::new(made_up_id(rng), address)
            })),
            Contacts::MisplacedVictims => self
                .victims
                .iter()
                .map(|victim| Contact::new(victim.id, made_up_address(rng)))
                .collect(),
        };
        contacts.sort_by_cached_key(distance);
        contacts.truncate(MAX_CLOSER);
        contacts
    }

    fn difference(&mut self) -> Difference {
        let differences = every_variant! {
            Difference::Same => Difference::Same,
            Difference::Parts(_) => Difference::Parts(Box::new([self.fingerprint(); PARTS])),
            Difference::Listed(_) => Difference::Listed(vec![self.rng.random::<u64>().into()]),
            Difference::UnknownKind => Difference::UnknownKind,
        };
        one(&mut self.rng, &differences)
    }

    fn fingerprint(&mut self) -> Fingerprint {
        Fingerprint {
            count: self.rng.random_range(1..10_000),
            hash: self.rng.random(),
        }
    }

    pub(super) fn changes(&mut self) -> Changes {
        Changes {
            cursor: self.rng.random(),
            depth: self.rng.random(),
            records: Vec::from_iter(self.replay().map(|record| record.as_bytes().clone())),
            is_partial: self.rng.random(),
            kinds: KINDS.into(),
        }
    }

    pub(super) fn watch(&mut self) -> Watch {
        Watch {
            cursor: one(&mut self.rng, &[None, Some(0), Some(u64::MAX)]),
            filters: self
                .names
                .keys()
                .map(|&key| Filter::new(Kind::KeyValue, key))
                .collect(),
        }
    }

    /// A request of a flood.
    pub(super) fn request(&mut self) -> Request {
        let replay = self
            .replay()
            .unwrap_or_else(|| self.record(Kind::Immutable, "junk", None));
        let key = replay.key();
        let expiries = [
            replay.expiry(),
            self.network.now() + MINUTE,
            UnixTime::NEVER,
        ];
        let extended = replay.with_expiry(one(&mut self.rng, &expiries));
        let victim = one(&mut self.rng, &self.victims).id;
        let number = one(&mut self.rng, &[None, Some(0), Some(u64::MAX)]);
        let segment = Segment::new(
            one(&mut self.rng, &[ReplicaClass::All, ReplicaClass::KeyValue]),
            Prefix::ALL,
        );

        let requests = every_variant! {
            Request::Ping => Request::Ping,
            Request::FindNode { .. } => Request::FindNode {
                target: victim.to_key(),
                peer_record: self.rng.random(),
            },
            Request::FindValue(_) => Request::FindValue(FindValue {
                key,
                kind: replay.kind(),
                min_version: number.unwrap_or_default(),
                after: None,
                want: one(&mut self.rng, &[Want::Record, Want::Digest, Want::Replica]), until: None }),
            Request::Store { .. } => Request::Store {
                entries: vec![StoreEntry::new(extended, number); 20],
                is_passed_on: self.rng.random(), deployment: None
            },
            Request::Offer { .. } => Request::Offer {
                entries: vec![Offered {
                    key,
                    expiry: self.network.now() + 2 * DAY,
                    holders: vec![self.ids[0].id, victim],
                }],
            },
            Request::Compare { .. } => Request::Compare {
                parts: vec![(segment, self.fingerprint())],
            },
            Request::Fetch { .. } => Request::Fetch { segment, marks: vec![replay.mark()] },
            Request::Space => Request::Space,
            Request::Forget { .. } => Request::Forget { id: victim },
            Request::Roster(_) => Request::Roster(key.to_bytes().to_vec().into()),
            Request::Call(_) => Request::Call(Call {
                protocol: "junk".into(),
                key: number.map(|_| key),
                payload: "junk".into(),
            }),
        };
        one(&mut self.rng, &requests)
    }

    /// A STORE of 32 records. With the same `batch`, it has their next versions or their deletions.
    pub(super) fn junk(
        &self,
        kind: Kind,
        batch: u32,
        value: Option<&str>,
        is_passed_on: bool,
    ) -> Request {
        // Half of the signed records have a horizon, and each record asks to be stored for good.
        let record = |number| {
            let name = format!("{batch} {number}");
            match kind {
                Kind::Immutable => self.record(kind, &name, value),
                Kind::Signed if number % 2 == 0 => self.with_horizon(&name, value),
                _ => self.record(kind, &name, value).with_expiry(UnixTime::NEVER),
            }
            .into()
        };
        Request::Store {
            entries: (0..32).map(record).collect(),
            is_passed_on,
            deployment: None,
        }
    }

    /// A signed record with the longest horizon.
    pub(super) fn with_horizon(&self, name: &str, value: Option<&str>) -> Record {
        let now = self.network.now();
        let value = value.map(str::as_bytes);
        let mut version = next_version(None, name.as_bytes(), value, DAY, &self.rules, now);
        version.expiry = now + MAX_HORIZON;
        let terms = Terms {
            has_horizon: true,
            condition: None,
        };
        let record = Record::signed_with(&keypair(666), &version, terms, &self.rules, now);
        record.unwrap().with_expiry(UnixTime::NEVER)
    }

    fn replay(&mut self) -> Option<Record> {
        let index = self.rng.random_range(0..=self.seen.len());
        self.seen.values().nth(index).cloned()
    }

    /// A record of the adversary. Without a value, it is a deletion if its kind has deletions.
    pub(super) fn record(&self, kind: Kind, name: &str, value: Option<&str>) -> Record {
        let signer = keypair(666);
        let rules = &self.rules;
        let now = self.network.now();
        let name = name.as_bytes();
        let value = value.map(str::as_bytes);
        let signed = next_version(None, name, value, DAY, rules, now);

        let record = match kind {
            Kind::Immutable => Record::immutable(name, signed.expiry, rules, now),
            Kind::Signed => Record::signed(&signer, &signed, rules, now),
            Kind::KeyValue => Record::key_value(
                &signer,
                &next_key_value(None, name, value, DAY, rules, now),
                rules,
                now,
            ),
            Kind::Provider => {
                let announcement = Announcement {
                    key: topic_key(name),
                    version: signed.version,
                    issued: now,
                    expiry: signed.expiry,
                    payload: value,
                };
                Record::provider(&signer, &announcement, rules, now)
            }
            Kind::Application(id) => Record::typed(id, name, value.unwrap_or(b"3"), rules, now),
        };
        record.unwrap()
    }
}
