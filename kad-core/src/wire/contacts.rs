//! Contacts in messages.
//!
//! ```text
//! contact  id:32  address
//! ```

use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use super::body::{BodyReader, BodyWriter};
use super::{Codec, DecodeError, EncodeAddress, EncodeError, Scope, address};
use crate::id::ID_BYTES;
use crate::protocol::message::MAX_CLOSER;
use crate::{Contact, NodeId};

/// Smallest size of an encoded contact: an id, and an address of one byte.
pub const MIN_CONTACT_BYTES: usize = ID_BYTES + 1;

/// Writes one contact.
///
/// # Errors
/// If its address has no encoding, or the frame is full.
pub fn write_contact<A: EncodeAddress>(
    body: &mut BodyWriter,
    contact: &Contact<A>,
) -> Result<(), EncodeError> {
    body.value(&contact.id.to_bytes())?;
    address::write(body, &contact.address)
}

/// Reads one contact; `None` if its address is out of scope.
///
/// # Errors
/// If the bytes are not a contact.
pub fn read_contact<A: EncodeAddress>(
    body: &mut BodyReader<'_>,
    scope: Scope,
) -> Result<Option<Contact<A>>, DecodeError> {
    let id = NodeId::from_bytes(body.value()?);
    let address = address::read(body, scope)?;
    Ok(address.map(|address| Contact::new(id, address)))
}

pub(super) fn write<A: EncodeAddress>(
    body: &mut BodyWriter,
    contacts: &[Contact<A>],
) -> Result<(), EncodeError> {
    write_up_to(MAX_CLOSER, body, contacts)
}

pub(super) fn write_up_to<A: EncodeAddress>(
    max: usize,
    body: &mut BodyWriter,
    contacts: &[Contact<A>],
) -> Result<(), EncodeError> {
    body.list("contacts", max, contacts, write_contact)
}

/// Reads contacts, and drops and counts those without an address in scope.
pub(super) fn read<A: EncodeAddress>(
    codec: &Codec,
    body: &mut BodyReader<'_>,
) -> Result<Vec<Contact<A>>, DecodeError> {
    read_up_to(MAX_CLOSER, codec, body)
}

pub(super) fn read_up_to<A: EncodeAddress>(
    max: usize,
    codec: &Codec,
    body: &mut BodyReader<'_>,
) -> Result<Vec<Contact<A>>, DecodeError> {
    let count = body.count("contacts", max, MIN_CONTACT_BYTES)?;
    let mut contacts = Vec::with_capacity(count);
    for _ in 0..count {
        contacts.extend(read_contact(body, codec.scope)?);
    }
    if contacts.len() < count {
        codec
            .dropped
            .fetch_add(count - contacts.len(), Ordering::Relaxed);
    }
    Ok(contacts)
}

#[cfg(test)]
mod tests {
    use alloc::string::String;

    use super::*;
    use crate::Address;
    use crate::wire::MAX_ADDRESS_BYTES;

    /// The name of an onion service.
    #[derive(Debug, Clone, PartialEq)]
    struct Onion(String);

    impl Address for Onion {}

    impl EncodeAddress for Onion {
        fn encode(&self, body: &mut BodyWriter) -> Result<(), EncodeError> {
            body.bytes(self.0.as_bytes())
        }

        fn decode(body: &mut BodyReader<'_>, _: Scope) -> Result<Option<Self>, DecodeError> {
            let name = core::str::from_utf8(body.bytes()?).map_err(|_| DecodeError::BadAddress)?;
            Ok(Some(Self(name.into())))
        }
    }

    #[test]
    fn an_address_is_any_bytes_up_to_the_limit() {
        let onion = |length| Contact::new(NodeId::default(), Onion("a".repeat(length)));
        // The length takes three bytes.
        let longest = onion(MAX_ADDRESS_BYTES - 3);
        let mut body = BodyWriter::part();
        write_contact(&mut body, &longest).unwrap();
        let bytes = body.into_part();
        assert_eq!(
            read_contact(&mut BodyReader::new(&bytes), Scope::Global),
            Ok(Some(longest))
        );
        let mut body = BodyWriter::part();
        let longer = onion(MAX_ADDRESS_BYTES - 2);
        assert_eq!(
            write_contact(&mut body, &longer),
            Err(EncodeError::LongAddress)
        );
        let bytes = body.into_part();
        let read = read_contact::<Onion>(&mut BodyReader::new(&bytes), Scope::Global);
        assert_eq!(
            read,
            Err(DecodeError::TooManyElements("bytes of an address"))
        );
    }
}
