//! The bytes of the messages about the roster, and of the state that a machine saves.
//!
//! `docs/reference/protocol.md` specifies the messages. All integers are big-endian. This encoding
//! needs no feature of the crate, because each driver has to save the state.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use bytes::{Buf as _, BufMut as _, Bytes};

use super::list::Roster;
use super::message::{Answer, Question, Request, Response};
use super::participant::Saved;
use super::paxos::{Acceptor, Ballot};
use super::report::{Founding, Report, Role};
use crate::id::ID_BYTES;
use crate::protocol::stamp::{DeploymentId, RosterVersion, Stamp};
use crate::quorum::{Machine, Voter, VoterSet};
use crate::record::ReplicaClass;
use crate::{Duration, NodeId, UnixTime};

/// A value with one encoding.
pub trait Encoded: Sized {
    /// Appends the bytes of the value.
    fn write(&self, out: &mut Vec<u8>);

    /// Takes a value from the front of `input`; `None` if the bytes are not a valid value.
    fn read(input: &mut &[u8]) -> Option<Self>;

    /// The bytes of the value.
    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.write(&mut out);
        out.into()
    }

    /// The value that has exactly these bytes.
    #[must_use]
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        Self::read(&mut bytes).filter(|_| bytes.is_empty())
    }
}

/// Encodes a struct as these fields, in this order.
macro_rules! encode_fields {
    ($type:ty: $($field:ident),+) => {
        impl Encoded for $type {
            fn write(&self, out: &mut Vec<u8>) {
                $(self.$field.write(out);)+
            }

            fn read(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Encoded::read(input)?),+ })
            }
        }
    };
}

encode_fields!(Machine: id, incarnation);
encode_fields!(Voter: machine, classes);
encode_fields!(RosterVersion: epoch, rank, changes);
encode_fields!(Stamp: deployment, version);
encode_fields!(Ballot: round, proposer);
encode_fields!(Acceptor: promised, accepted);
encode_fields!(Saved: machine, generation, roster, acceptor, seen);
encode_fields!(Request: sender, stamp, roster, question);
encode_fields!(Response: sender, stamp, roster, answer);
encode_fields!(
    Report: role, is_confirmed, cannot_copy, is_pristine, wants_contacts, wait, clock, latest_drop, applied_drop,
    founding, classes
);

impl Encoded for Roster {
    fn write(&self, out: &mut Vec<u8>) {
        self.stamp.write(out);
        self.voters_since.write(out);
        self.machines.write(out);
        self.former_voters.write(out);
        self.voters.write(out);
        self.incoming.write(out);
        self.is_recovering.write(out);
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        let roster = Self {
            stamp: Encoded::read(input)?,
            voters_since: Encoded::read(input)?,
            machines: Encoded::read(input)?,
            former_voters: Encoded::read(input)?,
            voters: Encoded::read(input)?,
            incoming: Encoded::read(input)?,
            is_recovering: Encoded::read(input)?,
        };
        roster.is_consistent().then_some(roster)
    }
}

impl Encoded for VoterSet {
    fn write(&self, out: &mut Vec<u8>) {
        write_list(self.iter(), out);
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        Self::new(read_list(input)?)
    }
}

impl Encoded for Question {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Status {
                generation,
                has_copied,
            } => (0_u8, (*generation, *has_copied)).write(out),
            Self::Prepare(ballot) => (1_u8, *ballot).write(out),
            Self::Accept(ballot, roster) => {
                (2_u8, *ballot).write(out);
                roster.write(out);
            }
        }
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        Some(match u8::read(input)? {
            0 => Self::Status {
                generation: Encoded::read(input)?,
                has_copied: Encoded::read(input)?,
            },
            1 => Self::Prepare(Encoded::read(input)?),
            2 => Self::Accept(Encoded::read(input)?, Encoded::read(input)?),
            _ => return None,
        })
    }
}

