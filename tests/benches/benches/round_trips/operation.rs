//! The measured operations, and the checks of their results.

use std::fmt;

use clap::ValueEnum;
use kad_node::{Change, Node, topic_key};

pub(crate) const VALUE: [u8; 100] = [7; 100];

/// The number of nodes that `closest` returns.
const K: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Operation {
    Put,
    Overwrite,
    Get,
    GetFirst,
    GetMissing,
    Delete,
    Watch,
    PutSigned,
    Announce,
    Providers,
    Closest,
    GetMissingImmutable,
}

impl Operation {
    /// Stores the record that the operation with this number needs.
    pub(crate) async fn prepare(self, writer: &Node, number: usize) {
        let key = number.to_string();
        let stored = match self {
            Self::Overwrite | Self::Get | Self::GetFirst | Self::Delete | Self::Watch => {
                writer.put(key, VALUE).await
            }
            Self::Providers => writer.providers().announce(topic_key(key)).await,
            _ => return,
        };
        stored.unwrap();
    }

    /// Returns whether the result is right.
    pub(crate) async fn run(self, node: &Node, number: usize, alive: &[Node]) -> bool {
        let key = number.to_string();
        let topic = topic_key(&key);
        match self {
            Self::Put | Self::Overwrite => node.put(key, VALUE).await.is_ok(),
            Self::Get => matches!(node.get(key).await, Ok(Some(pair)) if pair.is_confirmed),
            Self::GetFirst => matches!(node.get(key).quorum(1).await, Ok(Some(_))),
            Self::GetMissing => matches!(node.get(key).await, Ok(None)),
            Self::Delete => node.delete(key).await.is_ok(),
            Self::Watch => {
                let first = node.watch(key).unwrap().next().await;
                matches!(first, Some(Ok(Change::Written(_))))
            }
            Self::PutSigned => node.signed().put(key, VALUE).await.is_ok(),
            Self::Announce => node.providers().announce(topic).await.is_ok(),
            Self::Providers => {
                let providers = node.providers().get(topic).await;
                providers.is_ok_and(|list| list.len() == 1 && list.is_complete)
            }
            Self::Closest => {
                let mut ids = Vec::from_iter(alive.iter().map(Node::id));
                ids.retain(|&id| id != node.id());
                ids.sort_by_cached_key(|id| id.distance(topic));
                ids.truncate(K);

                let found = node.closest(topic).await;
                found.is_ok_and(|found| found.contacts.iter().map(|contact| contact.id).eq(ids))
            }
            Self::GetMissingImmutable => matches!(node.immutable().get(topic).await, Ok(None)),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no variant is skipped");
        f.write_str(value.get_name())
    }
}
