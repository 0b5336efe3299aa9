//! One pair as a line of JSON Lines.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use kad_core::UnixTime;
use serde::{Deserialize, Serialize};

use super::ListedPair;

/// An unknown field is an error, as a misspelt `expires` would make a pair permanent.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"an object with "key" and "value""#)]
pub(super) struct Line {
    pub(super) key: Data,
    pub(super) value: Data,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expires: Option<UnixTime>,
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
