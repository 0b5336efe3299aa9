//! `status`, `peers`, metrics, and commands that use a running node.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;

use kad_node::net::Mdns;
use kad_node::{Key, ModePolicy, Node, Peer};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::command::process::{
    Daemon, finish, http, kad_node, noise, outcome, path, run, run_with_input, text, until,
};

#[test]
fn a_running_node_reports_its_health_and_its_peers() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Daemon::with_data(dir.path(), None);
    let data = ["--data", path(dir.path())];
    let status = |more: &[&str]| run(&[&["status"], &data[..], more].concat());

    // It may have been set up again, with its data on machines that have not found it yet.
    let alone = status(&["--json"]);
    assert_eq!(alone.status.code(), Some(1));
    let alone = alone.last_json();
    assert!(
        text(&alone["problems"][0]).contains("--bootstrap"),
        "{alone}"
    );

    let second = Daemon::start(&["--bootstrap", first.address.as_str()]);
    first.wait_for_contact(&second.id);
    let healthy = status(&["--json"]).json();
    assert_eq!(
        (
            &healthy["health"],
            &healthy["problems"],
            &healthy["contacts"]
        ),
        (&json!("healthy"), &json!([]), &json!(1))
    );
    assert_eq!(
        (&healthy["id"], &healthy["mode"]),
        (&json!(first.id), &json!("server"))
    );
    assert!(healthy["free_bytes"].as_u64() > Some(0) && !text(&healthy["mode_reason"]).is_empty());
    let shown = status(&[]).text();
    assert!(
        shown.starts_with("health") && shown.lines().next().unwrap().ends_with("healthy"),
        "{shown}"
    );

    let peers = run(&[&["peers", "--json"], &data[..]].concat()).json();
    assert_eq!(peers["peers"][0]["id"], second.id.as_str());
    assert_eq!(peers["peers"][0]["addresses"][0], second.address.as_str());

    assert_eq!(first.stop(Signal::SIGTERM).0, Some(0));
    assert!(status(&[]).stderr.contains("kad-node run --data"));
    assert_eq!(status(&[]).status.code(), Some(3));
}

#[test]
fn a_node_that_cannot_join_is_unhealthy_but_alive() {
    let dir = tempfile::tempdir().unwrap();
    let other = Daemon::start(&["--network=other"]);
    let _lost = Daemon::with_data(dir.path(), Some(&other));
    let status = run(&["status", "--wait", "--alive", "--data", path(dir.path())]);
    assert_eq!(status.status.code(), Some(2));
    until("it is alive", || {
        run(&["status", "--alive", "--data", path(dir.path())])
            .status
            .success()
    });
    let status = run(&["status", "--json", "--data", path(dir.path())]);
    assert_eq!(status.status.code(), Some(3));
    assert!(
        text(&status.last_json()["problems"][0]).contains("has no peers"),
        "{status:?}"
    );
}

#[test]
fn commands_use_a_running_node_in_either_mode() {
    let dir = tempfile::tempdir().unwrap();
    let server = Daemon::start(&["--network", "mine"]);
    let at = format!("--bootstrap={}", server.address);
    // The server comes last: once it is killed, it counts as an unreachable holder.
    for mode in ["client", "server"] {
        let data = dir.path().join(mode);
        let mut node = Daemon::start(&[
            "--network",
            "mine",
            "--mode",
            mode,
            "--data",
            path(&data),
            &at,
        ]);
        node.wait_for_log("joined the network");
        let put = run_with_input(
            &["file", "put", "--json", "--data", path(&data), "-"],
            mode.as_bytes(),
        );
        let key = text(&put.json()["key"]);
        let got = finish(
            kad_node()
                .env("KAD_DATA", &data)
                .args(["file", "get", &key]),
        );
        assert_eq!(got.stdout, mode.as_bytes());
        let elsewhere = finish(kad_node().env("KAD_DATA", &data).args([
            "file",
            "get",
            &key,
            "--network",
            "other",
        ]));
        assert!(elsewhere.failure(2).contains("belongs to the network mine"));
    }
    let alone = dir.path().join("alone");
    let _alone = Daemon::start(&["--mode", "client", "--no-mdns", "--data", path(&alone)]);
    until("the node without peers is named", || {
        let got = run(&["file", "get", &"ab".repeat(32), "--data", path(&alone)]);
        got.status.code() == Some(1)
            && got
                .stderr
                .contains("has no peers to ask\nhint: 'kad-node status'")
    });
    let none = run(&["file", "get", &"ab".repeat(32), "--data", path(dir.path())]).failure(1);
    assert!(none.contains("no node is running in"), "{none}");
}

