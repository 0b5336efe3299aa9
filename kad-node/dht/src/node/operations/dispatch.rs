//! Turns writes of every kind into drafts for the state machine. Single writes go through
//! `Node::write`, and bulk writes through `Node::write_many`.

use std::sync::Arc;

use bytes::Bytes;
use kad_core::operation::Draft;
use kad_core::record::{MAX_SIGNED_VALUE, chosen_key};
use kad_core::{Key, Keypair, Kind, Record, RecordError, RecordTypeId};

use crate::node::{BatchReport, KeyOutcome, Node, PutOptions, Stored};
use crate::{NodeError, Refusal};

/// One record to write.
pub(super) enum Write {
    Draft(Draft),
    /// A typed record that has yet to be checked. The check may be slow, so it runs on the caller's
    /// task rather than in the driver.
    Typed {
        id: RecordTypeId,
        key: Bytes,
        value: Bytes,
        is_deletion: bool,
    },
}

/// Many records of one kind to write. A `payload` of `None` withdraws the announcements.
pub(super) enum WriteMany<'a> {
    Pairs {
        pairs: Items<'a, (Bytes, Bytes)>,
    },
    Immutable {
        values: Items<'a, Bytes>,
    },
    Provider {
        provider: Arc<Keypair>,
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
        options: PutOptions,
    ) -> Result<Stored, NodeError> {
        let mut draft = match what {
            Write::Draft(draft) => draft,
            Write::Typed {
                id,
                key,
                value,
                is_deletion,
            } => self.typed_draft(id, &key, &value, is_deletion)?,
        };

        // The node would overwrite such a record with its next peer record.
        if let Draft::Signed { owner, salt, .. } = &draft
            && salt.is_empty()
            && owner.node_id() == self.id()
        {
            return Err(Refusal::new("the empty name is reserved for the peer record").into());
        }

        if let Draft::Provider {
            provider,
            payload: Some(payload),
            ..
        } = &mut draft
        {
            *payload = self.announced_payload(provider, payload).await;
        }

        self.put_draft(draft, options).await
    }

    /// Writes many records, and calls `done` once for each record.
    pub(super) async fn write_many(
        &self,
        what: WriteMany<'_>,
        options: PutOptions,
        done: impl FnMut(KeyOutcome<Stored>) + Send,
    ) -> Result<BatchReport, NodeError> {
        let drafts = match what {
            WriteMany::Pairs { pairs } => Items::new(
                pairs.map(|(key, value)| (chosen_key(&key), self.pair_draft(key, value))),
            ),
            WriteMany::Immutable { values } => Items::new(values.map(|value| {
                let draft = Draft::Immutable(value);
                (draft.slot().key, Ok(draft))
            })),
            WriteMany::Typed { id, records } => Items::new(records.map(move |(key, value)| {
                (chosen_key(&key), self.typed_draft(id, &key, &value, false))
            })),
            WriteMany::Provider {
                provider,
                keys,
                mut payload,
            } => {
                if let Some(payload) = &mut payload {
                    *payload = self.announced_payload(&provider, payload).await;
                }
                Items::new(keys.map(move |key| {
                    let draft = Draft::Provider {
                        provider: provider.clone(),
                        key,
                        instance: Bytes::new(),
                        payload: payload.clone(),
                    };
                    (key, Ok(draft))
                }))
            }
        };

        self.put_drafts(drafts, options, done).await
    }

    /// Builds the draft of a pair in a bulk write. The size is checked here, before duplicate keys
    /// are merged, so that an oversized value cannot displace an earlier, valid value.
    pub(crate) fn pair_draft(&self, key: Bytes, value: Bytes) -> Result<Draft, RecordError> {
        if value.len() > MAX_SIGNED_VALUE.min(self.rules().max_value) {
            return Err(RecordError::TooLarge);
        }
        self.checked_key(Kind::KeyValue, &key)?;
        Ok(Draft::Pair {
            writer: self.inner.keypair.clone(),
            key,
            value: Some(value),
        })
    }

    fn typed_draft(
        &self,
        id: RecordTypeId,
        key: &[u8],
        value: &[u8],
        is_deletion: bool,
    ) -> Result<Draft, RecordError> {
        let record = Record::typed(id, key, value, self.rules(), self.now())?;
        match (is_deletion, record.is_tombstone()) {
            (true, false) => Err(RecordError::Invalid("the value authorises no deletion")),
            (false, true) => Err(RecordError::Invalid(
                "the value is a deletion; pass it to `delete`",
            )),
            _ => Ok(Draft::Record(record)),
        }
    }
}
