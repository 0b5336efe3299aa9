//! Fetches the records of a file: index nodes, and stripes of chunks, which it restores from parity if necessary.

use std::ops::Range;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kad_core::record::{Content, immutable_key};
use kad_core::{Key, UnixTime};
use tokio::sync::Semaphore;

use super::chunks::{Chunks, get_with_retries, is_transient};
use super::code::shard_length;
use super::encryption::Cipher;
use super::options::Repair;
use super::part::PartialContent;
use super::tree::{Position, Shape, Stripe};
use super::{Code, GetFileError, Plan, Repaired};
use crate::{NodeError, Value};

/// Fetches the records of one file, with at most `plan.parallel` operations in flight.
pub(super) struct Fetcher<'a, C> {
    pub(super) chunks: &'a C,
    pub(super) plan: Plan,
    pub(super) shape: Shape,
    pub(super) upkeep: Option<Upkeep>,
    /// Limits the operations in flight. It is never closed, and it is fair, so records come in the order of the file.
    pub(super) permits: Semaphore,
    /// The content of an earlier attempt, and the cipher if the file is encrypted.
    pub(super) earlier: Option<(PartialContent, Option<Cipher>)>,
}

/// What happens to records after they are fetched.
#[derive(Debug, Clone, Copy)]
pub(super) enum Upkeep {
    /// Records with too few replicas are stored again.
    Repair(Repair),
    /// The same, and all records are added to this node's own.
    Pin(Repair),
}

/// A stripe of which all data chunks were fetched or restored.
#[derive(Debug)]
pub(super) struct FetchedStripe {
    pub(super) stripe: Stripe,
    /// Its data chunks, verified against their keys. Empty if the stripe was skipped because this node has it.
    pub(super) chunks: Vec<(Key, Bytes)>,
    pub(super) stats: FetchStats,
}

/// Statistics of fetched records.
#[derive(Debug, Clone, Copy)]
pub(super) struct FetchStats {
    pub(super) rpcs: u64,
    pub(super) expires: UnixTime,
    pub(super) restored: u64,
    pub(super) repair: Repaired,
}

impl FetchStats {
    pub(super) fn new() -> Self {
        Self {
            rpcs: 0,
            expires: UnixTime::from_secs(u64::MAX),
            restored: 0,
            repair: Repaired::default(),
        }
    }

    pub(super) fn count(&mut self, value: &Value) {
        self.rpcs += u64::from(value.effort.requests);
        self.expires = self.expires.min(value.expires);
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.rpcs += other.rpcs;
        self.expires = self.expires.min(other.expires);
        self.restored += other.restored;
        self.repair.checked += other.repair.checked;
        self.repair.stored += other.repair.stored;
        self.repair.pinned += other.repair.pinned;
        self.repair.failed += other.repair.failed;
        self.repair.no_room += other.repair.no_room;
    }
}

/// The pieces of a stripe found so far.
struct StripePieces<'s> {
    stripe: &'s Stripe,
    /// Data chunks, then parity chunks.
    pieces: Vec<Option<Bytes>>,
    /// The last lookup that failed, as opposed to one that found nothing.
    unanswered: Option<(Key, NodeError)>,
    stats: FetchStats,
}

impl StripePieces<'_> {
    /// Number of pieces still needed to restore the stripe.
    fn needed(&self) -> usize {
        self.stripe.data.len().saturating_sub(self.count())
    }

    fn count(&self) -> usize {
        self.pieces.iter().flatten().count()
    }

    /// The positions within a range whose pieces are missing.
    fn missing(&self, range: Range<usize>) -> Vec<usize> {
        range
            .filter(|position| self.pieces[*position].is_none())
            .collect()
    }
}

/// Result of the lookup of one piece.
enum Lookup {
    Found(Value),
    NotFound,
    Failed(Key, NodeError),
}

/// Attempts per lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attempts {
    One,
    Many,
}

impl<'a, C: Chunks> Fetcher<'a, C> {
    pub(super) fn new(chunks: &'a C, plan: Plan, shape: Shape, upkeep: Option<Upkeep>) -> Self {
        Self {
            chunks,
            plan,
            shape,
            upkeep,
            permits: Semaphore::new(plan.parallel),
            earlier: None,
        }
    }

