//! Kademlia as a state machine: no clock, socket, thread, disk or entropy.
//!
//! A node keeps a table of contacts that have answered it: many near its own id, few far away. A
//! **lookup** asks the closest known contacts for closer ones until the k closest have answered.
//! **Reading** is a lookup that asks for the value and stops when it has it. **Writing** is a
//! lookup that sends STORE to the k closest it finds. If a response is late, the lookup asks
//! another contact as well; a contact that misses two PINGs leaves the table. When it joins, and
//! then once an hour, a node compares hashes of its records with its neighbours and fetches the
//! difference. It stores its own records again once a day, or after half of their lifetime if that
//! is sooner.
//!
//! The caller, the *driver*, owns the socket and the clock; the same inputs give the same outputs.
//! A [`Record`] exists only verified. There are two interfaces:
//!
//! - **[`Endpoint`]** takes and returns datagrams. It needs `features = ["wire"]`, also for its
//!   documentation. Begin there; `examples/udp.rs` runs it over UDP.
//! - [`raw`] has the state machine below it, which also runs over QUIC and with a hundred thousand
//!   nodes in one simulation.
//!
//! To read the source, begin with `kademlia.rs`. `lookup.rs` explains how a lookup ends,
//! `kademlia/admission.rs` where a STORE is refused, and `replication.rs` how records stay alive.
//!
//! Paths such as `docs/reference/protocol.md` name documents in the source repository of Nautilus
//! KAD, the project of this crate.
//!
//! # Example
//!
//! Two endpoints in one process. Their addresses are the numbers 0 and 1; see
//! [`wire::EncodeAddress`] for other kinds.
//!
//! ```
//! # #[cfg(feature = "wire")] {
//! use kad_core::*;
//! use kad_store::{Limits, Store};
//!
//! let config = Config::builder("example").max_frame(1200).build()?;
//! let start = UnixTime::from_secs(1_800_000_000);
//! let mut now = Now { monotonic: Instant::ZERO, unix: start };
//! let mut nodes = [1, 2].map(|secret| {
//!     // Both are random in a real node.
//!     let keypair = Keypair::from_secret(&[secret; 32]);
//!     let seed = 7;
//!     Endpoint::new(keypair, config.clone(), Store::in_memory(Limits::default()), seed, now)
//! });
//! let record = Record::immutable(b"hello", start + Duration::from_secs(3600), config.rules(), start)?;
//!
//! let peer = Contact::new(nodes[1].id(), 1_u32);
//! nodes[0].bootstrap(now, &[peer]);
//! let mut node = 0;
//! let stored = loop {
//!     match nodes[node].poll_output() {
//!         Output::Transmit { to, bytes } => nodes[to as usize].handle_datagram(now, node as u32, &bytes),
//!         Output::Event(Event::Bootstrapped(_, result)) => {
//!             result?;
//!             nodes[node].put(now, record.clone(), PutOptions::default())?;
//!         }
//!         Output::Event(Event::Put(_, result)) => break result?,
//!         Output::Event(_) => {}
//!         Output::Timeout(at) if at <= now.monotonic => nodes[node].handle_timeout(now),
//!         // A real driver waits for a datagram or the timeout here.
//!         Output::Timeout(_) => (node, now.monotonic) = (1 - node, now.monotonic + Duration::from_millis(1)),
//!     }
//! };
//! assert_eq!(stored.holders, [peer]);
//! # }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | holder | a node that stores a replica of a record; [`raw::sort_holders`] says which nodes should |
//! | [slot](raw::Slot) | key, kind and subkey of a record; a store keeps one version per slot |
//! | [verdict](Verdict) | the result of storing one record at one node: an acknowledgement, or the reason of a refusal |
//! | own record | a record that this node has pinned: it is republished and never expires there |
//! | due time | when a stored record is republished if it is an own one, or else checked against its holders |
//! | [source](raw::Source) | the address group of the peer that sent a record; quotas count by source |
//! | [mark](raw::RawRecord::mark) | a 96-bit hash of one version of a record, by which holders compare their stores |
//!
//! # Features
//!
//! `wire`: [`Endpoint`] and the codec. `mainline`: a client of BitTorrent's DHT around the same
//! state machine. `std`: `Now::system`. `serde`: `Serialize` and `Deserialize` for ids, keys,
//! contacts, unverified records and the [messages between nodes](raw#messages).
#![no_std]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(feature = "std")]
extern crate std;

pub mod crypto;
mod driver;
#[cfg(feature = "wire")]
mod endpoint;
mod kademlia;
mod limits;
mod lookup;
#[cfg(feature = "mainline")]
pub mod mainline;
mod protocol;
mod query;
pub mod raw;
pub mod record;
mod replication;
mod routing;
mod util;
#[cfg(feature = "wire")]
pub mod wire;

pub use self::crypto::{Keypair, PublicKey};
pub use self::driver::contract;
pub use self::driver::input::QueryId;
pub use self::driver::time::{Duration, Instant, Now, UnixTime};
#[cfg(feature = "wire")]
pub use self::endpoint::{
    Config, ConfigBuilder, ConfigError, Endpoint, Event, Output, PutError, PutOptions, Stored,
};
pub use self::limits::access::{
    Access, BanTarget, MAX_BANS, ParseBanTargetError, Subnet, TooManyBans,
};
pub use self::outcome::QueryError;
pub use self::protocol::network::{NetworkId, Parameters};
pub use self::query::listing::Listing;
pub use self::query::outcome;
pub use self::record::store::RecordStore;
pub use self::record::{
    Announcement, Checked, KeyValueVersion, Kind, MutableVersion, Record, RecordError, RecordType,
    RecordTypeId, Rules, Verdict,
};
pub use self::replication::summary;
pub use self::routing::contact::{Address, Contact};
pub use self::routing::id::{Distance, Key, NodeId, ParseIdError, Subkey};
pub use self::routing::table;
