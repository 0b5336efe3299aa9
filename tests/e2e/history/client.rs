//! A client that writes or reads one record through a node, one operation at a time, and records
//! the history.

use std::sync::Arc;

use kad_core::record::signed_key;
use kad_core::{Key, Keypair};
use kad_node::{Node, NodeError, Stored};

use crate::history::check::{Action, History, Version, WriteResult};

const SALT: &[u8] = b"history";

/// Acknowledgements of a write, of eight holders: a sole writer's version must be read by six.
const QUORUM: usize = 6;

/// The key of the record that a history is about.
pub(crate) fn key_of(owner: &Keypair) -> Key {
    signed_key(owner.node_id(), SALT)
}

pub(crate) struct Client {
    number: usize,
    node: Node,
    owner: Keypair,
    history: Arc<History>,
}

impl Client {
    /// The history distinguishes clients by their numbers.
    pub(crate) fn new(number: usize, node: &Node, owner: &Keypair, history: &Arc<History>) -> Self {
        Self {
            number,
            node: node.clone(),
            owner: owner.clone(),
            history: history.clone(),
        }
    }

    /// Reads the record. A read that fails is no part of the history.
    pub(crate) async fn read(&self) -> Result<Option<Version>, NodeError> {
        let began = self.history.now();
        let found = self.node.signed().get(self.owner.node_id(), SALT).await?;
        let found = found.map(|found| Version::new(found.version, found.value.to_vec()));
        let action = Action::Read {
            found: found.clone(),
        };
        self.history.ended(self.number, began, action);
        Ok(found)
    }

    /// Writes a version, if there is none of this number or a later one.
    pub(crate) async fn write(&self, version: u64, value: &str) -> WriteResult {
        self.put(version, value, None).await
    }

    /// Writes a version if the one before it is there.
    pub(crate) async fn swap(&self, version: u64, value: &str) -> WriteResult {
        self.put(version, value, Some(version - 1)).await
    }

    /// Deletes the record, if there is no later version.
    pub(crate) async fn delete(&self, version: u64) -> WriteResult {
        let began = self.history.now();
        let deletion = self.node.signed().delete(SALT).owner(&self.owner);
        let outcome = deletion.version(version).quorum(QUORUM).await;
        self.ended(began, Version::deletion(version), None, &outcome)
    }

    async fn put(&self, version: u64, value: &str, expected: Option<u64>) -> WriteResult {
        let began = self.history.now();
        let put = self.node.signed().put(SALT, value).owner(&self.owner);
        let outcome = put.version(version).expected(expected).quorum(QUORUM).await;
        self.ended(began, Version::new(version, value), expected, &outcome)
    }

    fn ended(
        &self,
        began: u64,
        version: Version,
        expected: Option<u64>,
        outcome: &Result<Stored, NodeError>,
    ) -> WriteResult {
        let result = match outcome.as_ref().map_err(NodeError::reason) {
            Ok(_) => WriteResult::Acknowledged,
            Err(NodeError::Conflict { .. }) => WriteResult::Conflict,
            Err(_) => WriteResult::Unknown,
        };
        let action = Action::Write {
            version,
            expected,
            result,
        };
        self.history.ended(self.number, began, action);
        result
    }
}
