//! The records that a Kademlia node holds for itself and for others.
//!
//! A store maps a [`Slot`](kad_core::Slot) to one [`StoredRecord`]: the bytes of the record, its expiry, when it is due
//! for republishing, and whether this node publishes it. Of two records for a slot, [`kad_core::record::judge`] chooses
//! the one to keep, so all nodes agree whatever their database.
//!
//! ```text
//! put, remove, expire ──► Store: versions, limits, eviction ──flush──► Backend::commit
//!           get, scan ──► Reader: checks for damage ─────────────────► Backend::get, range
//!                                                                      MemoryBackend, RedbBackend, yours
//! ```
//!
//! - [`Store`] is the only writer. A [`Reader`] is cheap to clone and reads the last flush from any thread.
//! - A [`Backend`] is a database: three methods on ordered bytes, without any knowledge of records.
//! - [`conformance`] tests a backend, also after unclean stops.
//!
//! The store has no clock and no background tasks: the caller passes the time, and calls [`Store::expire`] to remove
//! expired records. It does not verify signatures: a put takes a verified [`Record`](kad_core::Record), and a read
//! returns a [`RawRecord`](kad_core::RawRecord) that the caller verifies again, because disks fail.
//!
//! # Example
//! ```
//! use kad_core::{Duration, NetworkId, Parameters, Record, Rules, UnixTime, Verdict};
//! use kad_store::{Limits, Put, Scan, Store};
//!
//! let now = UnixTime::from_secs(1_800_000_000);
//! let parameters = Parameters::default();
//! let rules = Rules::new(NetworkId::new("docs", &parameters), &parameters);
//! let record = Record::immutable(b"a value", now + Duration::from_secs(3600), &rules, now)?;
//!
//! let mut store = Store::in_memory(Limits::default());
//! let reader = store.reader();
//! let due = now + Duration::from_secs(600);
//! assert_eq!(store.put(Put::new(&record, due))?, Verdict::Stored);
//! assert!(reader.get(&record.slot())?.is_none(), "not flushed yet");
//!
//! store.flush()?;
//! let stored = reader.get(&record.slot())?.ok_or("it was flushed")?;
//! assert_eq!(Record::verify(stored.raw, &rules, now)?, record);
//!
//! let found = reader.scan(&Scan::all(100).due_by(due))?;
//! assert_eq!(found.records.len(), 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Bounds
//! | what | bound | at the bound |
//! |---|---|---|
//! | records of other nodes | [`Limits::max_records`], default 1,000,000 | evicts the record farthest from [`Limits::around`] of the address group with the most records, or answers [`Verdict::Full`](kad_core::Verdict::Full) |
//! | their bytes | [`Limits::max_bytes`], default 1 GiB | the same |
//! | records and bytes of one sender | [`Limits::max_records_per_source`], [`Limits::max_bytes_per_source`], default half of the above | `Full` |
//! | providers of a key | [`Limits::max_providers_per_key`], default 256 | evicts a provider of the sender with the most, or answers `Full` |
//! | own records and their bytes | [`Limits::max_own_records`], [`Limits::max_own_bytes`], default 1,000,000 and 1 GiB | `Full` |
//! | records evicted by one put | [`MAX_EVICTED`](store::MAX_EVICTED), 1,024 | `Full` |
//! | records examined for each eviction | [`MAX_LOOKED`](store::MAX_LOOKED), 1,024 | evicts one of them |
//! | one record | [`MAX_RECORD`](kad_core::MAX_RECORD), 65,724 bytes | a larger one cannot be built |
//! | slots changed since the last flush | [`MAX_BATCH_SLOTS`], 65,536 | [`StoreError::BatchFull`]: flush first |
//! | bytes put since the last flush | [`MAX_BATCH_BYTES`], 64 MiB | the same |
//! | records of a page | [`Scan::limit`], at most [`MAX_PAGE_RECORDS`], 1,024 | [`Page::next`] is the position of the next page |
//! | bytes of a page | [`MAX_PAGE_BYTES`], 4 MiB, exceeded by at most one record | the same |
//! | page cache of redb | `RedbConfig::cache_bytes`, default 16 MiB | reads pages again |
//!
//! # Features
//! `redb` (default): the embedded database, `RedbBackend`. `tokio`: `Blocking`, which runs an [`AsyncBackend`].
#![forbid(unsafe_code)]

// The test backends in tests/backends import this crate by its name.
#[cfg(test)]
extern crate self as kad_store;

pub mod answer;
pub mod backend;
pub mod conformance;
mod error;
pub mod index;
mod layout;
mod memory;
mod reader;
mod record;
#[cfg(feature = "redb")]
pub mod redb;
mod scan;
pub mod store;
mod tables;

#[cfg(feature = "tokio")]
pub use self::backend::Blocking;
pub use self::backend::{AsyncBackend, Backend, Change, Pair, Table};
pub use self::error::StoreError;
pub use self::index::Index;
pub use self::memory::MemoryBackend;
pub use self::reader::{EntryPage, Reader};
pub use self::record::{Entry, EvictionStats, Limits, Put, StoredRecord, Usage};
#[cfg(feature = "redb")]
pub use self::redb::{RedbBackend, RedbConfig};
pub use self::scan::{MAX_PAGE_BYTES, MAX_PAGE_RECORDS, Page, Scan};
pub use self::store::{MAX_BATCH_BYTES, MAX_BATCH_SLOTS, Store};
