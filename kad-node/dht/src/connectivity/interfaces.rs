//! The addresses of this machine, and the detection of changes of network.
//!
//! The addresses are polled every two seconds, which takes less than a millisecond and works on all
//! systems. The same poll detects a sleep, during which the wall clock advances and the monotonic
//! one does not.
//!
//! The network has changed when the source address towards the internet has. New bridges of
//! containers and temporary IPv6 addresses (RFC 8981) are reported as addresses only. Limit: a
//! change without a sleep to a network that assigns the same private address is not detected, as
//! routers are not compared.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::tasks::Tasks;

/// The polling interval: short, so that a laptop that is opened elsewhere is connected again within
/// seconds.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Addresses of this machine that are read; hosts of containers may have more, which others cannot
/// use.
const MAX_ADDRESSES: usize = 64;

/// If the wall clock gains this much on the monotonic one, the machine was asleep, and its
/// connections are dead.
const SLEEP_THRESHOLD: Duration = Duration::from_secs(20);

/// Documentation addresses (RFC 5737, RFC 3849), which the default routes cover.
const INTERNET_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1));
const INTERNET_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

/// The addresses of the machine at one time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Snapshot {
    addresses: BTreeSet<IpAddr>,
    /// The source addresses towards the internet, of IPv4 and IPv6.
    sources: (Option<IpAddr>, Option<IpAddr>),
}

impl Snapshot {
    fn now() -> std::io::Result<Self> {
        let found = if_addrs::get_if_addrs()?.into_iter();
        let usable = found
            .map(|interface| interface.ip())
            .filter(|ip| is_tracked(*ip));
        Ok(Self {
            addresses: usable.take(MAX_ADDRESSES).collect(),
            sources: (source_address(INTERNET_V4), source_address(INTERNET_V6)),
        })
    }

    /// Whether the machine is in another network than before.
    fn is_other_network(&self, before: &Self) -> bool {
        let prefix = |ip| match ip {
            Some(IpAddr::V6(ip)) => Some(ip.to_bits() >> 64),
            _ => None,
        };
        let (v4, v6) = self.sources;
        let (v4_before, v6_before) = before.sources;
        let offline = v4.is_none() && v6.is_none();
        // Without a default route, compare all addresses.
        v4 != v4_before
            || prefix(v6) != prefix(v6_before)
            || offline && self.addresses != before.addresses
    }
}

/// Whether a [`Snapshot`] lists this address if the machine has it. Peers outside the machine or
/// the link cannot use the other addresses.
const fn is_tracked(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !is_link_local && !ip.is_loopback() && !ip.is_unspecified()
}

