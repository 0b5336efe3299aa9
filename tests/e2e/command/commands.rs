//! The commands in general, with text and with JSON.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::command::process::{Daemon, finish, kad_node, path, run, run_with_input, text, until};

/// Makes a key file, and returns its id and public key.
fn new_key(file: &Path) -> (String, String) {
    let made = run(&["key", "new", "--json", "--out", path(file)]).json();
    (text(&made["id"]), text(&made["public_key"]))
}

#[test]
fn a_key_file_is_never_overwritten_and_its_secret_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("my.key");
    let made = run(&["key", "new", "--json", "--out", path(&file)]).json();
    assert_eq!(made["file"], path(&file));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let secret = fs::read_to_string(&file).unwrap();

    assert_eq!(run(&["key", "show", "--json", path(&file)]).json(), made);
    let shown = run(&["key", "show", path(&file)]).text();
    assert!(shown.contains(&text(&made["id"])) && shown.contains(&text(&made["public_key"])));
    assert!(!shown.contains(secret.trim()));

    let sentence = run(&["key", "new", "--json", "--out", path(&file)]).failure(2);
    assert!(sentence.contains("never overwritten"), "{sentence}");
    assert_eq!(fs::read_to_string(&file).unwrap(), secret);
}

#[test]
fn the_default_key_file_is_kad_key() {
    let dir = tempfile::tempdir().unwrap();
    let made = finish(kad_node().current_dir(dir.path()).args(["key", "new", "--json"])).json();
    assert_eq!(made["file"], "kad.key");
    let shown = finish(kad_node().current_dir(dir.path()).args(["key", "show", "--json"])).json();
    assert_eq!(shown, made);
}

#[test]
fn a_stored_value_is_fetched_by_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let (input, output) = (dir.path().join("in"), dir.path().join("out"));
    let bytes: Vec<u8> = (0..60_000u32).map(|n| n as u8).collect();
    fs::write(&input, &bytes).unwrap();
    fs::write(&output, "what was there before").unwrap();
    let daemons = Daemon::network(3);
    let at = daemons[0].address.as_str();

    let put = run(&[
        "put",
        "--json",
        "--bootstrap",
        at,
        "--ttl",
        "2h",
        "--min-copies",
        "3",
        path(&input),
    ])
    .json();
    assert_eq!(put["bytes"], 60_000);
    assert_eq!(put["copies"], 3);
    assert_eq!(put["chunks"], 1);
    let mut ids: Vec<String> = put["stored_at"]
        .as_array()
        .unwrap()
        .iter()
        .map(|at| text(&at["id"]))
        .collect();
    let mut wanted: Vec<String> = daemons.iter().map(|daemon| daemon.id.clone()).collect();
    ids.sort();
    wanted.sort();
    assert_eq!(ids, wanted);
    assert!(put["stored_at"][0]["addresses"][0].is_string());
    assert!(text(&put["expires"]).ends_with('Z') && put["expires_unix"].is_u64());
    let key = text(&put["key"]);
    assert_eq!(key.len(), 64);

    let from = daemons[2].address.as_str();
    let got = run(&["get", &key, "--json", "--bootstrap", from, "-o", path(&output)]).json();
    assert_eq!(got["bytes"], 60_000);
    assert_eq!(got["key"], key.as_str());
    assert_eq!(got["output"], path(&output));
    assert_eq!(got["expires_unix"], put["expires_unix"]);
    assert_eq!(fs::read(&output).unwrap(), bytes);

    for output in [&[][..], &["-o", "-"]] {
        let piped = run(&[&["get", &key, "--bootstrap", from], output].concat());
        assert_eq!((piped.status.code(), piped.stdout == bytes), (Some(0), true));
    }
}

#[test]
fn a_file_larger_than_a_record_is_stored_in_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let (input, output) = (dir.path().join("in"), dir.path().join("out"));
    let bytes: Vec<u8> = (0..1_500_000u32).map(|n| (n ^ (n >> 8)) as u8).collect();
    fs::write(&input, &bytes).unwrap();
    let daemons = Daemon::network(3);
    let put = run(&["put", path(&input), "--bootstrap", &daemons[0].address, "--json"]).json();
    assert_eq!(
        (put["bytes"].as_u64(), put["copies"].as_u64()),
        (Some(1_500_000), Some(3))
    );
    assert!(
        put["chunks"].as_u64() > Some(1) && put["indexes"].as_u64() >= Some(1),
        "{put}"
    );
    let key = text(&put["key"]);
    let from = daemons[1].address.as_str();
    let got = run(&["get", &key, "--bootstrap", from, "-o", path(&output), "--json"]).json();
    assert_eq!(
        (got["bytes"].as_u64(), &got["chunks"]),
        (Some(1_500_000), &put["chunks"])
    );
    assert!(fs::read(&output).unwrap() == bytes);
    let piped = run(&["get", &key, "--bootstrap", from]);
    assert!(piped.status.success() && piped.stdout == bytes);
}

