//! The deny list: keys and publishers that a node refuses to serve, and peers that it bans.
//!
//! ```text
//! # A key: records under it are not stored, served, fetched or published, and stored ones are removed.
//! 2a967aac4878bd1f68843161fd821774d1a9c78b0468b418a15751418ff14cf9
//! key 33769bd3b048f6610c18247e3f44991a04f5e64206903987511eb58931ed5474
//! # Everything signed with this key: signed records and announcements.
//! publisher 8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c
//! # A peer, or all peers of a subnet: they get no answer, and hold no replicas.
//! ban 203.0.113.0/24
//! # A node: its records are denied, and it is banned.
//! node bc09b68598ce387dd670e96f78d4fd5e9830e6d020a75fa5ab348d46d00c230f
//! ```

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fs, io};

use kad_core::record::RawRecord;
use kad_core::{BanTarget, Key, NodeId, ParseIdError, PublicKey, Record};

/// The most entries of a deny list. Each takes 64 bytes of memory, 4 MiB in all.
pub const MAX_DENIED: usize = 65_536;

/// The largest file: [`MAX_DENIED`] lines with a comment on each.
const MAX_BYTES: u64 = 16 << 20;

/// Keys and publishers that a node does not serve, and peers that it bans. See
/// [`Builder::deny_list`](crate::Builder::deny_list).
///
/// The text form has one entry per line: `KEY` or `key KEY` denies a key, and `publisher PUBLIC_KEY`
/// all records of a publisher. `ban NODE_ID`, `ban IP` or `ban IP/LENGTH`
/// [bans](crate::peers::Peers::ban) peers for as long as they are listed. `node NODE_ID` denies the
/// records of a node, and bans it. Keys and ids have 64 hexadecimal digits. `#` begins a comment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DenyList {
    keys: HashSet<Key>,
    publishers: HashSet<NodeId>,
    bans: BTreeSet<BanTarget>,
}

/// Why a deny list is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DenyListError {
    /// A line is malformed.
    #[error(
        "line {line} {what}; write a key in 64 hexadecimal digits, or 'publisher' and a public \
         key, or 'node' and an id, or 'ban' and an id or a subnet"
    )]
    Line {
        /// Number of the line, from 1.
        line: usize,
        /// What is wrong with it.
        what: String,
    },
    /// The list has more than [`MAX_DENIED`] entries.
    #[error("it exceeds the limit of {MAX_DENIED} keys, publishers and bans")]
    TooMany,
    /// The file is too large to be a valid list.
    #[error("it has {bytes} bytes, and a list of {MAX_DENIED} lines has fewer than {MAX_BYTES}")]
    TooLarge {
        /// Its size in bytes.
        bytes: u64,
    },
    /// The file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
}

/// A [`DenyListError`] with the path of the file.
#[derive(Debug, thiserror::Error)]
#[error("the deny list {path} cannot be used", path = .path.display())]
#[non_exhaustive]
pub struct DenyFileError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub source: DenyListError,
}

impl DenyList {
    /// Reads a file.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid. The message names the file, and the line if one is
    /// malformed.
    pub fn read(path: &Path) -> Result<Self, DenyFileError> {
        let read = || {
            let bytes = fs::metadata(path)?.len();
            if bytes > MAX_BYTES {
                return Err(DenyListError::TooLarge { bytes });
            }
            fs::read_to_string(path)?.parse()
        };
        read().map_err(|source| DenyFileError {
            path: path.to_owned(),
            source,
        })
    }

    /// Adds a key.
    pub fn deny_key(&mut self, key: Key) {
        self.keys.insert(key);
    }

    /// Adds a publisher, given the node id of its signing key.
    pub fn deny_publisher(&mut self, publisher: NodeId) {
        self.publishers.insert(publisher);
    }

    /// Bans a node or a subnet.
    pub fn ban(&mut self, target: impl Into<BanTarget>) {
        self.bans.insert(target.into());
    }

    /// The banned nodes and subnets.
    pub fn bans(&self) -> impl Iterator<Item = BanTarget> + Clone {
        self.bans.iter().copied()
    }

