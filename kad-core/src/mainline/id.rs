//! Ids and info hashes of 160 bits, and the ids that belong to an IP address (BEP 42).

use core::fmt;
use core::net::IpAddr;

use crate::contact::Subnets;
use crate::id::ID_BYTES;
use crate::{Key, NodeId};

/// The id of a node, an info hash, or the target of an item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id(pub [u8; 20]);

impl Id {
    /// The SHA-1 hash of the concatenated parts.
    #[must_use]
    pub fn sha1(parts: &[&[u8]]) -> Self {
        let mut hasher = sha1_smol::Sha1::new();
        parts.iter().for_each(|part| hasher.update(part));
        Self(hasher.digest().bytes())
    }

    /// The upper 160 bits of a key.
    #[must_use]
    pub fn of_key(key: Key) -> Self {
        let bytes = key.to_bytes();
        Self(core::array::from_fn(|index| bytes[index]))
    }

    pub(super) fn to_key(self) -> Key {
        let mut bytes = [0; ID_BYTES];
        bytes[..self.0.len()].copy_from_slice(&self.0);
        Key::from_bytes(bytes)
    }

    pub(super) fn to_node_id(self) -> NodeId {
        self.to_key().to_node_id()
    }

    /// This id with the first 21 bits that BEP 42 derives from an address and the last byte of the
    /// id.
    pub(super) fn for_address(mut self, ip: IpAddr) -> Self {
        const CRC32C: crc::Crc<u32> = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI);
        let random = self.0[19] & 7;
        let crc = match ip {
            IpAddr::V4(v4) => {
                let masked = v4.to_bits() & 0x030f_3fff | u32::from(random) << 29;
                CRC32C.checksum(&masked.to_be_bytes())
            }
            IpAddr::V6(v6) => {
                let masked =
                    (v6.to_bits() >> 64) as u64 & 0x0103_070f_1f3f_7fff | u64::from(random) << 61;
                CRC32C.checksum(&masked.to_be_bytes())
            }
        };
        let [first, second, third, _] = crc.to_be_bytes();
        let third = third & 0xf8 | self.0[2] & 7;
        self.0[..3].copy_from_slice(&[first, second, third]);
        self
    }

    /// Whether BEP 42 allows this id at an address. Private addresses may have any id.
    pub(super) fn is_valid_at(self, ip: IpAddr) -> bool {
        Subnets::of_ip(ip).is_none() || self.for_address(ip) == self
    }
}

/// 40 hexadecimal digits.
impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_derived_from_addresses_as_in_the_vectors_of_bep_42() {
        for (ip, last, prefix) in [
            ("124.31.75.21", 1, [0x5f, 0xbf, 0xb8]),
            ("21.75.31.124", 86, [0x5a, 0x3c, 0xe8]),
            ("65.23.51.170", 22, [0xa5, 0xd4, 0x30]),
            ("84.124.73.14", 65, [0x1b, 0x03, 0x20]),
            ("43.213.53.83", 90, [0xe5, 0x6f, 0x68]),
            // The BEP has no vector for IPv6; this one is from a separate implementation of its
            // text.
            ("2001:db8:85a3:8d3::1", 5, [0xb5, 0x12, 0x48]),
        ] {
            let ip = ip.parse().unwrap();
            let mut random = Id([0; 20]);
            random.0[19] = last;
            let id = random.for_address(ip);
            assert_eq!(
                (&id.0[..3], &id.0[3..]),
                (&prefix[..], &random.0[3..]),
                "{ip}"
            );
            assert!(id.is_valid_at(ip) && !random.is_valid_at(ip));
            assert!(random.is_valid_at("192.168.1.7".parse().unwrap()));
        }
    }
}
