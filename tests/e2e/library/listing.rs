//! Listing, export and import of all pairs.

use futures::TryStreamExt as _;
use kad_node::pairs::{ImportError, Imported, PairsError, Scope};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, UnixTime, testing};

use super::permanence::cluster;
use super::quorums::start;
use crate::support::{DAY, HOUR, MINUTE, value_of, with_k};

pub(super) async fn export(node: &Node, prefix: &str) -> Result<Vec<String>, PairsError> {
    let lines = node.pairs().export(prefix).await?;
    lines
        .map_ok(|line| String::from_utf8(line.to_vec()).unwrap())
        .try_collect()
        .await
}

/// The report of an import that fails for some of its lines.
pub(super) async fn incomplete(node: &Node, input: impl AsRef<[u8]>) -> Imported {
    match node.pairs().import(input.as_ref()).await {
        Err(ImportError::Incomplete(imported)) => imported,
        other => panic!("{other:?}"),
    }
}

/// Moves pairs to a new cluster through a client, after every hundredth pair was deleted.
fn check_round_trip(builder: &Builder, size: usize, count: usize) {
    let lines = testing::run(1, async |network| {
        let nodes = start(&network, size, builder.clone()).await;
        network.sleep(5 * MINUTE).await;
        nodes[0]
            .put_many((0..count).map(|number| (number.to_string(), "v")))
            .await
            .unwrap();
        for number in (0..count).step_by(100) {
            nodes[1].delete(number.to_string()).await.unwrap();
        }
        network.crash(&nodes[size - 1]).await;

        let client = network
            .start(builder.clone().mode(ModePolicy::Client))
            .await
            .unwrap();
        export(&client, "").await.unwrap()
    });

    let live = (0..count).filter(|number| number % 100 != 0);
    let mut expected =
        Vec::from_iter(live.map(|number| format!("{{\"key\":\"{number}\",\"value\":\"v\"}}\n")));
    let mut sorted = lines.clone();
    expected.sort_unstable();
    sorted.sort_unstable();
    assert!(
        sorted == expected,
        "{} of {} lines",
        sorted.len(),
        expected.len()
    );

    testing::run(2, async |network| {
        let nodes = start(&network, size, builder.clone()).await;
        network.sleep(5 * MINUTE).await;
        let imported = nodes[0]
            .pairs()
            .import(lines.concat().as_bytes())
            .await
            .unwrap();
        assert_eq!(imported.stored, lines.len() as u64);
        assert!(export(&nodes[1], "").await.unwrap() == lines);
    });
}

#[test]
fn an_export_has_each_pair_of_a_cluster_once_and_an_import_restores_them() {
    check_round_trip(&with_k(3).network_kind(NetworkKind::Cluster), 7, 700);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_hundred_thousand_pairs_move_between_clusters_of_40_nodes() {
    check_round_trip(&cluster(), 40, 100_000);
}

#[test]
fn a_list_fails_without_most_nodes_also_if_they_fail_while_it_runs() {
    testing::run(3, async |network| {
        let nodes = start(&network, 5, cluster()).await;
        nodes[0].put("key", "value").await.unwrap();
        let begun = nodes[0].pairs().list("").await.unwrap();

        network.partition(&nodes[..2]);
        begun.try_collect::<Vec<_>>().await.unwrap_err();
        let error = export(&nodes[0], "no such prefix").await.unwrap_err();
        assert_eq!(error.to_string(), "only 2 of the 5 storing nodes answer");
        assert_eq!(export(&nodes[4], "k").await.unwrap().len(), 1);
    });
}

#[test]
fn the_last_node_of_a_cluster_exports_its_own_store_also_after_a_restart() {
    testing::run(6, async |network| {
        let nodes = start(&network, 3, cluster()).await;
        let pairs = [("city", "Paris"), ("deleted", "Rome")];
        nodes[1].put_many(pairs).wait_for_all().await.unwrap();
        nodes[1].delete("deleted").wait_for_all().await.unwrap();
        for node in &nodes {
            network.crash(node).await;
        }

        let survivor = network.restart(&nodes[2]).await.unwrap();
        let lines = survivor.pairs().local(true).export("").await.unwrap();
        assert_eq!(lines.scope(), Scope::Node);
        let lines: Vec<_> = lines.try_collect().await.unwrap();
        assert_eq!(lines, ["{\"key\":\"city\",\"value\":\"Paris\"}\n"]);
        export(&survivor, "").await.unwrap_err();
    });
}

#[test]
fn in_an_open_network_a_list_covers_one_node_and_its_leases_have_no_ttl() {
    testing::run(4, async |network| {
        let node = start(&network, 1, Node::builder()).await.remove(0);
        node.put("a/lease", [0xff, 0]).await.unwrap();
        node.put("a/ended", "").ttl(HOUR).await.unwrap();
        network.suspend(9 * DAY);
        let expires = node
            .put("b/session", "")
            .ttl(HOUR)
            .await
            .unwrap()
            .expires
            .as_secs();

        assert_eq!(node.pairs().list("").await.unwrap().scope(), Scope::Node);
        assert_eq!(
            export(&node, "a/").await.unwrap(),
            ["{\"key\":\"a/lease\",\"value\":{\"base64\":\"/wA=\"}}\n"]
        );
        assert_eq!(
            export(&node, "b/").await.unwrap(),
            [format!(
                "{{\"key\":\"b/session\",\"value\":\"\",\"expires\":{expires}}}\n"
            )]
        );
    });
}

#[test]
fn an_import_keeps_remaining_ttls_and_names_the_lines_that_it_could_not_store() {
    testing::run(5, async |network| {
        let node = start(&network, 1, cluster()).await.remove(0);
        let expires = network.now() + HOUR;
        let ending = |key, time: UnixTime| {
            format!(
                r#"{{"key":"{key}","value":"","expires":{}}}"#,
                time.as_secs()
            )
        };
        let lines = [
            &ending("twice", expires),
            "not JSON",
            "",
            r#"{"key":"","value":"no key"}"#,
            &"x".repeat(2 << 20),
            &ending("session", expires),
            &ending("ended", network.now()),
            r#"{"key":"typo","value":"","expire":1}"#,
            r#"{"key":"twice","value":"last"}"#,
        ];

        let imported = incomplete(&node, lines.join("\n")).await;
        let failed = Vec::from_iter(imported.failed.iter().map(|failed| failed.line));
        assert_eq!(
            (imported.stored, imported.expired, failed),
            (3, 1, vec![2, 4, 5, 8])
        );
        assert_eq!(node.get("session").await.unwrap().unwrap().expires, expires);
        assert_eq!(value_of(&node, "twice").await.unwrap(), "last");
    });
}

#[test]
fn a_client_that_has_not_reached_its_cluster_exports_no_empty_backup() {
    testing::run(9, async |network| {
        let server = start(&network, 1, cluster()).await.remove(0);
        let client = Node::builder()
            .mode(ModePolicy::Client)
            .bootstrap(server.local());
        let client = network.start(client).await.unwrap();
        network.crash(&server).await;

        let client = network.restart(&client).await.unwrap();
        let export = client.pairs().export("").await;
        assert!(
            matches!(export, Err(PairsError::UnknownNetworkKind)),
            "{export:?}"
        );
    });
}
