//! The calls with which a peer asks which records this node holds.
//!
//! ```text
//!   request   0  key prefixes of 8 bytes      answered from the index in memory
//!             1  keys of 32 bytes             each value is read, and compared with its hash
//!             2  keys of 32 bytes             an expired value counts until it is deleted
//!             3  keys of 32 bytes             the records of all other kinds are read
//!   answer    accepts records: 0 or 1         then a `Holding` for each key
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kad_core::record::{MAX_RECORD, Slot};
use kad_core::routing::ID_BYTES;
use kad_core::{Key, Kind};
use kad_net::quic::Protocol;
use kad_store::{MAX_PAGE_RECORDS, Reader, Scan, StoreError};

use crate::environment::Environment;
use crate::storage::Storage;

/// The bytes of a key by which the index finds it.
const PREFIX_BYTES: usize = 8;

/// The protocol of these calls.
pub(crate) fn protocol() -> Protocol {
    Protocol::new("nautilus-kad/holdings/1").expect("the name is valid")
}

/// How a node finds out whether it holds a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// It looks the key up in memory.
    Index,
    /// It reads the value, and flags it if it is damaged.
    Read,
    /// It looks for the entry of the value, which may have expired.
    Undeleted,
    /// It reads the records of the key other than its immutable value, and flags the damaged ones.
    ReadMutable,
}

/// The answer for one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holding {
    Missing,
    Held,
    Damaged,
}

/// The answer to a request.
pub(crate) struct Holdings {
    /// Whether the node stores records for others, and has space.
    pub(crate) accepts_records: bool,
    pub(crate) by_key: Vec<Holding>,
}

impl Check {
    /// The most keys of a request: 32 KiB of prefixes, reads of 4 MiB, or 256 entries.
    pub const fn max_keys(self) -> usize {
        match self {
            Self::Index => 4096,
            Self::Read => 16,
            Self::ReadMutable => 64,
            Self::Undeleted => 256,
        }
    }

    const fn key_bytes(self) -> usize {
        match self {
            Self::Index => PREFIX_BYTES,
            Self::Read | Self::Undeleted | Self::ReadMutable => ID_BYTES,
        }
    }

    /// The request for at most [`max_keys`](Self::max_keys) keys.
    pub(crate) fn request(self, keys: &[Key]) -> Bytes {
        let mut request = vec![self as u8];
        for key in keys {
            request.extend_from_slice(&key.to_bytes()[..self.key_bytes()]);
        }
        request.into()
    }
}

/// The check and the keys of a request. A prefix becomes a key that ends with zeros.
fn parse_request(request: &[u8]) -> Option<(Check, Vec<Key>)> {
    let (check, keys) = match request {
        [0, keys @ ..] => (Check::Index, keys),
        [1, keys @ ..] => (Check::Read, keys),
        [2, keys @ ..] => (Check::Undeleted, keys),
        [3, keys @ ..] => (Check::ReadMutable, keys),
        _ => return None,
    };
    let keys = keys.chunks_exact(check.key_bytes());
    if !keys.remainder().is_empty() || keys.len() > check.max_keys() {
        return None;
    }
    let to_key = |bytes: &[u8]| {
        let mut key = [0; ID_BYTES];
        key[..bytes.len()].copy_from_slice(bytes);
        Key::from_bytes(key)
    };
    Some((check, keys.map(to_key).collect()))
}

impl Holdings {
    /// `None` unless this is a valid answer for the given number of keys.
    pub(crate) fn parse(answer: &[u8], keys: usize) -> Option<Self> {
        let (&accepts_records, holdings) = answer.split_first()?;
        if holdings.len() != keys {
            return None;
        }
        let all = [Holding::Missing, Holding::Held, Holding::Damaged];
        let by_key = holdings
            .iter()
            .map(|byte| all.get(usize::from(*byte)).copied());
        Some(Self {
            accepts_records: accepts_records == 1,
            by_key: by_key.collect::<Option<_>>()?,
        })
    }

    fn to_bytes(&self) -> Bytes {
        let holdings = self.by_key.iter().map(|holding| *holding as u8);
        let flag = u8::from(self.accepts_records);
        [flag].into_iter().chain(holdings).collect()
    }
}

