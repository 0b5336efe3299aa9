//! Text from other people or machines: ids, file references, addresses, deny lists, and the TXT
//! records of mDNS. What is valid is printed in a form that parses to the same value.
#![no_main]

use std::fmt::{Debug, Display};
use std::str::FromStr;

use kad_core::{Key, NodeId, PublicKey};
use kad_node::files::{ErasureCode, Reference};
use kad_node::local_store::DenyList;
use kad_node::unstable::mdns_fuzzing;
use kad_node::{NodeAddress, Peer};

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let id = "1a".repeat(32);
    let seeds = [
        format!("{id}#{id}"),
        format!("{id}@example.org:4000"),
        "[::1]:4000".to_owned(),
        "1.2.3.4:4000,[2a00::1]:4000".to_owned(),
        "20+5".to_owned(),
        format!("# comment\n{id}\nkey {id} # reason\nnode {id}\npublisher {id}\n"),
        format!("ban 192.0.2.0/24\nban ::5\nnode {id}\n"),
        format!("\x43id={id}\x08net=fuzz\x08serves=1\x0aport6=4001"),
        id,
    ];
    seeds.map(String::into_bytes).into()
}

fn check(input: &[u8]) -> bool {
    let check_text = |text| {
        round_trip::<Key>(text)
            | round_trip::<NodeId>(text)
            | round_trip::<PublicKey>(text)
            | round_trip::<Peer>(text)
            | round_trip::<NodeAddress>(text)
            | round_trip::<ErasureCode>(text)
            | check_reference(text)
            | check_deny_list(text)
    };
    mdns_fuzzing::check(input) | str::from_utf8(input).is_ok_and(check_text)
}

fn round_trip<T: FromStr + Display + Debug + PartialEq>(text: &str) -> bool {
    let Ok(value) = text.parse::<T>() else {
        return false;
    };
    assert_eq!(value.to_string().parse().ok(), Some(value));
    true
}

fn check_reference(text: &str) -> bool {
    let Ok(reference) = text.parse::<Reference>() else {
        return false;
    };
    // A secret may have the prefix and the white space of a secret file.
    let text = text.to_ascii_lowercase();
    let revealed = reference.reveal();
    assert_eq!(revealed.split('#').count(), text.split('#').count());
    for (digits, given) in revealed.split('#').zip(text.split('#')) {
        assert!(given.trim_end().ends_with(digits), "{given:?} is {digits}");
    }
    assert_eq!(revealed.parse().ok(), Some(reference));
    true
}

fn check_deny_list(text: &str) -> bool {
    let Ok(list) = text.parse::<DenyList>() else {
        return false;
    };
    let lines = text.trim_start_matches('\u{feff}').lines();
    // Entries that are listed more than once count once.
    assert!(list.len() <= lines.clone().map(entries_in_line).sum());
    for key in lines.filter_map(|line| line.parse().ok()) {
        assert!(list.contains_key(key));
    }
    !list.is_empty()
}

/// How many entries a valid line of a deny list has. A `node` line denies a publisher and bans it.
fn entries_in_line(line: &str) -> usize {
    match line.split_whitespace().next() {
        None => 0,
        Some(word) if word.starts_with('#') => 0,
        Some("node") => 2,
        Some(_) => 1,
    }
}
