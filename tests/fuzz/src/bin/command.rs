//! What the command `kad-node` reads from peers: forwarding requests, their responses (which are also the outcomes of a
//! confirmed pipe), invitations, and locations of files.
//! No text of a peer reaches the terminal with control characters.
#![no_main]

/// These parsers are part of the program, not of the library, so the target includes their files.
#[allow(dead_code, reason = "the program uses the rest")]
#[path = "../../../../kad-node/src/bin/kad-node"]
mod cli {
    pub(crate) mod invitation;
    pub(crate) mod location;
    pub(crate) mod parse;
    pub(crate) mod untrusted;

    pub(crate) mod forward {
        pub(crate) mod request;
        pub(crate) mod spec;

        pub(crate) async fn read_request(mut bytes: &[u8]) -> std::io::Result<Result<spec::Target, String>> {
            request::read(&mut bytes).await
        }
    }

    /// Replaces the module that reads key files, on which invitations depend.
    pub(crate) mod key {
        pub(crate) fn client_key(
            _: Option<&std::path::Path>,
        ) -> Result<kad_core::Keypair, super::failure::Failure> {
            Ok(kad_core::Keypair::from_secret(&[0; 32]))
        }
    }

    /// Replaces the module that prints errors.
    pub(crate) mod failure {
        pub(crate) struct Failure(pub(crate) String);

        impl Failure {
            pub(crate) fn usage(message: impl Into<String>) -> Self {
                Self(message.into())
            }
        }
    }
}

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use kad_core::Key;

use self::cli::failure::Failure;
use self::cli::forward::{read_request, request};
use self::cli::invitation::peer_and_key;
use self::cli::location::Location;
use self::cli::untrusted::Untrusted;
// The included files import these modules from the root.
use self::cli::{failure, key, parse, untrusted};

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let id = "1a".repeat(32);
    let invitation = format!("{id}#{}", "2b".repeat(32));
    let seeds = [
        "\x0222",
        "\x0eexample.org:80",
        "\x08[::1]:22",
        "\x00",
        "\x01\x07refused",
        &id,
        &invitation,
        &format!("docs@{invitation}/a/./b/"),
    ];
    seeds.map(Vec::from).into()
}

fn check(input: &[u8]) -> bool {
    assert_printable(&Untrusted(input).to_string());
    check_location(input)
        | check_request(input)
        | check_response(input)
        | str::from_utf8(input).is_ok_and(check_invitation)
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

fn check_request(bytes: &[u8]) -> bool {
    let Ok(request) = ready(read_request(bytes)) else {
        return false;
    };
    match &request {
        Ok(target) => {
            assert_printable(&target.to_string());
            assert_eq!(target.to_string().parse(), request);
        }
        // The reason is logged, and sent back to the peer.
        Err(reason) => {
            assert_printable(reason);
            let mut response = Vec::new();
            ready(request::respond(&mut response, Err(reason))).unwrap();
            let received = ready(request::read_response(&mut &response[..])).unwrap();
            assert!(reason.starts_with(&received.unwrap_err()));
        }
    }
    request.is_ok()
}

fn check_response(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    let Ok(response) = ready(request::read_response(&mut rest)) else {
        return false;
    };
    // The bytes after the response belong to the application.
    let consumed = &bytes[..bytes.len() - rest.len()];
    match response {
        Ok(()) => assert_eq!(consumed, [0]),
        Err(reason) => {
            assert_printable(&reason);
            assert_eq!(consumed.len(), 2 + usize::from(bytes[1]));
        }
    }
    true
}

fn check_invitation(text: &str) -> bool {
    match peer_and_key(text, None) {
        Ok((peer, keypair)) => {
            let printed = match text.contains('#') {
                true => format!("{peer}#{}", Key::from_bytes(keypair.secret())),
                false => peer.to_string(),
            };
            assert_eq!(printed, text.to_ascii_lowercase());
            true
        }
        Err(Failure(message)) => {
            let secret = text
                .split_once('#')
                .map(|(_, secret)| secret)
                .filter(|secret| secret.parse::<Key>().is_ok());
            assert!(
                !secret.is_some_and(|secret| message.contains(secret)),
                "the error reveals the secret"
            );
            false
        }
    }
}

fn assert_printable(text: &str) {
    assert!(!text.contains(char::is_control), "{text:?}");
}

/// The result of a future that reads from or writes to memory.
fn ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("memory is always ready"),
    }
}