#[test]
fn put_stores_standard_input_and_prints_the_holders() {
    let daemon = Daemon::start::<&str>(&[]);
    let report = run_with_input(&["put", "--bootstrap", &daemon.address, "-"], b"from a pipe").text();
    for part in [
        "key",
        "bytes    11",
        "expires",
        "UTC (in ",
        "copies   1",
        &daemon.id,
        &daemon.address,
    ] {
        assert!(report.contains(part), "{part} is missing in {report}");
    }
    assert!(!report.contains('\u{1b}'), "colours without a terminal: {report}");
}

#[test]
fn a_missing_key_is_an_error_and_the_output_file_stays() {
    let dir = tempfile::tempdir().unwrap();
    let output = dir.path().join("out");
    fs::write(&output, "old").unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let key = "ab".repeat(32);
    let arguments = [
        "get",
        &key,
        "--bootstrap",
        &daemon.address,
        "-o",
        path(&output),
        "--json",
    ];
    let sentence = run(&arguments).failure(1);
    assert!(sentence.contains(&key), "{sentence}");
    assert_eq!(fs::read_to_string(&output).unwrap(), "old");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn too_few_replicas_give_exit_status_1() {
    let daemon = Daemon::start::<&str>(&[]);
    let arguments = [
        "put",
        "--json",
        "--min-copies",
        "2",
        "--bootstrap",
        &daemon.address,
        "-",
    ];
    let sentence = run_with_input(&arguments, b"x").failure(1);
    assert!(
        sentence.contains("too few copies: 1 copy, but the minimum is 2")
            && sentence.contains("--min-copies"),
        "{sentence}"
    );
}

#[test]
fn a_mutable_record_is_written_read_and_deleted_if_the_version_matches() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("owner.key");
    let (id, owner) = new_key(&key_file);
    let daemons = Daemon::network(2);
    let at = format!("--bootstrap={}", daemons[1].address);
    let sign = ["--sign-with", path(&key_file), "--salt", "status", &at, "--json"];
    let put = |more: &[&str], value: &[u8]| {
        run_with_input(&[&["put-mutable"], sign.as_slice(), more, &["-"]].concat(), value)
    };

    let first = put(&[], b"one").json();
    assert_eq!(
        (first["seq"].as_u64(), first["copies"].as_u64()),
        (Some(1), Some(2))
    );
    assert_eq!(first["owner"], owner.as_str());
    assert_eq!(first["salt"], "status");
    assert_eq!(put(&["--expected", "1"], b"two").json()["seq"], 2);
    let sentence = put(&["--expected", "1", "--seq", "3"], b"rival").failure(1);
    assert!(sentence.contains("version 2"), "{sentence}");
    assert!(put(&["--seq", "1"], b"late").failure(1).contains("version 2"));

    let read = ["get-mutable", &owner, "--salt", "status", &at];
    assert_eq!(run(&read).text(), "two");
    let sentence = run(&["get-mutable", &id, "--salt", "status", &at]).failure(1);
    assert!(sentence.contains("give the public key"), "{sentence}");
    let output = dir.path().join("out");
    let got = run(&[read.as_slice(), &["--json", "-o", path(&output)]].concat()).json();
    assert_eq!((got["seq"].as_u64(), got["bytes"].as_u64()), (Some(2), Some(3)));
    assert_eq!(fs::read(&output).unwrap(), b"two");

    let deleted = run(&[&["delete-mutable"], sign.as_slice()].concat()).json();
    assert_eq!(deleted["seq"], 3);
    assert!(run(&read).failure(1).contains("no record"));
    assert_eq!(put(&[], b"again").json()["seq"], 4);
    assert_eq!(run(&read).text(), "again");
    let mistyped = run(&[
        "delete-mutable",
        "--sign-with",
        path(&key_file),
        "--salt",
        "staus",
        &at,
    ]);
    assert!(mistyped.stderr.contains("no such record"), "{mistyped:?}");
}