/// The source address of packets to a host. Connecting a UDP socket looks up the route without
/// sending a packet.
pub(super) fn source_address(host: IpAddr) -> Option<IpAddr> {
    let wildcard: IpAddr = match host {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((wildcard, 0)).ok()?;
    socket.connect((host, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The state of the last poll.
#[derive(Debug, Default)]
struct Tracker {
    last: Option<Snapshot>,
    clocks: Option<(Instant, SystemTime)>,
    /// Configured listening addresses that the machine does not have now.
    missing: BTreeSet<IpAddr>,
}

/// The differences between two polls.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    addresses: Option<Vec<IpAddr>>,
    network_changed: bool,
    /// Listening addresses that have disappeared.
    lost: Vec<IpAddr>,
    restored: Vec<IpAddr>,
}

impl Tracker {
    fn diff(
        &mut self,
        state: Snapshot,
        listens: &[IpAddr],
        (monotonic, wall): (Instant, SystemTime),
    ) -> Change {
        let slept = self.clocks.is_some_and(|(monotonic_before, wall_before)| {
            let passed = wall.duration_since(wall_before).unwrap_or_default();
            passed.saturating_sub(monotonic - monotonic_before) > SLEEP_THRESHOLD
        });
        let tracked = listens.iter().filter(|ip| is_tracked(**ip));
        let missing = tracked.filter(|ip| !state.addresses.contains(ip));
        let missing: BTreeSet<IpAddr> = missing.copied().collect();
        let restored: Vec<_> = self.missing.difference(&missing).copied().collect();
        let last = self.last.as_ref();
        let has_other_addresses = last.is_none_or(|last| last.addresses != state.addresses);
        let is_other_network = last.is_some_and(|last| state.is_other_network(last));
        let change = Change {
            addresses: has_other_addresses.then(|| state.addresses.iter().copied().collect()),
            network_changed: is_other_network || slept || !restored.is_empty(),
            lost: missing.difference(&self.missing).copied().collect(),
            restored,
        };
        self.last = Some(state);
        self.clocks = Some((monotonic, wall));
        self.missing = missing;
        change
    }
}

/// Polls the addresses of the machine until it is dropped.
#[derive(Debug)]
pub(crate) struct Interfaces {
    task: JoinHandle<()>,
    /// All addresses of the machine except loopback and link-local ones; empty until the first
    /// poll.
    pub(crate) addresses: watch::Receiver<Vec<IpAddr>>,
    /// Signals each change of network, and each resume from sleep.
    pub(crate) changes: watch::Receiver<()>,
}

impl Interfaces {
    /// `listens` are the configured listening addresses. Their loss and return are logged; sockets
    /// stay bound to them, and work again when they return.
    pub(crate) fn watch(listens: &[SocketAddr], tasks: &Tasks) -> Self {
        let listens: Vec<IpAddr> = listens.iter().map(SocketAddr::ip).collect();
        let (address_sender, addresses) = watch::channel(Vec::new());
        let (change_sender, changes) = watch::channel(());
        let task = tasks.spawn("interfaces", async move {
            let mut tracker = Tracker::default();
            let mut polls = tokio::time::interval(POLL_INTERVAL);
            polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                polls.tick().await;
                // The system call may block while the network changes.
                let state = match tokio::task::spawn_blocking(Snapshot::now).await {
                    Ok(Ok(state)) => state,
                    Ok(Err(error)) => {
                        tracing::debug!(%error, "the addresses of this machine could not be read");
                        continue;
                    }
                    // The runtime shuts down.
                    Err(_) => return,
                };
                let change = tracker.diff(state, &listens, (Instant::now(), SystemTime::now()));
                for ip in change.lost {
                    tracing::warn!(%ip, "this machine has lost a listening address; the node uses \
                        it again when it returns");
                }
                for ip in change.restored {
                    tracing::info!(%ip, "a listening address has returned");
                }
                if let Some(addresses) = change.addresses {
                    address_sender.send_replace(addresses);
                }
                if change.network_changed {
                    tracing::info!("the network has changed");
                    change_sender.send_replace(());
                }
            }
        });
        Self {
            task,
            addresses,
            changes,
        }
    }
}

impl Drop for Interfaces {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(addresses: &[&str], v4: Option<&str>, v6: Option<&str>) -> Snapshot {
        Snapshot {
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            sources: (
                v4.map(|ip| ip.parse().unwrap()),
                v6.map(|ip| ip.parse().unwrap()),
            ),
        }
    }

    struct Clocks(Instant, SystemTime);

    impl Clocks {
        fn pass(&mut self, awake: u64, asleep: u64) -> (Instant, SystemTime) {
            self.0 += Duration::from_secs(awake);
            self.1 += Duration::from_secs(awake + asleep);
            (self.0, self.1)
        }
    }

    fn clocks() -> Clocks {
        Clocks(Instant::now(), SystemTime::now())
    }

    fn network_changes(polls: &[Snapshot]) -> Vec<bool> {
        let mut tracker = Tracker::default();
        let mut clocks = clocks();
        polls
            .iter()
            .map(|state| {
                tracker
                    .diff(state.clone(), &[], clocks.pass(2, 0))
                    .network_changed
            })
            .collect()
    }

    #[test]
    fn a_changed_source_address_is_a_change_of_network() {
        let home = state(&["192.168.1.7"], Some("192.168.1.7"), None);
        let offline = state(&[], None, None);
        let office = state(&["10.2.3.4"], Some("10.2.3.4"), None);
        assert_eq!(
            network_changes(&[
                home.clone(),
                home.clone(),
                offline,
                home.clone(),
                office.clone(),
                office
            ]),
            [false, false, true, true, true, false]
        );
        let with_v6 = |ip: &str| state(&["192.168.1.7", ip], Some("192.168.1.7"), Some(ip));
        assert_eq!(
            network_changes(&[
                home.clone(),
                with_v6("2001:db8:1::1"),
                with_v6("2001:db8:2::1"),
                home
            ]),
            [false, true, true, true]
        );
    }

    #[test]
    fn bridges_and_temporary_addresses_are_reported_but_are_not_a_network_change() {
        let mut tracker = Tracker::default();
        let mut clocks = clocks();
        let home = state(&["192.168.1.7"], Some("192.168.1.7"), Some("2001:db8:1::7"));
        let bridge = state(
            &["192.168.1.7", "172.17.0.1"],
            Some("192.168.1.7"),
            Some("2001:db8:1::f00"),
        );
        tracker.diff(home, &[], clocks.pass(2, 0));
        let change = tracker.diff(bridge.clone(), &[], clocks.pass(2, 0));
        assert!(!change.network_changed);
        assert_eq!(change.addresses.unwrap().len(), 2);
        assert_eq!(tracker.diff(bridge, &[], clocks.pass(2, 0)).addresses, None);
    }

    #[test]
    fn listening_addresses_that_no_snapshot_lists_are_not_reported_as_lost() {
        let listens = ["169.254.7.7", "fe80::7", "127.0.0.1", "::", "10.0.0.7"];
        let listens = listens.map(|ip| ip.parse().unwrap());
        let home = state(&["192.168.1.7"], Some("192.168.1.7"), None);

        let change = Tracker::default().diff(home, &listens, clocks().pass(2, 0));

        assert_eq!(change.lost, [IpAddr::from([10, 0, 0, 7])]);
    }

    #[test]
    fn without_a_default_route_another_address_is_a_change_of_network() {
        let cable = |ip: &str| state(&[ip], None, None);
        assert_eq!(
            network_changes(&[
                cable("192.168.1.7"),
                cable("192.168.1.7"),
                cable("192.168.5.7")
            ]),
            [false, false, true]
        );
    }

    #[test]
    fn a_sleep_is_a_network_change_and_a_scheduling_delay_is_not() {
        let mut tracker = Tracker::default();
        let mut clocks = clocks();
        let home = state(&["192.168.1.7"], Some("192.168.1.7"), None);
        let mut network_changed = |awake, asleep| {
            (tracker.diff(home.clone(), &[], clocks.pass(awake, asleep))).network_changed
        };
        assert!(!network_changed(2, 0));
        assert!(!network_changed(90, 0), "the thread was delayed");
        assert!(!network_changed(2, 5), "the clock was set");
        assert!(network_changed(2, 3600));
        assert!(!network_changed(2, 0));
    }

    #[test]
    fn a_listening_address_is_reported_once_when_lost_and_once_when_back() {
        let mut tracker = Tracker::default();
        let mut clocks = clocks();
        let listens: [IpAddr; 1] = ["192.168.1.7".parse().unwrap()];
        let here = state(&["192.168.1.7", "10.0.0.1"], Some("10.0.0.1"), None);
        let away = state(&["10.0.0.1"], Some("10.0.0.1"), None);
        let mut diff = |state: &Snapshot| {
            let change = tracker.diff(state.clone(), &listens, clocks.pass(2, 0));
            (
                change.lost.len(),
                change.restored.len(),
                change.network_changed,
            )
        };
        let changes: Vec<_> = [&here, &away, &away, &here, &here]
            .into_iter()
            .map(&mut diff)
            .collect();
        assert_eq!(
            changes,
            [
                (0, 0, false),
                (1, 0, false),
                (0, 0, false),
                (0, 1, true),
                (0, 0, false)
            ]
        );
    }

    #[test]
    fn the_addresses_of_this_machine_can_be_read() {
        let state = Snapshot::now().unwrap();
        assert!(!state.addresses.iter().any(IpAddr::is_loopback));
    }
}
