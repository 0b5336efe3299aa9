//! Marker types for the kinds of record, and traits that say which options each kind has.
//!
//! | kind | options of a write, besides `quorum` and `wait_for_all` | options of a read |
//! |---|---|---|
//! | [`KeyValue`] | `ttl`, `republish` | `quorum`, `allow_stale` |
//! | [`Immutable`] | `ttl`, `republish` | |
//! | [`Signed`] | `ttl`, `horizon`, `republish`, `owner`, `version`, `expected` | `quorum`, `allow_stale` |
//! | [`Announcement`] | `ttl`, `republish`, `owner`, `instance`, `payload` | `quorum`, `allow_stale`, `limit` |
//! | [`Typed`] | `republish` | `quorum`, `allow_stale` |
//! | [`Prebuilt`] | `republish` | |
//! | [`Deletion`] | `owner`, `instance`, `version` and `expected`, if the deleted kind has them | |
//!
//! Any other option does not compile. A deletion has no TTL:
//!
//! ```compile_fail,E0277
//! # fn check(node: kad_dht::Node, ttl: std::time::Duration) {
//! node.delete("city").ttl(ttl);
//! # }
//! ```
//!
//! The type of a typed record sets its expiry:
//!
//! ```compile_fail,E0277
//! # fn check<Cell: kad_dht::RecordType>(node: kad_dht::Node, ttl: std::time::Duration) {
//! node.records::<Cell>().put("key", "value").ttl(ttl);
//! # }
//! ```
//!
//! A key-value pair has no compare-and-swap:
//!
//! ```compile_fail,E0277
//! # fn check(node: kad_dht::Node) {
//! node.put("city", "Paris").expected(7);
//! # }
//! ```
//!
//! An immutable value is verified by its key, so its read has no quorum:
//!
//! ```compile_fail,E0277
//! # fn check(node: kad_dht::Node, key: kad_dht::Key) {
//! node.immutable().get(key).quorum(3);
//! # }
//! ```

use std::marker::PhantomData;

/// A [key-value pair](crate::Node::put).
#[derive(Debug)]
pub enum KeyValue {}

/// An [immutable value](crate::Node::immutable).
#[derive(Debug)]
pub enum Immutable {}

/// A [signed record](crate::Node::signed).
#[derive(Debug)]
pub enum Signed {}

/// The announcement of a [provider](crate::Node::providers).
#[derive(Debug)]
pub enum Announcement {}

/// A record of the [application's own type](crate::Node::records).
#[derive(Debug)]
pub enum Typed {}

/// A record of any kind that [the caller has built](crate::Node::put_record).
#[derive(Debug)]
pub enum Prebuilt {}

/// The deletion or the withdrawal of a record of the kind `K`.
#[derive(Debug)]
pub struct Deletion<K>(PhantomData<K>);

/// Kinds whose TTL the writer chooses.
pub trait HasTtl {}

impl HasTtl for KeyValue {}
impl HasTtl for Immutable {}
impl HasTtl for Signed {}
impl HasTtl for Announcement {}

/// Kinds that the writer can republish.
pub trait HasLease {}

impl HasLease for KeyValue {}
impl HasLease for Immutable {}
impl HasLease for Signed {}
impl HasLease for Announcement {}
impl HasLease for Typed {}
impl HasLease for Prebuilt {}

/// Kinds whose signing key the writer chooses.
pub trait HasOwner {}

impl HasOwner for Signed {}
impl HasOwner for Announcement {}
impl HasOwner for Deletion<Signed> {}
impl HasOwner for Deletion<Announcement> {}

/// Kinds of which one writer can have several records under a key.
pub trait HasInstance {}

impl HasInstance for Announcement {}
impl HasInstance for Deletion<Announcement> {}

/// Kinds whose version the writer can choose and compare.
pub trait HasVersion {}

impl HasVersion for Signed {}
impl HasVersion for Deletion<Signed> {}

/// Kinds whose replicas can differ, so that a read compares several answers.
pub trait HasReadQuorum {}

impl HasReadQuorum for KeyValue {}
impl HasReadQuorum for Signed {}
impl HasReadQuorum for Announcement {}
impl HasReadQuorum for Typed {}
