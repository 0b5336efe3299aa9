//! Addresses in messages. A transport defines the encoding of its own; IP sockets have the one of
//! the public network:
//!
//! ```text
//! sockets  count  (0 ipv4:4 port | 1 ipv6:16 port | 2 length locator… | kind length bytes…) …
//! ```
//!
//! Kinds from 3 on are for later releases. They have a length, so that this release can skip them.

use core::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::body::{BodyReader, BodyWriter};
use super::{DecodeError, EncodeError};
use crate::Address;

/// Most bytes of one encoded address.
pub const MAX_ADDRESS_BYTES: usize = 256;

/// Most bytes of a locator: what three IPv6 sockets leave of an address.
pub const MAX_LOCATOR_BYTES: usize = 192;

/// Most sockets of one address: two of each IP family.
pub const MAX_SOCKETS: usize = 4;

/// Smallest size of an encoded socket: an unknown kind without bytes.
pub const MIN_SOCKET_BYTES: usize = 2;

const IPV4: u32 = 0;
const IPV6: u32 = 1;
const LOCATOR: u32 = 2;

/// First port above the system ports (RFC 6335), which [`Scope::Global`] excludes.
pub const FIRST_USER_PORT: u16 = 1024;

/// An address that messages can carry.
///
/// All nodes of a network use the same encoding, of 1 to [`MAX_ADDRESS_BYTES`] bytes. A transport
/// whose addresses are names writes and reads them with [`BodyWriter::bytes`] and
/// [`BodyReader::bytes`].
///
/// ```
/// use kad_core::wire::body::{BodyReader, BodyWriter};
///
/// let mut body = BodyWriter::part();
/// body.bytes(b"radio-7")?; // in `encode`
/// assert_eq!(BodyReader::new(&body.into_part()).bytes()?, b"radio-7"); // in `decode`
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait EncodeAddress: Address {
    /// Appends the encoded address.
    ///
    /// # Errors
    /// If the address has no encoding, or the frame is full.
    fn encode(&self, body: &mut BodyWriter) -> Result<(), EncodeError>;

    /// Reads what [`encode`](Self::encode) wrote; `None` if this node must not use the address.
    ///
    /// # Errors
    /// If the bytes are not an address. The whole frame is refused then.
    fn decode(body: &mut BodyReader<'_>, scope: Scope) -> Result<Option<Self>, DecodeError>;
}

/// A single IP socket, sufficient for many transports. Of several, it takes the first in scope.
impl EncodeAddress for SocketAddr {
    fn encode(&self, body: &mut BodyWriter) -> Result<(), EncodeError> {
        write_sockets(body, &[*self])
    }

    fn decode(body: &mut BodyReader<'_>, scope: Scope) -> Result<Option<Self>, DecodeError> {
        Ok(read_sockets(body, scope)?.next())
    }
}

/// A number, as simulators and radio modules use it.
impl EncodeAddress for u32 {
    fn encode(&self, body: &mut BodyWriter) -> Result<(), EncodeError> {
        body.value(self)
    }

    fn decode(body: &mut BodyReader<'_>, _: Scope) -> Result<Option<Self>, DecodeError> {
        body.value().map(Some)
    }
}

/// Which IP addresses a node accepts from peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Scope {
    /// Addresses that any internet host can reach. Private, loopback, link-local, multicast and
    /// unspecified addresses and ports below 1024 are dropped when decoding, so that peers cannot
    /// direct this node at a victim.
    #[default]
    Global,
    /// All unicast addresses, for private networks, loopback and tests.
    Any,
}

impl Scope {
    /// Whether a node may send packets to an address that it got from a peer.
    #[must_use]
    pub fn admits(self, socket: SocketAddr) -> bool {
        match self {
            Self::Global => is_global(socket),
            Self::Any => {
                let ip = socket.ip().to_canonical();
                let is_group = ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST);
                socket.port() != 0 && !ip.is_unspecified() && !is_group
            }
        }
    }

    /// Whether the host may take part in observation and reachability checks.
    #[must_use]
    pub fn admits_host(self, ip: IpAddr) -> bool {
        // Any port of the permitted range.
        self.admits(SocketAddr::new(ip, u16::MAX))
    }
}

