//! The text by which users refer to a name or a signed record.

use std::fmt;
use std::str::FromStr;

use kad_core::record::signed_key;
use kad_core::{Key, NodeId};

use crate::members::NameOrId;

/// The longest name without its owner. A key has 64 digits, so no key is a name.
const MAX_LENGTH: usize = 63;

/// The name of a file or of a signed record: `docs` alone, `docs@MEMBER` in a network of members, or
/// `docs@OWNER_ID`.
///
/// The part before the `@` is the salt of the record. It has 1 to 63 ASCII letters, digits, `.`,
/// `_` and `-`, and begins with a letter or a digit.
///
/// ```
/// # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
/// let name: kad_node::files::Name = format!("docs@{}", "0a".repeat(32)).parse()?;
/// assert_eq!((name.salt(), name.owner().is_some()), ("docs", true));
/// assert!("docs/index.html".parse::<kad_node::files::Name>().is_err());
/// # Ok::<(), kad_node::files::ParseNameError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    salt: String,
    owner: Option<NameOrId>,
}

/// Why a text is not a [`Name`]. Messages do not repeat the text, which may contain a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseNameError {
    /// The part before the `@` is malformed.
    #[error(
        "a name has 1 to {MAX_LENGTH} letters, digits, '.', '_' or '-', and begins with a letter \
         or a digit"
    )]
    Salt,
    /// The part after the `@` is malformed.
    #[error("the owner after the @ is the name of a member, or a node id of 64 hexadecimal digits")]
    Owner,
}

impl Name {
    /// The part before the `@`.
    #[must_use]
    pub fn salt(&self) -> &str {
        &self.salt
    }

    /// The part after the `@`.
    #[must_use]
    pub const fn owner(&self) -> Option<&NameOrId> {
        self.owner.as_ref()
    }

    /// The name with this owner, in place of its present owner.
    #[must_use]
    pub fn with_owner(&self, owner: impl Into<NameOrId>) -> Self {
        Self {
            salt: self.salt.clone(),
            owner: Some(owner.into()),
        }
    }

    /// The key of the signed record that the node `owner` has under this name. The part after the `@`
    /// has no effect.
    #[must_use]
    pub fn key(&self, owner: NodeId) -> Key {
        signed_key(owner, self.salt.as_bytes())
    }

    /// The name without its owner.
    pub(crate) fn bare(&self) -> Self {
        Self {
            salt: self.salt.clone(),
            owner: None,
        }
    }
}

impl FromStr for Name {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        let (salt, owner) = match text.split_once('@') {
            Some((salt, owner)) => (
                salt,
                Some(owner.parse().map_err(|_| ParseNameError::Owner)?),
            ),
            None => (text, None),
        };
        let is_valid = salt.len() <= MAX_LENGTH
            && salt.starts_with(|first: char| first.is_ascii_alphanumeric())
            && salt
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        let salt = is_valid
            .then(|| salt.to_owned())
            .ok_or(ParseNameError::Salt)?;
        Ok(Self { salt, owner })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.salt)?;
        self.owner().map_or(Ok(()), |owner| write!(f, "@{owner}"))
    }
}
