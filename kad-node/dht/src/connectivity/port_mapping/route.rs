//! The default route of the machine, and what its router grants.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::connectivity::interfaces::source_address;

/// The requested lifetime of a mapping (RFC 6886, section 3.3). A router that granted less may
/// grant it later.
pub(super) const LIFETIME_SECS: u32 = 2 * 3600;
pub(super) const LIFETIME: Duration = Duration::from_secs(LIFETIME_SECS as u64);

/// A mapping as granted by the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Granted {
    /// The external address that the router reports.
    pub(super) external: SocketAddr,
    pub(super) lifetime: Duration,
    /// The protocol, for the log.
    pub(super) protocol: &'static str,
}

/// The default route: the router, and the address of this machine towards it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) gateway: Ipv4Addr,
    pub(super) own: Ipv4Addr,
    /// Where to search for UPnP devices.
    pub(super) ssdp: SocketAddr,
    /// Addresses at which UPnP devices are accepted in addition; for tests on loopback.
    pub(super) trusted: Vec<IpAddr>,
}

/// Multicast address of UPnP devices (UPnP Device Architecture, section 1.3.2).
const SSDP: (Ipv4Addr, u16) = (Ipv4Addr::new(239, 255, 255, 250), 1900);

impl Route {
    /// Reads the routing table. `listen_ip` is the address that the node listens at, if it is a
    /// single one.
    pub(super) async fn find(listen_ip: Option<Ipv4Addr>) -> Result<Self, String> {
        let Ok(Some(gateway)) = tokio::task::spawn_blocking(default_gateway).await else {
            return Err("no default route has a router with an IPv4 address".into());
        };
        let Some(IpAddr::V4(own)) = source_address(gateway.into()) else {
            return Err("the interface of the default route has no IPv4 address".into());
        };
        match listen_ip {
            Some(listen_ip) if listen_ip != own => Err(format!(
                "the node listens only at {listen_ip}, but the router knows this machine as {own}"
            )),
            _ if !is_behind_nat(own) => Err(format!("{own} is a public address")),
            _ => Ok(Self {
                gateway,
                own,
                ssdp: SSDP.into(),
                trusted: Vec::new(),
            }),
        }
    }
}

#[cfg(target_os = "linux")]
fn default_gateway() -> Option<Ipv4Addr> {
    gateway_in(&std::fs::read_to_string("/proc/net/route").ok()?)
}

#[cfg(not(target_os = "linux"))]
fn default_gateway() -> Option<Ipv4Addr> {
    let gateway = netdev::get_default_interface().ok()?.gateway?;
    gateway.ipv4.first().copied()
}

/// The router of the default route with the lowest metric, from the text of `/proc/net/route`.
#[cfg(any(target_os = "linux", test))]
fn gateway_in(routes: &str) -> Option<Ipv4Addr> {
    let defaults = routes.lines().filter_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [_, "00000000", gateway, _, _, _, metric, "00000000", ..] = columns[..] else {
            return None;
        };
        let gateway = u32::from_str_radix(gateway, 16).ok()?;
        Some((metric.parse::<u32>().ok()?, gateway))
    });
    let (_, gateway) = defaults.min()?;
    (gateway != 0).then(|| gateway.to_ne_bytes().into())
}

/// Whether an address is not reachable from the internet: private (RFC 1918), link-local, or in
/// 100.64.0.0/10, which carrier-grade NATs use (RFC 6598).
pub(super) fn is_behind_nat(ip: Ipv4Addr) -> bool {
    ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..=127, ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn the_default_route_with_the_lowest_metric_names_the_router() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                      wlan0 00000000 0100000A 0003 0 0 600 00000000 0 0 0\n\
                      eth0 00000000 0101A8C0 0003 0 0 100 00000000 0 0 0\n\
                      eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n";
        assert_eq!(gateway_in(routes), Some(Ipv4Addr::new(192, 168, 1, 1)));
        let tunnel = "tun0 00000000 00000000 0001 0 0 50 00000000 0 0 0";
        assert_eq!(gateway_in(&format!("{routes}{tunnel}")), None);
    }

    #[test]
    fn private_and_shared_addresses_are_behind_a_nat() {
        for inside in [
            "10.0.0.1",
            "172.16.3.4",
            "192.168.1.1",
            "100.64.0.1",
            "100.127.255.254",
        ] {
            assert!(is_behind_nat(inside.parse().unwrap()), "{inside}");
        }
        for outside in ["8.8.8.8", "100.63.255.255", "100.128.0.1", "203.0.113.7"] {
            assert!(!is_behind_nat(outside.parse().unwrap()), "{outside}");
        }
    }
}
