//! What a running node says about itself, and commands that join through it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use nix::sys::signal::Signal;
use serde_json::json;

use crate::process::{Daemon, finish, kad_node, path, run, run_with_input, text};

#[test]
fn a_running_node_reports_its_health_and_its_peers() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Daemon::with_data(dir.path(), None);
    let data = ["--data", path(dir.path())];
    let status = |more: &[&str]| run(&[&["status"], &data[..], more].concat());

    let alone = status(&["--json"]);
    assert_eq!(alone.status.code(), Some(1));
    let alone: serde_json::Value = serde_json::from_slice(&alone.stdout).unwrap();
    assert_eq!(alone["health"], "unhealthy");
    assert!(text(&alone["problems"][0]).contains("--bootstrap"), "{alone}");

    let second = Daemon::start(&["--bootstrap", first.address.as_str()]);
    first.knows(&second.id);
    let healthy = status(&["--json"]).json();
    assert_eq!(
        (&healthy["health"], &healthy["problems"], &healthy["contacts"]),
        (&json!("healthy"), &json!([]), &json!(1))
    );
    assert_eq!(
        (&healthy["id"], &healthy["role"]),
        (&json!(first.id), &json!("server"))
    );
    assert!(healthy["free_bytes"].as_u64() > Some(0) && !text(&healthy["why"]).is_empty());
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
    assert_eq!(status(&[]).status.code(), Some(1));
}

#[test]
fn commands_join_through_a_running_node_in_either_role() {
    let dir = tempfile::tempdir().unwrap();
    let server = Daemon::start(&["--network", "mine"]);
    let at = format!("--bootstrap={}", server.address);
    for role in ["server", "client"] {
        let data = dir.path().join(role);
        let mut node = Daemon::start(&["--network", "mine", "--role", role, "--data", path(&data), &at]);
        node.logs("joined the network");
        let put = run_with_input(&["put", "--json", "--data", path(&data), "-"], role.as_bytes());
        let key = text(&put.json()["key"]);
        let got = finish(kad_node().env("KAD_DATA", &data).args(["get", &key]));
        assert_eq!(got.stdout, role.as_bytes());
        assert!(
            got.stderr.contains("joining through the node that runs with"),
            "{}",
            got.stderr
        );
        let elsewhere = finish(
            kad_node()
                .env("KAD_DATA", &data)
                .args(["get", &key, "--network", "other"]),
        );
        assert!(elsewhere.failure(2).contains("belongs to the network mine"));
    }
    let none = run(&["get", &"ab".repeat(32), "--data", path(dir.path())]).failure(1);
    assert!(none.contains("no node runs with"), "{none}");
}

/// The names of metrics in a text.
fn metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|one: char| !one.is_ascii_lowercase() && one != '_');
    words
        .filter(|word| word.starts_with("kad_") || word.starts_with("process_"))
        .collect()
}

#[test]
fn prometheus_finds_every_metric_of_the_alerts_and_of_the_dashboard() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Daemon::start(&["--metrics", "127.0.0.1:0", "--data", path(dir.path())]);
    let _peer = Daemon::start(&["--bootstrap", node.address.as_str()]);
    node.logs("metrics are served");
    let logged = node.logged("metrics are served")[0].to_owned();
    let at = logged
        .split_once("http://")
        .unwrap()
        .1
        .split_once("/metrics")
        .unwrap()
        .0;
    let get = |path: &str| {
        let mut stream = TcpStream::connect(at).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {at}\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    let answer = get("/metrics");
    assert!(
        answer.starts_with("HTTP/1.1 200") && answer.contains("text/plain; version=0.0.4"),
        "{answer}"
    );
    assert!(
        answer.contains("\n# TYPE kad_sent_bytes_total counter\nkad_sent_bytes_total "),
        "{answer}"
    );
    assert!(
        answer.contains("kad_records_refused_total{reason=\"full\"} 0"),
        "{answer}"
    );
    for file in ["prometheus-alerts.yml", "grafana-dashboard.json"] {
        let used = fs::read_to_string(format!("{}/../docs/{file}", env!("CARGO_MANIFEST_DIR"))).unwrap();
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
