//! The secret of a network, and the tags with which two nodes prove it to each other.
//!
//! A tag is a keyed hash of the ids of its sender and of its receiver. The transport proves both ids, so a
//! tag is of no use to any other node, nor in the other direction.

use std::fmt;
use std::str::FromStr;

use kad_core::NodeId;

use crate::wire::admission::{MAX_TAGS, TAG_BYTES};

const CONTEXT: &str = "nautilus-kad 2027-01 network secret";

/// The fewest bytes of a line. A node that is called can test guesses against a tag.
const MIN_LINE_BYTES: usize = 16;

/// The secret that all nodes of a network share: 1 to 4 lines of at least 16 bytes each. Blank lines,
/// lines that begin with `#`, and the spaces around a line are ignored.
///
/// Two nodes admit each other if they have a line in common. So a running network changes its secret in
/// two steps: each node gets both lines, and then only the new line.
#[derive(Clone)]
pub struct Secret(Vec<[u8; blake3::KEY_LEN]>);

/// Why a text is not a [`Secret`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidSecret {
    /// It has no line, or a short line.
    #[error("a secret needs at least {MIN_LINE_BYTES} bytes")]
    TooShort,
    /// It has more than four lines.
    #[error("a secret has at most {MAX_TAGS} lines")]
    TooManyLines,
}

impl FromStr for Secret {
    type Err = InvalidSecret;

    fn from_str(text: &str) -> Result<Self, InvalidSecret> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let lines = Vec::from_iter(lines.filter(|line| !line.is_empty() && !line.starts_with('#')));
        if lines.len() > MAX_TAGS {
            return Err(InvalidSecret::TooManyLines);
        }
        if lines.iter().map(|line| line.len()).min() < Some(MIN_LINE_BYTES) {
            return Err(InvalidSecret::TooShort);
        }

        let derive = |line: &str| blake3::derive_key(CONTEXT, line.as_bytes());
        Ok(Self(lines.into_iter().map(derive).collect()))
    }
}

impl Secret {
    /// The tags that `sender` presents to `receiver`, one for each line.
    pub(super) fn tags(&self, sender: NodeId, receiver: NodeId) -> Vec<u8> {
        let hashes = self.hashes(sender, receiver);
        hashes.flat_map(|hash| *hash.as_bytes()).collect()
    }

    /// Whether one of the tags that `sender` has presented to `receiver` is right.
    pub(super) fn is_proven_by(&self, tags: &[u8], sender: NodeId, receiver: NodeId) -> bool {
        // A hash is compared in constant time.
        self.hashes(sender, receiver)
            .any(|hash| tags.chunks(TAG_BYTES).any(|tag| hash == *tag))
    }

    fn hashes(&self, sender: NodeId, receiver: NodeId) -> impl Iterator<Item = blake3::Hash> {
        let ids = [sender.to_bytes(), receiver.to_bytes()];
        let hash = move |key| blake3::keyed_hash(key, ids.as_flattened());
        self.0.iter().map(hash)
    }
}

/// Shows nothing of the secret.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "the old secret of a network";
    const NEW: &str = "the new secret of a network";

    fn id(number: u64) -> NodeId {
        NodeId::from_limbs([number, 0, 0, 0])
    }

    fn admits(receiver: &str, sender: &str) -> bool {
        let tags = sender.parse::<Secret>().unwrap().tags(id(1), id(2));
        let receiver: Secret = receiver.parse().unwrap();
        receiver.is_proven_by(&tags, id(1), id(2))
    }

    #[test]
    fn one_common_line_is_enough_however_the_file_was_saved() {
        let both = format!("\u{feff}{OLD} \r\n\r\n\t{NEW}\r\n");
        for one in [OLD, NEW] {
            assert!(admits(&both, one) && admits(one, &both), "{one}");
        }
        assert!(!admits(OLD, NEW));
    }

    #[test]
    fn a_tag_serves_only_its_sender_and_its_receiver() {
        let secret: Secret = OLD.parse().unwrap();
        let tags = secret.tags(id(1), id(2));
        for (sender, receiver) in [(2, 1), (3, 2), (1, 3)] {
            assert!(!secret.is_proven_by(&tags, id(sender), id(receiver)));
        }
        for short in [&[][..], &tags[..31]] {
            assert!(!secret.is_proven_by(short, id(1), id(2)));
        }
    }

    #[test]
    fn short_lines_and_many_lines_are_refused() {
        let error = |text: &str| text.parse::<Secret>().unwrap_err();
        for short in [
            "",
            "# a comment is not a secret",
            "fifteen letters",
            &format!("{OLD}\nshort"),
        ] {
            assert_eq!(error(short), InvalidSecret::TooShort);
        }
        assert_eq!(error(&[OLD; 5].join("\n")), InvalidSecret::TooManyLines);
    }
}
