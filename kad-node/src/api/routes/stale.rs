//! The problem of a read that has found a value without its quorum.

use super::key_value::pair_record;
use super::providers::describe;
use super::records::signed_record;
use crate::api::Api;
use crate::api::types::{self, Problem};
use crate::{Key, NodeError, Stale};

impl Api {
    /// The problem of a failed read of `key`, with what the read has found.
    pub(super) fn read_problem(&self, key: Key, error: NodeError) -> Problem {
        let stale = match error.stale() {
            Some(Stale::Pair(pair)) => Some(types::Stale::Record(pair_record(key, pair))),
            Some(Stale::Signed(record)) => Some(types::Stale::Record(signed_record(key, record))),
            Some(Stale::Providers(list)) => Some(types::Stale::Providers(describe(
                &self.node,
                key,
                list.clone(),
            ))),
            _ => None,
        };
        Problem {
            stale: stale.map(Box::new),
            ..error.into()
        }
    }
}
