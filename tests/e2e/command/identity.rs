//! A daemon keeps its data when its key or its network changes, and does not start without its store.

use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use kad_store::{RedbBackend, RedbConfig};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::process::{Daemon, finish, kad_node, path, run, text};

fn standalone(data: &Path) -> Daemon {
    Daemon::spawn(kad_node().args(["run", "--data", path(data)]))
}

fn refused(data: &Path) -> String {
    finish(kad_node().args(["run", "--data", path(data)])).failure(2)
}

fn files(data: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let paths = fs::read_dir(data).unwrap().map(|file| file.unwrap().path());
    BTreeMap::from_iter(paths.map(|path| (path.clone(), fs::read(path).ok())))
}

fn version(daemon: &Daemon, key: &str) -> Value {
    daemon.run(&["get", key, "--json"]).json()["version"].clone()
}

#[test]
fn a_standalone_node_brings_its_pairs_and_names_into_a_named_or_an_open_network() {
    for network in ["--network=shop", "--network-kind=open"] {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("first");
        let alone = standalone(&data);
        alone.run(&["put", "city", "Paris"]).text();
        alone.run(&["put", "deleted", "Rome"]).text();
        alone.run(&["rm", "deleted"]).text();
        alone.put(b"notes", &["--name=docs"]);
        let written = version(&alone, "city");
        alone.stop(Signal::SIGKILL);

        let mut first = Daemon::start_in(&data, &[network]);
        let second = Daemon::start_in(&root.path().join("second"), &[network, &first.bootstrap()]);
        first.wait_for_contact(&second.id);
        second.run(&["status", "--wait"]).text();
        assert_eq!(version(&second, "city"), written, "{network}");
        let listed = second.run(&["ls"]);
        assert_eq!(listed.stdout, b"city\n", "the second node has a replica");
        let name = format!("docs@{}", first.id);
        assert_eq!(second.run(&["file", "get", &name]).text(), "notes");
        assert!(first.logged("damaged").is_empty());
    }
}

#[test]
fn a_refused_address_changes_nothing_and_a_node_without_its_address_is_standalone_again() {
    let data = tempfile::tempdir().unwrap();
    let run_with = |options: &[&str]| {
        let mut command = kad_node();
        command.args(["run", "--data", path(data.path())]);
        command.args(options);
        command
    };
    let alone = standalone(data.path());
    alone.run(&["put", "city", "Paris"]).text();
    alone.stop(Signal::SIGTERM);

    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let before = files(data.path());
    finish(&mut run_with(&[
        "--network-kind=open",
        "--listen",
        &address,
    ]))
    .failure(2);
    assert!(files(data.path()) == before);

    Daemon::spawn(&mut run_with(&["--listen=127.0.0.1:0"])).stop(Signal::SIGTERM);
    let alone = Daemon::spawn(&mut run_with(&["--reset=listen"]));
    let status = alone.run(&["status", "--json"]).last_json().to_string();
    assert!(status.contains("the node is standalone"), "{status}");
    assert_eq!(alone.run(&["get", "city"]).text().trim(), "Paris");
    alone.stop(Signal::SIGTERM);

    // Lost settings are no request to leave a named network.
    let named = ["--network=shop", "--listen=127.0.0.1:0", "--reassign-store"];
    Daemon::spawn(&mut run_with(&named)).stop(Signal::SIGTERM);
    fs::remove_file(data.path().join("settings.toml")).unwrap();
    assert!(refused(data.path()).contains("--reassign-store"));
}

#[test]
fn member_init_and_member_join_keep_the_pairs_of_other_writers_and_set_their_records_aside() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Daemon::with_data(&root.path().join("a"), None);
    let [b, c] = ["b", "c"].map(|name| Daemon::with_data(&root.path().join(name), Some(&a)));
    a.wait_for_contact(&c.id);
    a.run(&["put", "own", "1"]).text();
    b.run(&["put", "other", "2"]).text();
    b.run(&["record", "put", "profile", "Bea"]).text();
    for node in [&a, &c] {
        node.run(&["status", "--wait"]).text();
    }
    let versions = ["own", "other"].map(|key| version(&a, key));
    let stranger = b.id.clone();
    b.stop(Signal::SIGKILL);

    a.run(&["member", "init", "shop", "--member=a"]).text();
    let file = root.path().join("c.join");
    fs::write(&file, a.run(&["member", "add", "--quiet", "c"]).bytes()).unwrap();
    c.run(&["member", "join", path(&file)]).text();
    for node in [&a, &c] {
        node.run(&["status", "--wait"]).text();
        assert_eq!(["own", "other"].map(|key| version(node, key)), versions);
    }
    assert!(a.leases().is_empty());

    let warnings = || c.run(&["status", "--json"]).last_json()["warnings"].to_string();
    assert!(warnings().contains("1 record is set aside"));
    let exported = c.run(&["admin", "set-aside", "export"]).json();
    let fields = ["kind", "name", "value", "owner"].map(|field| text(&exported[field]));
    assert_eq!(fields, ["record", "profile", "Bea", &stranger]);
    let deleted = c.run(&["admin", "set-aside", "rm"]).text();
    assert_eq!(deleted, "deleted 1 record\n");
    assert!(!warnings().contains("set aside"));
}