    /// Fetches an index node and maintains its replicas if requested.
    pub(super) async fn index(&self, position: Position) -> Result<(Value, FetchStats), GetFileError> {
        let Position {
            key, offset, level, ..
        } = position;
        let permit = self.permits.acquire().await;
        let found = get_with_retries(self.chunks, key, true, self.plan.first_pause).await;
        drop(permit);
        let value = found
            .map_err(|source| GetFileError::Lookup { offset, key, source })?
            .ok_or(GetFileError::MissingIndex { level, offset, key })?;
        if value.content != Content::FileIndex {
            return Err(GetFileError::NoIndex { level, offset, key });
        }
        let mut stats = FetchStats::new();
        stats.count(&value);
        let repaired = &mut stats.repair;
        self.maintain(repaired, Content::FileIndex, &value.bytes, value.expires)
            .await;
        Ok((value, stats))
    }

    /// Fetches the chunks of a stripe, restores missing ones, and maintains their replicas if requested.
    pub(super) async fn stripe(&self, stripe: Stripe) -> Result<FetchedStripe, GetFileError> {
        if let Some(Upkeep::Pin(_)) = self.upkeep
            && self.is_pinned(&stripe).await
        {
            let mut stats = FetchStats::new();
            stats.repair.checked = (stripe.data.len() + stripe.parity.len()) as u64;
            let chunks = Vec::new();
            return Ok(FetchedStripe {
                stripe,
                chunks,
                stats,
            });
        }
        let mut found = StripePieces {
            stripe: &stripe,
            pieces: vec![None; stripe.data.len() + stripe.parity.len()],
            unanswered: None,
            stats: FetchStats::new(),
        };
        if let Some((earlier, cipher)) = &self.earlier {
            for (piece, position) in found.pieces.iter_mut().zip(&stripe.data) {
                *piece = earlier.chunk(position, self.shape, cipher.as_ref()).await;
            }
        }
        match self.shape.format().code {
            None => self.fetch(&mut found, 0..1, Attempts::Many, usize::MAX).await?,
            Some(code) => self.fetch_enough(&mut found, code).await?,
        }
        let StripePieces {
            pieces, mut stats, ..
        } = found;
        let data: Option<Vec<Bytes>> = pieces.into_iter().take(stripe.data.len()).collect();
        let Some(data) = data else {
            let Position { key, offset, .. } = stripe.data[0];
            let index = offset / self.shape.chunk();
            return Err(GetFileError::MissingChunk { index, offset, key });
        };
        if self.upkeep.is_some() {
            self.maintain_stripe(&mut stats, &stripe, &data).await;
        }
        let keys = stripe.data.iter().map(|position| position.key);
        Ok(FetchedStripe {
            chunks: keys.zip(data).collect(),
            stripe,
            stats,
        })
    }

    /// Looks up the data chunks once, then as many parity chunks as are missing, then all missing pieces with retries,
    /// until there are enough. Fetching existing parity is faster than retrying for a chunk that is lost.
    async fn fetch_enough(&self, found: &mut StripePieces<'_>, code: Code) -> Result<(), GetFileError> {
        let stripe = found.stripe;
        let data = stripe.data.len();
        let all = found.pieces.len();
        self.fetch(found, 0..data, Attempts::One, usize::MAX).await?;
        let mut asked = data;
        while found.needed() > 0 && asked < all {
            let next = all.min(asked + found.needed());
            self.fetch(found, asked..next, Attempts::One, usize::MAX).await?;
            asked = next;
        }
        if found.needed() > 0 {
            found.unanswered = None;
            self.fetch(found, 0..all, Attempts::Many, data).await?;
        }
        if found.needed() > 0 {
            let offset = stripe.data[0].offset;
            return Err(match found.unanswered.take() {
                Some((key, source)) => GetFileError::Lookup { offset, key, source },
                None => GetFileError::LostStripe {
                    stripe: stripe.number,
                    offset,
                    found: found.count(),
                    needed: data,
                },
            });
        }
        match found.missing(0..data).is_empty() {
            true => Ok(()),
            false => self.restore(found, code).await,
        }
    }

