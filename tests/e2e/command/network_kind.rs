//! The kind of network, standalone nodes, and the setting for space.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::process::{Daemon, kad_node, noise, path, run, run_with_input, text, until};

fn status(data: &Path) -> Value {
    let mut status = Value::Null;
    until("the node answers", || {
        let printed = run(&["status", "--json", "--data", path(data)]).stdout;
        status = serde_json::from_slice(&printed).unwrap_or_default();
        status["id"].is_string()
    });
    status
}

fn start_without_address(data: &Path) -> Daemon {
    Daemon::spawn(kad_node().args(["run", "--no-mdns", "--data", path(data)]))
}

#[test]
fn the_kind_of_network_is_recorded_and_only_the_setting_changes_it() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("node");
    let config = dir.path().join("node.toml");
    fs::write(&config, "network_kind = \"cluster\"").unwrap();
    let kind = |options: &[&str]| {
        let _daemon = Daemon::start(&[&["--data", path(&data)], options].concat());
        text(&status(&data)["network_kind"])
    };
    assert_eq!(kind(&[]), "cluster", "it has a private listening address");
    assert_eq!(kind(&["--bootstrap", "192.0.2.7:4000"]), "cluster");
    assert_eq!(kind(&["--network-kind", "open"]), "open");
    assert_eq!(kind(&[]), "open");
    assert_eq!(kind(&["--config", path(&config)]), "cluster");
}

#[test]
fn three_daemons_without_options_keep_their_pairs_when_the_first_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Daemon::with_data(&dir.path().join("a"), None);
    let [b, c] = ["b", "c"].map(|name| Daemon::with_data(&dir.path().join(name), Some(&first)));
    b.wait_for_voters(&[&first.id, &b.id, &c.id]);

    let stored = run(&["put", "city", "Paris", "--json", &c.bootstrap()]).json();
    assert_eq!(stored["expires"], Value::Null, "{stored}");
    first.kill();
    assert_eq!(b.run(&["get", "city"]).text().trim(), "Paris");
}

#[test]
fn founders_that_list_each_other_found_a_cluster_unless_one_has_no_disk() {
    for (disks, kind) in [(2, "cluster"), (1, "private")] {
        let dir = tempfile::tempdir().unwrap();
        let data = |number: usize| dir.path().join(number.to_string());
        let addresses = [0, 1].map(|_| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.local_addr().unwrap().to_string()
        });
        let bootstrap = format!("--bootstrap={}", addresses.join(","));
        let founders = [0, 1].map(|number| {
            let mut options = vec![bootstrap.clone()];
            options.extend((number < disks).then(|| format!("--data={}", data(number).display())));
            Daemon::start_at(&addresses[number], &options)
        });

        let joiner = Daemon::with_data(&data(2), Some(&founders[1]));
        until("a put succeeds", || {
            joiner.run(&["put", "city", "Paris"]).status.success()
        });
        for number in [0, 2] {
            assert_eq!(status(&data(number))["network_kind"], kind);
        }
        let found = run(&["get", "city", &founders[1].bootstrap()]).text();
        assert_eq!(found.trim(), "Paris");
    }
}

#[test]
fn a_private_network_becomes_a_cluster_with_all_its_records() {
    let dir = tempfile::tempdir().unwrap();
    let start = |kind: &str| {
        let kind = format!("--network-kind={kind}");
        let first = Daemon::start_in(&dir.path().join("a"), &[&kind]);
        let [b, c] = ["b", "c"]
            .map(|name| Daemon::start_in(&dir.path().join(name), &[&kind, &first.bootstrap()]));
        [first, b, c]
    };

    let nodes = start("private");
    for (number, node) in nodes.iter().enumerate() {
        node.run(&["status", "--wait"]).text();
        node.run(&["put", &number.to_string(), "value"]).text();
    }
    // Each node forgets the nodes that have stopped before it.
    for node in nodes.into_iter().rev() {
        node.stop(Signal::SIGTERM);
    }

    let [mut first, b, c] = start("cluster");
    b.wait_for_voters(&[&first.id, &b.id, &c.id]);
    first.kill();
    for key in ["0", "1", "2"] {
        assert_eq!(c.run(&["get", key]).text().trim(), "value");
    }
}

