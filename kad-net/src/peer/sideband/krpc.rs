//! Datagrams of BitTorrent's Mainline DHT (KRPC, BEP 5) on the UDP port of the transport.

/// Queued datagrams. Full: dropped and counted, like a loss in the network.
pub(super) const MAX_KRPC_QUEUED: usize = 256;

/// The size limit of a KRPC message.
const MAX_KRPC_BYTES: usize = 2048;

/// Whether a datagram starts as a bencoded dictionary with a short key: `d1:` or `d2:`.
///
/// `d` is also the first byte of some QUIC packets, in which a connection id follows. No id of this
/// node starts like such a key (`RandomIds`).
pub(super) fn is_krpc(datagram: &[u8]) -> bool {
    matches!(datagram, [b'd', b'1' | b'2', b':', ..]) && datagram.len() <= MAX_KRPC_BYTES
}
