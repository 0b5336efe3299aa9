//! Formats times, contacts and stored records, as JSON and as text.

use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{Table, presets};
use kad_core::{Contact, UnixTime};
use kad_net::WireAddress as _;
use kad_net::quic::QuicAddress;
use kad_node::Stored;
use serde_json::{Value, json};

/// A date in UTC as in RFC 3339, or seconds after the year 9999, which humantime cannot format.
pub(crate) fn date(time: UnixTime) -> String {
    /// The last second of the year 9999.
    const LAST: u64 = 253_402_300_799;
    match time.as_secs() {
        secs @ ..=LAST => {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(secs)).to_string()
        }
        secs => format!("{secs} seconds after 1970"),
    }
}

/// A date in UTC, and the time until then.
pub(crate) fn until(time: UnixTime) -> String {
    let left = Duration::from_secs(time.secs_since(UnixTime::system()));
    let date = date(time).replace('T', " ").replace('Z', " UTC");
    format!("{date} (in {})", humantime::format_duration(left))
}

/// Milliseconds, rounded to microseconds.
pub(crate) fn millis(time: Duration) -> f64 {
    round(time.as_secs_f64() * 1e3)
}

/// A number rounded to three decimals.
pub(crate) fn round(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

/// A count with a noun whose plural ends in s: "1 file", "2 files".
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A table without borders.
pub(crate) fn table(head: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if !head.is_empty() {
        table.set_header(head);
    }
    table
}

/// Adds the fields `expires` and `expires_unix`.
pub(crate) fn with_expiry(mut fields: Value, expires: UnixTime) -> Value {
    fields["expires"] = date(expires).into();
    fields["expires_unix"] = expires.as_secs().into();
    fields
}

pub(crate) fn contact_json(contact: &Contact<QuicAddress>) -> Value {
    json!({ "id": contact.id.to_string(), "addresses": addresses(&contact.address) })
}

/// Contacts with the length in bits of the prefix that they share with a key, as JSON objects and as a table.
pub(crate) fn contact_list(
    contacts: impl IntoIterator<Item = (u32, Contact<QuicAddress>)>,
) -> (Vec<Value>, String) {
    let mut table = table(&["common prefix, bits", "node id", "addresses"]);
    let mut objects = Vec::new();
    for (bits, contact) in contacts {
        let (id, address) = (contact.id.to_string(), &contact.address);
        objects.push(json!({ "id": id, "addresses": addresses(address), "prefix_bits": bits }));
        table.add_row([bits.to_string(), id, address.to_string()]);
    }
    (objects, table.trim_fmt())
}

pub(crate) fn addresses(address: &QuicAddress) -> Vec<String> {
    address.sockets().iter().map(ToString::to_string).collect()
}

pub(crate) fn stored_json(stored: &Stored<QuicAddress>) -> Value {
    let fields = json!({
        "key": stored.key.to_string(),
        "stored_at": stored.holders.iter().map(contact_json).collect::<Vec<_>>(),
        "refused": stored.refused,
    });
    with_expiry(fields, stored.expires)
}

pub(crate) fn stored_text(stored: &Stored<QuicAddress>) -> String {
    replicas(stored.expires, &stored.replicas().to_string(), &stored.holders)
}

/// When a record expires, how many replicas it has, and where.
pub(crate) fn replicas(expires: UnixTime, copies: &str, holders: &[Contact<QuicAddress>]) -> String {
    let line = |holder: &Contact<QuicAddress>| format!("\n         {} at {}", holder.id, holder.address);
    let holders: String = holders.iter().map(line).collect();
    format!("expires  {}\ncopies   {copies}{holders}", until(expires))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_in_utc_and_never_panic() {
        assert_eq!(date(UnixTime::from_secs(1_000_000_000)), "2001-09-09T01:46:40Z");
        assert!(date(UnixTime::from_secs(u64::MAX)).contains("seconds"));
    }
}
