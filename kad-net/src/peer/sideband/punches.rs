//! Expected hole-punching packets.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::packet::{PunchKey, Side};
use crate::nat::relay::CircuitId;
use crate::quic::address::canonical;
use crate::quic::counters::Count;

/// Circuits with expected hole-punching packets; at most one for each route.
const MAX_PUNCH_RECEIVERS: usize = super::routes::MAX_ROUTES;

/// Queued hole-punching packets of one circuit. A peer sends five within the first 0.1 s. Full:
/// dropped and counted, as earlier ones say the same.
const MAX_QUEUED_PUNCHES: usize = 16;

/// All circuits with expected packets.
#[derive(Default)]
pub(crate) struct PunchTable {
    entries: Mutex<HashMap<CircuitId, Entry>>,
}

struct Entry {
    key: PunchKey,
    /// The end that sends them.
    peer: Side,
    events: mpsc::Sender<PunchEvent>,

    last_source: Option<SocketAddr>,
}

/// A received packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PunchEvent {
    /// A hole-punching packet from this address.
    Packet(SocketAddr),
    /// The first packet of a handshake from the same address.
    Handshake,
}

/// The hole-punching packets of one peer, until this is dropped.
pub(crate) struct PunchReceiver {
    circuit: CircuitId,
    events: mpsc::Receiver<PunchEvent>,
    table: Arc<PunchTable>,
}

impl PunchReceiver {
    /// The next packet; never `None`.
    ///
    /// # Cancel safety
    /// No packet is lost when the future is dropped.
    pub(crate) async fn next(&mut self) -> Option<PunchEvent> {
        self.events.recv().await
    }
}

impl Drop for PunchReceiver {
    fn drop(&mut self) {
        self.table.entries.lock().remove(&self.circuit);
    }
}

impl PunchTable {
    /// Receives the hole-punching packets of the other end of a circuit, from any address. `side`
    /// is that of this node. `None` if too many are expected, or those of this circuit already.
    pub(crate) fn expect(
        self: &Arc<Self>,
        circuit: CircuitId,
        key: PunchKey,
        side: Side,
    ) -> Option<PunchReceiver> {
        let (sender, events) = mpsc::channel(MAX_QUEUED_PUNCHES);
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_PUNCH_RECEIVERS || entries.contains_key(&circuit) {
            return None;
        }
        let entry = Entry {
            key,
            peer: side.other(),
            events: sender,
            last_source: None,
        };
        entries.insert(circuit, entry);
        drop(entries);
        Some(PunchReceiver {
            circuit,
            events,
            table: self.clone(),
        })
    }

    /// Handles one packet. Returns the counter to increment.
    pub(crate) fn take(&self, circuit: CircuitId, mac: [u8; 8], from: SocketAddr) -> Count {
        let mut entries = self.entries.lock();
        match entries.get_mut(&circuit) {
            Some(entry) if entry.key.verify(circuit, entry.peer, mac) => {
                entry.last_source = Some(from);
                match entry.events.try_send(PunchEvent::Packet(from)) {
                    Ok(()) => Count::Punch,
                    Err(_) => Count::Overflow,
                }
            }
            _ => Count::Stray,
        }
    }

    /// A handshake from this address begins, so this node need not dial.
    pub(crate) fn on_handshake(&self, from: SocketAddr) {
        for entry in self
            .entries
            .lock()
            .values()
            .filter(|entry| entry.last_source == Some(canonical(from)))
        {
            // If the queue is full, both ends dial, and one connection stays.
            let _ = entry.events.try_send(PunchEvent::Handshake);
        }
    }
}
