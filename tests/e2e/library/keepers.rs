//! Any node keeps a record alive without its key, and follows its versions.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kad_core::Kind;
use kad_core::limits::Source;
use kad_core::record::{Slot, Terms};
use kad_node::testing::{self, Network};
use kad_node::unstable::gateway;
use kad_node::{
    Change, Decision, Kept, ModePolicy, NetworkKind, Node, NodeError, Parameters, Subkey,
    signed_key,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::horizons::{
    HORIZON, Notes, SALT, YEAR, note, notes, of_kind, open, owner, profile, saved_profile, signed,
};
use super::quorums::{Rule, start};
use crate::support::{DAY, HOUR, MINUTE, pass, replicas};

async fn kept(node: &Node) -> Vec<Kept> {
    node.signed().kept().try_collect().await.unwrap()
}

async fn keep(node: &Node) -> Kept {
    node.signed().keep(owner().node_id(), SALT).await.unwrap()
}

async fn client(network: &Network) -> Node {
    network
        .start(open().mode(ModePolicy::Client))
        .await
        .unwrap()
}

/// Passes days, and then the hour in which nodes end nothing after a jump of their clocks.
async fn pass_and_settle(network: &Network, time: Duration) {
    pass(network, time).await;
    network.sleep(4 * HOUR).await;
}

/// The owner comes online for one write.
async fn write(network: &Network, value: Option<&str>, horizon: Option<Duration>) {
    let tab = client(network).await;
    let records = tab.signed();
    match value {
        Some(value) => {
            records
                .put(SALT, value)
                .owner(&owner())
                .horizon(horizon)
                .await
        }
        None => records.delete(SALT).owner(&owner()).await,
    }
    .unwrap();
    tab.shutdown().await.unwrap();
}

/// An open network in which 3 % of the nodes are replaced each day.
struct Churning {
    network: Network,
    nodes: Vec<Node>,
    rng: StdRng,
}

impl Churning {
    async fn start(network: &Network, size: usize) -> Self {
        Self {
            network: network.clone(),
            nodes: start(network, size, open()).await,
            rng: StdRng::seed_from_u64(size as u64),
        }
    }

    fn any(&mut self) -> Node {
        self.nodes[self.rng.random_range(0..self.nodes.len())].clone()
    }

    async fn pass_day(&mut self) {
        for _ in 0..(3 * self.nodes.len()).div_ceil(100) {
            let index = self.rng.random_range(0..self.nodes.len());
            self.network.crash(&self.nodes[index]).await;
            self.nodes[index] = self.network.start(open()).await.unwrap();
        }
        pass(&self.network, DAY).await;
    }
}

fn outlive_the_owner(size: usize, days: u32) {
    testing::run(1, async |network| {
        let mut churning = Churning::start(&network, size).await;
        write(&network, Some("me"), Some(DAY * (days + 4))).await;
        let mut keeper = client(&network).await;
        let until = keep(&keeper).await.until;

        for day in 0..days + 12 {
            match day % 7 {
                2 => network.crash(&keeper).await,
                3 => keeper = network.restart(&keeper).await.unwrap(),
                _ => {}
            }
            churning.pass_day().await;
            let is_readable = profile(&churning.any()).await.is_some();
            assert_eq!(is_readable, network.now() < until, "day {day}");
            assert!(is_readable || day >= days, "day {day}");
        }

        let keeper = network.restart(&keeper).await.unwrap();
        pass_and_settle(&network, DAY).await;
        assert_eq!(kept(&keeper).await, []);
        let key = signed_key(owner().node_id(), SALT.as_bytes());
        assert_eq!(replicas(&churning.nodes, key).await, 0);
    });
}

#[test]
fn a_kept_record_is_readable_until_its_horizon_and_no_longer() {
    outlive_the_owner(24, 16);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn keepers_hold_a_record_for_a_year_among_200_nodes_under_churn() {
    outlive_the_owner(200, 365);
}

/// The owner updates, and later deletes, while the keeper is down for three days.
fn replay(size: usize, quiet_days: u32, is_hourly: bool) {
    testing::run(2, async |network| {
        let mut churning = Churning::start(&network, size).await;
        write(&network, Some("first"), Some(YEAR)).await;
        let mut keeper = client(&network).await;
        keep(&keeper).await;
        let replayer = client(&network).await;
        let first = saved_profile(&replayer).await;

        for value in [Some("second"), None] {
            network.crash(&keeper).await;
            write(&network, value, Some(YEAR)).await;
            for day in 0..quiet_days {
                if day == 3 {
                    keeper = network.restart(&keeper).await.unwrap();
                }
                if is_hourly {
                    for _ in 0..24 {
                        // The put reads nothing, and some holders are new.
                        let _ = replayer.put_record(first.clone()).await;
                        let found = profile(&churning.any()).await;
                        assert_eq!(found.as_deref(), value.map(str::as_bytes), "day {day}");
                        network.suspend(HOUR);
                        network.sleep(MINUTE / 4).await;
                    }
                }
                churning.pass_day().await;
            }

            // Without replays, only the keeper has extended the newest version.
            replayer.put_record(first.clone()).await.unwrap_err();
            let found = profile(&churning.any()).await;
            assert_eq!(found.as_deref(), value.map(str::as_bytes));
            let [kept] = kept(&keeper).await.try_into().unwrap();
            assert_eq!(kept.entry.is_deletion, value.is_none());
        }
    });
}

#[test]
fn a_keeper_follows_an_update_and_a_deletion_that_it_has_missed() {
    replay(24, 12, false);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn keepers_let_no_reader_see_a_version_that_is_replayed_each_hour() {
    replay(60, 12, true);
    replay(200, 30, false);
}

#[test]
fn a_keeper_keeps_an_ended_successor_until_the_horizon_that_it_has_replaced() {
    for (value, ttl) in [(Some("brief"), HOUR), (None, 7 * DAY)] {
        testing::run(3, async |network| {
            let nodes = start(&network, 5, open()).await;
            let first = signed(&nodes[0], Some("first"), 30 * DAY, HORIZON);
            nodes[0].put_record(first.clone()).await.unwrap();
            let keeper = client(&network).await;
            keep(&keeper).await;

            // A writer without the option knows nothing of the horizon.
            network.crash(&keeper).await;
            network.sleep(MINUTE).await;
            let successor = signed(&nodes[0], value, ttl, Terms::default());
            nodes[1].put_record(successor).await.unwrap();
            pass(&network, 3 * DAY).await;
            let keeper = network.restart(&keeper).await.unwrap();

            pass(&network, 24 * DAY).await;
            assert_eq!(kept(&keeper).await[0].until, first.end());
            nodes[2].put_record(first.clone()).await.unwrap_err();
            assert_eq!(profile(&nodes[3]).await, None);

            pass_and_settle(&network, 5 * DAY).await;
            assert_eq!(kept(&keeper).await, []);
            assert_eq!(replicas(&nodes, first.key()).await, 0);
        });
    }
}

#[test]
fn a_keeper_that_was_down_at_the_horizon_finds_a_successor_of_the_last_day() {
    testing::run(4, async |network| {
        let nodes = start(&network, 5, open()).await;
        write(&network, Some("first"), Some(2 * DAY)).await;
        let keeper = client(&network).await;
        keep(&keeper).await;
        network.crash(&keeper).await;

        pass(&network, DAY).await;
        write(&network, Some("second"), Some(YEAR)).await;
        pass(&network, 3 * DAY).await;
        network.restart(&keeper).await.unwrap();
        pass(&network, 9 * DAY).await;
        assert_eq!(profile(&nodes[0]).await.unwrap(), "second");
    });
}

#[test]
fn a_keeper_is_in_time_for_a_short_maximum_ttl_and_a_watch_sees_no_change() {
    testing::run(5, async |network| {
        let parameters = Parameters::default().with_max_ttl(MINUTE / 2);
        let nodes = start(&network, 4, open().parameters(parameters)).await;
        let put = nodes[0].signed().put(SALT, "me").owner(&owner());
        put.horizon(HOUR / 2).await.unwrap();
        keep(&nodes[1]).await;

        let mut watch = nodes[2].signed().watch(owner().node_id(), SALT);
        assert!(matches!(watch.next().await, Some(Ok(Change::Written(_)))));
        let began = network.elapsed();
        for _ in 0..100 {
            network.sleep(MINUTE / 4).await;
            assert_eq!(
                replicas(&nodes, saved_profile(&nodes[3]).await.key()).await,
                4
            );
        }
        assert!(matches!(
            watch.next().await,
            Some(Ok(Change::Expired { .. }))
        ));
        assert!(network.elapsed() - began > 29 * MINUTE);
    });
}

#[test]
fn a_record_lapses_after_its_keeper_stops_and_a_missing_record_is_not_kept() {
    testing::run(6, async |network| {
        let nodes = start(&network, 4, open()).await;
        let records = nodes[1].signed();
        let missing = records.keep(owner().node_id(), SALT).await;
        assert!(
            matches!(missing, Err(NodeError::NothingToKeep)),
            "{missing:?}"
        );

        // The owner's own lease is a keep too.
        let put = records.put(SALT, "me").owner(&owner());
        put.horizon(YEAR).republish().await.unwrap();
        pass(&network, 9 * DAY).await;
        assert_eq!(kept(&nodes[1]).await[0].entry.value, "me");

        for was_kept in [true, false] {
            assert_eq!(
                records.stop_keeping(owner().node_id(), SALT).await.unwrap(),
                was_kept
            );
        }
        assert_eq!(profile(&nodes[2]).await.unwrap(), "me");
        pass(&network, 8 * DAY).await;
        assert_eq!(profile(&nodes[2]).await, None);
    });
}

#[test]
fn a_keeper_with_the_key_does_not_sign_a_version_again() {
    testing::run(7, async |network| {
        let nodes = start(&network, 3, open().signer(owner())).await;
        let put = nodes[0].signed().put(SALT, "me").owner(&owner());
        put.ttl(DAY).await.unwrap();
        keep(&nodes[1]).await;
        pass_and_settle(&network, 2 * DAY).await;
        assert_eq!(profile(&nodes[2]).await, None);
        assert_eq!(kept(&nodes[1]).await, []);
    });
}

#[test]
fn a_keeper_follows_one_entry_of_a_typed_record_up_to_its_deletion() {
    testing::run(8, async |network| {
        let nodes = start(&network, 5, open()).await;
        let wall = nodes[0].records::<Notes<true>>();
        let horizon = network.now() + YEAR;
        let others = (0..90).map(|author| ("wall", note(&author.to_string(), 1, horizon, "other")));
        wall.put_many(others).await.unwrap();
        let first = note("ann", 1, horizon, "first");
        wall.put("wall", &first).await.unwrap();

        let keeper = client(&network).await;
        let records = keeper.records::<Notes<true>>();
        records.keep("wall", Subkey::of(b"ann")).await.unwrap();
        wall.put("wall", note("ann", 2, horizon, "second"))
            .await
            .unwrap();
        pass(&network, 9 * DAY).await;
        assert_eq!(notes::<true>(&nodes[1]).await, ["second"]);

        let writer = client(&network).await;
        let deletion = note("ann", 3, horizon, "deleted");
        writer
            .records::<Notes<true>>()
            .delete("wall", deletion)
            .await
            .unwrap();
        network.crash(&writer).await;
        pass(&network, 9 * DAY).await;
        wall.put("wall", &first).await.unwrap_err();
        assert!(notes::<true>(&nodes[1]).await.is_empty());

        let kept: Vec<Kept> = records.kept().try_collect().await.unwrap();
        assert!(kept[0].entry.is_deletion);
        assert!(
            records
                .stop_keeping("wall", Subkey::of(b"ann"))
                .await
                .unwrap()
        );
    });
}

#[test]
fn a_keeper_does_not_prolong_a_type_without_horizons_beyond_a_deletion_that_it_has_missed() {
    testing::run(15, async |network| {
        let nodes = start(&network, 5, open()).await;
        let wall = nodes[0].records::<Notes<false>>();
        let expiry = network.now() + YEAR;
        wall.put("wall", note("ann", 1, expiry, "first"))
            .await
            .unwrap();
        let keeper = client(&network).await;
        let records = keeper.records::<Notes<false>>();
        records.keep("wall", Subkey::of(b"ann")).await.unwrap();

        network.crash(&keeper).await;
        let deletion = note("ann", 2, expiry, "deleted");
        wall.delete("wall", deletion).await.unwrap();
        pass(&network, 9 * DAY).await;
        network.restart(&keeper).await.unwrap();
        pass_and_settle(&network, DAY).await;
        assert!(notes::<false>(&nodes[1]).await.is_empty());
    });
}

#[test]
fn a_holder_that_never_decides_prolongs_a_keep_by_a_week_at_most() {
    testing::run(16, async |network| {
        let _holders = start(&network, 4, open()).await;
        write(&network, Some("me"), Some(2 * DAY)).await;
        let keeper = client(&network).await;
        keep(&keeper).await;
        let _faulty = start(&network, 1, open().validator(Rule(|_, _| Decision::Later))).await;

        pass_and_settle(&network, 4 * DAY).await;
        assert_eq!(kept(&keeper).await.len(), 1, "it may have a successor");
        pass_and_settle(&network, 6 * DAY).await;
        assert_eq!(kept(&keeper).await, []);
    });
}

#[test]
fn a_keeper_above_its_equal_quota_keeps_its_entries() {
    testing::run(11, async |network| {
        let nodes = start(&network, 6, open()).await;
        let write = async |node: &Node, author: &str| {
            let value = note(
                author,
                network.now().as_secs(),
                network.now() + YEAR,
                "hello",
            );
            node.records::<Notes<true>>()
                .put("wall", value)
                .republish()
                .await
                .unwrap();
        };
        for author in 0..80 {
            write(&nodes[0], &author.to_string()).await;
        }
        for (number, node) in nodes.iter().enumerate().skip(1) {
            write(node, &format!("other-{number}")).await;
        }

        pass(&network, 9 * DAY).await;
        network.crash(&nodes[0]).await;
        assert_eq!(notes::<true>(&nodes[1]).await.len(), 85);
    });
}

#[test]
fn a_keeper_whose_clock_is_beyond_the_horizon_for_a_while_goes_on() {
    testing::run(12, async |network| {
        let nodes = start(&network, 5, open()).await;
        write(&network, Some("me"), Some(30 * DAY)).await;
        let keeper = client(&network).await;
        keep(&keeper).await;

        network.set_clock_offset(&keeper, 40 * 86_400);
        network.sleep(HOUR).await;
        network.set_clock_offset(&keeper, 0);
        pass(&network, 12 * DAY).await;
        assert_eq!(profile(&nodes[0]).await.unwrap(), "me");
    });
}

#[test]
fn a_writer_that_republishes_a_shorter_version_keeps_it_until_the_horizon_that_it_replaces() {
    testing::run(13, async |network| {
        let nodes = start(&network, 5, open()).await;
        write(&network, Some("first"), Some(YEAR)).await;
        let first = saved_profile(&nodes[0]).await;
        let writer = network
            .start(open().mode(ModePolicy::Client).signer(owner()))
            .await
            .unwrap();
        let put = writer.signed().put(SALT, "second").owner(&owner());
        put.horizon(2 * DAY).republish().await.unwrap();
        assert_eq!(kept(&writer).await[0].until, first.end());

        // The writer has the key, but is only a keeper.
        let put = nodes[1].signed().put(SALT, "third").owner(&owner());
        put.ttl(DAY).await.unwrap();
        pass(&network, 16 * DAY).await;
        nodes[0].put_record(first).await.unwrap_err();
        assert_eq!(profile(&nodes[2]).await, None);
    });
}

#[test]
fn a_watch_reports_that_a_record_without_a_keeper_has_lapsed() {
    testing::run(14, async |network| {
        let nodes = start(&network, 4, open()).await;
        write(&network, Some("me"), Some(YEAR)).await;
        let mut watch = nodes[0].signed().watch(owner().node_id(), SALT);
        assert!(matches!(watch.next().await, Some(Ok(Change::Written(_)))));

        pass(&network, 8 * DAY).await;
        let next = tokio::time::timeout(8 * HOUR, watch.next()).await.unwrap();
        assert!(matches!(next, Some(Ok(Change::Expired { .. }))), "{next:?}");
    });
}

#[test]
fn pages_get_their_quota_of_a_gateways_keeps_also_after_a_restart() {
    for kind in [NetworkKind::Open, NetworkKind::Cluster] {
        testing::run(9, async |network| {
            let mut nodes = start(&network, 3, of_kind(kind)).await;
            let page = |subnet| Source::of_client([8, 8, subnet, 8].into());
            let mut keys = Vec::new();
            for number in 0..20_u8 {
                let writer = nodes[1].signed().put([number], "me").horizon(YEAR);
                keys.push(writer.await.unwrap().key);
            }

            let mut kept_by_subnet = [0; 2];
            for (number, key) in keys.into_iter().enumerate() {
                if number % 5 == 4 {
                    nodes[0] = network.restart(&nodes[0]).await.unwrap();
                }
                let subnet = number / 10;
                match gateway::keep(
                    &nodes[0],
                    Slot::new(key, Kind::Signed),
                    page(subnet as u8),
                    10,
                )
                .await
                {
                    Ok(kept) => kept_by_subnet[subnet] += usize::from(kept.is_for_client),
                    Err(error) => assert!(matches!(error, NodeError::StoreFull), "{error:?}"),
                }
            }
            assert_eq!(kept_by_subnet, [3, 2]);
            pass(&network, 9 * DAY).await;
            assert_eq!(kept(&nodes[0]).await.len(), 5);
        });
    }
}

#[test]
fn a_page_that_asks_a_gateway_to_keep_its_own_leases_gets_no_more_than_its_quota() {
    testing::run(17, async |network| {
        let nodes = start(&network, 3, open()).await;
        let page = Source::of_client([8, 8, 8, 8].into());
        let mut accepted = 0;
        for number in 0..10_u8 {
            let put = nodes[0].signed().put([number], "me").ttl(DAY);
            let slot = Slot::new(put.republish().await.unwrap().key, Kind::Signed);
            accepted += usize::from(gateway::keep(&nodes[0], slot, page, 10).await.is_ok());
        }
        assert_eq!((accepted, kept(&nodes[0]).await.len()), (3, 3));
    });
}

fn keep_many(count: u32) {
    testing::run(10, async |network| {
        let parameters = Parameters::default().with_k(4);
        let builder = || open().parameters(parameters);
        let nodes = start(&network, 16, builder()).await;
        let keeper = network
            .start(builder().mode(ModePolicy::Client))
            .await
            .unwrap();

        let keep_one = async |number: u32| {
            let writer = &nodes[number as usize % nodes.len()];
            let put = writer
                .signed()
                .put(number.to_be_bytes(), "me")
                .owner(&owner());
            let key = put.horizon(YEAR).await?.key;
            keeper.signed().keep_by_key(key).await.map(drop)
        };
        let kept_all = stream::iter(0..count).map(keep_one).buffer_unordered(32);
        kept_all.try_collect::<()>().await.unwrap();

        let keeper = network.restart(&keeper).await.unwrap();
        for _ in 0..3 {
            network.suspend(3 * DAY);
            network.sleep(20 * MINUTE).await;
        }
        assert_eq!(kept(&keeper).await.len(), count as usize);
        for number in (0..count).step_by(count as usize / 200) {
            let found = nodes[0]
                .signed()
                .get(owner().node_id(), number.to_be_bytes());
            assert!(found.await.unwrap().is_some(), "{number}");
        }
    });
}

#[test]
fn one_keeper_keeps_400_records() {
    keep_many(400);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn keepers_handle_100_000_records() {
    keep_many(100_000);
}
