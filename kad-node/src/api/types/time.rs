//! Times and durations as text.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use kad_core::UnixTime;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The last second of the year 9999, where RFC 3339 ends.
const LAST_SECOND: u64 = 253_402_300_799;

/// The units of a TTL, in seconds.
const UNITS: [(char, u64); 5] = [
    ('s', 1),
    ('m', 60),
    ('h', 3600),
    ('d', 86_400),
    ('y', 31_557_600),
];

/// A time in UTC as in RFC 3339, in whole seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(value_type = String, format = DateTime))]
#[serde(into = "String", try_from = "String")]
pub struct Timestamp(pub UnixTime);

/// A TTL: a number of seconds, or a number with one of the units `s`, `m`, `h`, `d` and `y` (365.25 days).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(value_type = String, pattern = "^[1-9][0-9]{0,8}[smhdy]?$"))]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Ttl(pub Duration);

impl Timestamp {
    /// The time of an expiry; `None` for a permanent pair.
    pub(crate) fn unless_never(time: UnixTime) -> Option<Self> {
        (time != UnixTime::NEVER).then_some(Self(time))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since_epoch = Duration::from_secs(self.0.as_secs().min(LAST_SECOND));
        humantime::format_rfc3339_seconds(UNIX_EPOCH + since_epoch).fmt(f)
    }
}

impl From<Timestamp> for String {
    fn from(time: Timestamp) -> Self {
        time.to_string()
    }
}

impl TryFrom<String> for Timestamp {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let time =
            OffsetDateTime::parse(&text, &Rfc3339).map_err(|_| "expected a time as in RFC 3339")?;
        Ok(Self(UnixTime::from_secs(
            time.unix_timestamp().max(0).unsigned_abs(),
        )))
    }
}

impl From<Ttl> for String {
    fn from(ttl: Ttl) -> Self {
        ttl.0.as_secs().to_string()
    }
}

impl TryFrom<String> for Ttl {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let (digits, unit) = UNITS
            .into_iter()
            .find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, unit)))
            .unwrap_or((&text, 1));
        match digits.parse::<u64>() {
            Ok(number) if digits.len() <= 9 && !digits.starts_with(['0', '+']) => {
                Ok(Self(Duration::from_secs(number * unit)))
            }
            _ => Err("expected a duration such as 90s, 10m, 24h, 7d or 1y"),
        }
    }
}
