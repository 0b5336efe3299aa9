//! Expected hole-punching packets.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::packet::{PunchKey, Side};
use crate::mutex::Mutex;
use crate::nat::relay::SessionId;
use crate::quic::counters::Count;

/// Circuits with expected hole-punching packets; at most one for each route.
const MAX_AWAITED: usize = super::routes::MAX_ROUTES;

/// Queued hole-punching packets of one circuit. A peer sends five within the first 0.1 s. Full: dropped and counted, as
/// earlier ones say the same.
const MAX_HEARD: usize = 16;

/// All circuits with expected packets.
#[derive(Default)]
pub(crate) struct PendingPunches {
    sessions: Mutex<HashMap<SessionId, Wait>>,
}

struct Wait {
    key: PunchKey,
    /// The end that sends them.
    peer: Side,
    heard: mpsc::Sender<Heard>,
    /// The source of the latest one.
    last: Option<SocketAddr>,
}

/// A received packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Heard {
    /// A hole-punching packet from this address.
    Punch(SocketAddr),
    /// The first packet of a handshake from the same address.
    Arriving,
}

/// The hole-punching packets of one peer, until this is dropped.
pub(crate) struct Punches {
    session: SessionId,
    heard: mpsc::Receiver<Heard>,
    awaited: Arc<PendingPunches>,
}

impl Punches {
    /// The next packet; never `None`.
    ///
    /// # Cancel safety
    /// No packet is lost when the future is dropped.
    pub(crate) async fn next(&mut self) -> Option<Heard> {
        self.heard.recv().await
    }
}

impl Drop for Punches {
    fn drop(&mut self) {
        self.awaited.sessions.lock().remove(&self.session);
    }
}

impl PendingPunches {
    pub(crate) fn begin(this: &Arc<Self>, session: SessionId, key: PunchKey, own: Side) -> Option<Punches> {
        let (sender, heard) = mpsc::channel(MAX_HEARD);
        let mut sessions = this.sessions.lock();
        if sessions.len() >= MAX_AWAITED || sessions.contains_key(&session) {
            return None;
        }
        let wait = Wait {
            key,
            peer: own.other(),
            heard: sender,
            last: None,
        };
        sessions.insert(session, wait);
        drop(sessions);
        Some(Punches {
            session,
            heard,
            awaited: this.clone(),
        })
    }

    /// Handles one packet and returns how it counts.
    pub(crate) fn take(&self, session: SessionId, mac: [u8; 8], from: SocketAddr) -> Count {
        let mut sessions = self.sessions.lock();
        match sessions.get_mut(&session) {
            Some(wait) if wait.key.fits(session, wait.peer, mac) => {
                wait.last = Some(from);
                match wait.heard.try_send(Heard::Punch(from)) {
                    Ok(()) => Count::Punch,
                    Err(_) => Count::Overflow,
                }
            }
            _ => Count::Stray,
        }
    }

    /// A handshake from this address begins, so this node need not dial.
    pub(crate) fn arriving(&self, from: SocketAddr) {
        for wait in self
            .sessions
            .lock()
            .values()
            .filter(|wait| wait.last == Some(from))
        {
            // If the queue is full, both ends dial, and one connection stays.
            let _ = wait.heard.try_send(Heard::Arriving);
        }
    }
}