/// Answers the requests from the store of this node.
#[derive(Clone)]
pub(crate) struct HoldingsServer {
    pub(crate) reader: Reader,
    pub(crate) storage: Arc<Storage>,
    pub(crate) environment: Environment,
    /// The maximum TTL in the network.
    pub(crate) max_ttl: Duration,
    /// Whether this node stores records for others.
    pub(crate) stores: bool,
    /// Only trusted peers may ask for reads. A stranger could keep the disk busy with small requests.
    pub(crate) network_kind: tokio::sync::watch::Receiver<kad_core::NetworkKind>,
}

impl HoldingsServer {
    /// `None` if the request is malformed or refused, or the store fails.
    pub(crate) async fn answer(self, request: Bytes) -> Option<Bytes> {
        let (check, keys) = parse_request(&request)?;
        if check != Check::Index && !self.network_kind.borrow().is_trusted() {
            return None;
        }
        let server = self.clone();
        let checked = self.environment.blocking(move || {
            let now = server.environment.now();
            server.reader.set_time(now, server.max_ttl);
            keys.into_iter()
                .map(|key| server.check(key, check))
                .collect::<Result<Vec<_>, _>>()
        });
        let by_key = match checked.await.ok()? {
            Ok(by_key) => by_key,
            Err(error) => {
                self.storage.on_read_error(&Arc::new(error));
                return None;
            }
        };
        if by_key.contains(&Holding::Damaged) {
            // The caller's next request must find the damaged values missing.
            self.storage.enqueue(|_| Ok(())).await.await.ok()?;
        }
        let has_space = self.storage.stats().free_bytes >= MAX_RECORD as u64;
        let holdings = Holdings {
            accepts_records: self.stores && has_space,
            by_key,
        };
        Some(holdings.to_bytes())
    }

    /// Blocks if the value is read.
    fn check(&self, key: Key, check: Check) -> Result<Holding, StoreError> {
        if check == Check::ReadMutable {
            return self.read_mutable(key);
        }
        let slot = Slot::new(key, Kind::Immutable);
        if check == Check::Undeleted {
            let entry = self.reader.entry(&slot)?;
            let intact = entry.filter(|entry| !entry.is_damaged);
            return Ok(intact.map_or(Holding::Missing, |_| Holding::Held));
        }
        if !self.reader.has_value(key.to_limbs()[0]) {
            return Ok(Holding::Missing);
        }
        if check == Check::Index {
            return Ok(Holding::Held);
        }
        match self.reader.get(&slot) {
            Ok(Some(_)) => Ok(Holding::Held),
            Ok(None) => Ok(Holding::Missing),
            Err(StoreError::Corrupt { .. }) => {
                self.storage.check_damage();
                Ok(Holding::Damaged)
            }
            Err(error) => Err(error),
        }
    }

    fn read_mutable(&self, key: Key) -> Result<Holding, StoreError> {
        let (mut intact, mut damaged) = (0, 0);
        let mut after = Some(Slot::new(key, Kind::Immutable));
        while let Some(slot) = after {
            let scan = Scan::keys(key, key, MAX_PAGE_RECORDS).after(slot);
            let page = self.reader.scan(&scan)?;
            intact += page.records.len();
            damaged += page.damaged.len();
            after = page.next;
        }

        Ok(if damaged > 0 {
            self.storage.check_damage();
            Holding::Damaged
        } else if intact > 0 {
            Holding::Held
        } else {
            Holding::Missing
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_valid_only_with_whole_keys_up_to_its_limit() {
        let keys = [Key::from_limbs([7, 8, 9, 10]); 17];
        let prefix = Key::from_limbs([7, 0, 0, 0]);
        let index = Check::Index.request(&keys);
        assert_eq!(
            parse_request(&index),
            Some((Check::Index, vec![prefix; 17]))
        );
        let read = Check::Read.request(&keys[..16]);
        assert_eq!(
            parse_request(&read),
            Some((Check::Read, keys[..16].to_vec()))
        );

        for malformed in [&[][..], &[4], &index[..8], &Check::Read.request(&keys)] {
            assert_eq!(parse_request(malformed), None);
        }
    }

    #[test]
    fn a_response_has_one_valid_state_for_each_key() {
        let holdings = Holdings::parse(&[1, 2, 0, 1], 3).unwrap();
        assert_eq!(
            holdings.by_key,
            [Holding::Damaged, Holding::Missing, Holding::Held]
        );
        assert_eq!(holdings.to_bytes(), [1, 2, 0, 1][..]);
        for invalid in [&[][..], &[1, 1, 1], &[1, 1, 1, 3]] {
            assert!(Holdings::parse(invalid, 3).is_none());
        }
    }
}
