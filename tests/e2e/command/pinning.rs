//! `pin add`, `pin ls` and `pin rm`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::command::machines::Machines;
use crate::command::process::{Daemon, noise, path, run, run_with_input, text, until};

/// Stores data, and returns its key alone and with its secret.
fn put(at: &str, bytes: &[u8], more: &[&str]) -> (String, String) {
    let put = [&["put", "--json", at][..], more, &["-"]].concat();
    let report = run_with_input(&put, bytes).json();
    (text(&report["key"]), text(&report["reference"]))
}

fn pinning(keys: &[&str], data: &Path, bootstrap: &str) -> Daemon {
    let arguments = [keys, &["--data", path(data), bootstrap]].concat();
    Daemon::command("pin add", "127.0.0.1:0", &arguments)
}

#[test]
fn pinned_files_survive_the_loss_of_all_other_holders_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut holder = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", holder.address);
    let files: Vec<_> = [
        &[][..],
        &["--encrypt"],
        &["--parity", "3+2"],
        &["--encrypt", "--parity", "3+2"],
    ]
    .iter()
    .zip(1..)
    .map(|(more, seed)| {
        let bytes = noise(seed, 600_000);
        let (key, reference) = put(&at, &bytes, more);
        (bytes, key, reference)
    })
    .collect();
    let keys: Vec<&str> = files.iter().map(|(_, key, _)| key.as_str()).collect();
    let daemon = pinning(&keys, dir.path(), &at);
    let report: Vec<Value> = keys.iter().map(|_| daemon.next_json()).collect();
    for key in &keys {
        let report = report.iter().find(|report| report["pinned"] == *key).unwrap();
        assert!(
            report["records"].as_u64() > Some(4) && report["bytes"].as_u64() >= Some(600_000),
            "{report}"
        );
    }
    holder.kill();
    let complete = |daemon: &Daemon| {
        let at = format!("--bootstrap={}", daemon.address);
        for (bytes, _, reference) in &files {
            let got = run_with_input(&["get", &at, "-"], reference.as_bytes());
            assert!(got.status.success() && got.stdout == *bytes, "{}", got.stderr);
        }
    };
    complete(&daemon);
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let again = Daemon::with_data(dir.path(), None);
    complete(&again);
}

#[test]
fn a_pinned_file_is_republished_before_other_replicas_expire() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    // Due records are looked for every second.
    fs::write(&config, "[intervals]\nrepair = \"1s\"\n").unwrap();
    let holder = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", holder.address);
    let put = run_with_input(&["put", "--json", &at, "--ttl", "10s", "-"], b"brief").json();
    let (key, ends) = (text(&put["key"]), put["expires_unix"].as_u64().unwrap());
    let data = dir.path().join("data");
    // A client stores nothing for other nodes, so the only other node has the only other replica.
    let mut daemon = pinning(&[&key, "--mode", "client", "--config", path(&config)], &data, &at);
    let report = daemon.next_json();
    assert_eq!((&report["fetched"], &report["stored"]), (&json!(1), &json!(0)));
    until("the first replicas have expired", || {
        std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() > ends
    });
    until("the other node has it again", || {
        let listed = run(&["pin", "ls", "--json", "--data", path(&data), &at]).json();
        listed["pinned"][0]["copies"]["min"] == 1
    });
    daemon.kill();
    assert_eq!(run(&["get", &at, &key]).text(), "brief");
}

#[test]
fn a_node_without_peers_pins_a_file_that_it_holds() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(dir.path(), None);
    let (key, _) = put(
        &format!("--bootstrap={}", daemon.address),
        &noise(8, 600_000),
        &[],
    );
    run(&["pin", "add", "--json", &key, "--data", path(dir.path())]).json();
    until("all records are pinned", || {
        let listed = run(&["pin", "ls", "--json", "--data", path(dir.path())]).json();
        listed["pinned"][0]["records"] == 7 && listed["pinned"][0]["missing"] == 0
    });
}

