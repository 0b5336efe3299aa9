//! NAT expiry: how long a flow is remembered.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant};

use super::PORT;

/// Lifetime of a flow without an answer, as in Linux (`nf_conntrack_udp_timeout`).
pub(super) const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(30);

/// Lifetime of an answered flow, as in Linux (`nf_conntrack_udp_timeout_stream`) and RFC 4787
/// (REQ-5). Packets in either direction renew it.
pub(super) const ANSWERED_TIMEOUT: Duration = Duration::from_secs(120);

/// Flows of one host, ten times a full connection pool. When full, the flow that ends first is
/// dropped.
const MAX_FLOWS: usize = 4_096;

#[derive(Debug, Clone, Copy)]
struct Flow {
    port: u16,
    answered: bool,
    until: Instant,
}

/// The flows of one host, by remote address.
#[derive(Debug, Default)]
pub(super) struct Flows {
    flows: BTreeMap<SocketAddr, Flow>,
    /// When the last flow with the host's own port ends.
    open_until: Instant,
    /// Number of flows at which expired ones are removed.
    sweep_at: usize,
}

impl Flows {
    /// The external port of the flow to an address.
    pub(super) fn port(&self, now: Instant, remote: SocketAddr) -> Option<u16> {
        let flow = self.flows.get(&remote).filter(|flow| now < flow.until)?;
        Some(flow.port)
    }

    /// Whether the host's own port has a flow to any destination.
    pub(super) fn has_open(&self, now: Instant) -> bool {
        now < self.open_until
    }

    /// Whether this port has a flow to any port of a host.
    pub(super) fn to_host(&self, now: Instant, ip: IpAddr, port: u16) -> bool {
        let of_host = SocketAddr::new(ip, 0)..=SocketAddr::new(ip, u16::MAX);
        let mut flows = self.flows.range(of_host).map(|(_, flow)| flow);
        flows.any(|flow| now < flow.until && flow.port == port)
    }

    /// Records an outgoing packet.
    pub(super) fn sent(&mut self, now: Instant, remote: SocketAddr, port: u16) {
        if self.flows.len() >= self.sweep_at && !self.flows.contains_key(&remote) {
            self.sweep(now);
        }
        let flow = self.flows.entry(remote).or_insert(Flow {
            port,
            answered: false,
            until: Instant::ZERO,
        });
        if flow.until <= now {
            flow.port = port;
            flow.answered = false;
        }
        self.renew(now, remote);
    }

    /// Records an incoming packet that passed the filter.
    pub(super) fn answered(&mut self, now: Instant, from: SocketAddr, port: u16) {
        if let Some(flow) = self.flows.get_mut(&from)
            && now < flow.until
            && flow.port == port
        {
            flow.answered = true;
            self.renew(now, from);
        }
    }

    fn renew(&mut self, now: Instant, remote: SocketAddr) {
        if let Some(flow) = self.flows.get_mut(&remote) {
            flow.until = now
                + if flow.answered {
                    ANSWERED_TIMEOUT
                } else {
                    UNANSWERED_TIMEOUT
                };
            if flow.port == PORT {
                self.open_until = self.open_until.max(flow.until);
            }
        }
    }

    fn sweep(&mut self, now: Instant) {
        self.flows.retain(|_, flow| now < flow.until);
        if self.flows.len() >= MAX_FLOWS
            && let Some((&first, _)) = self.flows.iter().min_by_key(|(_, flow)| flow.until)
        {
            self.flows.remove(&first);
        }
        self.sweep_at = (2 * self.flows.len()).clamp(64, MAX_FLOWS);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.flows.len()
    }
}
