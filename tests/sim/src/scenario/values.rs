//! Scenario values that are validated during parsing, so that errors carry a line number.

use std::str::FromStr;

use kad_core::{Duration, Key};
use serde::Deserialize;

use crate::AccessLinks;

/// A share of a whole.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(try_from = "f64")]
pub(super) struct Share(pub(super) f64);

impl TryFrom<f64> for Share {
    type Error = &'static str;

    fn try_from(share: f64) -> Result<Self, Self::Error> {
        if (0.0..=0.9).contains(&share) {
            Ok(Self(share))
        } else {
            Err("a share is a number from 0 to 0.9")
        }
    }
}

/// How often something happens per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(try_from = "f64")]
pub(super) struct Rate(pub(super) f64);

impl TryFrom<f64> for Rate {
    type Error = &'static str;

    fn try_from(rate: f64) -> Result<Self, Self::Error> {
        if (0.0..=1000.0).contains(&rate) {
            Ok(Self(rate))
        } else {
            Err("a rate is a number from 0 to 1000, for each node and second")
        }
    }
}

/// A factor or a shape.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(try_from = "f64")]
pub(super) struct Positive(pub(super) f64);

impl TryFrom<f64> for Positive {
    type Error = &'static str;

    fn try_from(number: f64) -> Result<Self, Self::Error> {
        if (0.01..=100.0).contains(&number) {
            Ok(Self(number))
        } else {
            Err("this is a number from 0.01 to 100")
        }
    }
}

/// A whole number between two bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "i64")]
pub(super) struct Between<const MIN: i64, const MAX: i64>(i64);

impl<const MIN: i64, const MAX: i64> TryFrom<i64> for Between<MIN, MAX> {
    type Error = String;

    fn try_from(number: i64) -> Result<Self, Self::Error> {
        if (MIN..=MAX).contains(&number) {
            Ok(Self(number))
        } else {
            Err(format!("this is a whole number from {MIN} to {MAX}"))
        }
    }
}

impl<const MIN: i64, const MAX: i64> Between<MIN, MAX> {
    /// The bounds of every use are within those of `usize`.
    pub(super) const fn get(self) -> usize {
        self.0 as usize
    }
}

/// A count of at most a million, which is enough for every field.
pub(super) type Count = Between<1, 1_000_000>;

/// A human-readable duration of at most 100 days; longer runs would not finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct HumanDuration(pub(super) Duration);

impl TryFrom<String> for HumanDuration {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        /// The longest.
        const MAX_DURATION: Duration = Duration::from_secs(100 * 86_400);
        if text == "0" {
            return Ok(Self(Duration::ZERO));
        }
        let duration = humantime::parse_duration(&text).map_err(|error| {
            format!("{error}; a time is written like \"20ms\", \"90s\", \"10m\" or \"1h 30m\"")
        })?;
        if duration <= MAX_DURATION {
            Ok(Self(duration))
        } else {
            Err("a time is 100 days at most".to_owned())
        }
    }
}

/// Which access links nodes have.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct AccessLinksName(pub(super) AccessLinks);

impl TryFrom<String> for AccessLinksName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let unknown = |error| format!("{error}, or \"mixed\"");
        name.parse().map(Self).map_err(unknown)
    }
}

/// The key that Sybils attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum SybilTarget {
    Key(Key),
    FirstValue,
}

impl TryFrom<String> for SybilTarget {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "first-value" => Ok(Self::FirstValue),
            digits => match Key::from_str(digits) {
                Ok(key) => Ok(Self::Key(key)),
                Err(_) => Err("this is \"first-value\" or a key of 64 hexadecimal digits"),
            },
        }
    }
}