impl Encoded for Answer {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Status { seen, has_copied } => (0_u8, (*seen, *has_copied)).write(out),
            Self::Promised(accepted) => {
                out.put_u8(1);
                accepted.write(out);
            }
            Self::Accepted => out.put_u8(2),
            Self::Outbid(ballot) => (3_u8, *ballot).write(out),
            Self::Unavailable => out.put_u8(4),
        }
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        Some(match u8::read(input)? {
            0 => Self::Status {
                seen: Encoded::read(input)?,
                has_copied: Encoded::read(input)?,
            },
            1 => Self::Promised(Encoded::read(input)?),
            2 => Self::Accepted,
            3 => Self::Outbid(Encoded::read(input)?),
            4 => Self::Unavailable,
            _ => return None,
        })
    }
}

impl Encoded for Role {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_u8(match self {
            Self::Client => 0,
            Self::Durable => 1,
            Self::Volatile => 2,
            Self::Leaving => 3,
        });
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        Some(match u8::read(input)? {
            1 => Self::Durable,
            2 => Self::Volatile,
            3 => Self::Leaving,
            // Also for the roles of later versions: a client never votes.
            _ => Self::Client,
        })
    }
}

impl Encoded for Founding {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Refused => out.put_u8(0),
            Self::Empty => out.put_u8(1),
            Self::Listed(hash) => (2_u8, *hash).write(out),
        }
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        Some(match u8::read(input)? {
            0 => Self::Refused,
            1 => Self::Empty,
            2 => Self::Listed(Encoded::read(input)?),
            _ => return None,
        })
    }
}

/// Encodes a type as another type.
macro_rules! encode_as {
    ($type:ty as $inner:ty: $to:expr, $from:expr) => {
        impl Encoded for $type {
            fn write(&self, out: &mut Vec<u8>) {
                let to: fn(Self) -> $inner = $to;
                to(*self).write(out);
            }

            fn read(input: &mut &[u8]) -> Option<Self> {
                <$inner>::read(input).and_then($from)
            }
        }
    };
}

encode_as!(bool as u8: u8::from, |byte| (byte <= 1).then_some(byte == 1));
encode_as!(ReplicaClass as u8: ReplicaClass::to_u8, ReplicaClass::from_u8);
encode_as!(DeploymentId as u64: |id| id.0, |id| Some(DeploymentId(id)));
encode_as!(UnixTime as u64: UnixTime::as_secs, |secs| Some(UnixTime::from_secs(secs)));
encode_as!(Duration as u64: |time| time.as_secs(), |secs| Some(Duration::from_secs(secs)));

impl Encoded for NodeId {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.to_bytes());
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        let mut bytes = [0; ID_BYTES];
        input.try_copy_to_slice(&mut bytes).ok()?;
        Some(Self::from_bytes(bytes))
    }
}

impl Encoded for u8 {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_u8(*self);
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        input.try_get_u8().ok()
    }
}

impl Encoded for u64 {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_u64(*self);
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        input.try_get_u64().ok()
    }
}

impl<T: Encoded> Encoded for Option<T> {
    fn write(&self, out: &mut Vec<u8>) {
        self.is_some().write(out);
        if let Some(value) = self {
            value.write(out);
        }
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        if bool::read(input)? {
            T::read(input).map(Some)
        } else {
            Some(None)
        }
    }
}

impl<T: Encoded, U: Encoded> Encoded for (T, U) {
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
        self.1.write(out);
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        Some((T::read(input)?, U::read(input)?))
    }
}

impl<T: Encoded + Ord> Encoded for BTreeSet<T> {
    fn write(&self, out: &mut Vec<u8>) {
        write_list(self.iter(), out);
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        read_list(input)
    }
}

impl Encoded for BTreeMap<Machine, u64> {
    fn write(&self, out: &mut Vec<u8>) {
        let pairs = Vec::from_iter(self.iter().map(|(&machine, &number)| (machine, number)));
        write_list(pairs.iter(), out);
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        read_list::<(Machine, u64), _>(input)
    }
}

/// Writes a count of one byte, and the items. Machines and classes have no more than 255 values.
fn write_list<'a, T: Encoded + 'a>(items: impl Iterator<Item = &'a T> + Clone, out: &mut Vec<u8>) {
    let items = items.take(u8::MAX.into());
    out.put_u8(items.clone().count() as u8);
    items.for_each(|item| item.write(out));
}

fn read_list<T: Encoded, List: FromIterator<T>>(input: &mut &[u8]) -> Option<List> {
    (0..u8::read(input)?).map(|_| T::read(input)).collect()
}