#[test]
fn an_unfinished_download_of_a_pinned_file_continues_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (data, other) = (dir.path().join("data"), dir.path().join("other"));
    let bytes = noise(7, 600_000);
    // The key is known from another network.
    let elsewhere = Daemon::start::<&str>(&[]);
    let (key, _) = put(&format!("--bootstrap={}", elsewhere.address), &bytes, &[]);
    drop(elsewhere);

    let holder = Daemon::with_data(&other, None);
    let at = format!("--bootstrap={}", holder.address);
    let mut first = pinning(&[&key], &data, &at);
    first.wait_for_log("a pinned file could not be fetched");
    first.kill();
    let listed = run(&["pin", "ls", "--json", "--data", path(&data)]).json();
    assert_eq!(listed["pinned"][0]["kind"], "pending");
    assert_eq!(put(&at, &bytes, &[]).0, key);
    let second = Daemon::with_data(&data, Some(&holder));
    assert_eq!(second.next_json()["pinned"], key.as_str());
}

#[test]
fn pinned_files_are_listed_with_their_replicas_and_can_be_unpinned() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let mut holders = Daemon::network(2);
    let at = format!("--bootstrap={}", holders[0].address);
    let shared = noise(1, 262_144);
    let (small, _) = put(&at, b"small", &[]);
    let plain = ["--parity", "none"];
    let (large, _) = put(&at, &[&shared[..], &noise(2, 400_000)].concat(), &plain);
    let (encrypted, reference) = put(&at, &noise(3, 400_000), &["--encrypt", "--parity", "2+1"]);
    let (beside, _) = put(&at, &[&shared[..], &noise(4, 10)].concat(), &plain);
    let keys = [large.as_str(), &small, &encrypted, &beside];
    // The secret is accepted, but not saved.
    let mut list = keys.map(|key| format!("{key}  name")).to_vec();
    list[2] = format!("{reference}  name");
    let names = dir.path().join("names");
    fs::write(&names, list.join("\n")).unwrap();
    let daemon = Daemon::command(
        "pin add",
        "127.0.0.1:0",
        &["--list", path(&names), "--data", path(&data), &at],
    );
    keys.iter().for_each(|_| drop(daemon.next_json()));
    holders[0].wait_for_contact(&daemon.id);

    let list = ["pin", "ls", "--data", path(&data)];
    let running = run(&[&list[..], &["--json"]].concat()).json();
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let secret = reference.split_once('#').unwrap().1;
    assert!(
        !fs::read_to_string(data.join("kept.json"))
            .unwrap()
            .contains(secret)
    );

    let rows = |more: &[&str]| {
        let listed = run(&[&list[..], &["--json"], more].concat()).json();
        assert_eq!((&listed["omitted"], &listed["damaged"]), (&json!(0), &json!(0)));
        listed["pinned"].as_array().unwrap().clone()
    };
    let offline = rows(&[]);
    let row = |rows: &[Value], key: &str| rows.iter().find(|row| row["key"] == key).cloned();
    let of = |key: &str| row(&offline, key).unwrap();
    assert_eq!(offline.len(), 4, "{offline:?}");
    assert_eq!(
        running["pinned"],
        json!(offline),
        "a running node answers the same"
    );
    assert_eq!(
        (&of(&small)["kind"], &of(&small)["bytes"]),
        (&json!("value"), &json!(5))
    );
    assert_eq!(
        (&of(&large)["records"], &of(&large)["missing"]),
        (&json!(4), &json!(0))
    );
    let file = of(&encrypted);
    assert_eq!(
        (&file["kind"], &file["encrypted"], &file["code"]),
        (&json!("file"), &json!(true), &json!("2+1"))
    );
    assert!(file["copies"].is_null() && file["expires_unix"].is_null());

    let alone = run(&[&list[..], &["--bootstrap=127.0.0.1:9"]].concat());
    assert!(
        alone.status.success() && alone.stderr.contains("copies are not counted"),
        "{alone:?}"
    );
    assert!(
        String::from_utf8_lossy(&alone.stdout).contains(&large),
        "{alone:?}"
    );

    let online = rows(&[&at]);
    let copies = &row(&online, &large).unwrap()["copies"];
    // Both holders are found; the pinning node is stopped.
    let counted = json!({ "target": 2, "min": 2, "median": 2, "max": 2, "records_counted": 4 });
    assert_eq!(*copies, counted);
    let table = run(&[&list[..], &[&at]].concat()).text();
    assert!(
        table.contains("2 / 2 / 2 of 2") && table.contains("file, encrypted, code 2+1"),
        "{table}"
    );

    let unpin = |key: &str| run(&["pin", "rm", key, "--data", path(&data), "--json"]);
    let report = unpin(&large).json();
    assert_eq!((&report["records"], &report["shared"]), (&json!(3), &json!(1)));
    unpin(&large).failure(1);
    unpin(&small).json();
    let left = rows(&[]);
    assert_eq!(left.len(), 2);
    assert_eq!(row(&left, &beside).unwrap()["missing"], 0, "shared records stay");
    drop(holders);
    let again = Daemon::with_data(&data, None);
    let at = format!("--bootstrap={}", again.address);
    run(&["get", &at, &large]).failure(1);
    assert!(
        run_with_input(&["get", &at, "-"], reference.as_bytes())
            .status
            .success()
    );
}

