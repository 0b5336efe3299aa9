//! A simulated NAT or firewall for tests.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

/// Filters inbound packets and captures outbound ones.
#[derive(Default)]
pub(crate) struct TestNat {
    /// Whether only packets of contacted hosts pass (address-dependent filtering, RFC 4787).
    pub(crate) is_filtering: AtomicBool,
    /// Hosts whose packets never pass.
    pub(crate) blocked: Mutex<Vec<IpAddr>>,
    /// Captured outgoing packets, for replay tests.
    pub(crate) captured: Mutex<Vec<(SocketAddr, Vec<u8>)>>,
}

impl TestNat {
    pub(crate) fn accepts(&self, from: SocketAddr, was_contacted: bool) -> bool {
        let blocked = self.blocked.lock();
        !blocked.contains(&from.ip()) && (was_contacted || !self.is_filtering.load(Relaxed))
    }

    pub(crate) fn has_sent_to(&self, address: SocketAddr) -> bool {
        let captured = self.captured.lock();
        captured.iter().any(|(to, _)| *to == address)
    }

    pub(crate) fn capture(&self, to: SocketAddr, packet: &[u8]) {
        let mut captured = self.captured.lock();
        captured.push((to, packet.to_vec()));
    }
}
