//! Invalid input: one error message, exit status 2, and no changed files.

use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;

use nix::sys::signal::Signal;

use crate::command::process::{Daemon, path, run, run_with_input};

const KEY: &str = "abababababababababababababababababababababababababababababababab";

/// Checks that a command is refused, with an error that has these parts, also as JSON.
#[track_caller]
fn refused(arguments: &[&str], expected_text: &[&str]) {
    let outcome = run(&[arguments, &["--json"]].concat());
    assert!(!outcome.stdout.is_empty(), "no JSON: {outcome:?}");
    let sentence = outcome.failure(2);
    for part in expected_text {
        assert!(
            sentence.contains(part),
            "{part:?} is missing in {sentence:?}"
        );
    }
}

#[test]
fn unreadable_and_unwritable_files_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let none = dir.path().join("none");
    refused(
        &["file", "put", path(&none), "--bootstrap", "127.0.0.1:9"],
        &[path(&none), "cannot be read"],
    );
    refused(
        &[
            "file",
            "get",
            KEY,
            "-o",
            path(dir.path()),
            "--bootstrap",
            "127.0.0.1:9",
        ],
        &["is a directory", "-o"],
    );
    let beyond = dir.path().join("none/out");
    refused(
        &[
            "file",
            "get",
            KEY,
            "-o",
            path(&beyond),
            "--bootstrap",
            "127.0.0.1:9",
        ],
        &["cannot be written"],
    );
    refused(
        &["file", "get", KEY, "--bootstrap", "127.0.0.1:9"],
        &["-o FILE"],
    );
    refused(
        &["admin", "key", "show", path(&none)],
        &[path(&none), "key new"],
    );
    refused(
        &["admin", "key", "new", "--out", path(&beyond)],
        &["cannot be written"],
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn invalid_arguments_are_refused() {
    refused(
        &["file", "get", "x y z", "-o", "out"],
        &["64 hexadecimal digits"],
    );
    refused(
        &["file", "get", &KEY[1..], "-o", "out"],
        &["64 hexadecimal digits"],
    );
    refused(
        &["file", "get", &format!("{KEY}#{}", &KEY[1..]), "-o", "out"],
        &["a secret has 64", "64 hexadecimal digits"],
    );
    refused(
        &["file", "put", "-", "--parity", "10"],
        &["DATA+PARITY", "10+6"],
    );
    refused(
        &["file", "put", "-", "--parity", "10+129"],
        &["1 to 128 parity chunks"],
    );
    refused(
        &["service", "add", "dns", "53/udp"],
        &["UDP is not supported"],
    );
    refused(
        &["run", "--api", "127.0.0.1:0"],
        &["needs a data directory"],
    );
    refused(&["file", "put", "a", "b"], &["unexpected argument"]);
    refused(&["lookup", ""], &["cannot be empty"]);
    refused(&["record", "get", "a@no"], &["64 hexadecimal digits"]);
    refused(
        &["file", "get", KEY, "--bootstrap", "host"],
        &["port is missing"],
    );
    refused(&["ping", "::1:9"], &["brackets"]);
    refused(&["ping", KEY], &["without an address", "lookup"]);
    refused(
        &["ping", "nowhere.invalid:1"],
        &["cannot be resolved", "IP address"],
    );
    refused(
        &["service", "forward", "home:22", "2222"],
        &["name of a service"],
    );
    refused(&["file", "get", KEY, "--max-bytes", "much"], &["500GB"]);
    refused(
        &["file", "get", KEY, "--bootstrap", "mainline:key"],
        &["64 hexadecimal digits"],
    );
    refused(
        &["run", "--mainline-entry", "192.0.2.7:6881"],
        &["add --mainline"],
    );
    refused(&["file", "put", "-", "--ttl", "soon"], &["24h"]);
    refused(&["file", "put", "-", "--ttl", "0s"], &["1s"]);
    refused(&["file", "put", "-", "--quorum", "0"], &["1..=32"]);
    refused(&["record", "put", &"s".repeat(65), "value"], &["1 to 63"]);
    refused(
        &["provide", KEY, "--payload", &"p".repeat(1025)],
        &["limit is 1024"],
    );
    refused(
        &["record", "put", "a", "value"],
        &["must be signed", "key new"],
    );
    refused(&["record", "rm", "a"], &["must be signed"]);
    refused(&["provide", KEY], &["must be signed"]);
    refused(
        &["run", "--listen", "localhost"],
        &["an address and a port"],
    );
    refused(&["dance"], &["dance"]);
}

#[test]
fn a_missing_or_unresolvable_bootstrap_node_is_reported() {
    refused(
        &["file", "put", "-"],
        &["no bootstrap node is known", "--bootstrap", "KAD_BOOTSTRAP"],
    );
    refused(
        &[
            "lookup",
            KEY,
            "--network=shop",
            "--bootstrap",
            "nowhere.invalid:1",
        ],
        &["nowhere.invalid", "resolved"],
    );
}

#[test]
fn an_unresponsive_bootstrap_node_is_reported() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let at = silent.local_addr().unwrap().to_string();
    refused(
        &["lookup", KEY, "--bootstrap", &at],
        &[
            &at,
            "no answer",
            "check that the bootstrap nodes are running",
        ],
    );
}

