//! What lies between a node and the others in tests: a NAT or a firewall, and an eavesdropper.

use crate::mutex::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// A simulated NAT or firewall that also captures outgoing packets.
#[derive(Default)]
pub(crate) struct TestNat {
    /// Whether only hosts that were sent to are let in, as by a NAT.
    pub(crate) is_filtering: AtomicBool,
    /// Hosts that are never let in, as if no packet could pass between the two.
    pub(crate) blocked: Mutex<Vec<IpAddr>>,
    /// Captured outgoing packets, for replay tests.
    pub(crate) captured: Mutex<Vec<(SocketAddr, Vec<u8>)>>,
}

impl TestNat {
    /// Whether what comes from there is taken in.
    pub(crate) fn accepts(&self, from: SocketAddr, was_contacted: bool) -> bool {
        let blocked = self.blocked.lock();
        !blocked.contains(&from.ip()) && (was_contacted || !self.is_filtering.load(Relaxed))
    }

    /// Whether a packet of ours has left for there.
    pub(crate) fn has_sent_to(&self, at: SocketAddr) -> bool {
        let captured = self.captured.lock();
        captured.iter().any(|(to, _)| *to == at)
    }

    /// A packet of ours leaves.
    pub(crate) fn capture(&self, to: SocketAddr, packet: &[u8]) {
        let mut captured = self.captured.lock();
        captured.push((to, packet.to_vec()));
    }
}
