//! Reads and writes settings in the notation of their flags.

use std::fmt::Display;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de};

use crate::Peer;
use crate::cli::parse::{
    parse_bytes, parse_duration, parse_external_address, parse_max_storage, parse_parity,
    parse_rate,
};
use crate::files::Parity;

pub(crate) fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    parse_duration(&String::deserialize(deserializer)?).map_err(de::Error::custom)
}

pub(crate) fn optional_duration<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    duration(deserializer).map(Some)
}

/// The error of the parser would repeat a misplaced URL, which may contain a password.
pub(crate) fn store<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    bool::deserialize(deserializer).map_err(|_| {
        de::Error::custom("store must be true or false; the key for --store is store_url")
    })
}

pub(crate) fn external_address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Peer>, D::Error> {
    let address = parse_external_address(&String::deserialize(deserializer)?);
    address
        .map(Some)
        .map_err(|error| de::Error::custom(format!("external_address: {error}")))
}

/// A text with a unit, or a number of bytes.
pub(crate) fn max_storage<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    size(deserializer, "max_storage", parse_max_storage)
}

pub(crate) fn gateway_write<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    size(deserializer, "gateway_write", parse_bytes)
}

/// A size, as a number of bytes or as a text with a unit.
fn size<'de, D: Deserializer<'de>>(
    deserializer: D,
    key: &str,
    parse: fn(&str) -> Result<u64, String>,
) -> Result<Option<u64>, D::Error> {
    let text = match toml::Value::deserialize(deserializer)? {
        toml::Value::String(text) => text,
        toml::Value::Integer(bytes) => bytes.to_string(),
        _ => String::new(),
    };
    parse(&text)
        .map(Some)
        .map_err(|error| de::Error::custom(format!("{key}: {error}")))
}

pub(crate) fn parity<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Parity>, D::Error> {
    parse_parity(&String::deserialize(deserializer)?)
        .map(Some)
        .map_err(de::Error::custom)
}

pub(crate) fn rate<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<NonZeroU64>, D::Error> {
    let rate = parse_rate(&String::deserialize(deserializer)?);
    rate.map(Some).map_err(de::Error::custom)
}

pub(crate) fn parsed_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err = String>,
{
    let texts = Vec::<String>::deserialize(deserializer)?;
    let items = texts.iter().map(|text| text.parse());
    items.collect::<Result<_, _>>().map_err(de::Error::custom)
}

pub(crate) fn duration_text<S: Serializer>(
    duration: &Duration,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_duration(*duration))
}

pub(crate) fn optional_duration_text<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    optional_text(&duration.map(humantime::format_duration), serializer)
}

pub(crate) fn size_text<S: Serializer>(
    bytes: &Option<u64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    bytes.map(exact_size).serialize(serializer)
}

pub(crate) fn rate_text<S: Serializer>(
    rate: &Option<NonZeroU64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let text = rate.map(|bytes| format!("{}/s", exact_size(bytes.get())));
    text.serialize(serializer)
}

/// A size in the largest decimal unit that needs no rounding, such as `50MB`.
fn exact_size(bytes: u64) -> String {
    for (unit, exponent) in [("TB", 12), ("GB", 9), ("MB", 6), ("kB", 3)] {
        let factor = 10_u64.pow(exponent);
        if bytes.is_multiple_of(factor) {
            return format!("{}{unit}", bytes / factor);
        }
    }
    format!("{bytes}B")
}

pub(crate) fn optional_text<S: Serializer>(
    value: &Option<impl Display>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value
        .as_ref()
        .map(ToString::to_string)
        .serialize(serializer)
}

pub(crate) fn texts<S: Serializer>(
    values: &[impl Display],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(values.iter().map(ToString::to_string))
}
