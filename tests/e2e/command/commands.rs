//! The smoke set: the common commands, with text and with JSON. `cargo test` runs these tests, so
//! each of them must be quick.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::command::process::{
    Daemon, expires, finish, kad_node, path, run, run_with_input, text, until,
};

/// Makes a key file, and returns its id and public key.
fn new_key(file: &Path) -> (String, String) {
    let made = run(&["admin", "key", "new", "--json", "--out", path(file)]).json();
    (text(&made["id"]), text(&made["public_key"]))
}

#[test]
fn a_key_file_is_never_overwritten_and_its_secret_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("my.key");
    let made = run(&["admin", "key", "new", "--json", "--out", path(&file)]).json();
    assert_eq!(made["file"], path(&file));
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let secret = fs::read_to_string(&file).unwrap();

    assert_eq!(
        run(&["admin", "key", "show", "--json", path(&file)]).json(),
        made
    );
    let shown = run(&["admin", "key", "show", path(&file)]).text();
    assert!(shown.contains(&text(&made["id"])) && shown.contains(&text(&made["public_key"])));
    assert!(
        !shown.contains(
            secret
                .trim()
                .trim_start_matches(kad_node::unstable::secrets::PREFIX)
        )
    );

    let sentence = run(&["admin", "key", "new", "--json", "--out", path(&file)]).failure(2);
    assert!(sentence.contains("never overwritten"), "{sentence}");
    assert_eq!(fs::read_to_string(&file).unwrap(), secret);
}

#[test]
fn the_default_key_file_is_kad_key() {
    let dir = tempfile::tempdir().unwrap();
    let made = finish(
        kad_node()
            .current_dir(dir.path())
            .args(["admin", "key", "new", "--json"]),
    )
    .json();
    assert_eq!(made["file"], "kad.key");
    let shown = finish(
        kad_node()
            .current_dir(dir.path())
            .args(["admin", "key", "show", "--json"]),
    )
    .json();
    assert_eq!(shown, made);
}

#[test]
fn a_stored_value_is_fetched_by_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("in");
    let output = dir.path().join("out");
    let bytes: Vec<u8> = (0..60_000u32).map(|n| n as u8).collect();
    fs::write(&input, &bytes).unwrap();
    fs::write(&output, "what was there before").unwrap();
    let daemons = Daemon::network(3);
    let at = daemons[0].address.as_str();

    let put = run(&[
        "file",
        "put",
        "--json",
        "--bootstrap",
        at,
        "--ttl",
        "2h",
        "--quorum",
        "3",
        path(&input),
    ])
    .json();
    assert_eq!(put["bytes"], 60_000);
    assert_eq!(put["replicas"], 3);
    assert_eq!(put["chunks"], 1);
    let lookup = run(&["lookup", "--json", &text(&put["key"]), "--bootstrap", at]).json();
    let mut ids: Vec<String> = lookup["holders"]
        .as_array()
        .unwrap()
        .iter()
        .map(text)
        .collect();
    let mut wanted: Vec<String> = daemons.iter().map(|daemon| daemon.id.clone()).collect();
    ids.sort();
    wanted.sort();
    assert_eq!(ids, wanted);
    assert!(
        (7100..=7201).contains(&expires(&put).secs_since(kad_core::UnixTime::system())),
        "{put}"
    );
    let key = text(&put["key"]);
    assert_eq!(key.len(), 64);

    let from = daemons[2].address.as_str();
    let got = run(&[
        "file",
        "get",
        &key,
        "--json",
        "--bootstrap",
        from,
        "-o",
        path(&output),
    ])
    .json();
    assert_eq!(got["bytes"], 60_000);
    assert_eq!(got["key"], key.as_str());
    assert_eq!(got["output"], path(&output));
    assert_eq!(fs::read(&output).unwrap(), bytes);

    for output in [&[][..], &["-o", "-"]] {
        let piped = run(&[&["file", "get", &key, "--bootstrap", from], output].concat());
        assert_eq!(
            (piped.status.code(), piped.stdout == bytes),
            (Some(0), true)
        );
    }
}

