//! Hosts that this node has contacted: it has dialled them, or they have proven their address to
//! it.
//!
//! Packets from them do not show that others can reach this node, as a NAT admits hosts to which it
//! has sent packets, some from any port. Answers to addresses that may be forged do not count, so
//! that forged packets cannot fill the list.

use std::collections::BTreeSet;
use std::mem;
use std::net::IpAddr;

use kad_core::{Duration, Instant};

use super::prefix::host;

/// Hosts in one period; a crawling node contacts some thousand. Full: all hosts count as contacted,
/// as a forgotten one could give a wrong proof.
const MAX_CONTACTED: usize = 16_384;

/// Length of a period. A host counts as contacted for one to two periods. NATs forget a UDP flow
/// after two minutes on Linux, and after five if they follow RFC 4787 (REQ-5).
const PERIOD: Duration = Duration::from_secs(600);

/// The hosts of the current and the last period.
#[derive(Debug, Default)]
pub struct ContactedHosts {
    started_at: Instant,
    current: BTreeSet<IpAddr>,
    last: BTreeSet<IpAddr>,
    last_until: Instant,
    /// The time until which hosts may be missing from the sets.
    overflow_until: Instant,
}

impl ContactedHosts {
    /// Records a host that is about to be contacted or has proven its address.
    pub fn insert(&mut self, now: Instant, ip: IpAddr) {
        if now.since(self.started_at) >= PERIOD {
            self.last = mem::take(&mut self.current);
            self.last_until = self.started_at + PERIOD * 2;
            self.started_at = now;
        }
        if self.current.len() >= MAX_CONTACTED && !self.current.contains(&host(ip)) {
            self.overflow_until = now + PERIOD;
            return;
        }
        self.current.insert(host(ip));
    }

    /// Records a packet to an address that may be forged. It only renews a host that is listed.
    pub fn renew(&mut self, now: Instant, ip: IpAddr) {
        if self.lists(now, &host(ip)) {
            self.insert(now, ip);
        }
    }

    /// Whether a NAT may admit this host because of earlier packets of this node.
    #[must_use]
    pub fn contains(&self, now: Instant, ip: IpAddr) -> bool {
        now < self.overflow_until || self.lists(now, &host(ip))
    }

    fn lists(&self, now: Instant, host: &IpAddr) -> bool {
        now.since(self.started_at) < PERIOD * 2 && self.current.contains(host)
            || now < self.last_until && self.last.contains(host)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(secs: u64) -> Instant {
        Instant::from_micros(secs * 1_000_000)
    }

    fn ip(n: u32) -> IpAddr {
        IpAddr::from((0x0800_0000 + n).to_be_bytes())
    }

    proptest! {
        #[test]
        fn a_host_stays_contacted_for_ten_to_twenty_minutes(
            notes in prop::collection::vec((0u64..400, 0u32..5), 0..40),
            asked in 0u32..5,
            later in 0u64..1500,
        ) {
            let mut contacted = ContactedHosts::default();
            let mut secs = 0;
            let mut last = None;
            for (wait, n) in notes {
                secs += wait;
                contacted.insert(at(secs), ip(n));
                if n == asked {
                    last = Some(secs);
                }
            }
            secs += later;
            let counts = contacted.contains(at(secs), ip(asked));
            match last.map(|last| secs - last) {
                Some(0..600) => prop_assert!(counts),
                Some(600..1200) => {}
                _ => prop_assert!(!counts),
            }
        }
    }

    #[test]
    fn after_an_overflow_every_host_counts_as_contacted_for_ten_minutes() {
        let mut contacted = ContactedHosts::default();
        for n in 0..=MAX_CONTACTED as u32 {
            contacted.insert(at(1), ip(n));
        }
        let other = ip(1 << 20);
        assert!(contacted.contains(at(1), ip(MAX_CONTACTED as u32)));
        assert!(contacted.contains(at(600), other));
        assert!(!contacted.contains(at(601), other));
        assert!(contacted.current.len() <= MAX_CONTACTED);
    }

    #[test]
    fn responses_to_forged_addresses_do_not_mark_hosts_as_contacted() {
        let mut contacted = ContactedHosts::default();
        contacted.insert(at(1), ip(0));
        for n in 0..=MAX_CONTACTED as u32 {
            contacted.renew(at(500), ip(n));
        }
        assert!(!contacted.contains(at(500), ip(1)));
        contacted.renew(at(900), ip(0));
        assert!(
            contacted.contains(at(1400), ip(0)),
            "a connection that lasts keeps its host contacted"
        );
    }

    #[test]
    fn another_address_of_the_same_host_counts_as_contacted() {
        let mut contacted = ContactedHosts::default();
        contacted.insert(at(1), "2001:db8::1".parse().unwrap());
        assert!(contacted.contains(at(2), "2001:db8::2".parse().unwrap()));
    }
}
