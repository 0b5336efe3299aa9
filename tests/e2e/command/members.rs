//! Networks of members: creating, joining, names and revocation.

use std::fs;
use std::net::UdpSocket;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::process::{Daemon, feed, noise, path, run, text, until};

fn member(daemon: &Daemon, name: &str) -> Value {
    let list = daemon.run(&["member", "ls", "--json"]).json();
    let mut members = list["members"].as_array().unwrap().iter();
    members
        .find(|member| member["name"] == name)
        .cloned()
        .unwrap_or_default()
}

fn wait_until_healthy(daemon: &Daemon) {
    daemon.run(&["status", "--wait", "--quiet"]).text();
}

#[test]
fn nodes_keep_their_data_when_they_create_or_join_a_network_and_names_replace_ids() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let mut server = Daemon::with_data(&root.join("server"), None);
    let home = Daemon::with_data(&root.join("home"), Some(&server));
    server.wait_for_contact(&home.id);
    let keys = [(&server, "server"), (&home, "home")].map(|(daemon, name)| {
        feed(
            &mut daemon.command(&["record", "put", "motd", "-"]),
            name.as_bytes(),
        )
        .text();
        daemon.run(&["provide", "printer"]).text();
        text(&daemon.put(name.as_bytes(), &[])["key"])
    });
    home.stop(Signal::SIGKILL);

    let created = server
        .run(&["member", "init", "family", "--member", "server"])
        .text();
    assert!(created.contains("Keep a copy"), "{created}");
    assert_eq!(member(&server, "server")["id"], server.id);
    let home = server.add_member(root, "home", &[]);
    let laptop = server.add_member(root, "laptop", &["--no-store"]);
    wait_until_healthy(&server);
    wait_until_healthy(&home);
    until("the laptop sees the home", || {
        member(&laptop, "home")["state"] == "online"
    });
    for (key, name) in keys.iter().zip(["server", "home"]) {
        assert_eq!(laptop.run(&["file", "get", key]).text(), name);
        assert_eq!(
            laptop
                .run(&["record", "get", &format!("motd@{name}")])
                .stdout,
            name.as_bytes()
        );
        for command in [
            &["providers", "printer"][..],
            &["ping", name],
            &["lookup", name],
            &["peers"],
        ] {
            let output = laptop.run(command).text();
            assert!(
                output.lines().any(|line| line.starts_with(name)),
                "{output}"
            );
        }
    }
    let seen = member(&laptop, "home");
    until("a path is shown", || {
        member(&laptop, "home")["path"].is_string()
    });
    assert_eq!(seen["version"], env!("CARGO_PKG_VERSION"));
    assert!(
        seen["round_trip_ms"].is_f64() && seen["storage_free_bytes"].as_u64() > Some(0),
        "{seen}"
    );
    let stored = server.put(&noise(1, 400_000), &[]);
    assert_eq!([&stored["replication_factor"], &stored["parity"]], [2, 0]);
    assert!(
        server
            .run(&["admin", "forget", "home"])
            .failure(1)
            .contains("home still answers")
    );
}

#[test]
fn a_revocation_reaches_an_offline_member_after_the_authority_has_left() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let mut server = Daemon::first_member(root, "server");
    let [mut home, off, mut stolen] =
        ["home", "off", "stolen"].map(|name| server.add_member(root, name, &[]));
    wait_until_healthy(&off);
    let key = text(&stolen.put(b"remains", &[])["key"]);
    off.stop(Signal::SIGKILL);
    assert_eq!(
        server.run(&["member", "revoke", "stolen", "--json"]).json()["notified"],
        1
    );
    server.kill();
    stolen.wait_for_log("this member was revoked");
    let status = stolen.run(&["status", "--json"]);
    assert_eq!(status.status.code(), Some(3));
    assert!(text(&status.last_json()["problems"][0]).contains("revoked"));
    stolen.kill();

    let mut off = Daemon::start_in(&root.join("off"), &[&home.bootstrap()]);
    off.wait_for_log("a member was revoked");
    let authority = format!(
        "--authority={}",
        root.join("server/authority.key").display()
    );
    home.run(&["member", "revoke", "server", &authority]).text();
    wait_until_healthy(&off);
    assert_eq!(off.put(b"two are left", &[])["replication_factor"], 2);

    // Only its own store can tell the restarted member of the revocation, and the thief's copy has
    // never heard of it.
    home.kill();
    off.kill();
    let mut off = Daemon::start_in(&root.join("off"), &[]);
    let mut thief = Daemon::start(&["--join", path(&root.join("stolen.join")), &off.bootstrap()]);
    thief.wait_for_log("this member was revoked");
    assert!(thief.logged("contact added").is_empty());

    let again = off.add_member(root, "stolen", &[&authority, "--inherit"]);
    assert_ne!(again.id, stolen.id);
    assert_eq!(again.run(&["file", "get", &key]).text(), "remains");
}

