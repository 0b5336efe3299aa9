//! The records that a Kademlia node holds for itself and for others.
//!
//! A store maps a [`Slot`](kad_core::record::Slot) (key, kind and provider) to one
//! [`StoredRecord`]: the bytes of the record, its expiry, when it is due for republishing, and
//! whether this node publishes it. Of two records for a slot, [`kad_core::record::put_status`]
//! chooses the one to keep, so all nodes agree whatever their database.
//! [`kad_core`](kad_core#terms) defines the terms *verdict*, *own*, *due*, *source* and *mark*.
//!
//! ```text
//! put, remove, expire ──► Store: versions, limits, expiry ────flush──► Backend::commit
//!           get, scan ──► Reader: checks for damage ─────────────────► Backend::get, range
//!                                                                      MemoryBackend, RedbBackend, yours
//! ```
//!
//! - [`Store`] is the only writer. A [`Reader`] is cheap to clone and reads the last flush from any
//!   thread.
//! - A [`Backend`] is a database: four methods on ordered bytes, without any knowledge of records.
//! - [`conformance`] tests a backend, also after unclean stops.
//! - [`Store::claim`], [`Deadlines`] and [`Identity`] protect a store from a second node, a hanging
//!   database and the tables of another node. [`copy()`] moves a store to another backend.
//!
//! The store has no wall clock and no background tasks: the caller passes the time with
//! [`Store::set_time`], and calls [`Store::expire`] to delete expired records, [`Store::scrub`] to
//! find damaged records, and [`Store::maintain`] for the background work of the backend. A store
//! never deletes a record before it expires.
//!
//! The store does not verify signatures: a put takes a verified [`Record`](kad_core::Record), and a
//! read returns a [`RawRecord`](kad_core::record::RawRecord) that the caller verifies again,
//! because disks fail.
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
//! store.set_time(now);
//! assert_eq!(store.put(Put::leased(&record, due))?, Verdict::Stored);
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
//! [`Limits`] bounds the records of a store, and [`Store::put`] says what happens at each limit.
//! [`MAX_BATCH_SLOTS`] and [`MAX_BATCH_BYTES`] bound the changes between two flushes,
//! [`MAX_PAGE_RECORDS`] and [`MAX_PAGE_BYTES`] the page of a scan, and `RedbConfig::cache_bytes`
//! the page cache of redb.
//!
//! # Features
//! `redb` (default): the embedded database, `RedbBackend`. `tokio`: `Blocking`, which runs an
//! [`AsyncBackend`]. `postgres`: the module `postgres`. `s3`: the module `objects`, which keeps
//! large records in object storage.
#![forbid(unsafe_code)]

pub mod answer;
pub mod backend;
pub mod conformance;
mod copy;
mod deadlines;
mod error;
mod format;
mod identity;
mod index;
mod layout;
mod memory;
mod meta;
#[cfg(feature = "s3")]
pub mod objects;
mod overflows;
mod ownership;
#[cfg(feature = "postgres")]
pub mod postgres;
mod reader;
mod record;
#[cfg(feature = "redb")]
pub mod redb;
mod scan;
pub mod store;
mod tables;

#[cfg(feature = "tokio")]
pub use self::backend::Blocking;
pub use self::backend::{AsyncBackend, Backend, Change, Commit, Pair, Table};
pub use self::copy::{Copied, copy};
pub use self::deadlines::{CallMonitor, Deadlines};
pub use self::error::StoreError;
pub use self::identity::Identity;
pub use self::memory::MemoryBackend;
pub use self::meta::Meta;
pub use self::ownership::TAKEOVER_DELAY;
pub use self::reader::{EntryPage, Reader};
pub use self::record::{
    DiskBudget, Entry, Limits, MIN_COUNTED_BYTES, Put, RETAINED_TTL, Refusals, StoredRecord, Usage,
};
#[cfg(feature = "redb")]
pub use self::redb::{RedbBackend, RedbConfig};
pub use self::scan::{MAX_PAGE_BYTES, MAX_PAGE_RECORDS, Page, Scan};
pub use self::store::{MAX_BATCH_BYTES, MAX_BATCH_SLOTS, Prefetch, SCRUB_PERIOD, Scrubbed, Store};
pub use bytes::Bytes;
