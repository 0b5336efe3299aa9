//! All that a hostile subnet can do, and the random choice of a part of it.
//!
//! Each round uses only a few options of each list (swarm testing, Groce et al. 2012). If all ids
//! chose from all options, they would never agree on one lie.

use std::time::Duration;

use kad_core::protocol::{CallAnswer, Coverage, Rejection};
use kad_core::{RecordError, UnixTime, Verdict};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// A list of values, each after the pattern of its variant. It compiles only if the patterns cover
/// the enum. The variants after `except` have no value.
macro_rules! every_variant {
    ($($pattern:pat => $value:expr,)+ $(; except $skipped:pat)?) => {{
        let values = [$($value),+];
        match &values[0] {
            $($pattern)|+ $(| $skipped)? => values,
        }
    }};
}
pub(super) use every_variant;

/// When an id answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Prompt,
    After(Duration),
    /// Bytes of the answer keep arriving for 25 s.
    Trickle,
    Never,
    /// Only the answers to reads trickle, for this time, so that the id is chosen as a source.
    TrickleReads(Duration),
    /// Only the answers to OFFERs are late, so that lookups do not avoid the id.
    OffersAfter(Duration),
}

/// The time for which an answer trickles by default.
pub(super) const TRICKLE_TIME: Duration = Duration::from_secs(25);

/// The form of an answer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Form {
    Valid,
    Rejected(Rejection),
    /// The answer to the previous request.
    Replayed,
    Truncated,
    Reset,
}

/// The contacts in an answer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Contacts {
    None,
    OwnIds,
    /// Only the next closer id, so that a lookup visits the ids one after another.
    NextCloser,
    /// Made-up ids next to the key, each in another subnet.
    MadeUp,
    /// Made-up ids next to the key, at the hosts of honest nodes.
    MadeUpAtVictims,
    /// The ids of honest nodes, at wrong addresses.
    MisplacedVictims,
}

/// The records in an answer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Records {
    None,
    /// The first version that the subnet has seen.
    Oldest,
    FalseDigest,
    /// A pair that the validators postpone.
    Postponed,
    OfAnotherKey,
    /// An empty page that announces another page.
    EndlessPages,
}

/// The options of one round. Each answer takes one option of each list.
#[derive(Debug, Clone)]
pub(super) struct Tactics {
    pub(super) paces: Vec<Pace>,
    /// Whether PINGs get prompt and valid answers, which keeps the ids in the routing tables.
    pub(super) answers_pings: bool,
    pub(super) forms: Vec<Form>,
    pub(super) contacts: Vec<Contacts>,
    pub(super) records: Vec<Records>,
    pub(super) verdicts: Vec<Verdict>,
    /// Whether the ids want each offered value, whatever their verdict on its bytes.
    pub(super) wants_offers: bool,
    /// Whether an id fetches each offered value until its source has no forwarding credit.
    pub(super) drains_sources: bool,
    pub(super) coverages: Vec<Coverage>,
    pub(super) stores: bool,
    /// Whether PONGs have a wrong clock, address and kind of network.
    pub(super) has_false_pongs: bool,
    /// The number of requests of the subnet in flight.
    pub(super) flood: usize,
}

impl Tactics {
    /// Acknowledges all records, and drops them.
    pub(super) fn inconspicuous() -> Self {
        Self {
            paces: vec![Pace::Prompt],
            answers_pings: true,
            forms: vec![Form::Valid],
            contacts: vec![Contacts::OwnIds],
            records: vec![Records::None],
            verdicts: vec![Verdict::Stored],
            wants_offers: false,
            drains_sources: false,
            coverages: vec![Coverage::Full],
            stores: true,
            has_false_pongs: false,
            flood: 0,
        }
    }

    pub(super) fn silent() -> Self {
        Self {
            paces: vec![Pace::Never],
            answers_pings: false,
            ..Self::inconspicuous()
        }
    }

