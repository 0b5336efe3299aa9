//! A driver that runs one machine under arbitrary inputs: commands, requests, answers to live and
//! stale ids, wrong kinds of answers, jumps of both clocks. [`Checked`] checks the outputs; this
//! file only makes the inputs. The fuzzer includes this file.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, LazyLock};

use kad_core::driver::Approval;
use kad_core::driver::DueRecord;
use kad_core::driver::contract::Checked;
use kad_core::operation::{Draft, PutOptions, Writer};
use kad_core::protocol::{
    Call, CallAnswer, Coverage, Failure, FindValue, Found, Offered, Rejection, Request, Response,
    StoreEntry, Want,
};
use kad_core::quorum::Wait;
use kad_core::record::ReplicaClass;
use kad_core::replication::summary::{Difference, Fingerprint, Prefix, Segment};
use kad_core::{
    Announcement, Command, Config, Contact, Duration, Input, Instant, Key, Keypair, Kind,
    NetworkId, NodeId, Now, Outbox, Output, Parameters, QueryId, Read, Record, RecordError,
    RecordTypeId, ReplyId, RequestId, Rules, SignedVersion, StoreId, StoreReply, Subkey, UnixTime,
    Verdict,
};

const STEPS: usize = 120;

/// Timeouts after which a machine that gets no more commands must have ended all of its queries: each
/// ends by its timeout, a minute away at most, and only responses could keep the clock from getting
/// there.
const MAX_STEPS_TO_REST: usize = 2_000;

/// Replies of the store between two timeouts. A bulk write may need one for each of its records.
const MAX_STORE_REPLIES_AT_ONCE: usize = 2_000;

pub(crate) static RECORDS: LazyLock<Vec<Record>> = LazyLock::new(|| {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("arbitrary", &parameters), &parameters);
    let now = UnixTime::from_secs(1_000_000);
    let owner = Keypair::from_secret(&[7; 32]);
    let expiry = now + Duration::from_secs(86_400);
    let mut records = vec![Record::immutable(b"value", expiry, &rules, now).unwrap()];
    for version in 1..3 {
        let draft = SignedVersion {
            salt: b"s",
            version,
            issued: now,
            expiry,
            value: Some(b"v"),
        };
        records.push(Record::signed(&owner, &draft, &rules, now).unwrap());
    }
    let key = records[0].key();
    let announcement = Announcement {
        version: now.as_secs(),
        key,
        issued: now,
        expiry,
        payload: Some(b"here"),
    };
    records.push(Record::provider(&owner, &announcement, &rules, now).unwrap());
    // Large enough to be sent with OFFER instead of STORE.
    records.push(Record::immutable(&[7; 4096], expiry, &rules, now).unwrap());
    records
});

/// Generates one variant of an enum. The patterns form an exhaustive `match`, so a new variant does
/// not compile until it has a generator here.
macro_rules! any_variant {
    ($choices:expr, { $($pattern:pat => $generator:expr,)+ }) => {{
        let patterns = [$(stringify!($pattern)),+];
        let chosen = patterns[$choices.below(patterns.len())];
        let value = $(if chosen == stringify!($pattern) { $generator } else)+ { unreachable!() };
        let generated = match &value {
            $($pattern => stringify!($pattern),)+
        };
        assert_eq!(generated, chosen);
        value
    }};
}