    /// Looks up the missing pieces of a range, until `enough` pieces are there.
    async fn fetch(
        &self,
        found: &mut StripePieces<'_>,
        range: Range<usize>,
        attempts: Attempts,
        enough: usize,
    ) -> Result<(), GetFileError> {
        let stripe = found.stripe;
        let missing = found.missing(range).into_iter();
        let mut lookups: FuturesUnordered<_> = missing
            .map(|position| self.look_up(stripe, position, attempts))
            .collect();
        while found.count() < enough
            && let Some(answer) = lookups.next().await
        {
            match answer? {
                (position, Lookup::Found(value)) => {
                    found.stats.count(&value);
                    found.pieces[position] = Some(value.bytes);
                }
                (_, Lookup::NotFound) => {}
                (_, Lookup::Failed(key, error)) => found.unanswered = Some((key, error)),
            }
        }
        Ok(())
    }

    /// Looks up one piece of a stripe and checks its type and length.
    async fn look_up(
        &self,
        stripe: &Stripe,
        position: usize,
        attempts: Attempts,
    ) -> Result<(usize, Lookup), GetFileError> {
        let first = stripe.data[0];
        let (key, offset, length) = match stripe.data.get(position) {
            Some(chunk) => (chunk.key, chunk.offset, chunk.length),
            None => {
                let key = stripe.parity[position - stripe.data.len()];
                (key, first.offset, shard_length(first.length as usize) as u64)
            }
        };
        let permit = self.permits.acquire().await;
        let answer = match attempts {
            Attempts::One => self.chunks.get(key).await,
            Attempts::Many => get_with_retries(self.chunks, key, true, self.plan.first_pause).await,
        };
        drop(permit);
        let has_parity = !stripe.parity.is_empty();
        let value = match answer {
            Ok(Some(value)) => value,
            Ok(None) => return Ok((position, Lookup::NotFound)),
            // Other pieces may restore this one.
            Err(error) if has_parity && is_transient(&error) => {
                return Ok((position, Lookup::Failed(key, error)));
            }
            Err(source) => return Err(GetFileError::Lookup { offset, key, source }),
        };
        let actual = match value.content {
            Content::Plain(_) if value.bytes.len() as u64 == length => {
                return Ok((position, Lookup::Found(value)));
            }
            Content::Plain(_) => format!("{} bytes", value.bytes.len()),
            Content::FileIndex => "an index".to_owned(),
        };
        Err(match position < stripe.data.len() {
            true => GetFileError::WrongChunk {
                index: offset / self.shape.chunk(),
                offset,
                key,
                expected: length,
                found: actual,
            },
            false => bad_parity(stripe),
        })
    }

    /// Restores the missing data chunks from the pieces found.
    async fn restore(&self, found: &mut StripePieces<'_>, code: Code) -> Result<(), GetFileError> {
        let stripe = found.stripe;
        let pieces = found.pieces.clone();
        let (count, length) = (stripe.data.len(), shard_length(stripe.data[0].length as usize));
        // This takes some milliseconds, which would block a thread of the runtime.
        let restoring = tokio::task::spawn_blocking(move || {
            let (data, parity) = pieces.split_at(count);
            code.restore(data, parity, length)
        });
        let restored = restoring.await.ok().flatten().ok_or_else(|| bad_parity(stripe))?;
        for (position, mut bytes) in restored {
            let Position { key, length, .. } = stripe.data[position];
            bytes.truncate(length as usize);
            if immutable_key(self.shape.format().chunks(), &bytes) != key {
                return Err(bad_parity(stripe));
            }
            found.pieces[position] = Some(bytes);
            found.stats.restored += 1;
        }
        Ok(())
    }
}

fn bad_parity(stripe: &Stripe) -> GetFileError {
    GetFileError::BadParity {
        stripe: stripe.number,
        offset: stripe.data[0].offset,
    }
}
