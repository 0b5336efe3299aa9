//! Port mapping with scripted routers, and with simulated ones on loopback.

mod gateway;

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kad_net::wire::Scope;
use tokio::sync::{mpsc, watch};

use self::gateway::{Gateway, Protocol};
use super::route::{Granted, Route};
use super::router::{DefaultRouter, Router};
use super::{LocalPort, PortMapping};
use crate::tasks::Tasks;

const PORT: NonZeroU16 = NonZeroU16::new(4001).unwrap();

/// Calls to a router, with the seconds since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    Mapped(u64),
    Unmapped,
    Discarded,
}

/// A router with scripted answers.
struct Scripted {
    began: tokio::time::Instant,
    answer: Arc<Mutex<Result<Granted, String>>>,
    /// Whether the machine is behind the same router after a change of network.
    is_same_router: Arc<AtomicBool>,
    calls: mpsc::Sender<Call>,
}

impl Router for Scripted {
    async fn map(&mut self, _: NonZeroU16) -> Result<Granted, String> {
        let _ = self
            .calls
            .try_send(Call::Mapped(self.began.elapsed().as_secs()));
        self.answer.lock().unwrap().clone()
    }

    async fn unmap(&mut self) {
        let _ = self.calls.try_send(Call::Unmapped);
    }

    async fn network_changed(&mut self) -> bool {
        self.is_same_router.load(Ordering::Relaxed)
    }

    fn discard(&mut self) {
        let _ = self.calls.try_send(Call::Discarded);
    }
}

struct Fixture {
    mapping: PortMapping,
    answer: Arc<Mutex<Result<Granted, String>>>,
    is_same_router: Arc<AtomicBool>,
    calls: mpsc::Receiver<Call>,
    network: watch::Sender<()>,
}

impl Fixture {
    fn new(answer: Result<Granted, String>) -> Self {
        let answer = Arc::new(Mutex::new(answer));
        let (calls, call_receiver) = mpsc::channel(64);
        let (network, changes) = watch::channel(());
        let is_same_router = Arc::new(AtomicBool::new(false));
        let router = Scripted {
            began: tokio::time::Instant::now(),
            answer: answer.clone(),
            is_same_router: is_same_router.clone(),
            calls,
        };
        Self {
            mapping: PortMapping::with(
                std::future::ready(Some((router, PORT))),
                changes,
                &Tasks::default(),
            ),
            answer,
            is_same_router,
            calls: call_receiver,
            network,
        }
    }

    async fn next(&mut self) -> Call {
        self.calls.recv().await.unwrap()
    }

    fn mapped(&self) -> Option<SocketAddr> {
        *self.mapping.mapped.borrow()
    }
}

fn granted(external: &str, secs: u64) -> Result<Granted, String> {
    Ok(Granted {
        external: external.parse().unwrap(),
        lifetime: Duration::from_secs(secs),
        protocol: "a script",
    })
}

#[tokio::test(start_paused = true)]
async fn a_mapping_is_renewed_while_the_node_runs_and_removed_at_shutdown() {
    let mut fixture = Fixture::new(granted("8.8.8.8:4001", 7200));
    for secs in [0, 3600, 7200] {
        assert_eq!(fixture.next().await, Call::Mapped(secs));
    }
    let mut mapped = fixture.mapping.mapped.clone();
    assert_eq!(
        *mapped.borrow_and_update(),
        Some("8.8.8.8:4001".parse().unwrap())
    );
    // A changed external port is reported.
    *fixture.answer.lock().unwrap() = granted("8.8.8.8:4002", 7200);
    mapped.changed().await.unwrap();
    assert_eq!(*mapped.borrow(), Some("8.8.8.8:4002".parse().unwrap()));
    assert_eq!(fixture.next().await, Call::Mapped(10_800));
    fixture.mapping.close().await;
    assert_eq!(fixture.calls.recv().await, Some(Call::Unmapped));
    assert_eq!(*mapped.borrow_and_update(), None);
}

