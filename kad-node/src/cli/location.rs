//! The arguments that name stored content: `KEY|NAME[#SECRET][/path]`. Errors never repeat them, as
//! they may have a secret.

use std::fmt;
use std::str::FromStr;

use kad_core::Key;

use crate::files::{Name, Reference, Secret};

/// This many hexadecimal digits are taken for a key, so that an incomplete key is not looked up as
/// a name.
const MIN_KEY_DIGITS: usize = 48;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    Key(Key),
    Name(Name),
}

#[derive(Debug)]
pub(crate) struct Location {
    pub(crate) target: Target,
    pub(crate) secret: Option<Secret>,
    /// The path within a directory, without `.` and surplus slashes. It need not be UTF-8.
    pub(crate) path: Vec<u8>,
}

impl Location {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        let mut parts = text.split(|byte| *byte == b'/');
        let head = String::from_utf8_lossy(parts.next().unwrap_or_default());
        let (target, suffix) = head.split_at(head.find('#').unwrap_or(head.len()));
        // A secret does not depend on the key, which a name does not have yet.
        let reference = Reference::from_str(&format!("{}{suffix}", Key::from_bytes([0; 32])));
        Ok(Self {
            target: target.parse()?,
            secret: reference.map_err(|error| error.to_string())?.secret,
            path: parts
                .filter(|name| !matches!(*name, b"" | b"."))
                .collect::<Vec<_>>()
                .join(&b'/'),
        })
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() >= MIN_KEY_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return text
                .parse()
                .map(Self::Key)
                .map_err(|_| format!("a key has 64 hexadecimal digits, not {}", text.len()));
        }
        text.parse().map(Self::Name).map_err(|error| {
            format!("this is not a key of 64 hexadecimal digits, or a name: {error}")
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(key) => key.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}
