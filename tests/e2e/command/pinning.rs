//! `file pin add`, `ls` and `rm`, and the pins of `file put`.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use kad_core::UnixTime;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::command::process::{
    Daemon, expires, noise, outcome, path, run, run_with_input, text, until,
};

/// Stores data through a temporary node, and returns its key alone and with its secret.
fn put(holder: &Daemon, bytes: &[u8], more: &[&str]) -> (String, String) {
    let report = run_with_input(
        &[&["file", "put", "--json", &holder.bootstrap(), "-"], more].concat(),
        bytes,
    )
    .json();
    (text(&report["key"]), text(&report["reference"]))
}

#[test]
fn pinned_files_survive_the_loss_of_all_other_holders_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut holder = Daemon::start::<&str>(&[]);
    // A client stores nothing for other nodes, so only its pins have the files.
    let laptop = Daemon::start_in(dir.path(), &["--mode=client", &holder.bootstrap()]);
    let options = [
        &[][..],
        &["--encrypt"],
        &["--parity=3+2"],
        &["--encrypt", "--parity=3+2"],
    ];
    let mut files = Vec::new();
    for (more, seed) in options.into_iter().zip(1..) {
        let bytes = noise(seed, 600_000);
        let (key, reference) = put(&holder, &bytes, more);
        let pin = laptop.run(&["file", "pin", "add", "--json", &key]).json();
        assert!(
            pin["state"] == "pinned" && pin["bytes"].as_u64() >= Some(600_000),
            "{pin}"
        );
        files.push((bytes, reference));
    }
    holder.kill();
    for (bytes, reference) in &files {
        assert!(laptop.run(&["file", "get", reference]).bytes() == *bytes);
    }
    assert_eq!(laptop.stop(Signal::SIGTERM).0, Some(0));
    let server = Daemon::start_in(dir.path(), &["--mode=server"]);
    for (bytes, reference) in &files {
        assert!(run(&["file", "get", &server.bootstrap(), reference]).bytes() == *bytes);
    }
}

#[test]
fn a_wiped_server_gets_an_encrypted_file_back_from_the_pin_of_a_client() {
    let dir = tempfile::tempdir().unwrap();
    let server = Daemon::start::<&str>(&[]);
    let laptop = Daemon::start_in(dir.path(), &["--mode=client", &server.bootstrap()]);
    let bytes = noise(1, 400_000);
    let address = server.address.clone();
    let reference = text(&laptop.put(&bytes, &["--encrypt"])["reference"]);
    server.stop(Signal::SIGTERM);
    assert_ne!(laptop.run(&["status"]).status.code(), Some(0));
    let empty = Daemon::start_at::<&str>(&address, &[]);
    until("the server has the file again", || {
        run(&["file", "get", &reference, &empty.bootstrap()]).stdout == bytes
    });
}

#[test]
fn a_pinned_file_is_republished_before_other_replicas_expire() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    // Due records are looked for every second.
    fs::write(&config, "[intervals]\nrepair = \"1s\"\n").unwrap();
    let holder = Daemon::start::<&str>(&[]);
    let at = holder.bootstrap();
    let mut laptop = Daemon::start_in(
        &dir.path().join("data"),
        &["--mode=client", "--config", path(&config), &at],
    );
    let put = run_with_input(&["file", "put", "--json", &at, "--ttl=10s", "-"], b"brief").json();
    laptop
        .run(&["file", "pin", "add", &text(&put["key"])])
        .text();
    until("the first replica has expired", || {
        UnixTime::system() > expires(&put)
    });
    laptop.kill();
    assert_eq!(
        run(&["file", "get", &at, &text(&put["key"])]).text(),
        "brief"
    );
}

#[test]
fn a_node_without_peers_pins_a_file_that_it_holds() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(dir.path(), None);
    let (key, _) = put(&daemon, &noise(8, 600_000), &[]);
    for _ in 0..2 {
        assert_eq!(
            daemon.run(&["file", "pin", "add", &key]).text(),
            format!("pinned {key} (600.00 kB)\n")
        );
    }
    assert_eq!(daemon.pins().len(), 1);
}

#[test]
fn an_unfinished_download_of_a_pinned_file_continues_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = noise(7, 600_000);
    // The key is known from another network.
    let (key, _) = put(&Daemon::start::<&str>(&[]), &bytes, &[]);
    let holder = Daemon::start::<&str>(&[]);
    let start = || Daemon::start_in(dir.path(), &["--mode=client", &holder.bootstrap()]);
    let mut first = start();
    first
        .run(&["file", "pin", "add", "--background", &key])
        .text();
    until("the download fails", || {
        first.pins()[0]["state"] == "failed"
    });
    assert!(
        first
            .run(&["file", "pin", "ls"])
            .text()
            .contains("was not found")
    );
    let status = first.run(&["status", "--json"]);
    assert_eq!(
        (status.status.code(), &status.last_json()["incomplete_pins"]),
        (Some(1), &json!(1))
    );
    first.kill();
    assert_eq!(put(&holder, &bytes, &[]).0, key);
    let second = start();
    until("the file is pinned", || {
        second.pins()[0]["state"] == "pinned"
    });
}

