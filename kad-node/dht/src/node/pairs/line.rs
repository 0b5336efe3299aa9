//! One pair as a line of JSON Lines.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use kad_core::UnixTime;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::ListedPair;

/// The longest line in bytes, 512 KiB: the largest pair, with each byte escaped as six.
pub(super) const MAX_LINE_BYTES: usize = 512 << 10;

/// The characters of the parser's message that are kept. It may quote most of the line.
const MAX_MESSAGE_CHARS: usize = 120;

/// An unknown field is an error, as a misspelt `expires` would make a pair permanent.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Line {
    pub(super) key: Data,
    pub(super) value: Data,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "expiry")]
    pub(super) expires: Option<UnixTime>,
}

fn expiry<'de, D: Deserializer<'de>>(field: D) -> Result<Option<UnixTime>, D::Error> {
    Option::deserialize(field)
        .map_err(|_| D::Error::custom("`expires` must be a whole number of seconds since 1970"))
}

/// A key or a value.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "Encoded", try_from = "Encoded")]
pub(super) struct Data(pub(super) Bytes);

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = r#"expected a string or {"base64": STRING}"#)]
enum Encoded {
    Text(String),
    Base64 { base64: String },
}

impl From<Data> for Encoded {
    fn from(Data(bytes): Data) -> Self {
        match str::from_utf8(&bytes) {
            Ok(text) => Self::Text(text.to_owned()),
            Err(_) => Self::Base64 {
                base64: BASE64_STANDARD.encode(bytes),
            },
        }
    }
}

impl TryFrom<Encoded> for Data {
    type Error = &'static str;

    fn try_from(encoded: Encoded) -> Result<Self, Self::Error> {
        let bytes = match encoded {
            Encoded::Text(text) => Ok(text.into_bytes()),
            Encoded::Base64 { base64 } => BASE64_STANDARD.decode(base64),
        };
        Ok(Self(
            bytes.map_err(|_| "expected base64 with padding")?.into(),
        ))
    }
}

/// The line of a pair, with its line break.
pub(super) fn encode(listed: &ListedPair) -> Bytes {
    let line = Line {
        key: Data(listed.key.clone()),
        value: Data(listed.pair.value.clone()),
        expires: listed.expires,
    };
    let mut bytes = serde_json::to_vec(&line).expect("a line has only text as keys");
    bytes.push(b'\n');
    bytes.into()
}

/// The pair of a line, or `None` for a blank line. The error is a short sentence.
pub(super) fn decode(bytes: &[u8]) -> Result<Option<Line>, String> {
    let content = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let content = content.trim_ascii();
    if content.starts_with(b"[") {
        return Err("expected an object, not a JSON array".to_owned());
    }
    if bytes.len() > MAX_LINE_BYTES {
        return Err(format!("the line has more than {MAX_LINE_BYTES} bytes"));
    }
    if content.is_empty() {
        return Ok(None);
    }

    let text = str::from_utf8(content).map_err(|_| "the line is not UTF-8")?;
    // The parser sees only this line, so its positions would mislead.
    let object = serde_json::from_str(text).map_err(|_| "the line is not one JSON object")?;
    serde_json::from_value(serde_json::Value::Object(object))
        .map(Some)
        .map_err(|error| error.to_string().chars().take(MAX_MESSAGE_CHARS).collect())
}
