//! A running hash of all events.

use kad_core::Event;
use kad_core::outcome::{self, Finished};
use kad_core::protocol::{Found, Request, Response};
use kad_core::replication::summary::{Difference, Segment};

use crate::SimAddress;

/// A non-cryptographic hash of each event's time, node and content. Two runs with the same seed
/// must agree on it.
#[derive(Debug, Clone, Copy)]
pub struct Trace(u64);

/// Records of all holders give the same bits as their prefix alone.
fn segment_bits(
    Segment {
        replicas, prefix, ..
    }: Segment,
) -> u64 {
    prefix.bits() ^ u64::from(prefix.len()) ^ u64::from(replicas.to_u8()) << 8
}

impl Trace {
    pub(crate) const fn new(seed: u64) -> Self {
        Self(seed ^ 0x6b61_6420_7369_6d21)
    }

    pub(crate) const fn fold(&mut self, word: u64) {
        // A multiplication mixes upwards, the rotation brings what it mixed down again (as in
        // FxHash).
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    /// The hash so far.
    #[must_use]
    pub const fn hash(&self) -> u64 {
        self.0 ^ self.0 >> 29
    }

    pub(crate) fn request(&mut self, request: &Request) {
        match request {
            Request::Ping => self.fold(1),
            Request::FindNode {
                target,
                peer_record,
            } => {
                self.fold(2 ^ u64::from(*peer_record) << 32 ^ target.to_limbs()[0]);
            }
            Request::FindValue(ask) => self.fold(3 ^ ask.key.to_limbs()[0] ^ ask.min_version),
            Request::Store { entries, .. } => {
                for entry in entries {
                    self.fold(
                        4 ^ entry
                            .record
                            .as_ref()
                            .map_or(0, |record| record.key().to_limbs()[0]),
                    );
                }
            }
            Request::Offer { entries } => {
                for offered in entries {
                    self.fold(13 ^ offered.key.to_limbs()[0] ^ offered.holders.len() as u64);
                }
            }
            Request::Compare { parts } => {
                self.fold(11);
                for (segment, fingerprint) in parts {
                    self.fold(segment_bits(*segment));
                    let words = fingerprint.hash.as_chunks().0.iter();
                    words.for_each(|&word| self.fold(u64::from_be_bytes(word)));
                }
            }
            Request::Space => self.fold(17),
            Request::Roster(message) => self.fold(22 ^ message.len() as u64),
            Request::Call(call) => self.fold(20 ^ call.payload.len() as u64),
            Request::Forget { id } => self.fold(18 ^ id.to_key().to_limbs()[0]),
            Request::Fetch { segment, marks } => {
                self.fold(12 ^ segment_bits(*segment));
                marks.iter().for_each(|&mark| self.fold(mark as u64));
            }
        }
    }

    pub(crate) fn response(&mut self, response: &Response<SimAddress>) {
        let (code, closer) = match response {
            Response::Pong { unix, .. } => return self.fold(5 ^ unix.as_secs()),
            Response::Rejected(_) => return self.fold(6),
            Response::Compared { differences, .. } => {
                self.fold(13);
                for difference in differences {
                    self.fold(match difference {
                        Difference::Same => 0,
                        Difference::UnknownKind => u64::MAX,
                        Difference::Parts(parts) => {
                            parts.iter().map(|part| u64::from(part.count)).sum()
                        }
                        Difference::Listed(marks) => marks.len() as u64,
                    });
                }
                return;
            }
            Response::Roster { message, .. } => return self.fold(23 ^ message.len() as u64),
            Response::Called { closer, .. } => (21, closer),
            Response::Space(space) => return self.fold(19 ^ space.free),
            Response::Fetched { records } => {
                self.fold(14);
                return records
                    .iter()
                    .for_each(|record| self.fold(record.key().to_limbs()[0] ^ record.version()));
            }
            Response::Nodes {
                closer,
                peer_record,
                ..
            } => {
                if let Some(peer_record) = peer_record {
                    self.fold(16 ^ peer_record.version());
                }
                (7, closer)
            }
            Response::Values { found, closer, .. } => {
                for found in found {
                    self.fold(match found {
                        Found::Record(record) => record.key().to_limbs()[0] ^ record.version(),
                        Found::Digest { version, .. } => *version,
                    });
                }
                (8, closer)
            }
            Response::Stored {
                verdicts, closer, ..
            } => {
                let stored = verdicts
                    .iter()
                    .filter(|verdict| verdict.is_acknowledgement());
                self.fold(stored.count() as u64);
                (9, closer)
            }
        };
        self.fold(code);
        for contact in closer {
            self.fold(contact.id.to_key().to_limbs()[0]);
        }
    }

    pub(crate) fn outcome(&mut self, event: &Event<SimAddress>) {
        match event {
            Event::Closest(Finished {
                result: Ok(outcome::Closest(closest)),
                ..
            }) => {
                for contact in closest {
                    self.fold(contact.id.to_key().to_limbs()[0]);
                }
            }
            Event::Located(Finished {
                result:
                    Ok(outcome::Located {
                        closest,
                        peer_record,
                    }),
                ..
            }) => {
                self.fold(17 ^ peer_record.as_ref().map_or(0, |record| record.version()));
                for contact in closest {
                    self.fold(contact.id.to_key().to_limbs()[0]);
                }
            }
            Event::Found(Finished {
                result:
                    Ok(outcome::Found {
                        records, holders, ..
                    }),
                ..
            }) => self.fold((records.len() << 16 | holders.len()) as u64),
            Event::Written(Finished {
                result: Ok(written),
                ..
            }) => self.fold(written.holders.len() as u64),
            Event::WrittenMany(Finished {
                result: Ok(outcome::WrittenMany { results, .. }),
                ..
            }) => {
                for written in results.iter().flatten() {
                    self.fold(written.holders.len() as u64);
                }
            }
            Event::StoredMany(Finished {
                result: Ok(outcome::StoredMany { placements }),
                ..
            }) => {
                let replicas: usize = placements
                    .iter()
                    .map(|placement| placement.stored.holders.len())
                    .sum();
                self.fold((replicas << 16 | placements.len()) as u64);
            }
            Event::Bootstrapped(Finished {
                result: Ok(outcome::Bootstrapped { contacts }),
                ..
            }) => self.fold(*contacts as u64),
            Event::Pong(Finished { result: Ok(_), .. }) => self.fold(10),
            Event::Counted(Finished {
                result: Ok(replicas),
                ..
            }) => self.fold(15 ^ replicas.under_replicated << 8),
            Event::Contacts(Finished {
                result: Ok(outcome::Contacts { closer, .. }),
                ..
            }) => self.fold(12 ^ closer.len() as u64),
            // The query has failed.
            _ => self.fold(11),
        }
    }
}
