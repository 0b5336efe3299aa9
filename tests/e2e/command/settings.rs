//! The settings that a data directory saves.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::outcome::Outcome;
use crate::command::process::{Daemon, finish, kad_node, path, run};

const LOOPBACK: &str = "--listen=127.0.0.1:0";

/// Starts a daemon with only these options.
fn start(data: &Path, options: &[&str]) -> Daemon {
    Daemon::spawn(kad_node().args(["run", "--data", path(data)]).args(options))
}

fn refused(data: &Path, options: &[&str]) -> Outcome {
    run(&[&["run", "--data", path(data)], options].concat())
}

fn status(daemon: &Daemon) -> Value {
    daemon.run(&["status", "--alive", "--json"]).json()
}

fn storage_limit(daemon: &Daemon) -> u64 {
    status(daemon)["storage_limit_bytes"].as_u64().unwrap()
}

fn saved(data: &Path) -> String {
    fs::read_to_string(data.join("settings.toml")).unwrap()
}

#[test]
fn a_restart_without_flags_uses_the_settings_of_the_last_start() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let made = run(&[
        "admin",
        "key",
        "new",
        "--json",
        "--out",
        path(&dir.path().join("my.key")),
    ])
    .json();
    let mut first = kad_node();
    first
        .current_dir(&dir)
        .args(["run", "--data=data", LOOPBACK, "--identity=my.key"]);
    first.args([
        "--max-storage=50MB",
        "--max-upload=2MB/s",
        "--mode=client",
        "--no-relay",
    ]);
    first.arg("--metrics=127.0.0.1:0");
    Daemon::spawn(&mut first).stop(Signal::SIGTERM);
    let before = saved(&data);
    for line in [
        "max_storage = \"50MB\"",
        "max_upload = \"2MB/s\"",
        "relay = false",
    ] {
        assert!(before.lines().any(|saved| saved == line), "{before}");
    }

    let mut daemon = start(&data, &[]);
    assert_eq!(made["id"], daemon.id);
    assert_eq!(storage_limit(&daemon), 50_000_000);
    assert_eq!(status(&daemon)["mode"], "client");
    assert!(daemon.started["metrics"].is_string());
    assert_eq!(saved(&data), before);
    daemon.wait_for_log("settings.toml sets identity, listen, max_storage");
}

#[test]
fn flags_override_saved_settings_and_reset_restores_their_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    let default = storage_limit(&start(data, &[LOOPBACK]));
    start(data, &["--max-storage=50MB", "--mode=client", "--no-store"]);
    start(data, &["--max-storage=60MB", "--mode=auto"]);
    assert_eq!(storage_limit(&start(data, &[])), 60_000_000);
    assert!(!saved(data).contains("mode ="), "{}", saved(data));
    assert!(saved(data).contains("store = false"), "{}", saved(data));

    start(data, &["--reset=max-storage,store,limits.queries"]);
    assert_eq!(storage_limit(&start(data, &[])), default);
    assert!(!saved(data).contains("store ="), "{}", saved(data));
    for (key, remedy) in [
        ("max_space", "max_storage"),
        ("network_kind", "--network-kind"),
    ] {
        let error = refused(data, &["--reset", key]).failure(2);
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
fn a_key_removed_from_the_config_file_is_reset_unless_it_names_the_network() {
    let dir = tempfile::tempdir().unwrap();
    let [data, config] = ["data", "node.toml"].map(|name| dir.path().join(name));
    start(
        &data,
        &[
            LOOPBACK,
            "--max-storage=50MB",
            "--network=mine",
            "--no-relay",
        ],
    );
    fs::write(
        &config,
        "network = 'mine'\nrelay = true\ngateway = '127.0.0.1:0'",
    )
    .unwrap();
    start(&data, &["--config", path(&config)]);
    assert!(!saved(&data).contains("relay ="), "{}", saved(&data));
    fs::write(&config, "").unwrap();
    assert!(start(&data, &[]).started["gateway"].is_string());

    let daemon = start(&data, &["--config", path(&config)]);
    assert!(daemon.started["gateway"].is_null());
    assert_eq!(daemon.started["network"], "mine");
    assert_eq!(storage_limit(&daemon), 50_000_000);
}

#[test]
fn a_directory_moves_to_another_network_only_on_request_and_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    start(data, &[LOOPBACK, "--network=old"]);
    refused(data, &["--network=new", "--reassign-store"]).failure(2);
    refused(data, &["--reset=network"]).failure(2);
    let reset = "--reset=network,parameters";
    start(data, &["--network=new", reset, "--reassign-store"]);
    assert_eq!(start(data, &[]).started["network"], "new");
    let error = refused(data, &["--network=old", reset]).failure(2);
    assert!(error.contains("--reassign-store"), "{error}");
}

