//! What the CLI `kad-node` reads from others: addresses and targets of services, invitations,
//! and locations of files. No text of a peer reaches the terminal with control characters.
#![no_main]

/// These parsers are private to the CLI, so the target includes their files.
#[allow(dead_code, reason = "the CLI uses the rest")]
#[path = "../../../../kad-node/src/cli"]
mod cli {
    pub(crate) mod location;
    pub(crate) mod untrusted;
}

use std::fmt::{Debug, Display};
use std::str::FromStr;

// The included files import `crate::files`.
use kad_node::files;
use kad_node::services::{Allowed, Invitation, ServiceAddress, Target};

use self::cli::location::Location;
use self::cli::untrusted::Untrusted;

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let id = "1a".repeat(32);
    let invitation = format!("{id}#{}", "2b".repeat(32));
    let seeds = [
        "22",
        "example.org:80",
        "[::1]:22",
        "/run/web.sock",
        "web@home,server",
        &id,
        &invitation,
        &format!("docs@{invitation}/a/./b/"),
    ];
    seeds.map(Vec::from).into()
}

fn check(input: &[u8]) -> bool {
    assert_printable(&Untrusted(input).to_string());
    check_location(input)
        | check_text::<Allowed>(input)
        | check_text::<Invitation>(input)
        | check_text::<ServiceAddress>(input)
        | check_text::<Target>(input)
}

fn check_location(text: &[u8]) -> bool {
    let Ok(Location { target, path, .. }) = Location::parse(text) else {
        return false;
    };
    // The target becomes a segment of a URL as it is.
    let segment = target.to_string();
    assert!(
        segment
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte))
    );
    assert_eq!(segment.parse(), Ok(target));
    assert!(!path.starts_with(b"/") && !path.ends_with(b"/"));
    true
}

/// The store and the API keep these values as text, so each must be read as it was printed.
fn check_text<T: FromStr + Display + Debug + PartialEq>(bytes: &[u8]) -> bool {
    let Some(value) = str::from_utf8(bytes)
        .ok()
        .and_then(|text| text.parse::<T>().ok())
    else {
        return false;
    };
    assert_printable(&value.to_string());
    assert_eq!(value.to_string().parse().ok(), Some(value));
    true
}

fn assert_printable(text: &str) {
    assert!(!text.contains(char::is_control), "{text:?}");
}