    /// Number of keys, publishers and bans. A `node` line counts twice.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len() + self.publishers.len() + self.bans.len()
    }

    /// Whether the list has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether all records under a key are denied.
    #[must_use]
    pub fn contains_key(&self, key: Key) -> bool {
        self.keys.contains(&key)
    }

    /// Whether all records signed by this node id are denied.
    #[must_use]
    pub fn contains_publisher(&self, publisher: NodeId) -> bool {
        self.publishers.contains(&publisher)
    }

    /// Whether any publisher is denied.
    pub(crate) fn has_publishers(&self) -> bool {
        !self.publishers.is_empty()
    }

    pub(crate) fn has_record(&self, record: &Record) -> bool {
        self.has(record.key(), record.as_raw())
    }

    /// Whether the key or the publisher of a record is denied.
    pub(crate) fn has(&self, key: Key, record: &RawRecord) -> bool {
        let is_denied = |author| self.contains_publisher(NodeId::from_public_key(&author));
        self.contains_key(key) || self.has_publishers() && record.author().is_some_and(is_denied)
    }

    fn add(&mut self, line: &str) -> Result<(), String> {
        let mut words = line.split_whitespace();
        let (word, name) = match (words.next(), words.next(), words.next()) {
            (None, ..) => return Ok(()),
            (Some(key), None, _) => ("key", key),
            (Some(word), Some(name), None) => (word, name),
            _ => return Err("has too many words".to_owned()),
        };
        let wrong = |_: ParseIdError| format!("is not a valid {word}");
        match word {
            "key" => self.deny_key(name.parse().map_err(wrong)?),
            "node" => {
                let id = name.parse().map_err(wrong)?;
                self.deny_publisher(id);
                self.ban(id);
            }
            "ban" => {
                let target: BanTarget = name.parse().map_err(|_| "bans no valid id or subnet")?;
                self.ban(target);
            }
            "publisher" => {
                let key: PublicKey = name.parse().map_err(wrong)?;
                self.deny_publisher(NodeId::from_public_key(&key));
            }
            other => return Err(format!("begins with '{other}'")),
        }
        Ok(())
    }
}

impl FromStr for DenyList {
    type Err = DenyListError;

    fn from_str(text: &str) -> Result<Self, DenyListError> {
        let mut list = Self::default();
        let text = text.trim_start_matches('\u{feff}');
        for (line, text) in (1..).zip(text.lines()) {
            let named = text.split('#').next().unwrap_or_default();
            list.add(named)
                .map_err(|what| DenyListError::Line { line, what })?;
            if list.len() > MAX_DENIED {
                return Err(DenyListError::TooMany);
            }
        }
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_line_is_read() {
        let public = kad_core::Keypair::from_secret(&[1; 32]).public();
        let one = "1a".repeat(32);
        let two = "2B".repeat(32);
        let id = NodeId::from_public_key(&public);
        let text = format!(
            "# none\n\n{one}\r\n  key {two} # why\nnode {one}\npublisher {public}\nban 192.0.2.9/24\nban {two}"
        );
        let list: DenyList = text.parse().unwrap();
        assert_eq!(
            (list.keys.len(), list.publishers.len(), list.len()),
            (2, 2, 7)
        );
        let bans = Vec::from_iter(list.bans().map(|target| target.to_string()));
        assert_eq!(bans, [&one, &two.to_lowercase(), "192.0.2.0/24"]);
        assert!(
            list.contains_key(one.parse().unwrap())
                && list.contains_key(two.to_lowercase().parse().unwrap())
        );
        assert!(list.publishers.contains(&id) && list.publishers.contains(&one.parse().unwrap()));
        assert!("".parse::<DenyList>().unwrap().is_empty());
        assert!(
            format!("\u{feff}{one}")
                .parse::<DenyList>()
                .unwrap()
                .contains_key(one.parse().unwrap()),
            "some editors begin a file with a byte order mark"
        );
    }

    #[test]
    fn a_bad_line_is_reported_with_its_number() {
        let error = |text: &str| text.parse::<DenyList>().unwrap_err().to_string();
        for (text, expected) in [
            ("# fine\n12", "line 2 is not a valid key"),
            ("key\n", "line 1 is not a valid key"),
            ("\n\nowner 1a", "line 3 begins with 'owner'"),
            ("key 1a 2b", "line 1 has too many words"),
            ("ban 192.0.2.0/33", "line 1 bans no valid id or subnet"),
            ("node zz", "line 1 is not a valid node"),
        ] {
            let error = error(text);
            assert!(
                error.contains(expected) && error.contains("64 hexadecimal digits"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_list_with_too_many_entries_is_refused() {
        let text: String = (0..=MAX_DENIED).map(|n| format!("{n:064x}\n")).collect();
        assert!(matches!(
            text.parse::<DenyList>(),
            Err(DenyListError::TooMany)
        ));
        let most = &text[..text.len() - 65];
        assert_eq!(most.parse::<DenyList>().unwrap().len(), MAX_DENIED);
    }
}
