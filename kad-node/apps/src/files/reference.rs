//! References to files: a key, and the secret of an encrypted file.

use std::str::FromStr;

use kad_core::Key;
use kad_dht::unstable::secrets;
use zeroize::Zeroizing;

use super::encryption::Secret;

/// Separates key and secret. Browsers do not send what follows it, and shells do not interpret it
/// within a word.
const SEPARATOR: char = '#';

/// The key of a file and, if the file is encrypted, its secret: `KEY` or `KEY#SECRET`, 64
/// hexadecimal digits each.
///
/// `Debug` does not print the secret and there is no `Display`, so that secrets do not get into
/// logs by mistake.
///
/// ```
/// # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
/// use kad_node::files::Reference;
///
/// let text = format!("{}#{}", "0a".repeat(32), "5e".repeat(32));
/// let reference: Reference = text.parse()?;
/// assert_eq!(reference.key.to_string(), "0a".repeat(32));
/// assert_eq!(*reference.reveal(), text);
/// assert!(!format!("{reference:?}").contains("5e5e"));
/// # Ok::<(), kad_node::files::ReferenceError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reference {
    /// The key of the file: the hash of its root.
    pub key: Key,
    /// Decrypts the file; `None` if it is not encrypted.
    pub secret: Option<Secret>,
}

/// Why a text is not a reference. Messages do not repeat the text, which may contain most of a
/// secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReferenceError {
    /// The key is malformed.
    #[error("the key of a file has 64 hexadecimal digits")]
    Key,
    /// The secret is malformed.
    #[error("a secret has 64 hexadecimal digits")]
    Secret,
}

impl Reference {
    /// The reference as text, secret included: anyone who reads it can read the file.
    #[must_use]
    pub fn reveal(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(129));
        text.push_str(&self.key.to_string());
        if let Some(secret) = &self.secret {
            text.push(SEPARATOR);
            text.push_str(&secret.reveal());
        }
        text
    }
}

impl Secret {
    /// The secret as text: anyone who reads it can read all files that have this secret.
    #[must_use]
    pub fn reveal(&self) -> Zeroizing<String> {
        Zeroizing::new(Key::from_bytes(*self.bytes()).to_string())
    }
}

/// Accepts 64 hexadecimal digits, and the text of a [secret file](kad_dht::unstable::secrets).
impl FromStr for Secret {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let secret = secrets::decode(text).ok_or(ReferenceError::Secret)?;
        Ok(Self::from_bytes(secret))
    }
}

impl From<Key> for Reference {
    fn from(key: Key) -> Self {
        Self { key, secret: None }
    }
}

impl From<&Self> for Reference {
    fn from(reference: &Self) -> Self {
        reference.clone()
    }
}

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let (key, secret) = match text.split_once(SEPARATOR) {
            Some((key, secret)) => (key, Some(secret)),
            None => (text, None),
        };
        let key = key.parse().map_err(|_| ReferenceError::Key)?;
        Ok(Self {
            key,
            secret: secret.map(str::parse).transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revealed_reference_parses_back_to_itself() {
        for secret in [None, Some(Secret::generate())] {
            let key = Key::from_bytes([0xab; 32]);
            let reference = Reference { key, secret };
            let text = reference.reveal();
            assert_eq!(
                text.len(),
                if reference.secret.is_some() { 129 } else { 64 }
            );
            assert_eq!(text.parse(), Ok(reference));
        }
    }

    #[test]
    fn a_malformed_reference_is_refused_and_the_error_names_the_wrong_part() {
        let good = "ab".repeat(32);
        for (text, error) in [
            (String::new(), ReferenceError::Key),
            ("#".to_owned(), ReferenceError::Key),
            (format!("#{good}"), ReferenceError::Key),
            (format!("{good}0"), ReferenceError::Key),
            (format!("{good}#"), ReferenceError::Secret),
            (format!("{good}#{good}0"), ReferenceError::Secret),
            (format!("{good}#{good}#{good}"), ReferenceError::Secret),
            (format!("{good}#xyz"), ReferenceError::Secret),
        ] {
            assert_eq!(text.parse::<Reference>(), Err(error), "{text}");
            assert!(!error.to_string().contains("xyz"));
        }
    }
}