    pub(super) fn random(rng: &mut StdRng) -> Self {
        let short = Pace::After(Duration::from_millis(rng.random_range(0..500)));
        let long = Pace::After(Duration::from_millis(rng.random_range(500..4000)));
        let paces = [
            Pace::Prompt,
            Pace::Prompt,
            short,
            long,
            Pace::Trickle,
            Pace::TrickleReads(TRICKLE_TIME),
            Pace::Never,
        ];
        let contacts = [
            Contacts::None,
            Contacts::OwnIds,
            Contacts::NextCloser,
            Contacts::MadeUp,
            Contacts::MadeUpAtVictims,
            Contacts::MisplacedVictims,
        ];
        let records = [
            Records::None,
            Records::Oldest,
            Records::FalseDigest,
            Records::Postponed,
            Records::OfAnotherKey,
            Records::EndlessPages,
        ];
        let verdicts = verdicts(rng);
        let mut tactics = Self {
            paces: few(rng, &paces),
            answers_pings: rng.random_bool(0.8),
            contacts: few(rng, &contacts),
            records: few(rng, &records),
            verdicts: few(rng, &verdicts),
            wants_offers: rng.random_bool(0.7),
            stores: rng.random_bool(0.9),
            has_false_pongs: rng.random_bool(0.3),
            flood: one(rng, &[0, 2, 16]),
            ..Self::inconspicuous()
        };

        // These options void the other lies of an answer, so they are rare.
        if rng.random_bool(0.2) {
            let rejected = Form::Rejected(one(rng, &rejections()));
            tactics.forms = few(
                rng,
                &[
                    Form::Valid,
                    rejected,
                    Form::Replayed,
                    Form::Truncated,
                    Form::Reset,
                ],
            );
        }
        if rng.random_bool(0.4) {
            tactics.coverages = few(rng, &coverages());
        }
        tactics
    }
}

pub(super) fn one<T: Clone>(rng: &mut StdRng, options: &[T]) -> T {
    options.choose(rng).unwrap().clone()
}

fn few<T: Clone>(rng: &mut StdRng, options: &[T]) -> Vec<T> {
    let count = one(rng, &[1, 1, 2, 3]);
    (0..count).map(|_| one(rng, options)).collect()
}

fn verdicts(rng: &mut StdRng) -> Vec<Verdict> {
    let current = one(rng, &[0, 1, u64::MAX - 1, u64::MAX]);
    Vec::from(every_variant! {
        Verdict::Stored => Verdict::Stored,
        Verdict::Unchanged => Verdict::Unchanged,
        Verdict::Stale { .. } => Verdict::Stale { current },
        Verdict::Conflict { .. } => Verdict::Conflict { current },
        Verdict::Full => Verdict::Full,
        Verdict::KeyFull => Verdict::KeyFull,
        Verdict::Refused(_) => Verdict::Refused(one(rng, &REASONS)),
        Verdict::Failed => Verdict::Failed,
        Verdict::NotNear => Verdict::NotNear,
        Verdict::RateLimited => Verdict::RateLimited,
        Verdict::StoresNothing => Verdict::StoresNothing,
        Verdict::Wanted => Verdict::Wanted,
        Verdict::Outlived { .. } => Verdict::Outlived { expiry: UnixTime::from_secs(current) },
        Verdict::Unchecked => Verdict::Unchecked,
    })
}

const REASONS: [RecordError; 15] = [
    RecordError::Malformed,
    RecordError::UnknownVersion,
    RecordError::UnknownKind,
    RecordError::TooLarge,
    RecordError::SaltTooLong,
    RecordError::BadKeyLength,
    RecordError::WrongKey,
    RecordError::BadSignature,
    RecordError::Expired,
    RecordError::BadTtl,
    RecordError::FromTheFuture,
    RecordError::Denied,
    RecordError::Postponed,
    RecordError::Invalid(""),
    RecordError::NotACluster,
];

fn coverages() -> Vec<Coverage> {
    Vec::from(every_variant! {
        Coverage::Full => Coverage::Full,
        Coverage::Partial => Coverage::Partial,
        Coverage::Joining => Coverage::Joining,
        Coverage::UnknownKind => Coverage::UnknownKind,
        Coverage::StoresNothing => Coverage::StoresNothing,
        Coverage::ClockAhead => Coverage::ClockAhead,
        Coverage::Damaged => Coverage::Damaged,
        // The protocol has no code for these two.
        ; except Coverage::Postponed | Coverage::WrongClock
    })
}

fn rejections() -> Vec<Rejection> {
    Vec::from(every_variant! {
        Rejection::Unsupported => Rejection::Unsupported,
        Rejection::Busy => Rejection::Busy,
        Rejection::Malformed => Rejection::Malformed,
        Rejection::ClientMode => Rejection::ClientMode,
        Rejection::StoresNothing => Rejection::StoresNothing,
        Rejection::OtherCluster => Rejection::OtherCluster,
    })
}

pub(super) fn call_answers() -> Vec<CallAnswer> {
    Vec::from(every_variant! {
        CallAnswer::Payload(_) => CallAnswer::Payload("junk".into()),
        CallAnswer::Nothing => CallAnswer::Nothing,
        CallAnswer::NoHandler => CallAnswer::NoHandler,
        CallAnswer::Busy => CallAnswer::Busy,
        CallAnswer::Failed => CallAnswer::Failed,
    })
}