#[test]
fn a_file_larger_than_a_record_is_stored_in_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("in");
    let output = dir.path().join("out");
    let bytes: Vec<u8> = (0..1_500_000u32).map(|n| (n ^ (n >> 8)) as u8).collect();
    fs::write(&input, &bytes).unwrap();
    let daemons = Daemon::network(3);
    let put = run(&[
        "file",
        "put",
        path(&input),
        "--bootstrap",
        &daemons[0].address,
        "--json",
    ])
    .json();
    assert_eq!(
        (put["bytes"].as_u64(), put["replicas"].as_u64()),
        (Some(1_500_000), Some(3))
    );
    assert!(
        put["chunks"].as_u64() > Some(1) && put["parity"].as_u64() >= Some(1),
        "{put}"
    );
    let key = text(&put["key"]);
    let from = daemons[1].address.as_str();
    let got = run(&[
        "file",
        "get",
        &key,
        "--bootstrap",
        from,
        "-o",
        path(&output),
        "--json",
    ])
    .json();
    assert_eq!(got["bytes"], 1_500_000);
    assert!(fs::read(&output).unwrap() == bytes);
    let piped = run(&["file", "get", &key, "--bootstrap", from]);
    assert!(piped.status.success() && piped.stdout == bytes);
}

#[test]
fn put_stores_standard_input_and_says_when_it_expires() {
    let daemon = Daemon::start::<&str>(&[]);
    let report = run_with_input(
        &["file", "put", "--bootstrap", &daemon.address, "-"],
        b"from a pipe",
    )
    .text();
    for part in [
        "key",
        "size      11 B",
        "expires",
        "UTC (in ",
        "replicas  1",
    ] {
        assert!(report.contains(part), "{part} is missing in {report}");
    }
    assert!(
        !report.contains('\u{1b}'),
        "colours without a terminal: {report}"
    );
}

#[test]
fn a_missing_key_is_an_error_and_the_output_file_stays() {
    let dir = tempfile::tempdir().unwrap();
    let output = dir.path().join("out");
    fs::write(&output, "old").unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let key = "ab".repeat(32);
    let arguments = [
        "file",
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
        "file",
        "put",
        "--json",
        "--quorum",
        "2",
        "--bootstrap",
        &daemon.address,
        "-",
    ];
    let sentence = run_with_input(&arguments, b"x").failure(1);
    assert!(
        sentence.contains("quorum not met: 1 of 2 acknowledgements")
            && sentence.contains("--quorum"),
        "{sentence}"
    );
}

#[test]
fn a_signed_record_is_written_read_and_deleted_if_the_version_matches() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("owner.key");
    let (id, public_key) = new_key(&key_file);
    let daemons = Daemon::network(2);
    let at = format!("--bootstrap={}", daemons[1].address);
    let sign = ["--sign-with", path(&key_file), "status", &at, "--json"];
    let put = |more: &[&str], value: &[u8]| {
        run_with_input(
            &[&["record", "put"], sign.as_slice(), more, &["-"]].concat(),
            value,
        )
    };

    let first = put(&["--wait-for-all"], b"one").json();
    assert_eq!(first["replicas"], 2);
    let name = format!("status@{id}");
    assert_eq!(first["writer"], id);
    assert_eq!(first["name"], name);
    let expected = format!("--expected={}", first["version"]);
    let second = put(&[&expected], b"two").json()["version"].clone();
    let sentence = put(&[&expected], b"rival").failure(1);
    assert!(
        sentence.contains(&format!("version {second}")),
        "{sentence}"
    );
    assert_eq!(
        put(&["--expected", "0"], b"late").problem(1),
        "precondition_failed"
    );

    let read = ["record", "get", &name, &at];
    assert_eq!(run(&read).text(), "two");
    let sentence = run(&["record", "get", &format!("status@{public_key}"), &at]).failure(1);
    assert!(sentence.contains("not its public key"), "{sentence}");
    let got = run(&[read.as_slice(), &["--json"]].concat()).json();
    assert_eq!((&got["version"], &got["value"]), (&second, &json!("two")));

    let deleted = run(&[&["record", "rm"], sign.as_slice()].concat()).json();
    assert_eq!(deleted["previous"], second);
    assert!(run(&read).failure(1).contains("was deleted"));
    assert!(put(&[], b"again").json()["version"].as_u64() > deleted["version"].as_u64());
    assert_eq!(run(&read).text(), "again");
    let mistyped = run(&["record", "rm", "--sign-with", path(&key_file), "staus", &at]);
    assert!(mistyped.stderr.contains("no such record"), "{mistyped:?}");
}