#[test]
fn pinned_files_are_listed_with_their_replicas_and_can_be_unpinned() {
    let dir = tempfile::tempdir().unwrap();
    let holders = Daemon::network(2);
    let laptop = Daemon::start_in(dir.path(), &["--mode=client", &holders[0].bootstrap()]);
    let [large, beside] = [400_000, 10].map(|size| [noise(1, 262_144), noise(2, size)].concat());
    let [removed, kept] = [(&large, "large"), (&beside, "be\x1bside")].map(|(bytes, label)| {
        text(&laptop.put(bytes, &["--parity=none", "--label", label])["key"])
    });
    // The secret is accepted, but not saved.
    let (_, reference) = put(&holders[0], b"secret", &["--encrypt"]);
    laptop.run(&["file", "pin", "add", &reference]).text();
    let table = laptop.run(&["file", "pin", "ls"]).text();
    assert!(
        table.lines().count() == 4
            && table.contains("be\\x1bside")
            && !table.contains(&reference[65..]),
        "{table}"
    );
    let table = laptop.run(&["file", "pin", "ls", "large"]).text();
    let row: Vec<_> = table
        .lines()
        .skip(1)
        .flat_map(str::split_whitespace)
        .collect();
    assert_eq!(row[..6], [&removed, "file", "662.14", "kB", "pinned", "3"]);
    assert_eq!(row[8..], ["UTC", "large"]);

    let report = laptop
        .run(&["file", "pin", "rm", "--json", "large", &removed, &reference])
        .json();
    assert_eq!(report["pins"], 2);
    let collected = laptop.run(&["file", "gc", "--json"]).json();
    let freed = collected["freed_bytes"].as_u64().unwrap();
    assert!((400_000..500_000).contains(&freed), "{collected}");
    assert_eq!(
        laptop
            .run(&["file", "pin", "rm", "--json", &removed])
            .problem(1),
        "not_pinned"
    );
    drop(holders);
    assert!(
        laptop.run(&["file", "get", &kept]).bytes() == beside,
        "shared chunks stay"
    );
}

#[test]
fn gc_says_why_chunks_that_were_stored_with_peers_stay() {
    let dir = tempfile::tempdir().unwrap();
    let holder = Daemon::with_data(&dir.path().join("holder"), None);
    let laptop = Daemon::with_data(&dir.path().join("laptop"), Some(&holder));
    laptop.run(&["status", "--wait"]).text();
    laptop.put(b"notes", &["--label=notes"]);
    laptop.run(&["file", "pin", "rm", "notes"]).text();

    let collected = laptop.run(&["file", "gc"]).text();

    assert!(collected.starts_with("freed 0 B"), "{collected}");
    assert!(collected.contains("24 hours"), "{collected}");
}

#[test]
fn a_temporary_node_refuses_a_name_as_wrong_usage() {
    let holder = Daemon::start::<&str>(&[]);
    let put = ["file", "put", "-", "--name=notes", &holder.bootstrap()];

    let error = run_with_input(&put, b"notes").failure(2);

    assert!(error.contains("--bootstrap"), "{error}");
}

#[test]
fn put_says_whether_it_pins_and_an_ambiguous_label_removes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(&dir.path().join("data"), None);
    let file = dir.path().join("notes");
    let put = |content: &str, more: &[&str]| {
        fs::write(&file, content).unwrap();
        daemon
            .run(&[&["file", "put", path(&file)], more].concat())
            .text()
    };
    assert!(put("brief", &["--ttl=3h"]).contains("UTC (in 3 hours)"));
    assert!(
        daemon
            .run(&["file", "pin", "ls"])
            .text()
            .contains("nothing is pinned")
    );
    for content in ["monday", "tuesday", "tuesday"] {
        let report = put(content, &[]);
        assert!(
            report.contains("pinned    as \"notes\"") && !report.contains("sent"),
            "{report}"
        );
    }
    put("tuesday", &["--label=other"]);
    let error = daemon
        .run(&["file", "pin", "rm", "other", "notes"])
        .failure(2);
    assert_eq!(
        daemon
            .pins()
            .iter()
            .filter(|pin| error.contains(&text(&pin["key"])))
            .count(),
        3,
        "{error}"
    );
    assert!(
        daemon
            .run(&["file", "pin", "rm", "other"])
            .text()
            .starts_with("removed 1 pin\n")
    );
    assert_eq!(daemon.pins().len(), 2);
}