#[test]
fn a_directory_that_has_lost_its_key_keeps_its_data_once_its_store_is_reassigned() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    let daemon = Daemon::with_data(data, None);
    let key = text(&daemon.put(b"pinned", &[])["key"]);
    daemon.put(b"notes", &["--name=docs"]);
    daemon
        .run(&["put", "city", "Paris", "--ttl=1h", "--republish"])
        .text();
    daemon.stop(Signal::SIGTERM);

    fs::remove_file(data.join("key")).unwrap();
    let error = refused(data);
    assert!(error.contains("--reassign-store"), "{error}");
    assert!(!data.join("key").exists(), "a refused start has made a key");

    let daemon = Daemon::start_in(data, &["--reassign-store"]);
    assert_eq!(daemon.run(&["file", "get", &key]).text(), "pinned");
    let name = format!("docs@{}", daemon.id);
    let found = run(&["file", "get", &name, &daemon.bootstrap()]);
    assert_eq!(found.text(), "notes");
    assert_eq!(daemon.put(b"more", &["--name=docs"])["version"], 2);
    let pair = daemon.run(&["get", "city", "--json"]).json();
    assert_eq!(pair["writer"], daemon.id);
}

#[test]
fn a_used_directory_without_its_store_starts_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    let [store, backup, request] =
        ["records.redb", "backup", "start-empty"].map(|name| data.join(name));
    let daemon = standalone(data);
    daemon.run(&["put", "city", "Paris"]).text();
    daemon.stop(Signal::SIGTERM);
    let assert_refused = || {
        let before = files(data);
        let error = refused(data);
        for part in [path(&store), "restore", path(&request)] {
            assert!(error.contains(part), "{error}");
        }
        assert!(files(data) == before, "the directory was changed");
    };

    fs::rename(&store, &backup).unwrap();
    assert_refused();
    fs::write(&store, "").unwrap();
    assert_refused();
    // The file of release 0.6 does not say that the node has started.
    fs::write(data.join("node.json"), r#"{"network_kind": null}"#).unwrap();
    assert_refused();

    fs::remove_file(&store).unwrap();
    fs::rename(&backup, &store).unwrap();
    assert_eq!(standalone(data).run(&["get", "city"]).bytes(), b"Paris");

    fs::remove_dir_all(&store).unwrap();
    fs::write(&request, "").unwrap();
    standalone(data).stop(Signal::SIGTERM);
    fs::remove_dir_all(&store).unwrap();
    assert_refused();
}

#[test]
fn a_first_start_that_has_ended_halfway_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    let unbound = [
        "run",
        "--data",
        path(data),
        "--network=shop",
        "--listen=192.0.2.7:4000",
    ];
    // A start writes its defaults, creates its store, and saves its key.
    for steps in 1..=3 {
        finish(kad_node().args(unbound)).failure(2);
        assert!(data.join("node.json").exists());
        if steps >= 2 {
            RedbBackend::open(data.join("records.redb"), &RedbConfig::default()).unwrap();
        }
        if steps >= 3 {
            run(&["admin", "key", "new", "--out", path(&data.join("key"))]).text();
        }
        standalone(data).stop(Signal::SIGTERM);
        fs::remove_dir_all(data).unwrap();
    }
}

#[test]
fn a_key_in_pem_is_imported_with_its_public_key() {
    // The key of RFC 8410, section 10.3.
    let root = tempfile::tempdir().unwrap();
    let pem = root.path().join("node.pem");
    let key = root.path().join("node.key");
    let digits = "MC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC";
    fs::write(
        &pem,
        format!("-----BEGIN PRIVATE KEY-----\n{digits}\n-----END PRIVATE KEY-----\n"),
    )
    .unwrap();

    let refusal = run(&["admin", "key", "show", path(&pem)]).failure(2);
    assert!(refusal.contains("admin key import"), "{refusal}");

    let import = ["admin", "key", "import", path(&pem), "--out", path(&key)];
    run(&import).text();
    let shown = run(&["admin", "key", "show", path(&key)]).text();
    assert!(
        shown.contains("19bf44096984cdfe8541bac167dc3b96c85086aa30b6b6cb0c5c38ad703166e1"),
        "{shown}"
    );
    assert!(run(&import).failure(2).contains("never overwritten"));
}
