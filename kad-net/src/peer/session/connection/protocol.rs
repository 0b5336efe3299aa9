//! Names of application protocols.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

pub use kad_core::protocol::MAX_PROTOCOL;

/// The name of an application protocol, such as `example.org/chat/1`: 1 to [`MAX_PROTOCOL`] bytes
/// of UTF-8.
///
/// Each connection is for one protocol that the peer listens for, and each call for one that it handles.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Protocol(Arc<str>);

impl Protocol {
    /// Checks a name.
    ///
    /// # Errors
    /// If the name is empty or too long.
    pub fn new(name: &str) -> Result<Self, InvalidProtocol> {
        match name.len() {
            1..=MAX_PROTOCOL => Ok(Self(name.into())),
            bytes => Err(InvalidProtocol { bytes }),
        }
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Protocol {
    type Err = InvalidProtocol;

    fn from_str(name: &str) -> Result<Self, InvalidProtocol> {
        Self::new(name)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

/// A protocol name was empty or too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the name of a protocol has 1 to {MAX_PROTOCOL} bytes, and this one has {bytes}: choose \
     another name"
)]
#[non_exhaustive]
pub struct InvalidProtocol {
    /// Its length in bytes.
    pub bytes: usize,
}
