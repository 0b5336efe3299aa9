//! A write of a key-value pair. It reads first, as its version has to exceed the newest version.

use alloc::vec::Vec;

use super::put::{Put, PutError, PutOptions};
use crate::record::next_key_value;
use crate::{Command, Duration, Keypair, Record, Rules, UnixTime};

/// A write that waits for its read.
#[derive(Debug)]
pub(super) struct PairWrite {
    pub(super) key: Vec<u8>,
    /// `None` deletes the pair.
    pub(super) value: Option<Vec<u8>>,
    /// `None` republishes the pair.
    pub(super) ttl: Option<Duration>,
}

impl PairWrite {
    /// Signs the version that follows `previous`, and returns its put.
    pub(super) fn start<A>(
        &self,
        previous: Option<&Record>,
        writer: &Keypair,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<(Put<A>, Command<A>), PutError> {
        let ttl = self.ttl.unwrap_or(rules.max_ttl);
        let draft = next_key_value(previous, &self.key, self.value.as_deref(), ttl, rules, now);
        let record = Record::key_value(writer, &draft, rules, now)?;
        let options = PutOptions::default().republish(self.ttl.is_none());
        Put::start(record, options, writer, rules, now)
    }
}
