//! Contacts and stored records, as JSON and as text.

use kad_core::{Contact, UnixTime};
use kad_net::WireAddress as _;
use kad_net::quic::QuicAddress;
use kad_node::Stored;
use serde_json::{Value, json};

use super::parse::until;
use super::reply::{table, with_expiry};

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
        "copies": stored.copies(),
        "stored_at": stored.holders.iter().map(contact_json).collect::<Vec<_>>(),
        "refused": stored.refused,
    });
    with_expiry(fields, stored.expires)
}

pub(crate) fn stored_text(stored: &Stored<QuicAddress>) -> String {
    replicas(stored.expires, &stored.copies().to_string(), &stored.holders)
}

/// When a record expires, how many replicas it has, and where.
pub(crate) fn replicas(expires: UnixTime, copies: &str, holders: &[Contact<QuicAddress>]) -> String {
    let line = |holder: &Contact<QuicAddress>| format!("\n         {} at {}", holder.id, holder.address);
    let holders: String = holders.iter().map(line).collect();
    format!("expires  {}\ncopies   {copies}{holders}", until(expires))
}