/// Choices read from bytes; zeros when there are no more.
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn below(&mut self, bound: usize) -> usize {
        let [first, rest @ ..] = self.0 else { return 0 };
        self.0 = rest;
        usize::from(*first) % bound
    }

    fn id(&mut self) -> NodeId {
        let low = self.below(16) as u64;
        match self.below(2) {
            0 => NodeId::from_limbs([0, 0, 0, low]),
            _ => NodeId::from_limbs([low << 60, 0, 0, 1]),
        }
    }

    fn contact(&mut self) -> Contact<u32> {
        Contact::new(self.id(), self.below(3) as u32)
    }

    fn contacts(&mut self) -> Vec<Contact<u32>> {
        let many = [0, 1, 3, 8, 80][self.below(5)];
        (0..many).map(|_| self.contact()).collect()
    }

    fn record(&mut self) -> Record {
        RECORDS[self.below(RECORDS.len())].clone()
    }

    fn key(&mut self) -> Key {
        match self.below(2) {
            0 => self.record().key(),
            _ => self.id().to_key(),
        }
    }

    fn kind(&mut self) -> Kind {
        let typed = Kind::Application(RecordTypeId::MIN);
        [
            Kind::Immutable,
            Kind::Signed,
            Kind::Provider,
            Kind::KeyValue,
            typed,
        ][self.below(5)]
    }

    fn class(&mut self) -> ReplicaClass {
        ReplicaClass::from_u8([0, 1, 2, 3, 16][self.below(5)]).unwrap()
    }

    fn ask(&mut self) -> FindValue {
        FindValue {
            key: self.key(),
            kind: self.kind(),
            min_version: self.below(3) as u64,
            after: [None, Some(Subkey::NONE)][self.below(2)],
            want: [Want::Record, Want::Digest, Want::Replica][self.below(3)],
            until: None,
        }
    }

    fn entries(&mut self) -> Vec<StoreEntry> {
        let many = [0, 1, 1, 2, 65][self.below(5)];
        let entry = |choices: &mut Self| StoreEntry {
            refused_key: None,
            refusal: None,
            record: match choices.below(4) {
                0 => Err(RecordError::BadSignature),
                _ => Ok(choices.record()),
            },
            expected: [None, Some(1)][choices.below(2)],
        };
        (0..many).map(|_| entry(self)).collect()
    }

    fn offered(&mut self) -> Vec<Offered> {
        let many = [0, 1, 1, 2, 64, 65][self.below(6)];
        let offered = |choices: &mut Self| Offered {
            key: choices.key(),
            expiry: UnixTime::from_secs([0, 1_086_400, u64::MAX][choices.below(3)]),
            holders: (0..choices.below(6)).map(|_| choices.id()).collect(),
        };
        (0..many).map(|_| offered(self)).collect()
    }

    fn coverage(&mut self) -> Coverage {
        let rare = [
            Coverage::Partial,
            Coverage::Joining,
            Coverage::UnknownKind,
            Coverage::StoresNothing,
            Coverage::ClockAhead,
            Coverage::Damaged,
            Coverage::Postponed,
        ];
        rare.get(self.below(15)).copied().unwrap_or(Coverage::Full)
    }

    fn quorum(&mut self) -> Option<usize> {
        [None, None, Some(0), Some(2), Some(usize::MAX)][self.below(5)]
    }

    fn draft(&mut self) -> Draft {
        if self.below(8) > 0 {
            return self.record().into();
        }
        Draft::Pair {
            writer: Keypair::from_secret(&[1; 32]).into(),
            key: "key".into(),
            value: (self.below(2) == 0).then(|| "value".into()),
        }
    }

    fn put_options(&mut self) -> PutOptions {
        PutOptions::default()
            .ttl([None, Some(Duration::from_secs(60)), Some(Duration::MAX)][self.below(3)])
            .republish(self.below(4) == 0)
            .quorum(self.quorum())
            .expected((self.below(8) == 0).then_some(0))
    }

    fn writer(&mut self) -> Writer {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let mut writer = Writer::new(rules, [Keypair::from_secret(&[1; 32])]);
        writer.clock = (self.below(8) == 0).then_some(Duration::MAX);
        writer
    }

    fn command(&mut self) -> Command<u32> {
        any_variant!(self, {
                    Command::FindNode { .. } => Command::FindNode { target: self.key() },
                    Command::FindHolders { .. } => Command::FindHolders { key: self.key() },
                    Command::Trace { .. } => Command::Trace { target: self.key() },
                    Command::Locate { .. } => Command::Locate { id: self.id() },
                    Command::Get { .. } => Command::Get {
                        key: self.key(),
                        kind: self.kind(),
                        read: [
                            Read::First,
                            Read::Quorum,
                            Read::Providers(3),
                            Read::CountReplicas,
                            Read::All,
                        ][self.below(5)],
                        quorum: self.quorum(),
                        allow_stale: false,
                    },
                    Command::Put { .. } => Command::Put {
                        draft: self.draft(),
                        options: self.put_options(),
                        writer: self.writer(),
                    },
                    Command::PutMany { .. } => Command::PutMany {
                        drafts: (0..[0, 1, 3, 20][self.below(4)]).map(|_| self.draft()).collect(),
                        options: self.put_options(),
                        writer: self.writer(),
                    },
                    Command::Store { .. } => Command::Store {
                        record: self.record(),
                        expected: [None, Some(0)][self.below(2)],
                        republish: self.below(2) == 0,
                        wait: [Wait::Replicas(1), Wait::Quorum, Wait::All][self.below(3)],
                    },
                    Command::StoreMany { .. } => Command::StoreMany {
                        records: (0..[0, 1, 3, 300][self.below(4)]).map(|_| self.record()).collect(),
                        republish: self.below(2) == 0,
                    },
                    Command::Bootstrap { .. } => Command::Bootstrap { contacts: self.contacts() },
                    Command::Ping { .. } => Command::Ping { contact: self.contact() },
                    Command::QueryPeer { .. } => Command::QueryPeer {
                        contact: self.contact(),
                        target: self.key(),
                    },
                    Command::ExtendTtl { .. } => Command::ExtendTtl {
                        keys: (0..[0, 1, 3, 300][self.below(4)]).map(|_| self.key()).collect(),
                        replicas: self.class(),
                        expiry: UnixTime::from_secs([0, 1_086_400, u64::MAX][self.below(3)]),
        quorum: None,
                    },
                    Command::Query { .. } => Command::Query {
                        key: self.key(),
                        protocol: "any".into(),
                        payload: "question".into(),
                    },
                    Command::QuerySpace { .. } => Command::QuerySpace { contact: self.contact() },
                    Command::Forget { .. } => Command::Forget { contact: self.contact(), id: self.id() },
                    Command::CountReplicas { .. } => Command::CountReplicas { leased_only: self.below(2) == 0 },
                    Command::Synchronize { .. } => Command::Synchronize { contact: self.contact() },
                })
    }

    fn request(&mut self) -> Request {
        any_variant!(self, {
            Request::Ping => Request::Ping,
            Request::FindNode { .. } => Request::FindNode {
                target: self.key(),
                peer_record: self.below(2) == 0,
            },
            Request::FindValue(_) => Request::FindValue(self.ask()),
            Request::Store { .. } => Request::Store {
                entries: self.entries(),
                is_passed_on: self.below(2) == 0, deployment: None
            },
            Request::Offer { .. } => Request::Offer { entries: self.offered() },
            Request::Compare { .. } => Request::Compare { parts: self.parts() },
            Request::Fetch { .. } => Request::Fetch {
                segment: self.segment(),
                marks: (0..[0, 1, 64, 65][self.below(4)]).collect(),
            },
            Request::Space => Request::Space,
            Request::Roster(_) => Request::Roster(vec![0; self.below(80)].into()),
            Request::Forget { .. } => Request::Forget { id: self.id() },
            Request::Call(_) => Request::Call(Call {
                protocol: "any".into(),
                key: [None, Some(self.key())][self.below(2)],
                payload: "question".into(),
            }),
        })
    }

    fn segment(&mut self) -> Segment {
        let [bits, ..] = self.key().to_limbs();
        let length = [0, 1, 4, 60, 62, 64, 68, 128][self.below(8)];
        Segment::of_positions(self.class(), u128::from(bits) << 64, length)
    }

    fn fingerprint(&mut self) -> Fingerprint {
        let [count, hash] = [self.below(3), self.below(3)];
        Fingerprint {
            count: count as u32,
            hash: [hash as u8; 32],
        }
    }

    fn parts(&mut self) -> Vec<(Segment, Fingerprint)> {
        let many = [0, 1, 1, 2, 64, 65][self.below(6)];
        (0..many)
            .map(|part| {
                let segment = match self.below(8) {
                    0 => self.segment(),
                    _ => Prefix::new((part as u64) << 56, 8).into(),
                };
                (segment, self.fingerprint())
            })
            .collect()
    }

    fn difference(&mut self) -> Difference {
        any_variant!(self, {
            Difference::Same => Difference::Same,
            Difference::UnknownKind => Difference::UnknownKind,
            Difference::Parts(_) => Difference::Parts(Box::new([(); 16].map(|()| self.fingerprint()))),
            Difference::Listed(_) => Difference::Listed((0..self.below(100) as u128).collect()),
        })
    }

    fn differences(&mut self) -> Vec<Difference> {
        let many = [0, 1, 2, 17, 64][self.below(5)];
        (0..many).map(|_| self.difference()).collect()
    }

    fn records(&mut self) -> Vec<Record> {
        (0..self.below(3)).map(|_| self.record()).collect()
    }

    fn found(&mut self) -> Vec<Found> {
        let many = [0, 1, 1, 2, 70][self.below(5)];
        let found = |choices: &mut Self| match choices.below(2) {
            0 => Found::Record(choices.record()),
            _ => Found::Digest {
                version: choices.below(3) as u64,
                digest: [choices.below(2) as u8; 32],
            },
        };
        (0..many).map(|_| found(self)).collect()
    }

    fn verdict(&mut self) -> Verdict {
        let all = [
            Verdict::Stored,
            Verdict::Unchanged,
            Verdict::Stale { current: 9 },
            Verdict::Conflict { current: 9 },
            Verdict::Full,
            Verdict::KeyFull,
            Verdict::Refused(RecordError::UnknownKind),
            Verdict::Refused(RecordError::Postponed),
            Verdict::Wanted,
            Verdict::Failed,
            Verdict::Refused(RecordError::Expired),
            Verdict::NotNear,
            Verdict::RateLimited,
            Verdict::StoresNothing,
        ];
        all[self.below(all.len())]
    }

    fn verdicts(&mut self) -> Vec<Verdict> {
        let many = [1, 1, 1, 0, 2, 100][self.below(6)];
        (0..many).map(|_| self.verdict()).collect()
    }

    fn rejection(&mut self) -> Rejection {
        let all = [
            Rejection::Busy,
            Rejection::ClientMode,
            Rejection::Malformed,
            Rejection::StoresNothing,
            Rejection::Unsupported,
        ];
        all[self.below(all.len())]
    }

    fn pong(&mut self) -> Response<u32> {
        Response::Pong {
            unix: UnixTime::from_secs([5, 1_000_000, u64::MAX][self.below(3)]),
            observed: 3,
            version: None,
            network_kind: kad_core::NetworkKind::Open,
            is_kind_guessed: false,
            stores: true,
        }
    }

    fn nodes(&mut self) -> Response<u32> {
        Response::Nodes {
            closer: self.contacts(),
            peer_record: self.records().pop(),
            stores: true,
        }
    }

    fn values(&mut self) -> Response<u32> {
        Response::Values {
            coverage: self.coverage(),
            found: self.found(),
            next: [None, Some(self.id().into())][self.below(2)],
            closer: self.contacts(),
            responder: None,
        }
    }

    fn stored(&mut self, entries: usize) -> Response<u32> {
        Response::Stored {
            verdicts: (0..entries).map(|_| self.verdict()).collect(),
            closer: self.contacts(),
            responder: None,
        }
    }

    /// A response of any kind, whatever the request was.
    fn response(&mut self) -> Response<u32> {
        any_variant!(self, {
            Response::Pong { .. } => self.pong(),
            Response::Nodes { .. } => self.nodes(),
            Response::Values { .. } => self.values(),
            Response::Stored { .. } => Response::Stored {
                verdicts: self.verdicts(),
                closer: self.contacts(), responder: None
            },
            Response::Compared { .. } => Response::Compared { differences: self.differences(), responder: None },
            Response::Fetched { .. } => Response::Fetched { records: self.records() },
            Response::Space(_) => self.space(),
            Response::Roster { .. } => self.roster(),
            Response::Called { .. } => self.called(),
            Response::Rejected(_) => Response::Rejected(self.rejection()),
        })
    }

    /// A response of the kind and length that the request expects, so that queries reach their
    /// later stages.
    fn response_to(&mut self, request: &Request) -> Response<u32> {
        match request {
            Request::Ping => self.pong(),
            Request::FindNode { .. } => self.nodes(),
            Request::FindValue(_) => self.values(),
            Request::Store { entries, .. } => self.stored(entries.len()),
            Request::Offer { entries } => self.stored(entries.len()),
            Request::Compare { parts } => Response::Compared {
                differences: parts.iter().map(|_| self.difference()).collect(),
                responder: None,
            },
            Request::Fetch { .. } => Response::Fetched {
                records: self.records(),
            },
            Request::Space | Request::Forget { .. } => self.space(),
            Request::Call(_) => self.called(),
            Request::Roster(_) => self.roster(),
        }
    }

    fn called(&mut self) -> Response<u32> {
        let answers = [
            CallAnswer::Payload("answer".into()),
            CallAnswer::Nothing,
            CallAnswer::NoHandler,
            CallAnswer::Busy,
            CallAnswer::Failed,
        ];
        Response::Called {
            answer: answers[self.below(answers.len())].clone(),
            closer: self.contacts(),
        }
    }

    fn roster(&mut self) -> Response<u32> {
        Response::Roster {
            message: vec![0; self.below(80)].into(),
            machines: Vec::new(),
        }
    }

    fn space(&mut self) -> Response<u32> {
        Response::Space(kad_core::protocol::Space {
            free: [0, 1 << 20, u64::MAX][self.below(3)],
            storing_nodes: [0, 3, u8::MAX][self.below(3)],
        })
    }

    fn due_record(&mut self) -> DueRecord {
        let record = self.record();
        let value = kad_core::driver::UnreadValue {
            key: record.key(),
            replicas: record.replicas(),
            expiry: record.expiry(),
            length: [1, 5000][self.below(2)],
        };
        DueRecord {
            record: match self.below(2) {
                0 => kad_core::driver::Leased::Unread(value),
                _ => kad_core::driver::Leased::Record(record),
            },
            due: UnixTime::from_secs(self.below(9) as u64),
        }
    }

    fn store_reply(&mut self) -> StoreReply {
        any_variant!(self, {
            StoreReply::Found { .. } => StoreReply::Found { coverage: self.coverage(),
                found: self.found(),
                next: [None, Some(self.id().into())][self.below(2)],
            },
            StoreReply::Checked(_) => StoreReply::Checked(match self.below(6) {
                0 => Approval::Postponed,
                1 => Approval::Refused(String::new()),
                n => Approval::Accepted { is_leased: n == 2 },
            }),
            StoreReply::LeaseEnded => StoreReply::LeaseEnded,
            StoreReply::Put(_) => StoreReply::Put(self.verdicts()),
            StoreReply::Due(_) => StoreReply::Due((0..self.below(6)).map(|_| self.due_record()).collect()),
            StoreReply::Space(_) => StoreReply::Space(self.below(3) as u64 * 100_000),
            StoreReply::Listed(_) => {
                let position = |n| kad_core::replication::summary::Position::new(n << 56, u128::from(n) << 32);
                StoreReply::Listed((0..self.below(100) as u64).map(position).collect())
            },
            StoreReply::Expired { .. } => StoreReply::Expired { more: self.below(2) == 0 },
            StoreReply::Summaries(_) => {
                StoreReply::Summaries((0..self.below(70)).map(|_| self.fingerprint()).collect())
            },
            StoreReply::Compared(_) => StoreReply::Compared(self.differences()),
            StoreReply::Missing(_) => StoreReply::Missing((0..self.below(100) as u128).collect()),
            StoreReply::Fetched { .. } => StoreReply::Fetched {
                records: self.records(),
                more: self.below(2) == 0,
            },
            StoreReply::Roster { .. } => StoreReply::Roster {
                state: None,
                has_records: self.below(2) == 0,
                is_durable: self.below(2) == 0,
            },
            StoreReply::RosterSaved => StoreReply::RosterSaved,
            StoreReply::Pairs { .. } => StoreReply::Pairs {
                pairs: Vec::from_iter(self.records().iter().map(|record| (record.slot(), record.mark()))),
                next: None,
            },
            StoreReply::SetAside(_) => StoreReply::SetAside(1),
            StoreReply::Failed => StoreReply::Failed,
        })
    }

    fn failure(&mut self) -> Failure {
        let all = [
            Failure::Unreachable,
            Failure::WrongIdentity,
            Failure::Busy,
            Failure::Malformed,
            Failure::Local,
            Failure::Refused,
            Failure::Excluded,
        ];
        all[self.below(all.len())]
    }

    fn config(&mut self) -> Config {
        let k = [1, 2, 3, 20][self.below(4)];
        let mut config = Config::for_network(&Parameters::default().with_k(k));
        config.tuning.max_paths = 1 + self.below(3);
        config.network_kind =
            [kad_core::NetworkKind::Cluster, kad_core::NetworkKind::Open][self.below(2)];
        config.client_mode = self.below(4) == 0;
        config.max_queries = [1, 4, 256][self.below(3)];
        config.tuning.max_pending_requests = [0, 2, 1024][self.below(3)];
        let spans = [
            Duration::from_secs(10),
            Duration::from_secs(3600),
            Duration::MAX,
            Duration::ZERO,
        ];
        config.refresh_interval = spans[self.below(4)];
        config.repair_interval = spans[self.below(4)];
        config.republish_interval = spans[self.below(4)];
        config
    }
}

