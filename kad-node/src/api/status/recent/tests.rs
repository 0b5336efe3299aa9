//! The reuse of health checks, in a deterministic simulation.

use futures::future::join_all;

use super::*;
use crate::api::ApiOptions;
use crate::testing::{self, Network};
use crate::{AppNode, Apps, Node, Parameters};

const MINUTE: Duration = Duration::from_secs(60);

/// Nodes with k = 4, and the API of the first node. Its latest check has been healthy, and so slow that
/// it is reused for minutes.
async fn start(network: &Network, kind: NetworkKind, count: usize) -> (Api, Vec<Node>) {
    let latency = Duration::from_millis(300);
    network.set_latency(latency..=latency);
    let builder = Node::builder()
        .network_kind(kind)
        .parameters(Parameters::default().with_k(4));
    let mut nodes = network
        .start_many(count, Apps::new().attach(builder))
        .await
        .unwrap();
    let node = AppNode::of(nodes.remove(0)).unwrap();
    let api = Api::new(node.clone(), ApiOptions::default());
    network.sleep(MINUTE).await;
    node.put("key", "value").wait_for_all().await.unwrap();
    network.sleep(4 * MINUTE).await;

    assert_eq!(api.check_health().await.unwrap().problems, [""; 0]);
    let reuse_until = api
        .shared
        .health
        .latest
        .borrow()
        .as_ref()
        .unwrap()
        .reuse_until;
    assert!(reuse_until > Instant::now() + 2 * MINUTE);
    (api, nodes)
}

async fn state(api: &Api) -> HealthState {
    api.recent_health().await.unwrap().health
}

#[test]
fn health_follows_the_loss_and_the_return_of_peers_within_a_minute() {
    let cases = [
        (NetworkKind::Cluster, 3, 1),
        (NetworkKind::Cluster, 3, 2),
        (NetworkKind::Private, 3, 2),
        (NetworkKind::Open, 3, 2),
        (NetworkKind::Open, 12, 11),
    ];
    for (kind, count, lost) in cases {
        // A monitor asks all the time, or only after the minute.
        for requests in [1, 10] {
            testing::run(1, async |network| {
                let (api, peers) = start(&network, kind, count).await;
                join_all(peers[..lost].iter().map(|peer| network.crash(peer))).await;
                let began = Instant::now();
                let mut latest = HealthState::Healthy;
                for request in 1..=requests {
                    tokio::time::sleep_until(began + Duration::from_secs(50) * request / requests)
                        .await;
                    latest = state(&api).await;
                }
                assert_eq!(latest, HealthState::Degraded, "{kind}, {lost} of {count}");
                assert!(began.elapsed() < MINUTE);

                for peer in &peers[..lost] {
                    network.restart(peer).await.unwrap();
                }
                for _ in 0..6 {
                    network.sleep(MINUTE / 4).await;
                    latest = state(&api).await;
                }
                assert_eq!(latest, HealthState::Healthy, "{kind}, {lost} of {count}");
            });
        }
    }
}

#[test]
fn health_stays_if_other_neighbours_can_replace_a_lost_peer() {
    testing::run(2, async |network| {
        let (api, peers) = start(&network, NetworkKind::Open, 12).await;
        let closest = api.neighbours().await.unwrap()[0].id;
        let lost = peers.iter().find(|peer| peer.id() == closest).unwrap();
        network.crash(lost).await;
        for _ in 0..8 {
            network.sleep(MINUTE / 4).await;
            assert_eq!(state(&api).await, HealthState::Healthy);
        }
    });
}

#[test]
fn a_flood_of_requests_causes_one_check_a_minute_and_few_pings() {
    testing::run(3, async |network| {
        let (api, peers) = start(&network, NetworkKind::Open, 3).await;
        let stats = async || api.node.diagnostics().stats().await.unwrap().core;
        let flood = async || {
            let until = Instant::now() + 2 * MINUTE;
            while Instant::now() < until {
                join_all((0..10).map(|_| state(&api))).await;
                network.sleep(Duration::from_secs(1)).await;
            }
        };

        let before = stats().await;
        flood().await;
        let healthy = stats().await;
        assert_eq!(healthy.repairs, before.repairs);
        let requests = healthy.requests_sent - before.requests_sent;
        assert!((10..=20).contains(&requests), "{requests}");

        join_all(peers.iter().map(|peer| network.crash(peer))).await;
        flood().await;
        let repairs = stats().await.repairs - healthy.repairs;
        assert!((1..=3).contains(&repairs), "{repairs}");
    });
}

#[test]
fn a_result_of_an_hour_ago_is_not_reported_as_healthy() {
    testing::run(4, async |network| {
        let (api, _peers) = start(&network, NetworkKind::Open, 3).await;
        network.sleep(60 * MINUTE).await;
        let running = api.shared.health.refreshing.lock().await;
        assert_eq!(state(&api).await, HealthState::Degraded);

        drop(running);
        state(&api).await;
        network.sleep(MINUTE / 4).await;
        assert_eq!(state(&api).await, HealthState::Healthy);
    });
}
