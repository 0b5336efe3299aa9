//! The record store of a Kademlia node.
//!
//! This crate implements versioning, expiry, size limits and quotas on top of an ordered key-value
//! database, the [`Backend`]. Use it to write a custom storage backend, or to add a store to your
//! own driver for `kad-core`. Applications should depend on `kad-node`, which manages a store for
//! them.
//!
//! # Example
//!
//! Write a record, commit it, and read it back:
//!
//! ```
//! use kad_core::{Duration, NetworkId, Parameters, Record, Rules, UnixTime, Verdict};
//! use kad_store::{Limits, Put, Store};
//!
//! // Create a content-addressed record that expires in an hour.
//! let now = UnixTime::from_secs(1_800_000_000);
//! let parameters = Parameters::default();
//! let rules = Rules::new(NetworkId::new("docs", &parameters), &parameters);
//! let record = Record::immutable(b"a value", now + Duration::from_secs(3600), &rules, now)?;
//!
//! let mut store = Store::in_memory(Limits::default());
//! let reader = store.reader();
//! store.set_time(now);
//!
//! // Store it as a lease: a record that this node will republish, here in ten minutes.
//! let due = now + Duration::from_secs(600);
//! assert_eq!(store.put(Put::leased(&record, due))?, Verdict::Stored);
//!
//! // Readers see the record only after a flush.
//! assert!(reader.get(&record.slot())?.is_none());
//! store.flush()?;
//! let stored = reader.get(&record.slot())?.ok_or("not found")?;
//! assert_eq!(Record::verify(stored.raw, &rules, now)?, record);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Writes are buffered until [`Store::flush`], so that many records can share one commit. The store
//! keeps one record per [`Slot`](kad_core::record::Slot) (key, kind and subkey). When two versions
//! compete for a slot, [`kad_core::record::put_status`] picks the winner, so all nodes agree
//! regardless of their backend.
//!
//! The store does not verify signatures. A put takes an already verified
//! [`Record`](kad_core::Record). A read returns a [`RawRecord`](kad_core::record::RawRecord), which
//! you should verify again because disks can corrupt data.
//!
//! The store has no wall clock or background tasks either. Pass in the time with
//! [`Store::set_time`], and regularly call [`Store::expire`] to delete expired records,
//! [`Store::scrub`] to find damaged records, and [`Store::maintain`] to let the backend do its
//! housekeeping.
//!
//! # Main types
//!
//! - [`Backend`] is the database. Its four required methods work on plain bytes. Use
//!   [`MemoryBackend`] or [`RedbBackend`], or write your own backend and test it with
//!   [`conformance`]. If your database client is asynchronous, implement [`AsyncBackend`].
//! - [`Limits`] sets the capacity. A full store refuses new records instead of evicting old
//!   records; [`Store::put`] has the details.
//! - [`Store`] is the only writer, and [`Put`] describes one write. A flush can commit up to
//!   [`MAX_BATCH_SLOTS`] slots and [`MAX_BATCH_BYTES`] bytes.
//! - [`Reader`] returns committed [`StoredRecord`]s. It is cheap to clone and works from any
//!   thread.
//! - [`Scan`] lists records one [`Page`] at a time, up to [`MAX_PAGE_RECORDS`] records and
//!   [`MAX_PAGE_BYTES`] bytes per page.
//! - [`answer::execute`] runs a store operation on behalf of the `kad-core` state machine.
//! - [`Store::claim`] keeps a second node from writing to the same database, [`Identity`] records
//!   which node owns the data, and [`Deadlines`] limits how long a database call may take.
//! - [`copy()`] copies a store to another backend.
//!
//! The terms *verdict*, *lease*, *due time*, *source* and *mark* are defined in
//! [`kad_core`](kad_core#terms).
//!
//! # Features
//!
//! - `redb` (default): [`RedbBackend`], an embedded database.
//! - `tokio`: `Blocking`, which turns an [`AsyncBackend`] into a [`Backend`].
//! - `postgres`: the `postgres` module, a backend for PostgreSQL.
//! - `s3`: the `objects` module, which keeps large records in S3-compatible object storage.
#![forbid(unsafe_code)]

pub mod answer;
pub mod backend;
pub mod conformance;
mod copy;
mod deadlines;
#[cfg(feature = "redb")]
mod embedded;
mod error;
mod format;
mod identity;
mod index;
mod layout;
mod memory;
mod meta;
mod names;
#[cfg(feature = "s3")]
pub mod objects;
mod overflows;
mod ownership;
#[cfg(feature = "postgres")]
pub mod postgres;
mod reader;
mod record;
mod scan;
pub mod store;
mod tables;

#[cfg(feature = "tokio")]
pub use self::backend::Blocking;
pub use self::backend::{AsyncBackend, Backend, Change, Commit, Pair, Table};
pub use self::copy::{Copied, copy};
pub use self::deadlines::{CallMonitor, Deadlines};
#[cfg(feature = "redb")]
pub use self::embedded::{RedbBackend, RedbConfig};
pub use self::error::StoreError;
pub use self::identity::Identity;
pub use self::memory::MemoryBackend;
pub use self::meta::Meta;
pub use self::ownership::TAKEOVER_DELAY;
pub use self::reader::{EntryPage, Reader};
pub use self::record::{
    DiskBudget, Entry, Limits, MIN_COUNTED_BYTES, Put, RETAINED_TTL, Refusals, StoredRecord, Usage,
};
pub use self::scan::{MAX_PAGE_BYTES, MAX_PAGE_RECORDS, Page, Scan};
pub use self::store::{MAX_BATCH_BYTES, MAX_BATCH_SLOTS, Prefetch, SCRUB_PERIOD, Scrubbed, Store};
pub use bytes::Bytes;