/// Writes one socket.
///
/// # Errors
/// If the frame is full.
pub fn write_socket(body: &mut BodyWriter, socket: SocketAddr) -> Result<(), EncodeError> {
    match socket.ip().to_canonical() {
        IpAddr::V4(ip) => body.value(&(IPV4, ip.octets(), socket.port())),
        IpAddr::V6(ip) => body.value(&(IPV6, ip.octets(), socket.port())),
    }
}

/// Reads one socket, whatever its scope.
///
/// # Errors
/// If the bytes are not a socket of a known kind.
pub fn read_socket(body: &mut BodyReader<'_>) -> Result<SocketAddr, DecodeError> {
    read_known_socket(body)?.ok_or(DecodeError::UnknownValue("kind of socket"))
}

/// Like [`read_socket`], but skips a socket of an unknown kind, and returns `None` for it.
///
/// # Errors
/// If the bytes are not a socket.
pub fn read_known_socket(body: &mut BodyReader<'_>) -> Result<Option<SocketAddr>, DecodeError> {
    match read_entry(body)? {
        Entry::Socket(socket) => Ok(Some(socket)),
        Entry::Locator(_) | Entry::Unknown => Ok(None),
    }
}

/// An element of the list that an address consists of.
enum Entry<'a> {
    Socket(SocketAddr),
    Locator(&'a [u8]),
    Unknown,
}

fn read_entry<'a>(body: &mut BodyReader<'a>) -> Result<Entry<'a>, DecodeError> {
    let ip = match body.value()? {
        IPV4 => IpAddr::from(body.value::<[u8; 4]>()?),
        IPV6 => IpAddr::from(body.value::<[u8; 16]>()?).to_canonical(),
        LOCATOR => return body.bytes().map(Entry::Locator),
        _ => return body.bytes().map(|_| Entry::Unknown),
    };
    Ok(Entry::Socket(SocketAddr::new(ip, body.value()?)))
}

/// Writes an address that consists of IP sockets.
///
/// # Errors
/// If there are more than [`MAX_SOCKETS`].
pub fn write_sockets(body: &mut BodyWriter, sockets: &[SocketAddr]) -> Result<(), EncodeError> {
    let write = |body: &mut BodyWriter, socket: &SocketAddr| write_socket(body, *socket);
    body.list("sockets", MAX_SOCKETS, sockets, write)
}

/// Writes an address that consists of IP sockets and a *locator*: the bytes by which a transport
/// dials a key.
///
/// # Errors
/// If the sockets and the locator are more than [`MAX_SOCKETS`] elements.
pub fn write_located(
    body: &mut BodyWriter,
    sockets: &[SocketAddr],
    locator: &[u8],
) -> Result<(), EncodeError> {
    if sockets.len() >= MAX_SOCKETS {
        return Err(EncodeError::TooManyElements("sockets"));
    }

    body.count(sockets.len() + 1)?;
    for socket in sockets {
        write_socket(body, *socket)?;
    }
    body.value(&LOCATOR)?;
    body.bytes(locator)
}

/// Reads what [`write_sockets`] wrote, without the sockets of unknown kinds or outside of the
/// scope.
///
/// # Errors
/// If the bytes are not a list of at most [`MAX_SOCKETS`] sockets.
pub fn read_sockets(
    body: &mut BodyReader<'_>,
    scope: Scope,
) -> Result<impl Iterator<Item = SocketAddr> + use<>, DecodeError> {
    read_located(body, scope).map(|(sockets, _)| sockets)
}

/// Like [`read_sockets`], but also returns the first locator of the address, if the reader
/// [has that setting](BodyReader::with_locators).
///
/// # Errors
/// As for [`read_sockets`].
pub fn read_located<'a>(
    body: &mut BodyReader<'a>,
    scope: Scope,
) -> Result<(impl Iterator<Item = SocketAddr> + use<>, Option<&'a [u8]>), DecodeError> {
    let count = body.count("sockets", MAX_SOCKETS, MIN_SOCKET_BYTES)?;
    let mut sockets = [None; MAX_SOCKETS];
    let mut locator = None;
    for slot in sockets.iter_mut().take(count) {
        match read_entry(body)? {
            Entry::Socket(socket) => *slot = Some(socket),
            Entry::Locator(bytes) if body.reads_locators => locator = locator.or(Some(bytes)),
            Entry::Locator(_) | Entry::Unknown => {}
        }
    }

    let is_in_scope = move |&socket: &SocketAddr| scope == Scope::Any || is_global(socket);
    Ok((sockets.into_iter().flatten().filter(is_in_scope), locator))
}

