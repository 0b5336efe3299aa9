//! Port mapping: the router is asked to forward a port to this node.
//!
//! A node asks its router by PCP, then by NAT-PMP, and by UPnP if the router supports neither. The
//! external address that the router reports is only a candidate, which is advertised once other
//! nodes have reached this one there. The mapping is renewed after half of its lifetime, and after
//! a sleep or a change of network if the router is the same. It is removed at shutdown.
//!
//! Limits: one IPv4 port for each node; private external addresses, as of a router behind another
//! NAT, are rejected; there are at least 4 seconds between two requests, whatever the router
//! answers.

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

use kad_core::routing::Subnets;
use kad_net::quic::NetworkReport;
use kad_net::wire::Scope;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use self::route::{Granted, is_behind_nat};
use self::router::{DefaultRouter, Router};
use self::schedule::Schedule;
use crate::environment::{Clock, Environment};
use crate::tasks::Tasks;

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
    /// The port to map for a node that was configured to listen at `listen` and got `bound`. `None`
    /// unless it has an IPv4 address behind a NAT and its network spans the internet: in a private
    /// network no peer would come that way.
    pub(crate) fn of(listen: &[SocketAddr], bound: &[SocketAddr], scope: Scope) -> Option<Self> {
        let ip = listen.iter().find_map(|address| match address.ip() {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        })?;
        let port = NonZeroU16::new(bound.iter().find(|address| address.is_ipv4())?.port())?;
        let listen_ip = (!ip.is_unspecified()).then_some(ip);
        (scope == Scope::Global && listen_ip.is_none_or(is_behind_nat))
            .then_some(Self { port, listen_ip })
    }
}

/// The handle of the task that keeps a port mapped.
#[derive(Debug)]
pub(crate) struct PortMapping {
    task: JoinHandle<()>,
    stop: oneshot::Sender<()>,
    /// The external address that the router reports.
    pub(crate) mapped: watch::Receiver<Option<SocketAddr>>,
}

impl PortMapping {
    /// Starts once the node has a [`LocalPort`], which may be when it first dials a public address.
    /// Uses the router of the default route, and checks it again after each change of network.
    pub(crate) fn start(
        listen: Vec<SocketAddr>,
        bound: Vec<SocketAddr>,
        mut report: watch::Receiver<NetworkReport>,
        network_changes: watch::Receiver<()>,
        tasks: &Tasks,
    ) -> Self {
        let target = async move {
            loop {
                let scope = report.borrow_and_update().scope;
                if let Some(local) = LocalPort::of(&listen, &bound, scope) {
                    return Some((DefaultRouter::new(local.listen_ip), local.port));
                }
                report.changed().await.ok()?;
            }
        };
        Self::with(target, network_changes, tasks)
    }

    fn with<R: Router>(
        target: impl Future<Output = Option<(R, NonZeroU16)>> + Send + 'static,
        network_changes: watch::Receiver<()>,
        tasks: &Tasks,
    ) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let (sender, mapped) = watch::channel(None);
        let task = tasks.spawn_finite("port mapping", async move {
            let target = tokio::select! {
                target = target => target,
                _ = &mut stopped => None,
            };
            if let Some((router, port)) = target {
                let mapper = Mapper {
                    router,
                    port,
                    mapped: sender,
                };
                mapper.run(network_changes, stopped).await;
            }
        });
        Self { task, stop, mapped }
    }

    /// Removes the mapping, within two seconds.
    pub(crate) async fn close(mut self) {
        // If the task has ended, there is no mapping.
        let _ = self.stop.send(());
        if tokio::time::timeout(UNMAP_TIMEOUT, &mut self.task)
            .await
            .is_err()
        {
            self.task.abort();
        }
    }
}

struct Mapper<R> {
    router: R,
    port: NonZeroU16,
    mapped: watch::Sender<Option<SocketAddr>>,
}

impl<R: Router> Mapper<R> {
    /// Requests and renews the port mapping until the node stops, then removes the mapping.
    async fn run(
        mut self,
        mut network_changes: watch::Receiver<()>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        let clock = Clock::new(Environment::default());
        let now = || clock.now().monotonic;
        let mut schedule = Schedule::new(now());
        let mut last_error = None;

        loop {
            tokio::select! {
                biased;
                _ = &mut stopped => break,
                Ok(()) = network_changes.changed() => {
                    if self.router.network_changed().await {
                        // Renew now, because the mapping may have expired while the machine slept.
                        schedule.due = now();
                    } else {
                        self.clear();
                        schedule = Schedule::new(now());
                    }
                    continue;
                }
                () = tokio::time::sleep(schedule.due.since(now())) => {}
            }

            // This request is outside the `select!` so that a shutdown cannot cancel it. The router
            // might still grant the mapping, which then has to be removed.
            match self.map().await {
                Ok(Granted {
                    external,
                    lifetime,
                    protocol,
                }) => {
                    schedule.granted(now(), lifetime);
                    if self.mapped.send_replace(Some(external)) != Some(external) {
                        tracing::info!(%external, by = protocol, "the router forwards a port");
                    }
                    last_error = None;
                }
                Err(error) => {
                    if !schedule.refused(now()) {
                        self.clear();
                    }

                    // Most networks do not support port mapping, so do not repeat the same message.
                    if last_error.as_ref() != Some(&error) {
                        tracing::info!(reason = ?error, "no port mapping is available");
                        last_error = Some(error);
                    }
                }
            }
        }

        self.mapped.send_replace(None);
        self.router.unmap().await;
    }

    /// Requests or renews the mapping, and removes it if its external address is not public.
    async fn map(&mut self) -> Result<Granted, String> {
        let granted = self.router.map(self.port).await?;
        let protocol = granted.protocol;
        let ip = granted.external.ip();
        if is_public(ip) {
            return Ok(granted);
        }
        self.router.unmap().await;
        Err(format!(
            "{protocol}: the external address of the router is {ip}, so it is behind another NAT"
        ))
    }

    fn clear(&mut self) {
        self.router.discard();
        if self.mapped.send_replace(None).is_some() {
            tracing::info!("the router no longer forwards the port");
        }
    }
}

/// Whether an address can be a public one.
fn is_public(ip: IpAddr) -> bool {
    let shared = matches!(ip.to_canonical(), IpAddr::V4(ip) if is_behind_nat(ip));
    Subnets::of_ip(ip).is_some() && !shared && !ip.is_multicast()
}