#[test]
fn members_dial_a_new_member_that_cannot_reach_them() {
    let root = tempfile::tempdir().unwrap();
    let home = Daemon::first_member(root.path(), "home");
    let reserved = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = reserved.local_addr().unwrap().to_string();
    let mut file = home
        .run(&["member", "add", "server", "--json", "--address", &address])
        .json();
    file["bootstrap"] = Value::Array(Vec::new());
    let saved = root.path().join("server.join");
    fs::write(&saved, file.to_string()).unwrap();
    drop(reserved);
    Daemon::start_at(&address, &["--join", path(&saved)]).wait_for_contact(&home.id);
}

#[test]
fn mistakes_are_refused_and_change_nothing() {
    let root = tempfile::tempdir().unwrap();
    let file = |name: &str| root.path().join(name).display().to_string();
    let mut server = Daemon::first_member(root.path(), "server");
    let id = server.add_member(root.path(), "home", &[]).id.clone();
    server
        .run(&["member", "add", "other", "--out", &file("other.join")])
        .text();
    let authority = file("server/authority.key");
    let key = fs::read_to_string(&authority).unwrap();
    for (command, expected) in [
        (&["member", "init", "second"][..], "already a member"),
        (
            &[
                "member",
                "init",
                "second",
                "--member=a",
                "--data",
                &file("new"),
                "--authority",
                &authority,
            ],
            "never overwritten",
        ),
        (&["member", "add", "home"], "already named"),
        (&["member", "add", "new", "--out", &authority], "exists"),
        (
            &["member", "add", "new", "--authority", &file("server/key")],
            "not the authority",
        ),
        (&["member", "revoke", "server"], "itself"),
        (&["member", "revoke", "new"], "no member is named new"),
        (&["admin", "crawl"], "member ls"),
        (
            &["run", "--data", &file("home"), "--mode=client"],
            "client mode",
        ),
        (
            &["run", "--data", &file("new"), "--join", &authority],
            "not a join file",
        ),
        (
            &[
                "run",
                "--data",
                &file("home"),
                "--join",
                &file("other.join"),
            ],
            "belongs to the member home",
        ),
    ] {
        let error = server.run(command).failure(2);
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(fs::read_to_string(&authority).unwrap(), key);
    for options in [&[][..], &["--join", &file("home.join")]] {
        assert_eq!(Daemon::start_in(&root.path().join("home"), options).id, id);
    }
    assert!(
        run(&["ping", &server.address])
            .failure(1)
            .contains("another network")
    );
}

#[test]
fn joining_fails_with_a_file_that_is_in_use_or_revoked() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let server = Daemon::first_member(root, "server");
    let old = root.join("old.join");
    let new = root.join("new.join");
    let data = root.join("home");
    server
        .run(&["member", "add", "home", "--out", path(&old)])
        .text();
    server.run(&["member", "revoke", "home"]).text();
    server
        .run(&["member", "add", "home", "--out", path(&new)])
        .text();
    let home = Daemon::start_in(&data, &["--join", path(&new)]);
    assert!(home.run(&["status", "--wait"]).status.success());

    let other = Daemon::start_in(&root.join("other"), &[]);
    let reused = other.run(&["member", "join", path(&new)]);
    assert!(
        !reused.status.success() && reused.stderr.contains("one machine only"),
        "{}",
        reused.stderr
    );

    let join_again = || run(&["member", "join", path(&old), "--data", path(&data)]).failure(2);
    assert!(join_again().contains("revoked"));
    let id = home.id.clone();
    home.stop(Signal::SIGTERM);
    assert!(join_again().contains("revoked"));
    // The command line of a node may still name its revoked file.
    assert_eq!(Daemon::start_in(&data, &["--join", path(&old)]).id, id);
}

#[test]
fn the_first_member_on_an_empty_disk_accepts_no_version_before_it_has_met_a_member() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let mut server = Daemon::first_member(root, "server");
    let home = server.add_member(root, "home", &[]);
    wait_until_healthy(&home);
    server.put(b"old", &["--name=docs"]);
    server.stop(Signal::SIGTERM);

    let data = root.join("new");
    let join = format!("--join={}", root.join("server/member.json").display());
    let server = Daemon::start_in(&data, &[&join]);
    let refused = feed(
        &mut server.command(&["file", "put", "-", "--name=docs"]),
        b"new",
    );
    assert!(!refused.status.success());
    let listed = server.run(&["file", "pin", "ls", "--json"]);
    assert!(listed.status.success(), "{listed:?}");
    assert!(
        listed.stderr.contains("no other member answers"),
        "{listed:?}"
    );
    assert_eq!(listed.last_json()["pins"], serde_json::json!([]));
    server.stop(Signal::SIGTERM);
    let server = Daemon::start_in(&data, &[&home.bootstrap()]);
    // One of two voters is no majority.
    home.run(&["admin", "recover"]).text();
    server.wait_for_voters(&[&server.id, &home.id]);
    assert_eq!(server.put(b"new", &["--name=docs"])["version"], 2);
}

#[test]
fn a_watch_prints_the_key_of_a_version() {
    let root = tempfile::tempdir().unwrap();
    let server = Daemon::first_member(root.path(), "server");
    let key = text(&server.put(b"first", &["--name=docs"])["key"]);
    let printed = server.run(&["record", "watch", "docs", "--count=1"]).text();
    assert_eq!(printed.trim(), format!("version 1 kad:{key}"));
}
