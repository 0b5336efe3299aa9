//! Records and announcements that a running node signs, republishes and watches.

use kad_core::UnixTime;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::command::process::{
    DEADLINE, Daemon, expires, feed, path, read_lines, run, text, until,
};

#[test]
fn a_running_node_republishes_only_its_own_records_and_announcements() {
    let dir = tempfile::tempdir().unwrap();
    let [data, key] = ["data", "key"].map(|name| dir.path().join(name));
    run(&["admin", "key", "new", "--out", path(&key)]).text();
    let peer = Daemon::start(&["--network-kind=open"]);
    let daemon = Daemon::with_data(&data, Some(&peer));
    assert_eq!(
        daemon
            .run(&["record", "put", "--json", "default", ""])
            .json()["republished"],
        true
    );
    let write = |command: &[&str]| {
        daemon
            .run(&[command, &["--json", "--ttl=10s"]].concat())
            .json()
    };
    let records = [
        &["kept", "--republish"][..],
        &["brief"],
        &["foreign", "--sign-with", path(&key)],
    ]
    .map(|arguments| write(&[&["record", "put"], arguments, &[""]].concat()));
    let announced = write(&["provide", "my service/1", "--republish"]);
    assert_eq!(
        announced["key"],
        kad_node::topic_key("my service/1").to_string()
    );
    until("the first TTL has ended", || {
        UnixTime::system() > expires(&announced)
    });

    for (record, is_republished) in records.iter().zip([true, false, false]) {
        assert_eq!(record["republished"], is_republished);
        assert_eq!(
            run(&["record", "get", &text(&record["name"]), &peer.bootstrap()])
                .status
                .success(),
            is_republished,
            "{record}"
        );
    }
    let found =
        &run(&["providers", "--json", "my service/1", &peer.bootstrap()]).json()["providers"][0];
    assert_eq!(
        (&found["id"], &found["addresses"]),
        (&json!(daemon.id), &json!([daemon.address]))
    );
    assert_eq!(daemon.leases().len(), 3);
    for command in [
        ["provide", "my service/1", "--withdraw"],
        ["record", "rm", "kept"],
        ["record", "rm", "default"],
    ] {
        daemon.run(&command).text();
    }
    assert!(daemon.leases().is_empty());
}

#[test]
fn an_ended_lease_leaves_its_record_and_a_file_with_the_same_key() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(&dir.path().join("data"), None);
    let put = ["put", "city", "Paris", "--ttl=1h", "--republish", "--json"];
    let key = text(&daemon.run(&put).json()["key"]);
    assert_eq!(daemon.put(b"city", &[])["key"], key);
    let listed = daemon.run(&["admin", "lease", "ls"]).text();
    let row = Vec::from_iter(listed.lines().nth(1).unwrap().split_whitespace());
    assert_eq!((row[0], row[1], row[5]), (key.as_str(), "pair", "city"));

    daemon.run(&["admin", "lease", "rm", &key]).text();
    assert!(daemon.leases().is_empty());
    assert_eq!(daemon.run(&["get", "city"]).bytes(), b"Paris");
    assert_eq!(daemon.pins().len(), 1);
    let error = daemon.run(&["admin", "lease", "rm", &key]).failure(1);
    assert!(error.contains("lists no lease"), "{error}");
    let error = daemon.run(&["admin", "lease", "rm", "city"]).failure(2);
    assert!(error.contains("admin lease ls"), "{error}");

    daemon.put(b"a version", &["--name=docs"]);
    let name = text(&daemon.leases()[0]["key"]);
    let error = daemon.run(&["admin", "lease", "rm", &name]).failure(1);
    assert!(error.contains("file pin rm NAME"), "{error}");
}

#[test]
fn watches_continue_after_a_restart_of_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let write = |daemon: &Daemon, value: &str| {
        feed(
            &mut daemon.command(&["record", "put", "news", "-"]),
            value.as_bytes(),
        )
        .text();
        daemon.run(&["provide", "news", "--payload", value]).text();
    };
    let daemon = Daemon::with_data(dir.path(), None);
    write(&daemon, "one");
    let mut watches = [["record", "watch"], ["providers", "--watch"]].map(|command| {
        daemon
            .command(&command)
            .args(["news", "--json"])
            .spawn()
            .unwrap()
    });
    let [records, providers] = watches.each_mut().map(|watch| {
        let lines = read_lines(watch.stdout.take().unwrap());
        move || -> Value { serde_json::from_str(&lines.recv_timeout(DEADLINE).unwrap()).unwrap() }
    });
    assert_eq!(
        [&records()["value"], &providers()["providers"][0]["value"]],
        ["one"; 2]
    );
    daemon.stop(Signal::SIGKILL);
    let daemon = Daemon::with_data(dir.path(), None);
    write(&daemon, "two");
    assert_eq!(records()["value"], "two");
    until("the new payload is listed", || {
        providers()["providers"][0]["value"] == "two"
    });
    for mut watch in watches {
        watch.kill().unwrap();
        watch.wait().unwrap();
    }
}