#[test]
fn a_pinned_file_without_space_is_reported_and_delays_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    fs::write(&config, "max_storage = 100000\n").unwrap();
    let holder = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", holder.address);
    let (large, _) = put(&at, &noise(8, 400_000), &[]);
    let (small, _) = put(&at, &noise(9, 50_000), &[]);
    let data = dir.path().join("data");
    let mut daemon = pinning(&[&large, &small, "--config", path(&config)], &data, &at);
    assert_eq!(daemon.next_json()["pinned"], small.as_str());
    daemon.wait_for_log("there is no space for a pinned file");
    let listed = run(&["pin", "ls", "--data", path(&data), "--json"]).json();
    let kept: Vec<_> = listed["pinned"].as_array().unwrap().iter().collect();
    assert_eq!(kept.len(), 2);
    for one in kept {
        let missing = u64::from(one["key"] == large.as_str());
        assert_eq!(one["missing"], missing, "none of its records was fetched: {one}");
    }
}

#[test]
fn a_running_node_pins_further_files_and_refuses_malformed_requests() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let holder = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", holder.address);
    let (key, _) = put(&at, b"to be kept", &[]);
    let daemon = Daemon::with_data(&data, Some(&holder));
    let socket = data.join("control");
    until("it listens", || socket.exists());
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o600);

    for nonsense in [
        &b"nonsense\n"[..],
        b"",
        b"\n",
        b"{\"pin\":[7]}\n",
        b"{\"pin\":\"all\"}\n",
    ] {
        let mut stream = UnixStream::connect(&socket).unwrap();
        stream.write_all(nonsense).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut report = String::new();
        stream.read_to_string(&mut report).unwrap();
        let report: Value = serde_json::from_str(&report).unwrap();
        assert!(
            text(&report["Err"]["message"]).contains("another version"),
            "{report}"
        );
    }

    let pin = ["pin", "add", &key, "--data", path(&data), "--json"];
    assert_eq!(run(&pin).json(), json!({ "running": true, "added": 1 }));
    assert_eq!(daemon.next_json()["pinned"], key.as_str());
    assert_eq!(run(&pin).json()["added"], 0);
    let with_mode = run(&["pin", "add", &key, "--data", path(&data), "--mode", "client"]);
    assert!(
        with_mode.status.success() && with_mode.stderr.contains("keeps its options"),
        "{with_mode:?}"
    );
    let sentence = run(&["pin", "add", &key, "--data", path(&data.join("key"))]).failure(2);
    assert!(sentence.contains("is a file"), "{sentence}");
    let listed = run(&["pin", "ls", "--data", path(&data), "--json", &at]).json();
    assert_eq!(
        (&listed["pinned"][0]["key"], &listed["pinned"][0]["kind"]),
        (&json!(key), &json!("value"))
    );
    assert_eq!(listed["pinned"][0]["copies"]["min"], 2);

    let unpin = ["pin", "rm", &key, "--data", path(&data), "--json"];
    assert_eq!(run(&unpin).json()["records"], 1);
    assert!(run(&unpin).failure(1).contains("is not pinned here"));
    assert_eq!(
        run(&["pin", "ls", "--data", path(&data), "--json"]).json()["pinned"],
        json!([])
    );
    assert_eq!(run(&pin).json()["added"], 1);
    assert_eq!(daemon.next_json()["pinned"], key.as_str());
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    assert_eq!(
        run(&["pin", "ls", "--data", path(&data), "--json"]).json()["pinned"][0]["key"],
        key.as_str()
    );
}

