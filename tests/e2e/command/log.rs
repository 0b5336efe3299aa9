//! The log of real daemons, as an operator reads it.

use std::fs;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::process::{Daemon, feed, http, kad_node, path, run, text, until};

fn start(filter: &str, arguments: &[&str]) -> Daemon {
    let mut command = kad_node();
    command
        .args(["run", "--listen", "127.0.0.1:0"])
        .args(arguments);
    Daemon::spawn_with_log(&mut command, filter)
}

#[test]
fn the_debug_log_of_a_failed_put_shows_which_holders_have_failed_and_why() {
    let root = tempfile::tempdir().unwrap();
    let data = |name| root.path().join(name);
    let cluster = "--network-kind=cluster";
    let mut writer = start("debug", &[cluster, "--data", path(&data("writer"))]);
    let bootstrap = writer.bootstrap();
    let mut dead = Daemon::start_in(&data("dead"), &[cluster, &bootstrap]);
    let full = Daemon::start_in(&data("full"), &[cluster, &bootstrap, "--max-storage=1MB"]);
    writer.wait_for_voters(&[&writer.id, &dead.id, &full.id]);
    dead.kill();

    let put = |number: u32| {
        let mut command = writer.command(&["put", &number.to_string(), "-"]);
        feed(&mut command, &[0; 60_000]).status.success()
    };
    assert!(!(0..30).all(put), "the store is never full");
    writer.wait_for_log("the operation has failed n=");
    let dead_id = &dead.id[..8];
    let full_id = &full.id[..8];
    writer.wait_for_log(&format!("peer={dead_id} address={}", dead.address));

    let span = format!(
        "route=/v1/kv/{{*key}}}}:node{{id={}}}:put{{",
        &writer.id[..8]
    );
    let lines = writer.logged(&span);
    let has_line = |parts: &[&str]| {
        let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
        lines.iter().any(has_all)
    };
    let refusal = format!(
        "a peer has refused a request peer={full_id} address={}",
        full.address
    );
    assert!(has_line(&[&refusal, "reason=Full"]), "{lines:#?}");
    let closing = [
        "the operation has failed n=3 w=2 votes=1",
        &format!("{full_id}: Full"),
        &format!("{dead_id}: Unreachable"),
    ];
    assert!(has_line(&closing), "{lines:#?}");
    assert_eq!(writer.logged(" quinn_proto"), [""; 0]);
}

#[test]
fn the_closing_event_in_json_has_numbers_and_all_its_spans() {
    let data = tempfile::tempdir().unwrap();
    let mut daemon = start("debug", &["--log-format=json", "--data", path(data.path())]);
    daemon.run(&["put", "key", "value"]).text();
    daemon.wait_for_log("KeyValue");

    let event: Value = serde_json::from_str(daemon.logged("KeyValue")[0]).unwrap();
    let spans = event["spans"].as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(spans.map(|span| &span["name"])),
        ["http", "node", "put"]
    );
    assert_eq!(
        ["n", "w", "votes"].map(|name| &event["fields"][name]),
        [1, 1, 1]
    );
}

#[test]
fn no_value_key_token_or_join_file_is_in_the_most_detailed_log() {
    let root = tempfile::tempdir().unwrap();
    let first = root.path().join("first");
    run(&[
        "member",
        "init",
        "family",
        "--member",
        "first",
        "--data",
        path(&first),
    ])
    .text();
    let mut first = start("trace", &["--data", path(&first), "--api", "127.0.0.1:0"]);
    let join_text = first.run(&["member", "add", "--quiet", "second"]).text();
    let join_file = root.path().join("second.join");
    fs::write(&join_file, &join_text).unwrap();
    let second = root.path().join("second");
    let mut second = start(
        "trace",
        &["--data", path(&second), "--join", path(&join_file)],
    );
    first.wait_for_contact(&second.id);
    second.wait_for_log("joined the network");

    first.run(&["put", "MARKER-key", "MARKER-value"]).text();
    assert_eq!(
        second.run(&["get", "MARKER-key"]).text().trim(),
        "MARKER-value"
    );
    let reference = text(&first.put(b"MARKER-file", &["--encrypt"])["reference"]);
    assert_eq!(
        second.run(&["file", "get", &reference]).stdout,
        b"MARKER-file"
    );
    let token = first.run(&["admin", "token"]).text();
    let api = text(&first.started["api"]);
    for (request, token, status) in [
        ("GET /v1/kv/MARKER-key", token.trim(), 200),
        ("GET /v1/keys?prefix=MARKER", "MARKER-token", 401),
        ("GET /downloads/MARKER-ticket", "", 403),
        ("GET /MARKER%0Aforged", token.trim(), 404),
    ] {
        let headers = format!("Host: localhost\r\nAuthorization: Bearer {token}");
        let response = http(&api, request, &headers);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{request}: {response}"
        );
    }
    first.wait_for_log("status=404");
    first.wait_for_log("route=/downloads/{ticket}");

    let (key, secret) = reference.split_once('#').unwrap();
    // The marker as text, in hexadecimal, and as a list of bytes.
    let mut secrets = vec![
        "MARKER",
        "4d41524b4552",
        "77, 65, 82, 75",
        key,
        secret,
        token.trim(),
    ];
    let join: Value = serde_json::from_str(&join_text).unwrap();
    secrets.extend(["private_key", "mainline_seed"].map(|field| join[field].as_str().unwrap()));
    for daemon in [&mut first, &mut second] {
        daemon.signal(Signal::SIGTERM);
        daemon.wait_for_log("stopping");
        for secret in &secrets {
            assert_eq!(daemon.logged(secret), [""; 0]);
        }
    }
}

#[test]
fn a_repeated_message_is_limited_and_its_text_stays_on_one_line() {
    let root = tempfile::tempdir().unwrap();
    let deny = root.path().join("deny\nforged");
    fs::write(&deny, "").unwrap();
    let mut daemon = start("info", &["--deny", path(&deny)]);
    fs::remove_file(&deny).unwrap();

    let message = "the previous list stays in effect";
    until("the message is limited", || {
        daemon.signal(Signal::SIGHUP);
        !daemon.logged("has been logged 50 times").is_empty()
    });
    daemon.signal(Signal::SIGTERM);
    daemon.wait_for_log("stopping");
    let lines = daemon.logged(message);
    assert_eq!(lines.len(), 50);
    assert!(lines[0].contains(r"deny\nforged"), "{}", lines[0]);
}
