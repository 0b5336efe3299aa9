//! The description of a write of any kind, and the two functions through which all writes pass.

use bytes::Bytes;
use kad_core::record::{Content, chosen_key, immutable_key};
use kad_core::{Key, Keypair, Record, RecordError, RecordTypeId};

use crate::NodeError;
use crate::node::announcer::Announcer;
use crate::node::{BatchReport, KeyOutcome, Node, Stored, WriteOptions};

/// One record to write. A `value` or a `payload` of `None` deletes the record.
pub(super) enum Write {
    Immutable {
        value: Bytes,
    },
    Pair {
        key: Bytes,
        value: Option<Bytes>,
    },
    Signed {
        owner: Keypair,
        salt: Bytes,
        value: Option<Bytes>,
        version: Option<u64>,
        expected: Option<u64>,
    },
    Provider {
        provider: Keypair,
        key: Key,
        payload: Option<Bytes>,
    },
    Typed {
        id: RecordTypeId,
        key: Bytes,
        value: Bytes,
    },
    Record(Record),
}

/// Many records of one kind to write. A `payload` of `None` withdraws the announcements.
pub(super) enum WriteMany<'a> {
    Immutable {
        values: Items<'a, Bytes>,
    },
    Provider {
        provider: Box<Keypair>,
        keys: Items<'a, Key>,
        payload: Option<Bytes>,
    },
    Typed {
        id: RecordTypeId,
        records: Items<'a, (Bytes, Bytes)>,
    },
}

/// The input of a bulk operation.
// With a type alias, the compiler fails to prove that the futures are `Send`.
pub(super) struct Items<'a, T>(Box<dyn Iterator<Item = T> + Send + 'a>);

impl<'a, T> Items<'a, T> {
    pub(super) fn new(items: impl Iterator<Item = T> + Send + 'a) -> Self {
        Self(Box::new(items))
    }
}

impl<T> Iterator for Items<'_, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.0.next()
    }
}

impl Node {
    /// Writes one record.
    pub(super) async fn write(
        &self,
        what: Write,
        options: WriteOptions,
    ) -> Result<Stored, NodeError> {
        match what {
            Write::Immutable { value } => {
                let record = self.immutable_record(&value, options)?;
                self.store(record, options).await
            }
            Write::Pair { key, value } => self.kv().write(&key, value.as_deref(), options).await,
            Write::Signed {
                owner,
                salt,
                value,
                version,
                expected,
            } => {
                self.write_signed(&owner, &salt, value.as_deref(), version, expected, options)
                    .await
            }
            Write::Provider {
                provider,
                key,
                payload,
            } => {
                let (announcer, options) = self.announcer(&provider, payload, options).await;
                announcer.announce(key, options).await
            }
            Write::Typed { id, key, value } => {
                let record = Record::typed(id, &key, &value, self.rules(), self.now())?;
                self.store(record, options).await
            }
            Write::Record(record) => self.store(record, options).await,
        }
    }

    /// Writes many records, and calls `done` once for each record.
    pub(super) async fn write_many(
        &self,
        what: WriteMany<'_>,
        options: WriteOptions,
        done: impl FnMut(KeyOutcome<Stored>) + Send,
    ) -> Result<BatchReport, NodeError> {
        let records = match what {
            WriteMany::Immutable { values } => Items::new(values.map(move |value| {
                let key = immutable_key(Content::PLAIN, &value);
                (key, self.immutable_record(&value, options))
            })),
            WriteMany::Typed { id, records } => Items::new(records.map(move |(key, value)| {
                let record = Record::typed(id, &key, &value, self.rules(), self.now());
                (chosen_key(&key), record)
            })),
            WriteMany::Provider {
                provider,
                keys,
                payload,
            } => {
                let (announcer, options) = self.announcer(&provider, payload, options).await;
                return announcer.announce_many(keys, options, done).await;
            }
        };
        self.store_many(records, options, done).await
    }

    fn immutable_record(&self, value: &[u8], options: WriteOptions) -> Result<Record, RecordError> {
        let now = self.now();
        Record::immutable(value, now + options.ttl_or_default(), self.rules(), now)
    }

    /// The signer of announcements or withdrawals, and the options of their writes.
    async fn announcer<'a>(
        &'a self,
        provider: &'a Keypair,
        payload: Option<Bytes>,
        options: WriteOptions,
    ) -> (Announcer<'a>, WriteOptions) {
        let Some(payload) = payload else {
            // Lease the withdrawal, so that it replaces a leased announcement, which would be
            // republished otherwise.
            return (
                Announcer::withdrawing(self, provider),
                options.republish(true),
            );
        };

        let ttl = options.ttl_or_default();
        (Announcer::new(self, provider, &payload, ttl).await, options)
    }
}