#[test]
fn a_ping_without_an_answer_gives_exit_status_1() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let at = silent.local_addr().unwrap().to_string();
    let sentence = run(&["ping", &at, "--json"]).failure(1);
    assert!(
        sentence.contains(&at) && sentence.contains("no answer"),
        "{sentence}"
    );
}

#[test]
fn a_bootstrap_node_with_another_network_or_id_is_refused() {
    let daemon = Daemon::start::<&str>(&[]);
    let at = daemon.address.as_str();
    refused(
        &["lookup", KEY, "--bootstrap", at, "--network", "other"],
        &[at, "another network", "--join"],
    );
    let wrong = format!("{KEY}@{at}");
    refused(
        &["lookup", KEY, "--bootstrap", &wrong],
        &["another node", &daemon.id],
    );
}

#[test]
fn values_and_ttls_above_the_network_limits_are_refused() {
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("k");
    run(&["admin", "key", "new", "--out", path(&key)]).text();
    let long = run_with_input(&["file", "put", "-", "--ttl", "8d", &at, "--json"], b"x").failure(2);
    assert!(long.contains("--ttl"), "{long}");
    let large = vec![0; 65_537];
    let own = [
        "record",
        "put",
        "--sign-with",
        path(&key),
        "a",
        "-",
        &at,
        "--json",
    ];
    let sentence = run_with_input(&own, &large).failure(2);
    assert!(sentence.contains("65536"), "{sentence}");
}

#[test]
fn a_port_in_use_is_reported() {
    let daemon = Daemon::start::<&str>(&[]);
    refused(
        &["run", "--listen", &daemon.address],
        &[&daemon.address, "in use", "--listen"],
    );
}

#[test]
fn a_data_directory_that_is_a_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "precious").unwrap();
    refused(
        &["run", "--listen", "127.0.0.1:0", "--data", path(&file)],
        &[path(&file), "--data"],
    );
    let beneath = file.join("data");
    refused(
        &["run", "--listen", "127.0.0.1:0", "--data", path(&beneath)],
        &[path(&beneath), "--data"],
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
}

#[test]
fn a_records_file_that_cannot_be_opened_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let records = dir.path().join("records.redb");
    // A link to itself cannot be opened, even by root.
    std::os::unix::fs::symlink(&records, &records).unwrap();
    refused(
        &["run", "--listen", "127.0.0.1:0", "--data", path(dir.path())],
        &[path(&records), "give another directory with --data"],
    );
}

#[test]
fn a_data_directory_in_use_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(dir.path(), None);
    refused(
        &["run", "--listen", "127.0.0.1:0", "--data", path(dir.path())],
        &[path(dir.path()), "in use by another node"],
    );
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
}

#[test]
fn an_unknown_mode_is_refused() {
    let refused = run(&["run", "--mode", "king"]);
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(
        refused.stderr.contains("auto, server, client"),
        "{refused:?}"
    );
}

