//! The address of a provider, as a prefix of the payload of its provider record.
//!
//! ```text
//!   "kad-addr"  address  payload of the application…
//! ```
//!
//! The signature of the provider record covers the address, so no other node can change it. Without
//! this prefix, the whole payload belongs to the application: the record comes from another
//! implementation, or from a node that does not know its address.

use bytes::Bytes;

use super::body::{BodyReader, BodyWriter};
use super::{EncodeAddress, EncodeError, Scope};

/// Marks a payload with an address. It is long enough not to occur by chance.
const MARKER: &[u8; 8] = b"kad-addr";

/// An empty list of sockets.
const NO_SOCKETS: u8 = 0;

/// Payload of a provider record with the address of the provider.
///
/// # Errors
/// [`EncodeError::TooManyElements`].
pub fn with_address<A: EncodeAddress>(address: &A, payload: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let mut part = BodyWriter::part();
    address.encode(&mut part)?;
    Ok([MARKER, &part.into_part()[..], payload].concat())
}

/// Payload of a provider record without an address. A payload that starts with the marker gets an
/// empty address in front.
#[must_use]
pub fn without_address(payload: &[u8]) -> Vec<u8> {
    if payload.starts_with(MARKER) {
        [MARKER, &[NO_SOCKETS][..], payload].concat()
    } else {
        payload.to_vec()
    }
}

/// Splits the payload of a provider record into the address, limited to sockets in scope, and the
/// payload of the application.
#[must_use]
pub fn split_address<A: EncodeAddress>(signed: &Bytes, scope: Scope) -> (Option<A>, Bytes) {
    let Some(rest) = signed.strip_prefix(MARKER) else {
        return (None, signed.clone());
    };
    let mut body = BodyReader::new(rest).with_locators();
    match A::decode(&mut body, scope) {
        Ok(address) => (address, signed.slice_ref(body.rest())),
        Err(_) => (None, signed.clone()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;

    fn back(signed: Vec<u8>, scope: Scope) -> (Option<SocketAddr>, Bytes) {
        split_address(&Bytes::from(signed), scope)
    }

    #[test]
    fn the_encoding_matches_the_specification() {
        let address: SocketAddr = "192.0.2.7:4000".parse().unwrap();
        let signed = with_address(&address, b"here").unwrap();
        assert_eq!(signed, b"kad-addr\x01\x00\xc0\x00\x02\x07\xfb\xa0\x0fhere");
        assert_eq!(
            back(signed, Scope::Any),
            (Some(address), Bytes::from_static(b"here"))
        );
    }

    #[test]
    fn a_payload_without_an_address_belongs_to_the_application() {
        for payload in [
            &b""[..],
            b"https://example.org/it",
            b"kad-add",
            b"kad-addr",
            b"kad-addr\x05",
            b"kad-addr\x01\x00\x01",
            b"kad-addr\x01\x02\x09\x01\x01\x01\x01",
        ] {
            assert_eq!(
                back(payload.to_vec(), Scope::Any),
                (None, Bytes::copy_from_slice(payload))
            );
        }
    }

    #[test]
    fn an_address_outside_of_the_scope_is_dropped_and_the_payload_stays() {
        let address: SocketAddr = "127.0.0.1:4000".parse().unwrap();
        let signed = with_address(&address, b"here").unwrap();
        assert_eq!(
            back(signed, Scope::Global),
            (None, Bytes::from_static(b"here"))
        );
    }

    proptest! {
        #[test]
        fn addresses_and_payloads_round_trip(
            address in proptest::option::of(any::<SocketAddr>()),
            with_marker: bool,
            payload in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let payload = if with_marker { [&MARKER[..], &payload].concat() } else { payload };
            let canonical = address.map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));
            let signed = match &address {
                Some(address) => with_address(address, &payload).unwrap(),
                None => without_address(&payload),
            };
            prop_assert_eq!(back(signed, Scope::Any), (canonical, Bytes::from(payload)));
        }

        #[test]
        fn a_decoded_payload_is_the_end_of_the_input(signed in prop::collection::vec(any::<u8>(), 0..40), with_marker: bool) {
            let signed = if with_marker { [&MARKER[..], &signed].concat() } else { signed };
            let (_, payload) = back(signed.clone(), Scope::Any);
            prop_assert!(signed.ends_with(&payload));
        }
    }
}