/// A machine, its clocks, and the ids that its driver has chosen.
pub(crate) struct Driven {
    pub(crate) machine: Checked<u32>,
    pub(crate) now: Now,
    pub(crate) ids: u64,
}

impl Driven {
    pub(crate) fn feed(&mut self, input: Input<u32>) -> Vec<Output<u32>> {
        let mut out = Outbox::new();
        self.machine.handle(self.now, input, &mut out);
        core::iter::from_fn(|| out.pop()).collect()
    }

    pub(crate) fn query(&mut self, command: Command<u32>) -> Vec<Output<u32>> {
        let mut out = Outbox::new();
        self.machine.query(self.now, command, &mut out);
        core::iter::from_fn(|| out.pop()).collect()
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Makes one input. `sent` has the requests that the machine has sent so far.
    fn step(
        &mut self,
        choices: &mut Choices<'_>,
        sent: &BTreeMap<RequestId, Request>,
        kinds: &mut Kinds,
    ) -> Vec<Output<u32>> {
        let input = match choices.below(13) {
            0 | 1 => return self.query(choices.command()),
            2 => {
                let running: Vec<_> = self.machine.running_queries().iter().copied().collect();
                let query = running.get(choices.below(running.len() + 1)).copied();
                Input::Cancel {
                    query: query.unwrap_or(QueryId(0)),
                }
            }
            3 | 4 => Input::Request {
                from: choices.contact(),
                client_mode: choices.below(5) == 0,
                reply_to: ReplyId(self.next_id()),
                request: choices.request(),
            },
            5..8 => {
                let asked: Vec<_> = self.machine.pending_requests().keys().copied().collect();
                let stale = RequestId((choices.below(3) as u64) << 32 | choices.below(5) as u64);
                let id = asked
                    .get(choices.below(asked.len() + 1))
                    .copied()
                    .unwrap_or(stale);
                let rtt = [
                    None,
                    Some(Duration::ZERO),
                    Some(Duration::from_millis(30)),
                    Some(Duration::MAX),
                ];
                match choices.below(6) {
                    5 => Input::Progress {
                        id,
                        sent: choices.below(2) == 0,
                    },
                    0 => Input::Failure {
                        id,
                        failure: choices.failure(),
                    },
                    1 => Input::AddressVerified {
                        id,
                        address: choices.contact().address,
                    },
                    _ => Input::Response {
                        id,
                        response: match sent.get(&id).filter(|_| choices.below(3) > 0) {
                            Some(request) => choices.response_to(request),
                            None => choices.response(),
                        },
                        rtt: rtt[choices.below(4)],
                    },
                }
            }
            8 | 9 => {
                let storing: Vec<_> = self.machine.pending_store_ops().collect();
                let stale = StoreId((choices.below(3) as u64) << 32 | choices.below(3) as u64);
                let id = storing
                    .get(choices.below(storing.len() + 1))
                    .copied()
                    .unwrap_or(stale);
                Input::Store {
                    id,
                    reply: choices.store_reply(),
                }
            }
            10 => {
                let far = [0, 2_000_000_000, u64::MAX][choices.below(3)];
                self.now.unix = UnixTime::from_secs(far);
                return Vec::new();
            }
            11 => match choices.below(7) {
                0 => Input::Repair,
                1 => Input::SetLeaving {
                    is_leaving: choices.below(2) == 0,
                },
                2 => Input::Forget { id: choices.id() },
                3 => Input::Exclude { id: choices.id() },
                4 => Input::CatchUp,
                5 => Input::RecordsMissed,
                _ => Input::SetMode {
                    client_mode: choices.below(2) == 0,
                },
            },
            _ => {
                let pause = [0, 1_000, 500_000, 5_000_000, 4_000_000_000][choices.below(5)];
                self.now.monotonic = self.now.monotonic + Duration::from_micros(pause);
                Input::Timeout
            }
        };
        match &input {
            Input::Request { request, .. } => record_kind(&mut kinds.requests, request),
            Input::Response { id, response, .. } => {
                record_kind(&mut kinds.responses, response);
                if let Some(request) = sent.get(id) {
                    record_kind(&mut kinds.answered, request);
                }
            }
            _ => {}
        }
        self.feed(input)
    }

    /// Fails all operations of the store, and those that their failures cause.
    fn fail_store_operations(&mut self) {
        for _ in 0..MAX_STORE_REPLIES_AT_ONCE {
            let Some(id) = self.machine.pending_store_ops().next() else {
                return;
            };
            let reply = StoreReply::Failed;
            self.feed(Input::Store { id, reply });
        }
        panic!("the operations of the store do not end");
    }

    /// No peer answers any more: everything must time out.
    fn rest(&mut self) {
        for _ in 0..MAX_STEPS_TO_REST {
            self.fail_store_operations();
            if self.machine.running_queries().is_empty() {
                return;
            }
            let at = self.machine.deadline();
            // Some of the configurations want something done every microsecond; a real clock does
            // not stand still for them.
            self.now.monotonic = at.max(self.now.monotonic + Duration::from_millis(200));
            self.feed(Input::Timeout);
        }
        panic!(
            "{:?} did not end: {:?}",
            self.machine.running_queries(),
            self.machine.machine().stats()
        );
    }
}

/// The kinds of messages that machines have received.
#[derive(Default)]
pub(crate) struct Kinds {
    pub(crate) requests: Vec<Discriminant<Request>>,
    pub(crate) responses: Vec<Discriminant<Response<u32>>>,
    /// Requests that a machine has sent, and that were answered.
    pub(crate) answered: Vec<Discriminant<Request>>,
}

fn record_kind<T>(kinds: &mut Vec<Discriminant<T>>, message: &T) {
    if !kinds.contains(&discriminant(message)) {
        kinds.push(discriminant(message));
    }
}

/// Runs a machine. Returns its trace, and the most outputs that one input had.
pub(crate) fn run(bytes: &[u8]) -> (u64, usize) {
    run_and_record(bytes, &mut Kinds::default())
}

/// Like [`run`], and adds the messages that the machine has received to `kinds`.
pub(crate) fn run_and_record(bytes: &[u8], kinds: &mut Kinds) -> (u64, usize) {
    let mut choices = Choices(bytes);
    let now = Now {
        monotonic: Instant::from_micros(1_000_000),
        unix: UnixTime::from_secs(1_000_000),
    };
    let config = Arc::new(choices.config());
    let local = choices.id();
    let mut driven = Driven {
        machine: Checked::new(local, config, 7, now).with_arbitrary_replies(),
        now,
        ids: 0,
    };
    let mut sent = BTreeMap::new();
    for _ in 0..STEPS {
        for output in driven.step(&mut choices, &sent, kinds) {
            if let Output::Request { id, request, .. } = output {
                sent.insert(id, request);
            }
        }
    }
    driven.rest();
    (driven.machine.trace(), driven.machine.max_outputs())
}
