//! Permanent pairs, `ls`, `admin export`, `admin import` and `admin drop-tombstones`.

use std::net::UdpSocket;
use std::time::Duration;

use crate::command::process::{Daemon, feed, kad_node, path, run};

#[test]
fn the_pairs_of_a_cluster_are_listed_and_moved_to_another_network() {
    let root = tempfile::tempdir().unwrap();
    let cluster = Daemon::start_in(&root.path().join("cluster"), &["--network-kind=cluster"]);
    let written = run(&["put", "city/fr", "Paris", &cluster.bootstrap()]).text();
    assert!(written.contains("never; its holders keep it"), "{written}");
    assert!(cluster.run(&["get", "city/fr", "--json"]).json()["expires"].is_null());
    cluster.run(&["put", "session", "7", "--ttl=1h"]).text();
    cluster.run(&["put", "city/it", "Rome"]).text();
    cluster.run(&["rm", "city/it"]).text();

    assert_eq!(
        run(&["ls", "city/", &cluster.bootstrap()]).text(),
        "city/fr\n"
    );
    assert_eq!(cluster.run(&["ls", "city/", "--json"]).json()["bytes"], 5);
    let export = cluster.run(&["admin", "export"]).text();

    let open = Daemon::start_in(&root.path().join("open"), &["--network-kind=open"]);
    let imported = feed(
        &mut open.command(&["admin", "import", "-"]),
        (export + "{\n").as_bytes(),
    );
    assert_eq!(imported.status.code(), Some(2), "{imported:?}");
    assert_eq!(
        imported.stderr.lines().next(),
        Some("error: line 3: invalid pair: the line is not one JSON object")
    );
    let empty = open.run(&["admin", "import", "-"]);
    assert!(empty.status.success() && empty.stderr.contains("the input has no pairs"));
    assert_eq!(open.run(&["get", "city/fr"]).bytes(), b"Paris");
    assert!(
        open.run(&["ls"])
            .stderr
            .contains("only the pairs on this node")
    );
    run(&["ls", &open.bootstrap()]).failure(2);
    let leased = open.run(&["put", "city/pe", "Lima"]).text();
    assert!(leased.contains("by at least 2 days"), "{leased}");

    let tombstones =
        || cluster.run(&["status", "--json"]).last_json()["storage_tombstone_bytes"].as_u64();
    assert_eq!(tombstones(), Some(328));
    std::thread::sleep(Duration::from_secs(1));
    let dropped = cluster.run(&["admin", "drop-tombstones", "--older-than=1s", "--json"]);
    assert_eq!(dropped.json_with_warning()["replicas"], 1);
    assert_eq!(tombstones(), Some(0));
}

#[test]
fn a_standalone_node_keeps_its_permanent_pairs_when_it_becomes_a_member() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::spawn(kad_node().args(["run", "--data", path(&root.path().join("node"))]));
    assert_eq!(
        node.run(&["put", "city", "Paris", "--json"]).json()["permanent"],
        true
    );
    node.run(&["put", "deleted", "Rome"]).text();
    node.run(&["rm", "deleted"]).text();

    node.run(&["member", "init", "family", "--member", "server"])
        .text();
    assert_eq!(
        node.run(&["admin", "export"]).text(),
        "{\"key\":\"city\",\"value\":\"Paris\"}\n"
    );
}

#[test]
fn a_node_whose_only_bootstrap_node_is_itself_is_alone() {
    let root = tempfile::tempdir().unwrap();
    let address = UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    let data = root.path().join("node");
    let node = Daemon::spawn(kad_node().args([
        "run",
        "--data",
        path(&data),
        "--listen",
        &address,
        "--bootstrap",
        &address,
    ]));
    node.run(&["put", "city", "Paris", "--quiet"]).text();
    assert_eq!(node.run(&["get", "city"]).bytes(), b"Paris");
}