#[tokio::test(start_paused = true)]
async fn a_mapping_with_a_private_external_address_is_removed() {
    for external in [
        "192.168.1.2:4001",
        "100.64.3.4:4001",
        "[fd00::1]:4001",
        "0.0.0.0:4001",
    ] {
        let mut fixture = Fixture::new(granted(external, 7200));
        assert_eq!(fixture.next().await, Call::Mapped(0), "{external}");
        assert_eq!(fixture.next().await, Call::Unmapped, "{external}");
        assert_eq!(fixture.next().await, Call::Discarded, "{external}");
        assert_eq!(fixture.mapped(), None, "{external}");
        // The pause is the same as after a refusal.
        assert_eq!(fixture.next().await, Call::Mapped(60), "{external}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mapping_is_dropped_after_a_change_of_network() {
    let mut fixture = Fixture::new(granted("8.8.8.8:4001", 7200));
    assert_eq!(fixture.next().await, Call::Mapped(0));
    let mut mapped = fixture.mapping.mapped.clone();
    mapped.wait_for(Option::is_some).await.unwrap();
    *fixture.answer.lock().unwrap() = Err("there is no router".to_owned());
    fixture.network.send_replace(());
    assert_eq!(fixture.next().await, Call::Discarded);
    assert_eq!(fixture.next().await, Call::Mapped(0));
    mapped.wait_for(Option::is_none).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_a_sleep_behind_the_same_router_the_mapping_is_renewed() {
    let mut fixture = Fixture::new(granted("8.8.8.8:4001", 7200));
    assert_eq!(fixture.next().await, Call::Mapped(0));
    let mut mapped = fixture.mapping.mapped.clone();
    mapped.wait_for(Option::is_some).await.unwrap();
    fixture.is_same_router.store(true, Ordering::Relaxed);
    fixture.network.send_replace(());
    // The mapping is not dropped in between, and its lifetime starts again.
    assert_eq!(fixture.next().await, Call::Mapped(0));
    assert_eq!(fixture.next().await, Call::Mapped(3600));
    assert!(fixture.mapped().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_mapping_that_cannot_be_renewed_is_reported_until_it_expires() {
    let mut fixture = Fixture::new(granted("8.8.8.8:4001", 600));
    assert_eq!(fixture.next().await, Call::Mapped(0));
    *fixture.answer.lock().unwrap() = Err("it is off".to_owned());
    assert_eq!(fixture.next().await, Call::Mapped(300));
    assert_eq!(fixture.next().await, Call::Mapped(450));
    assert!(fixture.mapped().is_some());
    let mut last = 450;
    loop {
        match fixture.next().await {
            Call::Mapped(secs) => last = secs,
            call => break assert_eq!(call, Call::Discarded),
        }
    }
    assert!((590..=600).contains(&last), "{last}");
    assert_eq!(fixture.mapped(), None);
}

fn router_at(route: Route) -> DefaultRouter {
    let mut router = DefaultRouter::default();
    router.route = Some(route);
    router
}

async fn map_at_gateway(protocol: Protocol) -> (Gateway, DefaultRouter, Result<Granted, String>) {
    let gateway = Gateway::start(protocol).await;
    let mut router = router_at(gateway.route());
    let answer = router.map(PORT).await;
    (gateway, router, answer)
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_pcp_mapping_is_granted_renewed_and_removed() {
    let (gateway, mut router, answer) = map_at_gateway(Protocol::Pcp).await;
    assert_eq!(answer, gateway.granted("PCP", 3600));
    assert_eq!(gateway.mapped(), [4001]);
    assert_eq!(router.map(PORT).await, gateway.granted("PCP", 3600));
    assert_eq!(gateway.mapped(), [4001]);
    router.unmap().await;
    assert!(gateway.mapped().is_empty());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn after_a_change_of_network_a_pcp_mapping_is_renewed_with_its_nonce_or_removed() {
    let (gateway, mut router, answer) = map_at_gateway(Protocol::Pcp).await;
    assert_eq!(answer, gateway.granted("PCP", 3600));
    // After a sleep behind the same router, which refuses other nonces.
    assert!(router.network_changed().await);
    let again = router.map(PORT).await;
    assert_eq!(again, gateway.granted("PCP", 3600));
    // In another network, from which the first router still answers.
    let other = Gateway::start(Protocol::Pcp).await;
    router.route = Some(other.route());
    assert!(!router.network_changed().await);
    assert!(gateway.mapped().is_empty());
    let elsewhere = router.map(PORT).await;
    assert_eq!(elsewhere, other.granted("PCP", 3600));
    assert_eq!(other.mapped(), [4001]);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_nat_pmp_mapping_is_granted_renewed_and_removed() {
    let (gateway, mut router, answer) = map_at_gateway(Protocol::NatPmp).await;
    assert_eq!(answer, gateway.granted("NAT-PMP", 3600));
    assert_eq!(router.map(PORT).await, gateway.granted("NAT-PMP", 3600));
    assert_eq!(gateway.mapped(), [4001]);
    router.unmap().await;
    assert!(gateway.mapped().is_empty());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_upnp_mapping_is_granted_renewed_and_removed() {
    let (gateway, mut router, answer) = map_at_gateway(Protocol::Upnp).await;
    assert_eq!(answer, gateway.granted("UPnP", 7200));
    assert_eq!(router.map(PORT).await, gateway.granted("UPnP", 7200));
    assert_eq!(gateway.mapped(), [4001]);
    router.unmap().await;
    assert!(gateway.mapped().is_empty());
}

#[tokio::test]
async fn without_an_answer_the_error_names_all_protocols() {
    let route = Route {
        gateway: Ipv4Addr::new(127, 93, 1, 1),
        own: Ipv4Addr::LOCALHOST,
        ssdp: "127.93.1.1:1900".parse().unwrap(),
        trusted: Vec::new(),
    };
    let error = router_at(route).map(PORT).await.unwrap_err();
    assert!(
        error.contains("PCP and NAT-PMP: ") && error.contains("UPnP: "),
        "{error}"
    );
}

#[test]
fn a_mapping_is_requested_only_behind_a_nat() {
    let of = |asked: &[&str], scope| {
        let asked: Vec<SocketAddr> = asked.iter().map(|text| text.parse().unwrap()).collect();
        let bound: Vec<SocketAddr> = (asked.iter())
            .map(|asked| SocketAddr::new(asked.ip(), 4001))
            .collect();
        LocalPort::of(&asked, &bound, scope).map(|wanted| (wanted.port.get(), wanted.listen_ip))
    };
    let home = Ipv4Addr::new(192, 168, 1, 7);
    assert_eq!(of(&["0.0.0.0:0"], Scope::Global), Some((4001, None)));
    assert_eq!(
        of(&["[::]:0", "0.0.0.0:0"], Scope::Global),
        Some((4001, None))
    );
    assert_eq!(
        of(&["192.168.1.7:0"], Scope::Global),
        Some((4001, Some(home)))
    );
    assert_eq!(of(&["0.0.0.0:0"], Scope::Any), None);
    assert_eq!(of(&["[::]:0"], Scope::Global), None);
    assert_eq!(of(&["8.8.8.8:0"], Scope::Global), None);
    assert_eq!(of(&["127.0.0.1:0"], Scope::Global), None);
}
