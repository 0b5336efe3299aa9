//! Limits data that peers have sent and applications have not read.
//!
//! QUIC limits it for each stream and connection. Each open stream enlarges the window of its
//! connection by its own, so that unread streams do not block the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quinn::VarInt;

/// Unread bytes of all peers. Full: new connections get the window of one stream, and further
/// streams share it.
const MAX_UNREAD: usize = 256 * 1024 * 1024;

/// Unread bytes of one peer, so that it takes eight peers to slow down others.
const MAX_UNREAD_PER_PEER: usize = MAX_UNREAD / 8;

/// Unread bytes of one stream, after the first one: 21 MB/s at a round trip of 100 ms, as with
/// OpenSSH.
pub(crate) const STREAM_WINDOW: u32 = 2 * 1024 * 1024 + 1;

/// Streams of a trusted connection with a window of their own. Full: further streams share these
/// windows.
const MAX_TRUSTED_STREAMS: u32 = 256;

/// The unread bytes of one peer, which also count in total.
#[derive(Debug, Clone, Default)]
pub(crate) struct Windows {
    per_peer: Arc<AtomicUsize>,
    total: Arc<AtomicUsize>,
}

/// The window of one connection, until it is dropped.
pub(crate) struct Window {
    /// Open streams.
    streams: u32,
    /// Streams that fit: one more than are open. It never shrinks, as quinn cannot revoke
    /// flow-control credit.
    capacity: u32,
    /// `None` for a trusted connection, which takes nothing from other connections.
    windows: Option<Windows>,
}

impl Windows {
    /// The windows of a new peer, with the same total.
    pub(crate) fn for_new_peer(&self) -> Self {
        Self {
            per_peer: Arc::default(),
            total: self.total.clone(),
        }
    }

    /// A window for one stream.
    pub(crate) fn open(&self) -> Window {
        self.add();
        Window {
            streams: 0,
            capacity: 1,
            windows: Some(self.clone()),
        }
    }

    /// Counts one more stream. Returns whether the limits hold.
    fn add(&self) -> bool {
        let bounds = [
            (&self.per_peer, MAX_UNREAD_PER_PEER),
            (&self.total, MAX_UNREAD),
        ];
        let size = STREAM_WINDOW as usize;
        let hold =
            bounds.map(|(count, limit)| count.fetch_add(size, Ordering::Relaxed) + size <= limit);
        hold == [true; 2]
    }

    fn remove(&self, streams: u32) {
        for count in [&self.per_peer, &self.total] {
            count.fetch_sub((streams * STREAM_WINDOW) as usize, Ordering::Relaxed);
        }
    }
}

impl Window {
    /// Either end has opened a stream. Returns the new size if the window has grown.
    pub(crate) fn stream_opened(&mut self) -> Option<VarInt> {
        self.streams += 1;
        if self.streams < self.capacity {
            return None;
        }
        match &self.windows {
            Some(windows) if !windows.add() => {
                windows.remove(1);
                return None;
            }
            None if self.capacity > MAX_TRUSTED_STREAMS => return None,
            _ => {}
        }
        self.capacity += 1;
        Some(VarInt::from_u32(self.capacity * STREAM_WINDOW))
    }

    /// Exempts this window from the shared limits.
    pub(crate) fn trust(&mut self) {
        if let Some(windows) = self.windows.take() {
            windows.remove(self.capacity);
        }
    }

    pub(crate) const fn stream_closed(&mut self) {
        self.streams -= 1;
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        if let Some(windows) = &self.windows {
            windows.remove(self.capacity);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens as many streams as a peer may, and counts those that make the window grow.
    fn grown(window: &mut Window) -> usize {
        (0..128)
            .filter(|_| window.stream_opened().is_some())
            .count()
    }

    #[test]
    fn receive_windows_are_limited_per_peer_and_in_total() {
        let all = Windows::default();
        let peers: Vec<_> = (0..9).map(|_| all.for_new_peer()).collect();
        let mut open = Vec::new();
        for peer in &peers[..8] {
            for streams in [14, 0] {
                let mut window = peer.open();
                assert_eq!(grown(&mut window), streams);
                open.push(window);
            }
        }
        assert!(all.total.load(Ordering::Relaxed) <= MAX_UNREAD + 8 * STREAM_WINDOW as usize);
        assert_eq!(grown(&mut peers[8].open()), 0, "all together");
        drop(open);
        assert_eq!(all.total.load(Ordering::Relaxed), 0);
        assert_eq!(grown(&mut peers[8].open()), 14);
    }

    #[test]
    fn consecutive_streams_share_one_window() {
        let mut window = Windows::default().for_new_peer().open();
        assert!(window.stream_opened().is_some());
        for _ in 0..100 {
            window.stream_closed();
            assert_eq!(window.stream_opened(), None);
        }
        assert!(window.stream_opened().is_some());
    }
}
