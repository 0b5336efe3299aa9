//! A count of resources in use, each held by a guard.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{AcqRel, Acquire};

/// Counts its live guards.
#[derive(Default)]
pub(crate) struct Gauge(Arc<AtomicUsize>);

/// Decrements its [`Gauge`] when dropped.
pub(crate) struct GaugeGuard(Arc<AtomicUsize>);

impl Gauge {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Acquire)
    }

    pub(crate) fn increment(&self) -> GaugeGuard {
        self.0.fetch_add(1, AcqRel);
        GaugeGuard(self.0.clone())
    }

    /// `None` if the count has reached `limit`.
    pub(crate) fn try_increment(&self, limit: usize) -> Option<GaugeGuard> {
        let next = |count| (count < limit).then(|| count + 1);
        self.0.fetch_update(AcqRel, Acquire, next).ok()?;
        Some(GaugeGuard(self.0.clone()))
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, AcqRel);
    }
}
