//! Escapes text from peers, and file names, for terminals.

use std::fmt::{self, Write as _};

/// Displays bytes in one line without control characters.
///
/// Printable text stays as it is. Other text has the escapes `\n`, `\r` and `\\`, and `\xNN` for
/// each byte that is not printable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Untrusted<'a>(pub(crate) &'a [u8]);

impl Untrusted<'_> {
    /// Whether the text needs no escapes.
    pub(crate) fn is_printable(self) -> bool {
        std::str::from_utf8(self.0).is_ok_and(|text| text.chars().all(is_printable))
    }

    /// The text with escapes, even if it is printable.
    fn escaped(self) -> String {
        let mut text = String::with_capacity(self.0.len());
        for chunk in self.0.utf8_chunks() {
            for character in chunk.valid().chars() {
                match character {
                    '\n' => text.push_str("\\n"),
                    '\r' => text.push_str("\\r"),
                    '\\' => text.push_str("\\\\"),
                    printable if is_printable(printable) => text.push(printable),
                    other => push_bytes(&mut text, other.encode_utf8(&mut [0; 4]).as_bytes()),
                }
            }
            push_bytes(&mut text, chunk.invalid());
        }
        text
    }
}

impl fmt::Display for Untrusted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match std::str::from_utf8(self.0) {
            Ok(text) if self.is_printable() => f.write_str(text),
            _ => f.write_str(&self.escaped()),
        }
    }
}

/// Excludes control characters, and those that change the direction or the lines of the surrounding
/// text.
fn is_printable(character: char) -> bool {
    let is_layout = matches!(character, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    !character.is_control() && !is_layout
}

fn push_bytes(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing into a string does not fail.
        let _ = write!(text, "\\x{byte:02x}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        for (text, shown) in [
            ("Möller \\ Söhne", "Möller \\ Söhne"),
            ("\u{1b}[2Jdone", "\\x1b[2Jdone"),
            ("a\nb\\", "a\\nb\\\\"),
            ("\u{9b}2J", "\\xc2\\x9b2J"),
            ("txt\u{202e}exe", "txt\\xe2\\x80\\xaeexe"),
        ] {
            let untrusted = Untrusted(text.as_bytes());
            assert_eq!(untrusted.to_string(), shown);
        }
        assert_eq!(Untrusted(b"M\xfcller").to_string(), "M\\xfcller");
    }
}
