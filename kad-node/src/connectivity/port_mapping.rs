//! Port mapping: the router is asked to forward a port to this node.
//!
//! A node asks its router by PCP, then by NAT-PMP, and by UPnP if the router supports neither. The external address
//! that the router reports is only a candidate, which is advertised once other nodes have reached this one there. The
//! mapping is renewed after half of its lifetime, and after a sleep or a change of network if the router is the same.
//! It is removed at shutdown.
//!
//! Limits: one IPv4 port for each node; private external addresses, as of a router behind another NAT, are rejected;
//! there are at least 4 seconds between two requests, whatever the router answers.

mod pcp;
mod route;
mod router;
mod schedule;
#[cfg(test)]
mod tests;
mod upnp;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use kad_core::{AddressGroups, Instant};
use kad_net::wire::Scope;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use self::route::{Granted, is_behind_nat};
use self::router::{DefaultRouter, Router};
use self::schedule::{LIFETIME, Schedule};

/// Timeout for removing the mapping at shutdown.
const UNMAP_TIMEOUT: Duration = Duration::from_secs(2);

/// A port to be mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LocalPort {
    port: NonZeroU16,
    /// The address that the node listens at, if it is a single one.
    listen_ip: Option<Ipv4Addr>,
}

impl LocalPort {
    /// The port to map for a node that was configured to listen at `listen` and got `bound`. `None` unless it has an
    /// IPv4 address behind a NAT and its network spans the internet: in a private network no peer would come that way.
    pub(crate) fn of(listen: &[SocketAddr], bound: &[SocketAddr], scope: Scope) -> Option<Self> {
        if scope != Scope::Global {
            return None;
        }
        let ip = listen.iter().find_map(|address| match address.ip() {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        })?;
        let port = bound.iter().find(|address| address.is_ipv4())?.port();
        let listen_ip = (!ip.is_unspecified()).then_some(ip);
        if listen_ip.is_some_and(|ip| !is_behind_nat(ip)) {
            return None;
        }
        Some(Self {
            port: NonZeroU16::new(port)?,
            listen_ip,
        })
    }
}

/// The task that keeps a port mapped.
#[derive(Debug)]
pub(crate) struct PortMapping {
    task: JoinHandle<()>,
    end: oneshot::Sender<()>,
    mapped: watch::Receiver<Option<SocketAddr>>,
}

impl PortMapping {
    /// Uses the router of the default route, and starts over whenever `network` changes.
    pub(crate) fn start(wanted: LocalPort, network: watch::Receiver<u64>) -> Self {
        Self::with(DefaultRouter::new(wanted.listen_ip), wanted.port, network)
    }

    fn with(router: impl Router, port: NonZeroU16, network: watch::Receiver<u64>) -> Self {
        let (end, ended) = oneshot::channel();
        let (tx, mapped) = watch::channel(None);
        let mapper = Mapper { router, port, tx };
        Self {
            task: tokio::spawn(mapper.run(network, ended)),
            end,
            mapped,
        }
    }

    /// The external address that the router reports.
    pub(crate) fn mapped(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.mapped.clone()
    }

    /// Removes the mapping, within two seconds.
    pub(crate) async fn close(self) {
        let Self { mut task, end, .. } = self;
        // If the task has ended, there is no mapping.
        let _ = end.send(());
        if tokio::time::timeout(UNMAP_TIMEOUT, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Mapper<R> {
    router: R,
    port: NonZeroU16,
    tx: watch::Sender<Option<SocketAddr>>,
}

impl<R: Router> Mapper<R> {
    async fn run(mut self, mut network: watch::Receiver<u64>, mut end: oneshot::Receiver<()>) {
        let began = tokio::time::Instant::now();
        let clock = || Instant::ZERO + began.elapsed();
        let mut schedule = Schedule::new(clock());
        let mut logged = None;
        loop {
            let wait = schedule.due().since(clock());
            tokio::select! {
                biased;
                _ = &mut end => break,
                Ok(()) = network.changed() => {
                    if self.router.network_changed().await {
                        schedule.renew_now(clock());
                    } else {
                        self.clear();
                        schedule.reset(clock());
                    }
                    continue;
                }
                () = tokio::time::sleep(wait) => {}
            }
            // Not cancelled by a shutdown, as a mapping that is granted meanwhile must be removed.
            let answer = self.router.map(self.port, LIFETIME).await;
            match self.check(answer).await {
                Ok(granted) => {
                    schedule.granted(clock(), granted.lifetime);
                    if self.tx.send_replace(Some(granted.external)) != Some(granted.external) {
                        tracing::info!(external = %granted.external, protocol = granted.protocol, "the router forwards a port");
                    }
                    logged = None;
                }
                Err(why) => {
                    if !schedule.refused(clock()) {
                        self.clear();
                    }
                    // Most networks have no such router, so log each reason only once.
                    if logged.as_ref() != Some(&why) {
                        tracing::info!(?why, "the router forwards no port");
                        logged = Some(why);
                    }
                }
            }
        }
        self.tx.send_replace(None);
        self.router.unmap().await;
    }

    /// Removes a mapping whose external address is not public.
    async fn check(&mut self, answer: Result<Granted, String>) -> Result<Granted, String> {
        let granted = answer?;
        if is_public(granted.external.ip()) {
            return Ok(granted);
        }
        self.router.unmap().await;
        Err(format!(
            "{}: the external address of the router is {}, so it is behind another NAT",
            granted.protocol,
            granted.external.ip()
        ))
    }

    fn clear(&mut self) {
        self.router.discard();
        if self.tx.send_replace(None).is_some() {
            tracing::info!("the router no longer forwards the port");
        }
    }
}

/// Whether an address can be a public one.
fn is_public(ip: IpAddr) -> bool {
    let shared = matches!(ip.to_canonical(), IpAddr::V4(ip) if is_behind_nat(ip));
    AddressGroups::of_ip(ip).is_some() && !shared && !ip.is_multicast()
}
