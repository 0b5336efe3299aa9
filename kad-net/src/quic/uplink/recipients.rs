//! Distinguishes the delays and losses of one recipient from congestion of the uplink, which all
//! recipients see.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use kad_core::routing::Subnets;

/// The recipients whose latest delivery is remembered: the holders of one record, and a few more.
const MAX_RECIPIENTS: usize = 32;

/// A frame may use the shared window 3 times as long as the frames of other recipients.
const ALLOWANCE_FACTOR: u32 = 3;

/// The time for which each frame may use the shared window: a round trip across the world.
const MIN_ALLOWANCE: Duration = Duration::from_millis(250);

/// The allowance without other recipients: the largest frame at 220 kbit/s.
const MAX_ALLOWANCE: Duration = Duration::from_secs(10);

/// How long a packet without delay disproves the congestion that another recipient reports.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(2);

/// The peers that count as one, because ids and ports cost nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::quic) enum Recipient {
    /// A public IPv4 /24 or IPv6 /48.
    Subnet(u64),
    /// A host without a public address.
    Host(IpAddr),
}

impl Recipient {
    pub(in crate::quic) fn at(ip: IpAddr) -> Self {
        Subnets::of_ip(ip).map_or(Self::Host(ip), |subnets| Self::Subnet(subnets.narrow))
    }

    /// A host in the local network says nothing about the speed of the uplink.
    fn is_comparable_to(self, other: Self) -> bool {
        self != other && std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

/// The latest large frame of a recipient.
#[derive(Debug, Clone, Copy)]
pub(super) struct Delivery {
    pub(super) recipient: Recipient,
    pub(super) bytes: usize,
    pub(super) elapsed: Duration,
}

/// The latest delivery of each recipient, oldest first.
#[derive(Debug, Default)]
pub(super) struct Deliveries(VecDeque<Delivery>);

impl Deliveries {
    pub(super) fn insert(&mut self, delivery: Delivery) {
        self.0.retain(|other| other.recipient != delivery.recipient);
        if self.0.len() == MAX_RECIPIENTS {
            self.0.pop_front();
        }
        self.0.push_back(delivery);
    }

    /// How long a frame may use the shared window. After that time, the uplink is not its bottleneck.
    pub(super) fn allowance(&self, recipient: Recipient, bytes: usize) -> Duration {
        // A smaller frame still needs a round trip, so times are only scaled up.
        let scaled = |other: &Delivery| {
            other
                .elapsed
                .mul_f64((bytes as f64 / other.bytes as f64).max(1.0))
        };
        let others = self
            .0
            .iter()
            .filter(|other| other.recipient.is_comparable_to(recipient));
        let mut times = Vec::from_iter(others.map(scaled));
        times.sort_unstable();

        times.get(times.len() / 2).map_or(MAX_ALLOWANCE, |&median| {
            (ALLOWANCE_FACTOR * median).max(MIN_ALLOWANCE)
        })
    }

    /// Whether the latest frame of a recipient has exceeded its allowance.
    pub(super) fn is_slow(&self, recipient: Recipient) -> bool {
        let latest = self
            .0
            .iter()
            .find(|delivery| delivery.recipient == recipient);
        latest.is_some_and(|latest| latest.elapsed > self.allowance(recipient, latest.bytes))
    }
}

/// The recipient whose delay or loss has last shrunk the window.
#[derive(Debug, Clone, Copy)]
pub(super) struct CongestionReport {
    recipient: Recipient,
    /// When a packet to another recipient last had no delay, after this report.
    disproved: Option<Instant>,
}

impl CongestionReport {
    pub(super) const fn new(recipient: Recipient) -> Self {
        Self {
            recipient,
            disproved: None,
        }
    }

    pub(super) fn on_timely_packet(&mut self, recipient: Recipient, now: Instant) {
        if self.recipient.is_comparable_to(recipient) {
            self.disproved = Some(now);
        }
    }

    /// Whether only this recipient sees congestion, so that its further reports are ignored.
    pub(super) fn is_disproved_for(&self, recipient: Recipient, now: Instant) -> bool {
        self.recipient == recipient
            && self
                .disproved
                .is_some_and(|at| now < at + EVIDENCE_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recipient_is_slow_only_in_comparison_with_other_recipients_behind_the_uplink() {
        let at = |ip: &str| Recipient::at(ip.parse().unwrap());
        let mut deliveries = Deliveries::default();
        let mut is_slow_after = |ip, millis| {
            deliveries.insert(Delivery {
                recipient: at(ip),
                bytes: 100_000,
                elapsed: Duration::from_millis(millis),
            });
            deliveries.is_slow(at("66.0.0.2"))
        };

        assert!(!is_slow_after("66.0.0.1", 2000));
        assert!(!is_slow_after("192.168.0.1", 1));
        assert!(is_slow_after("11.0.0.1", 100));
        assert!(!is_slow_after("11.0.0.1", 1000));
    }
}