#[test]
fn an_invalid_config_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    for (text, expected_text) in [
        ("relay = true\nport = 4000\n", ["line 2", "listen"]),
        ("[intervals]\nrefresh = \"soon\"\n", ["line 2", "24h"]),
        ("[parameters]\nk = 0\n", ["parameters.k", "1 to 32"]),
        (
            "mode = \"king\"\n",
            ["line 1", "`auto`, `server`, `client`"],
        ),
        ("listen = [\n", ["line", "node.toml"]),
    ] {
        fs::write(&config, text).unwrap();
        refused(&["run", "--config", path(&config)], &expected_text);
        refused(&["lookup", KEY, "--config", path(&config)], &expected_text);
        assert_eq!(fs::read_to_string(&config).unwrap(), text);
    }
    refused(
        &["run", "--config", path(&dir.path().join("none"))],
        &["none", "cannot be used"],
    );
    fs::write(&config, "log = \"a=b=c\"\n").unwrap();
    refused(
        &["run", "--listen", "127.0.0.1:0", "--config", path(&config)],
        &["log"],
    );
}

#[test]
fn an_invalid_deny_list_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let list = dir.path().join("denied");
    let run = ["run", "--listen", "127.0.0.1:0", "--deny", path(&list)];
    refused(&run, &[path(&list), "cannot be used"]);
    for (text, expected_text) in [
        (
            format!(
                "{KEY}
# fine
{}
",
                &KEY[1..]
            ),
            "line 3 is not a valid key",
        ),
        (format!("owner {KEY}\n"), "line 1 begins with 'owner'"),
        ("1".repeat((16 << 20) + 1), "fewer than 16777216"),
    ] {
        fs::write(&list, &text).unwrap();
        refused(&run, &[path(&list), expected_text]);
        assert_eq!(fs::read_to_string(&list).unwrap(), text);
    }
    let config = dir.path().join("node.toml");
    fs::write(
        &config,
        format!(
            "deny = {:?}
",
            path(&list)
        ),
    )
    .unwrap();
    refused(
        &["run", "--listen", "127.0.0.1:0", "--config", path(&config)],
        &[path(&list)],
    );
}

#[test]
fn damaged_key_files_are_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(dir.path(), None);
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let key = dir.path().join("key");
    for (damage, why) in [
        (&b"not a key"[..], "not a key file"),
        (&[0xff; 65], "not a key file"),
        (b"", "is empty"),
    ] {
        fs::write(&key, damage).unwrap();
        refused(
            &["run", "--listen", "127.0.0.1:0", "--data", path(dir.path())],
            &[path(&key), why],
        );
        refused(
            &["run", "--listen", "127.0.0.1:0", "--identity", path(&key)],
            &[path(&key), why],
        );
        refused(&["admin", "key", "show", path(&key)], &[why]);
        let own = [
            "record",
            "rm",
            "--sign-with",
            path(&key),
            "a",
            "--bootstrap",
            "127.0.0.1:9",
        ];
        refused(&own, &[why]);
        assert_eq!(fs::read(&key).unwrap(), damage);
    }
}

#[test]
fn a_damaged_store_is_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(dir.path(), None);
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let store = dir.path().join("records.redb/header");
    let whole = fs::read(&store).unwrap();
    let other = b"somebody else's file, ".repeat(1000);
    for damage in [other.as_slice(), &whole[..whole.len() / 2], &[0; 100_000]] {
        fs::write(&store, damage).unwrap();
        let arguments = ["run", "--listen", "127.0.0.1:0", "--data", path(dir.path())];
        refused(&arguments, &["store", "--data"]);
        assert_eq!(fs::read(&store).unwrap(), damage, "the store was changed");
    }
}

#[test]
fn a_node_with_one_half_of_its_store_does_not_start_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let content = vec![7; 100_000];
    let daemon = Daemon::with_data(&data, None);
    let stored = daemon.put(&content, &[]);
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let files = || {
        let entries = fs::read_dir(&data).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        BTreeMap::from_iter(paths.map(|path| (path.clone(), fs::read(path).ok())))
    };
    let away = dir.path().join("away");
    for half in [data.join("records.redb"), data.join("records.redb.bodies")] {
        fs::rename(&half, &away).unwrap();
        let before = files();
        refused(
            &["run", "--listen", "127.0.0.1:0", "--data", path(&data)],
            &[&format!("restore {}, or move both away", half.display())],
        );
        assert!(files() == before, "the data directory was changed");
        fs::rename(&away, &half).unwrap();
    }
    let daemon = Daemon::with_data(&data, None);
    let key = stored["key"].as_str().unwrap();
    assert_eq!(daemon.run(&["file", "get", key]).bytes(), content);
}