#[test]
fn a_public_bootstrap_node_makes_a_network_open_unless_it_has_members() {
    let dir = tempfile::tempdir().unwrap();
    run(&[
        "member",
        "init",
        "family",
        "--member=server",
        "--data",
        path(&dir.path().join("cluster")),
    ])
    .text();
    for kind in ["open", "cluster"] {
        let data = dir.path().join(kind);
        let _daemon = Daemon::start(&["--data", path(&data), "--bootstrap=192.0.2.7:4000"]);
        assert_eq!(status(&data)["network_kind"], kind);
    }
}

#[test]
fn a_node_without_a_network_serves_only_its_own_commands_until_it_gets_one() {
    let dir = tempfile::tempdir().unwrap();
    let data = ["--data", path(dir.path())];
    let alone = start_without_address(dir.path());
    assert!(alone.address.starts_with("127.0.0.1:"), "{}", alone.address);
    let shown = status(dir.path());
    assert_eq!(
        (&shown["standalone"], &shown["network_kind"]),
        (&true.into(), &"cluster".into())
    );
    assert!(
        shown.to_string().contains("to add a second machine"),
        "{shown}"
    );
    let key = text(
        &run_with_input(
            &[&["file", "put", "--json", "-"], &data[..]].concat(),
            b"hello",
        )
        .json()["key"],
    );
    let crawl = run(&[&["admin", "crawl", "--json"], &data[..]].concat());
    assert_eq!(
        crawl.status.code(),
        Some(0),
        "a command with a node of its own: {crawl:?}"
    );
    assert_ne!(run(&["ping", &alone.address]).status.code(), Some(0));
    alone.stop(Signal::SIGTERM);

    let mut member = Daemon::with_data(dir.path(), None);
    let second = Daemon::start(&["--bootstrap", &member.address]);
    member.wait_for_contact(&second.id);
    assert_eq!(status(dir.path())["network_kind"], "cluster");
    assert_eq!(
        run(&["file", "get", &key, "--bootstrap", &second.address]).stdout,
        b"hello"
    );
    member.stop(Signal::SIGTERM);

    let _member = start_without_address(dir.path());
    assert_eq!(
        status(dir.path())["standalone"],
        false,
        "the directory belongs to a network"
    );
}

#[test]
fn max_storage_limits_the_store_as_a_flag_and_as_a_config_key() {
    let dir = tempfile::tempdir().unwrap();
    let configs = ["unit.toml", "bytes.toml"].map(|name| dir.path().join(name));
    fs::write(&configs[0], "max_storage = \"300kB\"").unwrap();
    fs::write(&configs[1], "max_storage = 300000").unwrap();
    for options in [
        ["--max-storage", "0.3MB"],
        ["--config", path(&configs[0])],
        ["--config", path(&configs[1])],
    ] {
        let daemon = Daemon::start(&options);
        let put = |seed| {
            run_with_input(
                &["file", "put", "--bootstrap", &daemon.address, "-"],
                &noise(seed, 200_000),
            )
        };
        assert_eq!(put(1).status.code(), Some(0), "{options:?}");
        assert_eq!(put(2).status.code(), Some(1), "{options:?}");
    }
}

#[test]
fn wrong_sizes_are_refused_with_an_example() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    for content in ["max_storage = \"lots\"", "max_storage = -1"] {
        fs::write(&config, content).unwrap();
        let error = run(&["run", "--config", path(&config)]).failure(2);
        assert!(
            error.contains("max_storage") && error.contains("500GB"),
            "{error}"
        );
    }
    let refused = run(&["run", "--max-storage", "lots"]);
    assert!(
        refused.status.code() == Some(2) && refused.stderr.contains("500GB"),
        "{refused:?}"
    );
}
