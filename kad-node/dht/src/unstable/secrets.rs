//! Files that contain a secret, and how their content identifies them.
//!
//! A key file, a secret file and a token consist of [`PREFIX`] and 64 hexadecimal digits. A JSON
//! file is identified by such a string, or by the name of its secret field.
//!
//! ```
//! use kad_dht::unstable::secrets;
//!
//! let text = secrets::encode(&[7; 32]);
//! assert!(secrets::is_secret(text.as_bytes()));
//! assert_eq!(secrets::decode(&text).as_deref(), Some(&[7; 32]));
//! ```

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use zeroize::Zeroizing;

/// The text before the digits of a secret.
pub const PREFIX: &str = "KAD-SECRET-";

/// The bytes at the beginning of a file that identify it as secret. In a join file, only the
/// addresses of members can push the secret fields back; 16 KiB hold about 300 addresses.
pub const HEAD_BYTES: usize = 16 * 1024;

/// The secret field of a join file.
const JSON_FIELD: &str = "\"mainline_seed\":";

/// The text of a secret, without a line break.
#[must_use]
pub fn encode(secret: &[u8; 32]) -> Zeroizing<String> {
    // A string that grows would leave parts of the secret in freed memory.
    let mut text = Zeroizing::new(String::with_capacity(PREFIX.len() + 2 * secret.len()));
    text.push_str(PREFIX);
    for byte in secret {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Parses the text of a secret. The prefix is optional. A byte order mark and surrounding white
/// space, which editors add, are ignored.
#[must_use]
pub fn decode(text: &str) -> Option<Zeroizing<[u8; 32]>> {
    let text = trim(text);
    let digits = text.strip_prefix(PREFIX).unwrap_or(text).as_bytes();
    let mut secret = Zeroizing::new([0; 32]);
    if digits.len() != 2 * secret.len() {
        return None;
    }

    let value = |digit: u8| char::from(digit).to_digit(16);
    for (byte, pair) in secret.iter_mut().zip(digits.chunks_exact(2)) {
        *byte = u8::try_from(16 * value(pair[0])? + value(pair[1])?).ok()?;
    }
    Some(secret)
}

/// Whether a file that begins with these bytes is a key file, a secret file, a token, a join file,
/// or JSON with a token. Reads at most [`HEAD_BYTES`].
#[must_use]
pub fn is_secret(head: &[u8]) -> bool {
    let head = &head[..head.len().min(HEAD_BYTES)];
    let text = trim(head.utf8_chunks().next().map_or("", |chunk| chunk.valid()));
    if text.starts_with('{') {
        return has_value(text, JSON_FIELD) || text.split('"').any(is_encoded);
    }
    text.split_whitespace().next().is_some_and(is_encoded)
}

/// Applies [`is_secret`] to a regular file. Blocks.
///
/// # Errors
/// If the file cannot be read.
pub fn is_secret_file(path: &Path) -> io::Result<bool> {
    let mut options = File::options();
    // A named pipe may have replaced the file, and would block until it has a writer.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, libc::O_NONBLOCK);
    let file = options.read(true).open(path)?;
    let mut head = Vec::with_capacity(HEAD_BYTES);
    file.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok(is_secret(&head))
}

/// Whether [`encode`] may have returned this text.
fn is_encoded(text: &str) -> bool {
    text.starts_with(PREFIX) && decode(text).is_some()
}

/// Whether the value of a field is a string or an array, and so neither null nor a schema.
fn has_value(json: &str, field: &str) -> bool {
    json.split_once(field)
        .is_some_and(|(_, value)| value.trim_start().starts_with(['"', '[']))
}

fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_recognised_after_an_editor_has_saved_them() {
        let secret = encode(&[7; 32]);
        for text in [
            format!("\u{feff}{}\r\n", *secret),
            format!("\n{}\nthe key of the server\n", *secret),
            format!(r#"{{"token":"{}"}}"#, *secret),
            "{\n  \"mainline_seed\": \"07".to_owned(),
        ] {
            assert!(is_secret(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn hashes_and_texts_about_secrets_are_not_secret() {
        for text in [
            "",
            &"07".repeat(32),
            "KAD-SECRET- begins a key file",
            r#"{"pattern":"KAD-SECRET-[0-9a-f]{64}"}"#,
            r#"{"network":"nautilus","mainline_seed":null}"#,
            r#"{"properties": {"mainline_seed": {"type": "string"}}}"#,
        ] {
            assert!(!is_secret(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn a_secret_has_exactly_64_hexadecimal_digits() {
        assert_eq!(*encode(&[0x0a; 32]), format!("{PREFIX}{}", "0a".repeat(32)));
        assert_eq!(decode(&"Fa".repeat(32)).as_deref(), Some(&[0xfa; 32]));
        for text in [
            "07".repeat(31),
            "07".repeat(33),
            "+7".repeat(32),
            "ü".repeat(32),
        ] {
            assert!(decode(&text).is_none(), "{text}");
        }
    }

    #[test]
    fn a_secret_without_its_prefix_is_read() {
        assert_eq!(decode(&"07".repeat(32)).as_deref(), Some(&[7; 32]));
    }
}
