//! Runs the code of the examples for keys and record types in a deterministic simulation.

#![allow(clippy::print_stdout)] // The examples print.

#[path = "../../../kad-node/examples/authorities.rs"]
mod authorities;
#[path = "../../../kad-node/examples/cells.rs"]
mod cells;
#[path = "../../../kad-node/examples/kv_shell.rs"]
#[allow(dead_code, reason = "its `main` reads standard input")]
mod kv_shell;

use std::time::Duration;

use futures::StreamExt as _;
use kad_node::testing::{self, Network};
use kad_node::{Builder, Checked, ModePolicy, Node, RecordType, RecordTypeId, UnixTime};

use self::authorities::{Authority, AuthorityRecord, Chain};
use self::cells::Cell;
use crate::support::{HOUR, MINUTE, eventually_within, with_k};

async fn held(node: &Node) -> usize {
    node.local_store().records(None).count().await
}

#[test]
fn key_value_shells_on_different_nodes_share_their_pairs() {
    testing::run(1, async |network| {
        let nodes = network.start_many(3, Node::builder()).await.unwrap();
        let shell = async |node: usize, line| kv_shell::execute(&nodes[node], line).await.unwrap();
        assert_eq!(shell(0, "GET city").await, "not found");
        assert_eq!(
            shell(1, "PUT city New York").await,
            "stored with 2 of 3 replicas (1 pending)"
        );
        assert_eq!(
            shell(2, "GET city").await,
            format!("New York (written by {})", nodes[1].id())
        );
        assert_eq!(shell(0, "DELETE city").await, "deleted");
        assert_eq!(shell(1, "GET city").await, "not found");
    });
}

/// Accepts anything under the id of the authorities' records.
struct Forgery;

impl RecordType for Forgery {
    const ID: RecordTypeId = AuthorityRecord::ID;

    fn check(&self, _: &[u8], _: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(now + HOUR).version(now.as_secs()))
    }
}

#[test]
fn authorities_are_found_while_they_are_in_the_set_and_forged_records_are_stored_nowhere() {
    testing::run(2, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        let [alice, bob, mallory] = [(); 3].map(|()| Authority::generate());
        let chain = Chain::default();
        chain.set_authorities(&[&alice, &bob]);
        let mut nodes = network
            .start_many(8, authorities::builder(&chain, None))
            .await
            .unwrap();
        let late_chain = Chain::default();
        let late = network
            .start(authorities::builder(&late_chain, None))
            .await
            .unwrap();

        let forger = Node::builder()
            .record_type(Forgery)
            .mode(ModePolicy::Client);
        let forger = network.start(forger).await.unwrap();
        for key in [alice.public_key(), mallory.public_key()] {
            let value = mallory.sign(forger.id(), forger.now());
            let put = forger.records::<Forgery>().put(key, value).await;
            assert!(put.is_err(), "{put:?}");
        }
        for node in &nodes {
            assert_eq!(held(node).await, 0);
        }

        for authority in [&alice, &bob] {
            let node = network
                .start(authorities::builder(&chain, Some(authority)))
                .await
                .unwrap();
            authorities::publish(&node, authority).await.unwrap();
            nodes.push(node);
        }
        let find = async |node, authority: &Authority| {
            authorities::find(node, authority.public_key())
                .await
                .unwrap()
        };
        network.sleep(3 * HOUR).await;
        assert_eq!(
            find(&nodes[0], &alice).await,
            Some(nodes[8].id()),
            "the record is republished"
        );

        assert_eq!(held(&late).await, 0);
        late_chain.set_authorities(&[&alice, &bob]);
        eventually_within(11 * MINUTE, "the late node has both records", async || {
            held(&late).await == 2
        })
        .await;

        chain.set_authorities(&[&alice]);
        for node in &nodes {
            assert_eq!(find(node, &bob).await, None);
            assert_eq!(find(node, &alice).await, Some(nodes[8].id()));
        }
        assert_eq!(
            nodes[0].local_store().revalidate().await.unwrap().deleted,
            1
        );
        assert_eq!(nodes[9].local_store().revalidate().await.unwrap().leased, 1);
    });
}

#[test]
fn an_authority_in_client_mode_is_reached_by_its_id() {
    authorities::main().unwrap();
}

/// The requests and the bytes of repair that all nodes cause in an idle hour. It is the median of five
/// hours, as a node also counts its replicas twice a day.
async fn idle_traffic(network: &Network, nodes: &[Node]) -> [u64; 2] {
    let mut totals = Vec::new();
    for hour in 0..=5 {
        if hour > 0 {
            network.sleep(HOUR).await;
        }
        let mut total = [0; 2];
        for node in nodes {
            let stats = node.diagnostics().stats().await.unwrap();
            total[0] += stats.core.requests_sent;
            total[1] += stats.repair_bytes;
        }
        totals.push(total);
    }
    [0, 1].map(|figure| {
        let mut hours = Vec::from_iter(
            totals
                .windows(2)
                .map(|pair| pair[1][figure] - pair[0][figure]),
        );
        hours.sort_unstable();
        hours[2]
    })
}

/// Stores a block among nodes of which a third lack the type, and replaces each node.
fn cells_outlast_their_nodes(size: usize, plain: &Builder) {
    testing::run(3, async |network| {
        let start = async |number: usize| {
            let builder = match number % 3 {
                0 => plain.clone(),
                _ => plain.clone().record_type(Cell),
            };
            network.start(builder).await.unwrap()
        };
        let mut nodes = Vec::new();
        for number in 0..size {
            nodes.push(start(number).await);
        }
        network.sleep(HOUR).await;
        let empty = idle_traffic(&network, &nodes).await;

        assert_eq!(cells::publish(&nodes[1], 7).await.unwrap(), 10_000);
        assert_eq!(cells::sample(&nodes[2], 7).await.unwrap(), 10_000);
        let before = idle_traffic(&network, &nodes).await;

        for (number, node) in nodes.iter_mut().enumerate() {
            network.crash(node).await;
            *node = start(number).await;
            network.sleep(4 * HOUR / size as u32).await;
        }
        network.sleep(2 * HOUR).await;
        assert_eq!(cells::sample(&nodes[1], 7).await.unwrap(), 10_000);
        for node in nodes.iter().step_by(3) {
            assert_eq!(held(node).await, 0);
        }
        let after = idle_traffic(&network, &nodes).await;
        let figures = format!(
            "{empty:?} without cells, {before:?} with cells, {after:?} after the replacement"
        );
        println!("requests and bytes of repair in an idle hour: {figures}");
        for [requests, bytes] in [before, after] {
            assert!(requests <= empty[0] * 3 / 2, "{figures}");
            assert!(bytes <= size as u64 * 4096, "{figures}");
        }
    });
}

#[test]
#[ignore = "slow: .ci/run"]
fn cells_are_read_after_each_node_was_replaced() {
    cells_outlast_their_nodes(12, &with_k(6));
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn cells_are_read_after_each_of_36_nodes_with_default_settings_was_replaced() {
    cells_outlast_their_nodes(36, &Node::builder());
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn cells_are_read_over_quic() {
    cells::main().unwrap();
}