#[test]
fn watch_prints_each_version_up_to_the_given_count() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("owner.key");
    let name = format!("news@{}", new_key(&key_file).0);
    let daemons = Daemon::network(2);
    let at = format!("--bootstrap={}", daemons[1].address);
    let sign = ["--sign-with", path(&key_file), "news", &at, "--json"];
    let put = |value: &[u8]| {
        run_with_input(
            &[&["record", "put"], sign.as_slice(), &["-"]].concat(),
            value,
        )
        .json()["version"]
            .clone()
    };
    let version = put(b"one\x1b[31m");
    let mut watch = kad_node()
        .args(["record", "watch", &name, "--count", "3", "--json", &at])
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = || -> Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    let first = next();
    assert_eq!(
        (&first["version"], &first["value"]),
        (&version, &json!("one\x1b[31m"))
    );
    let version = put(b"\xff\x00");
    let second = next();
    assert_eq!(
        (&second["version"], &second["value_base64"]),
        (&version, &json!("/wA="))
    );
    let deleted = run(&[&["record", "rm"], sign.as_slice()].concat()).json();
    let third = next();
    assert_eq!(
        (&third["version"], &third["deleted"]),
        (&deleted["version"], &json!(true))
    );
    assert_eq!(watch.wait().unwrap().code(), Some(0));

    let version = put(b"four\x1b[31m");
    let words = run(&[
        "record",
        "watch",
        &name,
        "--after",
        &deleted["version"].to_string(),
        "--count",
        "1",
        &at,
    ])
    .text();
    assert!(
        words.starts_with(&format!(
            "version {version} \"four\\x1b[31m\", 9 bytes, expires never"
        )),
        "{words:?}"
    );
    assert_eq!(words.lines().count(), 1);

    let sentence = run(&["record", "watch", "news", &at]).failure(2);
    assert!(sentence.contains("news@OWNER_ID"), "{sentence}");
}

#[test]
fn providers_are_announced_and_withdrawn_and_their_payload_is_escaped() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("mine.key");
    let (id, _) = new_key(&key_file);
    let daemons = Daemon::network(2);
    let at = format!("--bootstrap={}", daemons[0].address);
    let what = "cd".repeat(32);
    let provide = [
        "provide",
        &what,
        "--sign-with",
        path(&key_file),
        &at,
        "--json",
    ];

    assert!(
        run(&["providers", &what, &at])
            .failure(1)
            .contains("no provider")
    );
    let payload = "here \u{1b}[31m";
    let provided = run(&[
        provide.as_slice(),
        &["--payload", payload, "--wait-for-all"],
    ]
    .concat())
    .json();
    assert_eq!(provided["writer"], id.as_str());
    assert_eq!(provided["replicas"], 2);
    assert_eq!(provided["republished"], false);

    let list = run(&["providers", &what, &at, "--json", "--count", "5"]).json();
    let found = list["providers"].as_array().unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0]["id"], id.as_str());
    assert_eq!(found[0]["value"], payload);
    assert_eq!(
        found[0]["addresses"],
        json!([]),
        "the key is not the identity of a node"
    );
    let table = run(&["providers", &what, &at]).text();
    assert!(table.contains(&id) && !table.contains('\u{1b}'), "{table}");

    // Both may be of the same second; the withdrawal wins then.
    assert_eq!(
        run(&[provide.as_slice(), &["--withdraw", "--wait-for-all"]].concat()).json()["replicas"],
        2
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
        let key = data.join("key");
        let at = format!("--bootstrap={}", daemon.address);
        until("the announcement is stored", || {
            run(&["provide", &what, "--sign-with", path(&key), &at])
                .status
                .success()
        });
        daemons.push(daemon);
    }
    daemons.iter_mut().skip(1).step_by(2).for_each(Daemon::kill);
    let at = format!("--bootstrap={}", daemons[6].address);
    // Half of the nodes are no quorum.
    let read = run(&["providers", &what, &at, "--json", "--allow-stale"]);
    assert!(read.status.success(), "{read:?}");
    let found = read.last_json();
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
    assert!(
        run(&["ping", &client.address])
            .failure(1)
            .contains("client mode")
    );
    let find = ["lookup", &client.id, &at, "--json"];
    until("the peer record has a relay", || {
        let found = run(&find);
        found.status.success() && found.json()["node"]["relays"][0].is_object()
    });
    let found = &run(&find).json()["node"];
    assert_eq!(found["mode"], "client");
    assert_eq!(found["addresses"], serde_json::json!([]));
    assert_eq!(found["candidates"][0]["address"], client.address.as_str());
    let table = run(&["lookup", &client.id, &at]).text();
    assert!(
        table.contains("client") && table.contains("relay"),
        "{table}"
    );
    let is_missing = |id: &str| run(&["lookup", id, &at]).text().contains("no running node");
    assert!(is_missing(&hidden.id));
    let id = client.id.clone();
    assert_eq!(client.stop(Signal::SIGTERM).0, Some(0));
    assert!(is_missing(&id));
}