#[test]
fn watch_prints_each_version_up_to_the_given_count() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("owner.key");
    let (_, owner) = new_key(&key_file);
    let daemons = Daemon::network(2);
    let at = format!("--bootstrap={}", daemons[1].address);
    let sign = ["--sign-with", path(&key_file), "--salt", "news", &at, "--json"];
    let put = |value: &[u8]| {
        run_with_input(&[&["put-mutable"], sign.as_slice(), &["-"]].concat(), value).json();
    };
    put(b"one\x1b[31m");
    let mut watch = kad_node()
        .args([
            "watch", &owner, "--salt", "news", "--count", "3", "--every", "1s", "--json", &at,
        ])
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = || -> Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    let first = next();
    assert_eq!(
        (&first["seq"], &first["value"]),
        (&json!(1), &json!("one\x1b[31m"))
    );
    put(b"\xff\x00");
    let second = next();
    assert_eq!(
        (&second["seq"], &second["value_hex"]),
        (&json!(2), &json!("ff00"))
    );
    run(&[&["delete-mutable"], sign.as_slice()].concat()).json();
    assert_eq!(next(), json!({ "seq": 3, "deleted": true }));
    assert_eq!(next(), json!({ "changes": 3 }));
    assert_eq!(watch.wait().unwrap().code(), Some(0));

    put(b"four\x1b[31m");
    let words = run(&[
        "watch", &owner, "--salt", "news", "--after", "3", "--count", "1", &at,
    ])
    .text();
    assert!(
        words.starts_with("version 4 \"four\\x1b[31m\", 9 bytes, expires 2"),
        "{words:?}"
    );
    assert_eq!(words.lines().count(), 1);

    let sentence = run(&["watch", &daemons[0].id.to_string(), "--salt", "news", &at]).failure(2);
    assert!(sentence.contains("give its public key"), "{sentence}");
}

#[test]
fn providers_are_announced_and_withdrawn_and_their_payload_is_escaped() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("mine.key");
    let (id, public_key) = new_key(&key_file);
    let daemons = Daemon::network(2);
    let at = format!("--bootstrap={}", daemons[0].address);
    let what = "cd".repeat(32);
    let provide = ["provide", &what, "--sign-with", path(&key_file), &at, "--json"];

    assert!(run(&["providers", &what, &at]).failure(1).contains("no provider"));
    let payload = "here \u{1b}[31m";
    let provided = run(&[provide.as_slice(), &["--payload", payload]].concat()).json();
    assert_eq!(provided["provider"], id.as_str());
    assert_eq!(provided["copies"], 2);
    assert_eq!(provided["withdrawn"], false);

    let list = run(&["providers", &what, &at, "--json", "--count", "5"]).json();
    let found = list["providers"].as_array().unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0]["id"], id.as_str());
    assert_eq!(found[0]["public_key"], public_key.as_str());
    assert_eq!(found[0]["payload"], payload);
    assert_eq!(
        found[0]["addresses"],
        json!([]),
        "the key is not the identity of a node"
    );
    let table = run(&["providers", &what, &at]).text();
    assert!(table.contains(&id) && !table.contains('\u{1b}'), "{table}");

    // Both may be of the same second; the withdrawal wins then.
    assert_eq!(
        run(&[provide.as_slice(), &["--withdraw"]].concat()).json()["withdrawn"],
        true
    );
    run(&["providers", &what, &at, "--json"]).failure(1);
}

#[test]
fn live_providers_are_found_after_half_of_the_nodes_were_killed() {
    let dir = tempfile::tempdir().unwrap();
    let what = "ef".repeat(32);
    let mut daemons: Vec<Daemon> = Vec::new();
    for number in 0..8 {
        let data = dir.path().join(number.to_string());
        let daemon = Daemon::with_data(&data, daemons.first());
        if let Some(first) = daemons.first_mut() {
            first.wait_for_contact(&daemon.id);
        }
        // The first announcement fails until another node can store it.
        let (key, at) = (data.join("key"), format!("--bootstrap={}", daemon.address));
        until("the announcement is stored", || {
            run(&["provide", &what, "--sign-with", path(&key), &at])
                .status
                .success()
        });
        daemons.push(daemon);
    }
    daemons.iter_mut().skip(1).step_by(2).for_each(Daemon::kill);
    let at = format!("--bootstrap={}", daemons[6].address);
    let found = run(&["providers", &what, &at, "--json"]).json();
    let found = found["providers"].as_array().unwrap();
    for daemon in daemons.iter().step_by(2) {
        assert!(found.iter().any(|one| one["id"] == daemon.id), "{found:?}");
    }
}