#[test]
fn an_encrypted_file_is_repaired_without_its_secret() {
    let (machines, stored) = Machines::with_one_copy(400_000, &["--encrypt", "--parity", "2+1"]);
    let at = format!("--bootstrap={}", machines.all[0].address);
    let (key, reference) = (text(&stored["key"]), text(&stored["reference"]));
    let report = run(&["repair", &key, &at, "--json"]).json();
    assert_eq!(
        report["repair"],
        json!({ "checked": 4, "stored": 4, "failed": 0 })
    );
    let report = run(&["repair", &reference, &at]).text();
    assert!(
        report.starts_with("all records have enough replicas (4 checked)"),
        "{report}"
    );
    run(&["repair", &"ab".repeat(32), &at]).failure(1);
}

#[test]
fn wrong_use_of_pin_is_explained_in_one_sentence() {
    let dir = tempfile::tempdir().unwrap();
    let key = "ab".repeat(32);
    let at = "--listen=127.0.0.1:0";
    let keep = run(&["pin", "add", &key, at]);
    assert!(
        keep.stderr.contains("--data") && keep.status.code() == Some(2),
        "{keep:?}"
    );
    assert_eq!(run(&["pin", "add", at]).status.code(), Some(2));
    assert_eq!(
        run(&["pin", "add", "nonsense", at, "--data", path(dir.path())])
            .status
            .code(),
        Some(2)
    );
    for command in [&["pin", "ls"][..], &["pin", "rm", &key]] {
        let sentence = run(command).failure(2);
        assert!(sentence.contains("--data"), "{sentence}");
        let sentence = run(&[command, &["--data", path(dir.path())]].concat()).failure(2);
        assert!(sentence.contains("is not a data directory"), "{sentence}");
    }
    let lists = tempfile::tempdir().unwrap();
    let list = lists.path().join("list");
    let keys: String = (0..5000).map(|number| format!("{number:064x}\n")).collect();
    fs::write(&list, keys).unwrap();
    let sentence = run(&[
        "pin",
        "add",
        "--list",
        path(&list),
        at,
        "--data",
        path(dir.path()),
    ])
    .failure(2);
    assert!(
        sentence.contains("pin limit reached (4096 files)") && sentence.contains("no file was added"),
        "{sentence}"
    );
    assert_eq!(
        fs::read_dir(dir.path()).unwrap().count(),
        0,
        "nothing was created"
    );

    let daemon = Daemon::with_data(dir.path(), None);
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let report = run(&["pin", "ls", "--data", path(dir.path())]).text();
    assert!(report.contains("nothing is pinned"), "{report}");
    let other = run(&[
        "pin",
        "ls",
        "--data",
        path(dir.path()),
        "--network",
        "other",
        "--json",
    ])
    .json();
    assert_eq!(other["pinned"], json!([]));
    fs::write(dir.path().join("kept.json"), "{}").unwrap();
    let broken = run(&["pin", "add", &key, at, "--data", path(dir.path())]);
    assert!(broken.stderr.contains("is not a valid pin list") && broken.status.code() == Some(2));
    let mut daemon = Daemon::with_data(dir.path(), None);
    daemon.wait_for_log("pinned files are not checked");
}
