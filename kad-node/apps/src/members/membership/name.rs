//! The name of a member.

use std::fmt;
use std::str::FromStr;

/// The longest name, as for a DNS label. A node id has 64 digits, so no id is a name.
const MAX_LENGTH: usize = 63;

/// The name of a member, or of its network: 1 to 63 lower-case ASCII letters, digits, `-` and `_`.
/// It begins with a letter or a digit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberName(String);

/// A text is not a [`MemberName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a name has 1 to {MAX_LENGTH} lower-case letters, digits, '-' or '_', and begins with a letter \
     or a digit"
)]
#[non_exhaustive]
pub struct InvalidMemberName;

impl MemberName {
    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for MemberName {
    type Err = InvalidMemberName;

    fn from_str(text: &str) -> Result<Self, InvalidMemberName> {
        let is_valid = (1..=MAX_LENGTH).contains(&text.len())
            && !text.starts_with(['-', '_'])
            && text
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
        if !is_valid {
            return Err(InvalidMemberName);
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
