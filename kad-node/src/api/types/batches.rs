//! Many key-value pairs in one request.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

use super::{Problem, Record, Written};

/// The most pairs that one request writes.
pub(crate) const MAX_BATCH_PAIRS: usize = 4096;

/// The most keys that one request reads. Their values have at most 16 MiB.
pub(crate) const MAX_BATCH_KEYS: usize = 256;

/// A key or a value in a request: a text, which stands for its UTF-8, or any bytes in base64.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
#[serde(expecting = r#"expected a string or {"base64": STRING}"#)]
pub(crate) enum TextOrBase64 {
    Text(String),
    Base64 {
        /// The bytes in base64 with padding (RFC 4648).
        #[cfg_attr(
            test,
            schema(
                pattern = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$"
            )
        )]
        base64: String,
    },
}

/// The decoded bytes of a key or a value in a request.
#[derive(Debug, Deserialize)]
#[serde(try_from = "TextOrBase64")]
pub(crate) struct Decoded(Vec<u8>);

impl TryFrom<TextOrBase64> for Decoded {
    type Error = &'static str;

    fn try_from(encoded: TextOrBase64) -> Result<Self, Self::Error> {
        match encoded {
            TextOrBase64::Text(text) => Ok(Self(text.into_bytes())),
            TextOrBase64::Base64 { base64 } => BASE64_STANDARD
                .decode(base64)
                .map(Self)
                .map_err(|_| "expected base64 with padding"),
        }
    }
}

impl AsRef<[u8]> for Decoded {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The outcome of one pair of a batch write.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum PutOutcome {
    /// The pair has its replicas.
    Written(Written),
    /// The error that a single write would have returned.
    Problem(Problem),
}

/// The outcome of one key of a batch read.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum GetOutcome {
    /// The value of the key.
    Record(Record),
    /// The error that a single read would have returned; `not_found` if the key has no value.
    Problem(Problem),
}