#[test]
fn a_failed_start_saves_nothing_and_the_settings_contain_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    start(data, &[]);
    let before = saved(data);
    let secret = fs::read_to_string(data.join("standalone.key")).unwrap();
    assert!(!before.contains(&secret.trim()[32..]), "{before}");

    let key = data.join("key");
    let store = [
        "--store=postgres://kad:hunter2@localhost/kad",
        "--identity",
        path(&key),
    ];
    for options in [&store[..], &["--listen=192.0.2.7:4000"]] {
        refused(data, &[options, &["--max-storage=1GB"]].concat()).failure(2);
        assert_eq!(saved(data), before);
    }
}

#[test]
fn a_start_that_changes_nothing_replaces_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let [alone, member, file] = ["alone", "member", "m.join"].map(|name| dir.path().join(name));
    run(&[
        "member",
        "init",
        "family",
        "--member=m",
        "--data",
        path(&member),
    ])
    .text();
    fs::rename(member.join("member.json"), &file).unwrap();
    let join = [LOOPBACK, "--join", path(&file)];
    for (data, options, credential) in [
        (&alone, &[][..], "standalone.key"),
        (&member, &join, "member.json"),
    ] {
        let changed = || {
            start(data, options).stop(Signal::SIGTERM);
            ["settings.toml", credential].map(|name| {
                let file = fs::metadata(data.join(name)).unwrap();
                (file.ino(), file.modified().unwrap())
            })
        };
        assert_eq!(changed(), changed(), "{options:?}");
    }
}

#[test]
fn a_node_that_becomes_a_member_keeps_its_id_and_its_limits_but_not_its_old_network() {
    let dir = tempfile::tempdir().unwrap();
    let [data, key] = ["data", "my.key"].map(|name| dir.path().join(name));
    let made = run(&["admin", "key", "new", "--json", "--out", path(&key)]).json();
    let own = [LOOPBACK, "--max-storage=50MB", "--identity", path(&key)];
    let network = [
        "--network=old",
        "--replication-factor=7",
        "--bootstrap=127.0.0.1:9",
    ];
    start(&data, &[&own[..], &network].concat());
    run(&[
        "member",
        "init",
        "family",
        "--member=m",
        "--data",
        path(&data),
    ])
    .text();

    let mut daemon = start(&data, &[]);
    assert_eq!(made["id"], daemon.id);
    assert_eq!(storage_limit(&daemon), 50_000_000);
    assert_eq!(daemon.logged("has no effect"), [""; 0]);
    let saved = saved(&data);
    assert!(
        saved.contains("replication_factor = 3") && !saved.contains("bootstrap"),
        "{saved}"
    );
}

#[test]
fn damaged_settings_are_refused_and_nothing_is_changed() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    start(data, &[LOOPBACK]).stop(Signal::SIGTERM);
    let files = || -> BTreeMap<_, _> {
        let paths = fs::read_dir(data)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .map(|path| (path.clone(), fs::read(path).ok()))
            .collect()
    };
    let settings = saved(data);
    for (name, content, reason) in [
        ("settings.toml", String::new(), "[state]"),
        (
            "settings.toml",
            format!("max_space = 1\n{settings}"),
            "max_space",
        ),
        (
            "settings.toml",
            format!("parameters.k = 0\n{settings}"),
            "1 to 32",
        ),
    ] {
        fs::write(data.join(name), content).unwrap();
        let before = files();
        let error = finish(kad_node().args(["run", "--data", path(data)])).failure(2);
        assert!(error.contains(name) && error.contains(reason), "{error}");
        assert!(files() == before);
    }
}