#[test]
fn a_running_node_sends_the_requests_of_commands_and_stays_a_server() {
    let own = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let mut node = Daemon::with_data(own.path(), None);
    let through_node = |command: &[&str], input: &[u8]| {
        run_with_input(&[command, &["--data", path(own.path())]].concat(), input)
    };
    let store_and_fetch = |file: &[u8], replicas: u64| {
        let stored = through_node(&["file", "put", "--json", "-"], file).json();
        assert_eq!(stored["replicas"], replicas);
        assert!(through_node(&["file", "get", &text(&stored["key"])], b"").stdout == file);
    };
    store_and_fetch(b"the node has no peer, and stores it", 1);

    let mut peer = Daemon::with_data(other.path(), Some(&node));
    peer.wait_for_contact(&node.id);
    node.wait_for_contact(&peer.id);
    let file = noise(1, 600_000);
    store_and_fetch(&file, 2);
    let ask_peer = |command| run(&[command, "--json", "--data", path(other.path())]).json();
    let sent = through_node(&["status", "--json"], b"").json()["bytes_sent"].as_u64();
    assert!(sent > Some(file.len() as u64), "{sent:?}");
    assert_eq!(ask_peer("peers")["peers"][0]["id"], node.id.as_str());
    assert_eq!(
        peer.logged(&format!("contact removed id={}", node.id))
            .len(),
        0
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: .ci/long slow"]
async fn many_files_stored_through_a_running_node_reach_the_nodes_closest_to_their_keys() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("node");
    // In a cluster, nodes without a disk would hold no replica.
    let daemon = Daemon::start_in(&data, &["--network-kind=private"]);
    let mut nodes = Vec::new();
    for _ in 0..60 {
        let builder = Node::builder().listen("127.0.0.1:0".parse().unwrap());
        let builder = builder
            .mdns(Mdns::Off)
            .peer_record(false)
            .mode(ModePolicy::Server);
        let node = builder
            .bootstrap(daemon.address.parse::<Peer>().unwrap())
            .spawn()
            .await
            .unwrap();
        node.joined().await.unwrap();
        nodes.push(node);
    }
    let keys: Vec<Key> = (0..40)
        .map(|number| {
            text(&daemon.put(&noise(number, 100), &[])["key"])
                .parse()
                .unwrap()
        })
        .collect();
    // A busy machine may replace a few late holders.
    let mut wanted = 0;
    let mut missing = 0;
    for node in &nodes {
        let rank = |key: &Key| {
            let distance = |node: &Node| key.distance(node.id().to_key());
            nodes
                .iter()
                .filter(|other| distance(other) < distance(node))
                .count()
        };
        let closest_to = keys.iter().filter(|key| rank(key) < 19).count() as u64;
        wanted += closest_to;
        missing +=
            closest_to.saturating_sub(node.diagnostics().stats().await.unwrap().storage.records);
    }
    assert!(
        missing <= wanted / 10,
        "{missing} of {wanted} replicas are missing"
    );
}

#[test]
fn a_command_opens_no_port_and_fails_when_its_running_node_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Daemon::with_data(dir.path(), None);
    let mut command = kad_node();
    command.args(["file", "put", "-", "--data", path(dir.path())]);
    let mut put = command.stdin(Stdio::piped()).spawn().unwrap();
    // The command reads its input only once it has started, and a pipe holds 64 KiB.
    let mut input = put.stdin.take().unwrap();
    input.write_all(&noise(2, 1 << 20)).unwrap();
    if cfg!(target_os = "linux") {
        assert_eq!(udp_sockets(put.id()), 0);
        assert!(udp_sockets(node.pid()) > 0);
    }
    node.kill();
    let failure = outcome(put);
    assert_eq!(failure.status.code(), Some(1));
    assert!(
        failure.stderr.contains("has stopped\nhint: start it"),
        "{}",
        failure.stderr
    );
}

/// Counts the UDP sockets of a process, by the inodes in proc_net(5).
fn udp_sockets(pid: u32) -> usize {
    let listed = ["udp", "udp6"]
        .map(|name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    let listed = listed.concat();
    let inodes = listed
        .lines()
        .filter_map(|line| line.split_whitespace().nth(9));
    let sockets: Vec<PathBuf> = inodes
        .map(|inode| format!("socket:[{inode}]").into())
        .collect();
    let files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    targets.filter(|target| sockets.contains(target)).count()
}

/// The names of metrics in a text.
fn metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|one: char| !one.is_ascii_lowercase() && one != '_');
    words
        .filter(|word| word.starts_with("kad_") || word.starts_with("process_"))
        .collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn prometheus_finds_every_metric_of_the_alerts_and_of_the_dashboard() {
    let dir = tempfile::tempdir().unwrap();
    let node = Daemon::start(&["--metrics", "127.0.0.1:0", "--data", path(dir.path())]);
    let _peer = Daemon::start(&["--bootstrap", node.address.as_str()]);
    let get = |path: &str| {
        http(
            &text(&node.started["metrics"]),
            &format!("GET {path}"),
            "Host: localhost",
        )
    };
    // A histogram appears with its first sample.
    node.put(b"sample", &[]);
    until("a query has ended", || {
        get("/metrics").contains("kad_query_duration_seconds_bucket")
    });
    let answer = get("/metrics");
    assert!(
        answer.starts_with("HTTP/1.1 200") && answer.contains("application/openmetrics-text"),
        "{answer}"
    );
    assert!(
        answer.contains("\n# TYPE kad_sent_bytes counter\nkad_sent_bytes_total "),
        "{answer}"
    );
    assert!(
        answer.contains("kad_records_refused_total{reason=\"full\"} 0"),
        "{answer}"
    );
    for file in ["prometheus-alerts.yml", "grafana-dashboard.json"] {
        let path = format!("{}/../docs/reference/{file}", env!("CARGO_MANIFEST_DIR"));
        let used = fs::read_to_string(path).unwrap();
        // Estimates need more nodes than this test has.
        let missing: Vec<_> = metrics(&used)
            .difference(&metrics(&answer))
            .filter(|name| !["kad_network_nodes", "kad_clock_offset_seconds"].contains(name))
            .copied()
            .collect();
        assert!(missing.is_empty(), "{file} has {missing:?}");
    }
    assert!(get("/").starts_with("HTTP/1.1 404"));
}