#[test]
fn a_client_is_found_by_its_peer_record_until_it_stops() {
    let daemons = Daemon::network(3);
    let at = format!("--bootstrap={}", daemons[0].address);
    let asking = |more: &[&str]| Daemon::start(&[&["--mode", "client", &at], more].concat());
    let hidden = asking(&["--no-peer-record"]);
    let client = asking(&[]);
    let find = ["find-node", &client.id, &at, "--json"];
    until("the peer record has a relay", || {
        let found = run(&find);
        found.status.success() && !found.json()["relays"].as_array().unwrap().is_empty()
    });
    let found = run(&find).json();
    assert_eq!(found["mode"], "client");
    assert_eq!(found["addresses"], serde_json::json!([]));
    assert_eq!(found["candidates"][0]["address"], client.address.as_str());
    let table = run(&["find-node", &client.id, &at]).text();
    assert!(table.contains("client") && table.contains("relay"), "{table}");
    let error = run(&["find-node", &hidden.id, &at]).failure(1);
    assert!(error.contains("no node with the id"), "{error}");
    let id = client.id.clone();
    assert_eq!(client.stop(Signal::SIGTERM).0, Some(0));
    let error = run(&["find-node", &id, &at]).failure(1);
    assert!(error.contains("has shut down"), "{error}");
}

#[test]
fn nodes_are_found_listed_and_pinged() {
    let daemons = Daemon::network(3);
    let at = format!("--bootstrap={}", daemons[0].address);

    let found = run(&["find-node", &daemons[2].id, &at, "--json"]).json();
    assert_eq!(found["id"], daemons[2].id.as_str());
    assert_eq!(found["addresses"][0], daemons[2].address.as_str());
    assert_eq!(found["mode"], "server");
    let table = run(&["find-node", &daemons[2].id, &at]).text();
    assert!(
        table.contains("server") && table.contains(&daemons[2].address),
        "{table}"
    );
    run(&["find-node", &"00".repeat(32), &at, "--json"]).failure(1);

    let list = run(&["closest", &daemons[1].id, &at, "--json"]).json();
    let closest = list["closest"].as_array().unwrap();
    assert_eq!(closest.len(), 3);
    assert_eq!(
        (closest[0]["id"].as_str(), closest[0]["prefix_bits"].as_u64()),
        (Some(daemons[1].id.as_str()), Some(256))
    );
    let bits: Vec<u64> = closest
        .iter()
        .map(|node| node["prefix_bits"].as_u64().unwrap())
        .collect();
    assert!(bits.is_sorted_by(|near, far| near >= far), "{bits:?}");
    let table = run(&["closest", &daemons[1].id, &at]).text();
    assert!(
        daemons
            .iter()
            .all(|daemon| table.contains(&daemon.id) && table.contains(&daemon.address))
    );

    let pong = run(&[
        "ping",
        &format!("{}@{}", daemons[1].id, daemons[1].address),
        "--json",
    ])
    .json();
    assert_eq!(pong["id"], daemons[1].id.as_str());
    assert!(text(&pong["observed"][0]).starts_with("127.0.0.1:"));
    assert!(pong["round_trip_ms"].as_f64().unwrap() > 0.0);
    assert!(pong["clock_difference_s"].as_i64().unwrap().abs() <= 1);
    assert!(run(&["ping", &daemons[1].address]).text().contains("round trip"));
    let sentence = run(&["ping", &format!("{}@{}", daemons[0].id, daemons[1].address)]).failure(1);
    assert!(sentence.contains(&daemons[1].id), "{sentence}");
}

#[test]
fn help_and_completions_are_printed() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        assert!(
            run(&["completions", shell]).text().contains("put-mutable"),
            "{shell}"
        );
    }
    assert_eq!(run(&["completions", "bash", "--json"]).json()["shell"], "bash");
    assert!(run(&["--help"]).text().contains("Exit status"));
    assert!(run(&["put", "--help"]).text().contains("Example"));
    assert!(run(&["--version"]).text().starts_with("kad-node "));
}
