//! Value parsers for arguments.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use kad_core::{Key, UnixTime};

use crate::api::types::Timestamp;
use crate::files::Parity;
use crate::files::pins::MAX_KEEP;
use crate::net::Scope;
use crate::{MAX_HORIZON, Peer};

pub(crate) fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| {
        let port = text.trim_start_matches(':').parse().unwrap_or(4000_u16);
        format!(
            "give an address and a port, such as 0.0.0.0:{port} for all IPv4 addresses of this \
                 machine, or 127.0.0.1:{port} for this machine alone"
        )
    })
}

/// A duration of at least one second, the resolution of TTLs.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text)
        .map_err(|_| "expected a duration such as 90s, 10m, 24h or 7d")?;
    if duration < Duration::from_secs(1) {
        return Err("the shortest duration is 1s".to_owned());
    }
    Ok(duration)
}

/// The time for which a signed record is valid.
pub(crate) fn parse_horizon(text: &str) -> Result<Duration, String> {
    let horizon = humantime::parse_duration(text).ok();
    let valid = horizon.filter(|horizon| (Duration::from_secs(1)..=MAX_HORIZON).contains(horizon));
    valid.ok_or_else(|| "give a duration of 1s to 10y, such as 90d or 1y".to_owned())
}

/// A time in UTC, a date for its beginning, or a duration for that long ago.
pub(crate) fn parse_time(text: &str) -> Result<Timestamp, String> {
    if let Ok(duration) = humantime::parse_duration(text) {
        return Ok(Timestamp(UnixTime::system() - duration));
    }
    let text = text.trim_end_matches(" UTC");
    let completions = ["", ":00", " 00:00:00"].map(|rest| format!("{text}{rest}"));
    let time = completions
        .iter()
        .find_map(|text| humantime::parse_rfc3339_weak(text).ok());
    let since_epoch = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let since_epoch = since_epoch
        .ok_or("give a time in UTC such as '2026-12-24 18:00:00', or a duration such as 36h")?;
    Ok(Timestamp(UnixTime::from_secs(since_epoch.as_secs())))
}

/// A size with a decimal or binary unit, or a number of bytes.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
    let size = text.parse::<ByteSize>().map(|size| size.as_u64());
    size.map_err(|_| "give a size such as 500GB, 1.5TB or 64MiB, or a number of bytes".to_owned())
}

/// The space of a store.
pub(crate) fn parse_max_storage(text: &str) -> Result<u64, String> {
    match parse_bytes(text)? {
        0 => Err(
            "the size must be above 0; a node with --no-store stores nothing for other nodes"
                .to_owned(),
        ),
        bytes => Ok(bytes),
    }
}

/// The lowest rate limit, in bytes per second. Below it, a chunk takes longer than peers wait for
/// it.
const MIN_RATE: u64 = 100_000;

/// A rate in bytes per second, from a text such as `2MB/s`, `500kB` or `10Mbit/s`.
pub(crate) fn parse_rate(text: &str) -> Result<NonZeroU64, String> {
    let amount = text.strip_suffix("/s").unwrap_or(text);
    let bytes = match amount.strip_suffix("bit") {
        Some(bits) => parse_bytes(&format!("{bits}B")).map(|bits| bits / 8),
        None => parse_bytes(amount),
    };
    let rate = bytes
        .ok()
        .filter(|bytes| *bytes >= MIN_RATE)
        .and_then(NonZeroU64::new);
    rate.ok_or_else(|| "give a rate of at least 100kB/s, such as 2MB/s or 10Mbit/s".to_owned())
}

/// An erasure code, or `none`.
pub(crate) fn parse_parity(text: &str) -> Result<Parity, String> {
    text.parse().map_err(|error| format!("{error}; or none"))
}

/// An address that peers can dial, or a host name with a port.
pub(crate) fn parse_external_address(text: &str) -> Result<Peer, String> {
    let is_name = |peer: &Peer| {
        peer.id.is_none() && peer.host.contains(char::is_alphabetic) && !peer.host.contains(':')
    };
    let peer = match text.parse() {
        Ok(address) if Scope::Any.admits(address) => {
            Some(SocketAddr::new(address.ip().to_canonical(), address.port()).into())
        }
        Ok(_) => None,
        Err(_) => text.parse().ok().filter(is_name),
    };
    peer.ok_or_else(|| {
        "give the IP address or host name and the UDP port at which peers reach this node, such as \
         192.0.2.7:14000"
            .to_owned()
    })
}

/// A number of at least 1.
pub(crate) fn parse_count(text: &str) -> Result<usize, String> {
    let number = text.parse().ok().filter(|number| *number > 0);
    number.ok_or_else(|| "it must be a number from 1".to_owned())
}

/// A text of at most `max_bytes` bytes.
pub(crate) fn parse_short(text: &str, max_bytes: usize) -> Result<String, String> {
    if text.len() > max_bytes {
        Err(format!(
            "it has {} bytes, and the limit is {max_bytes}",
            text.len()
        ))
    } else {
        Ok(text.to_owned())
    }
}

/// The key of a record or file. The secret of an encrypted file, after a #, is ignored.
pub(crate) fn parse_key(text: &str) -> Result<Key, String> {
    without_secret(text)
        .parse()
        .map_err(|e| format!("{e}, as 'kad-node file put' prints"))
}

/// A key, or any other text as a topic.
pub(crate) fn parse_topic(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("it cannot be empty"),
        _ => Ok(without_secret(text).to_owned()),
    }
}

/// The key of `KEY#SECRET`. Any other text stays as it is.
pub(crate) fn without_secret(text: &str) -> &str {
    match text.split_once('#') {
        Some((key, _)) if key.parse::<Key>().is_ok() => key,
        _ => text,
    }
}

/// The number of versions that a name keeps.
pub(crate) fn parse_keep(text: &str) -> Result<u16, String> {
    let number = text
        .parse()
        .ok()
        .filter(|number| (1..=MAX_KEEP).contains(number));
    number.ok_or_else(|| format!("it must be a number from 1 to {MAX_KEEP}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_number_and_a_unit() {
        for (text, secs) in [("90s", 90), ("10m", 600), ("24h", 86_400), ("7d", 604_800)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(secs)));
        }
        for text in ["", "24", "0s", "10ms", "-1h", "soon"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_horizon_has_at_most_ten_years() {
        assert_eq!(parse_horizon("10y"), Ok(MAX_HORIZON));
        assert_eq!(parse_horizon("3652d"), parse_duration("3652 days"));
        for text in ["0y", "11y", "3653d", "10y 1s", "1"] {
            assert!(parse_horizon(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_have_a_unit_or_are_bytes() {
        for (text, bytes) in [
            ("500GB", 500_000_000_000),
            ("1.5 tb", 1_500_000_000_000),
            ("64MiB", 64 << 20),
            ("7", 7),
        ] {
            assert_eq!(parse_max_storage(text), Ok(bytes));
        }
        for text in ["", "0", "0GB", "-1GB", "GB", "5 apples"] {
            assert!(parse_max_storage(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parsing_a_key_ignores_the_secret_after_it() {
        let key = "ab".repeat(32);
        assert_eq!(
            parse_key(&format!("{key}#{}", "5e".repeat(32))),
            parse_key(&key)
        );
        assert!(parse_key(&key).is_ok() && parse_key(&format!("#{key}")).is_err());
    }
}