/// Writes an address within [`MAX_ADDRESS_BYTES`].
pub(super) fn write<A: EncodeAddress>(
    body: &mut BodyWriter,
    address: &A,
) -> Result<(), EncodeError> {
    let start = body.written();
    address.encode(body)?;
    match body.written() - start {
        ..=MAX_ADDRESS_BYTES => Ok(()),
        _ => Err(EncodeError::LongAddress),
    }
}

/// Reads an address within [`MAX_ADDRESS_BYTES`].
pub(super) fn read<A: EncodeAddress>(
    body: &mut BodyReader<'_>,
    scope: Scope,
) -> Result<Option<A>, DecodeError> {
    let start = body.remaining();
    let address = A::decode(body, scope)?;
    match start - body.remaining() {
        ..=MAX_ADDRESS_BYTES => Ok(address),
        _ => Err(DecodeError::TooManyElements("bytes of an address")),
    }
}

/// Whether any internet host can reach this address: it is not special (RFC 6890), and the port is
/// not a system port.
fn is_global(socket: SocketAddr) -> bool {
    if socket.port() < FIRST_USER_PORT {
        return false;
    }
    match socket.ip().to_canonical() {
        IpAddr::V4(ip) => {
            let [first, second, ..] = ip.octets();
            let carrier_shared = first == 100 && second & 0xc0 == 64;
            // 0/8 is "this network"; 224/4 and above are multicast, reserved and broadcast
            // addresses.
            let out_of_range = first == 0 || first >= 224;
            !(out_of_range
                || carrier_shared
                || ip.is_loopback()
                || ip.is_private()
                || ip.is_link_local())
        }
        IpAddr::V6(ip) => {
            let v4_compatible = ip.to_bits() >> 32 == 0;
            !(v4_compatible
                || ip.is_multicast()
                || ip.is_unique_local()
                || ip.is_unicast_link_local())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_scope_admits_multicast_or_broadcast() {
        for address in [
            "10.0.0.1:0",
            "0.0.0.0:4000",
            "224.0.0.1:4000",
            "255.255.255.255:4000",
            "[ff02::1]:4000",
        ] {
            let socket = address.parse().unwrap();
            assert!(
                !Scope::Any.admits(socket) && !Scope::Global.admits(socket),
                "{address}"
            );
        }
        let private = "10.0.0.1:53".parse().unwrap();
        assert!(Scope::Any.admits(private) && !Scope::Global.admits(private));
    }

    #[test]
    fn only_publicly_reachable_addresses_are_global() {
        for global in [
            "8.8.8.8:1024",
            "100.63.0.1:4000",
            "203.0.113.7:65535",
            "[2001:db8::1]:4000",
        ] {
            assert!(is_global(global.parse().unwrap()), "{global}");
        }
        for local in [
            "8.8.8.8:1023",
            "8.8.8.8:0",
            "0.0.0.0:4000",
            "0.1.2.3:4000",
            "10.0.0.1:4000",
            "100.64.0.1:4000",
            "127.0.0.1:4000",
            "169.254.0.1:4000",
            "172.16.0.1:4000",
            "192.168.0.1:4000",
            "224.0.0.1:4000",
            "240.0.0.1:4000",
            "255.255.255.255:4000",
            "[::]:4000",
            "[::1]:4000",
            "[::ffff:127.0.0.1]:4000",
            "[::ffff:192.168.1.1]:4000",
            "[::7f00:1]:4000",
            "[fe80::1]:4000",
            "[fd00::1]:4000",
            "[ff02::1]:4000",
            "[2001:db8::1]:80",
        ] {
            assert!(!is_global(local.parse().unwrap()), "{local}");
        }
    }

    #[test]
    fn a_mapped_ipv6_address_is_the_ipv4_address() {
        let mapped: SocketAddr = "[::ffff:8.8.8.8]:4000".parse().unwrap();
        let plain: SocketAddr = "8.8.8.8:4000".parse().unwrap();
        let mut body = BodyWriter::part();
        write_socket(&mut body, mapped).unwrap();
        assert_eq!(body.into_part(), [0, 8, 8, 8, 8, 251, 160, 15]);
        let as_ipv6 = [&[1][..], &[0; 10], &[255, 255, 8, 8, 8, 8, 251, 160, 15]].concat();
        assert_eq!(read_socket(&mut BodyReader::new(&as_ipv6)), Ok(plain));
    }
}
