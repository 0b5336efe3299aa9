//! Congestion control that restarts on each path (RFC 9000, section 9.4).
//!
//! quinn restarts it at the server when the client moves, but not at the client. Packets that were
//! lost with an earlier path do not count in the window of the new one.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};

/// Builds one controller for each path. The number counts the migrations of a connection.
pub(crate) struct PerPathFactory(pub(crate) Arc<AtomicU64>);

impl ControllerFactory for PerPathFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(PerPathCubic {
            cubic: Arc::new(CubicConfig::default()).build(now, mtu),
            started: now,
            path: self.0.load(Ordering::Relaxed),
            path_counter: self.0.clone(),
            in_flight: 0,
            in_flight_on_old_paths: 0,
            mtu,
        })
    }
}

/// CUBIC for one path after another. Packets of earlier paths have no effect.
struct PerPathCubic {
    cubic: Box<dyn Controller>,
    started: Instant,
    path: u64,
    path_counter: Arc<AtomicU64>,
    /// Unacknowledged bytes.
    in_flight: u64,
    /// The part of them that was sent on earlier paths, until the first acknowledgement on this
    /// one.
    in_flight_on_old_paths: u64,
    mtu: u16,
}

impl PerPathCubic {
    fn restart_on_new_path(&mut self, now: Instant) {
        let path = self.path_counter.load(Ordering::Relaxed);
        if path != self.path {
            self.cubic = Arc::new(CubicConfig::default()).build(now, self.mtu);
            self.path = path;
            self.started = now;
            self.in_flight_on_old_paths = self.in_flight;
        }
    }
}

impl Controller for PerPathCubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.restart_on_new_path(now);
        self.in_flight += bytes;
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &quinn_proto::RttEstimator,
    ) {
        self.restart_on_new_path(now);
        if sent >= self.started {
            // QUIC now declares older packets lost.
            self.in_flight_on_old_paths = 0;
            self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        }
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest: Option<u64>,
    ) {
        self.in_flight = in_flight;
        self.cubic.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        self.restart_on_new_path(now);
        if sent >= self.started {
            self.cubic
                .on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        if self.path_counter.load(Ordering::Relaxed) == self.path {
            self.cubic.window() + self.in_flight_on_old_paths
        } else {
            self.cubic.initial_window() + self.in_flight
        }
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            path_counter: self.path_counter.clone(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