#[test]
fn nodes_are_found_listed_and_pinged() {
    let daemons = Daemon::network(3);
    let at = format!("--bootstrap={}", daemons[0].address);

    let found = run(&["lookup", &daemons[2].id, &at, "--json"]).json();
    assert_eq!(found["key"], daemons[2].id.as_str());
    let found = &found["node"];
    assert_eq!(found["addresses"][0], daemons[2].address.as_str());
    assert_eq!(found["mode"], "server");
    let table = run(&["lookup", &daemons[2].id, &at]).text();
    assert!(
        table.contains("server") && table.contains(&daemons[2].address),
        "{table}"
    );
    assert!(run(&["lookup", &"00".repeat(32), &at, "--json"]).json()["node"].is_null());
    assert!(
        run(&["file", "get", &daemons[2].id, &at])
            .failure(1)
            .contains("this is the id of a node")
    );

    let list = run(&["lookup", &daemons[1].id, &at, "--json"]).json();
    let closest = list["closest"].as_array().unwrap();
    assert_eq!(closest.len(), 3);
    let key: kad_core::Key = daemons[1].id.parse().unwrap();
    assert_eq!(closest[0]["id"], daemons[1].id);
    assert!(closest.is_sorted_by_key(|node| {
        text(&node["id"])
            .parse::<kad_core::NodeId>()
            .unwrap()
            .distance(key)
    }));
    let traced = run(&["lookup", "--trace", &daemons[1].id, &at]).text();
    assert_eq!(traced.matches(" contact").count(), 3, "{traced}");
    let table = run(&["lookup", &daemons[1].id, &at]).text();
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
    assert!(
        run(&["ping", &daemons[1].address])
            .text()
            .contains("round trip")
    );
    let sentence = run(&["ping", &format!("{}@{}", daemons[0].id, daemons[1].address)]).failure(1);
    assert!(sentence.contains(&daemons[1].id), "{sentence}");
}

#[test]
fn help_and_completions_are_printed() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        assert!(
            run(&["admin", "completions", shell])
                .text()
                .contains("providers"),
            "{shell}"
        );
    }
    assert_eq!(
        run(&["admin", "completions", "bash", "--json"]).json()["shell"],
        "bash"
    );
    let help = run(&["--help"]).text();
    assert!(help.lines().next().unwrap().contains("Kademlia"), "{help}");
    assert!(help.contains("Exit status"));
    assert!(run(&["file", "put", "--help"]).text().contains("Example"));
    assert!(run(&["--version"]).text().starts_with("kad-node "));
}
