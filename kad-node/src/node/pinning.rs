//! Pinned records: the ones that this node republishes.

use kad_core::{Key, Kind, NodeId, Record, Slot, UnixTime, Verdict};
use kad_net::WireAddress;
use tokio::sync::oneshot;

use super::Node;
use crate::engine::driver::DriverCommand;
use crate::error::NodeError;

impl<A: WireAddress> Node<A> {
    /// Whether the immutable value with this key is pinned here.
    pub(crate) async fn has_own(&self, key: Key) -> bool {
        let slot = Slot {
            key,
            kind: Kind::Immutable,
            provider: NodeId::default(),
        };
        let node = self.clone();
        let reading = tokio::task::spawn_blocking(move || node.inner.reader.get(&slot));
        match reading.await {
            Ok(Ok(stored)) => stored.is_some_and(|stored| stored.own.is_some()),
            Ok(Err(error)) => {
                tracing::error!(%key, %error, "the store could not be read");
                false
            }
            Err(error) => {
                tracing::error!(%key, %error, "reading the store panicked");
                false
            }
        }
    }

    /// Pins a record without publishing it before `due`.
    pub(crate) async fn pin_record(&self, record: Record, due: UnixTime) -> Result<(), NodeError> {
        let (answer, pinned) = oneshot::channel();
        self.inner
            .engine
            .order(DriverCommand::Pin { record, due, answer })
            .await?;
        pin_error(Some(pinned.await.unwrap_or(Verdict::Failed))).map_or(Ok(()), Err)
    }
}

/// The error for the answer of this node's own store; `None` if the record was pinned, or was not to be.
pub(super) fn pin_error(said: Option<Verdict>) -> Option<NodeError> {
    match said? {
        Verdict::Stored | Verdict::Unchanged => None,
        Verdict::Full => Some(NodeError::NoRoom),
        Verdict::Stale { current } | Verdict::Conflict { current } => Some(NodeError::Conflict { current }),
        Verdict::Refused(why) => Some(NodeError::Record(why)),
        // The other verdicts occur only for records of other nodes, or if the disk fails.
        _ => Some(NodeError::NotPinned),
    }
}