#[test]
fn pin_add_fails_for_a_file_that_is_missing_or_too_large_and_for_a_record() {
    let dir = tempfile::tempdir().unwrap();
    let holder = Daemon::with_data(&dir.path().join("holder"), None);
    let [(large, _), (small, _)] = [400_000, 50_000].map(|size| put(&holder, &noise(8, size), &[]));
    let record = text(&holder.run(&["record", "put", "--json", "state", ""]).json()["key"]);
    let laptop = Daemon::start_in(
        &dir.path().join("laptop"),
        &["--mode=client", "--max-storage=100kB", &holder.bootstrap()],
    );
    let add =
        |arguments: &[&str]| laptop.run(&[&["file", "pin", "add", "--json"], arguments].concat());
    assert_eq!(add(&[&large]).problem(1), "no_space");
    assert_eq!(add(&[&"ab".repeat(32)]).problem(1), "not_found");
    for arguments in [&[record.as_str()][..], &[&record, "--background"]] {
        assert!(
            add(arguments)
                .failure(2)
                .contains("is the key of a signed record")
        );
    }
    assert!(laptop.pins().is_empty());
    add(&[&large, "--background"]).json();
    assert_eq!(add(&[&small]).json()["state"], "pinned");
}

#[test]
fn a_slow_pin_delays_no_other_and_its_removal_ends_the_download() {
    let dir = tempfile::tempdir().unwrap();
    let holder = Daemon::start::<&str>(&[]);
    let [(large, _), (small, _)] = [8_000_000, 10].map(|size| put(&holder, &noise(8, size), &[]));
    let laptop = Daemon::start_in(
        dir.path(),
        &[
            "--mode=client",
            "--max-download=200kB/s",
            &holder.bootstrap(),
        ],
    );
    let slow = laptop
        .command(&["file", "pin", "add", "--json", &large])
        .spawn()
        .unwrap();
    until("the download runs", || {
        laptop.pins().iter().any(|pin| pin["state"] == "pinning")
    });
    laptop.run(&["file", "pin", "add", &small]).text();
    laptop.run(&["file", "pin", "rm", &large]).text();
    assert_eq!(outcome(slow).problem(1), "not_pinned");
}

#[test]
fn kill_9_of_the_command_or_of_the_node_during_a_put_pins_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = noise(1, 2_000_000);
    let mut daemon = Daemon::with_data(dir.path(), None);
    let pinned = |daemon: &Daemon| {
        daemon.run(&["status", "--alive", "--json"]).json()["storage_leased_bytes"].as_u64()
    };
    daemon.put(b"first", &["--name=backup"]);
    let before = (daemon.pins(), pinned(&daemon));
    for is_node_killed in [false, true] {
        let mut put = daemon
            .command(&["file", "put", "-", "--name=backup"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = put.stdin.take().unwrap();
        input.write_all(&bytes).unwrap();
        until("chunks are stored", || pinned(&daemon) > Some(500_000));
        if is_node_killed {
            daemon.kill();
            daemon = Daemon::with_data(dir.path(), None);
        } else {
            put.kill().unwrap();
        }
        assert!(!outcome(put).status.success());
        until("the chunks are unpinned", || {
            (daemon.pins(), pinned(&daemon)) == before
        });
        assert_eq!(daemon.run(&["file", "get", "backup"]).text(), "first");
    }
    daemon.put(&bytes, &["--name=backup"]);
    daemon.kill();
    assert!(
        Daemon::with_data(dir.path(), None)
            .run(&["file", "get", "backup"])
            .bytes()
            == bytes
    );
}

#[test]
fn wrong_use_of_pin_is_explained_and_creates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let key = "ab".repeat(32);
    let in_directory = |command: &[&str]| run(&[command, &["--data", path(dir.path())]].concat());
    for command in [
        &["file", "pin", "ls"][..],
        &["file", "pin", "rm", &key],
        &["file", "pin", "add", &key],
    ] {
        assert!(run(command).failure(2).contains("--data"));
        assert!(
            in_directory(command)
                .failure(1)
                .contains("no node is running in")
        );
    }
    for (arguments, reason) in [
        (&["not a key"][..], "64 hexadecimal digits"),
        (&[&key, "--follow"], "never changes"),
        (&["docs/path"], "leave out the path"),
    ] {
        assert!(
            in_directory(&[&["file", "pin", "add"], arguments].concat())
                .failure(2)
                .contains(reason)
        );
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
