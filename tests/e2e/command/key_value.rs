//! `put`, `get`, `rm` and `watch`, with running nodes and with temporary nodes.

use std::process::Stdio;

use nix::sys::signal::Signal;

use crate::command::process::{Daemon, feed, finish, noise, path, read_lines, run, text};

#[test]
fn a_value_is_written_read_watched_and_deleted_through_any_node() {
    let root = tempfile::tempdir().unwrap();
    let first = Daemon::with_data(&root.path().join("first"), None);
    first.run(&["get", "city"]).failure(1);
    first
        .run(&["put", "city", "Paris", "--ttl=1h", "--republish"])
        .text();
    let second = Daemon::with_data(&root.path().join("second"), Some(&first));
    assert_eq!(second.run(&["get", "city"]).bytes(), b"Paris");
    let read = run(&["get", "city", "--json", &second.bootstrap()]).json();
    assert_eq!(text(&read["writer"]), first.id);
    assert_eq!(first.leases()[0]["name"], "city");
    assert!(first.pins().is_empty());
    let lookup = second.run(&["lookup", "city", "--json"]).json();
    assert_eq!(lookup["key"], read["key"]);
    assert!(
        lookup["holders"]
            .as_array()
            .unwrap()
            .contains(&read["writer"])
    );

    let mut watch = first.command(&["watch", "city", "--count=5"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let lines = read_lines(watch.stdout.take().unwrap());
    let expect = |part: &str| {
        let line = lines
            .recv_timeout(std::time::Duration::from_secs(60))
            .unwrap();
        assert!(line.contains(part), "{line}");
    };
    expect("\"Paris\", 5 bytes, written by");
    run(&["put", "city", "Rome", "--ttl=3s", &second.bootstrap()]).text();
    expect("\"Rome\"");
    expect("expired");
    assert!(
        first.leases().is_empty(),
        "the overwritten value is not republished"
    );
    second.run(&["put", "city", "-1"]).text();
    expect("\"-1\"");
    first.run(&["rm", "city"]).text();
    expect("deleted");
    assert!(watch.wait().unwrap().success());
    second.run(&["get", "city"]).failure(1);
    let again = second.run(&["rm", "city", "--json"]);
    assert_eq!(again.status.code(), Some(0), "{again:?}");
    assert_eq!(again.stderr, "warning: the key had no value\n");
    assert!(again.last_json()["previous"].is_null());
}

#[test]
fn a_write_that_takes_longer_than_its_ttl_says_so() {
    let root = tempfile::tempdir().unwrap();
    let writer = Daemon::with_data(&root.path().join("writer"), None);
    let holder = Daemon::with_data(&root.path().join("holder"), Some(&writer));
    let frozen = Daemon::with_data(&root.path().join("frozen"), Some(&holder));
    frozen.run(&["put", "river", "Seine"]).text();
    frozen.signal(Signal::SIGSTOP);
    let written = writer.run(&["put", "city", "Rome", "--ttl=1s", "--wait-for-all"]);
    assert!(
        written.stderr.contains("give a longer --ttl"),
        "{written:?}"
    );
}

#[test]
fn any_key_and_any_bytes_up_to_the_limits_are_stored() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::with_data(root.path(), None);
    let value = noise(1, 65_536);
    for key in ["a/b/../c/", "..", "100% #?", "München", &"k".repeat(1024)] {
        feed(&mut node.command(&["put", key, "-"]), &value).text();
        assert_eq!(node.run(&["get", key]).bytes(), value, "{key}");
    }
    let error = feed(&mut node.command(&["put", "key", "-"]), &noise(1, 65_537)).failure(2);
    assert!(error.contains("limit of 65536 bytes"), "{error}");
    let error = node.run(&["put", "key", "value", "--ttl=8d"]).failure(2);
    assert!(error.contains("at most 7 days"), "{error}");
    for key in ["", &"k".repeat(1025)] {
        let refused = node.run(&["put", key, "value"]);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    }
}

#[test]
fn a_missing_value_is_refused_and_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::with_data(root.path(), None);
    for group in [&[][..], &["record"]] {
        let command = |arguments: &[&str]| node.command(&[group, arguments].concat());
        finish(&mut command(&["put", "city", "Paris"])).text();

        // The shell removes an unset variable from `put city $UNSET`.
        for input in [&b""[..], b"Rome"] {
            let refused = feed(&mut command(&["put", "city"]), input);
            assert_eq!(refused.status.code(), Some(2), "{refused:?}");
            assert_eq!(finish(&mut command(&["get", "city"])).bytes(), b"Paris");
        }

        feed(&mut command(&["put", "city", "-"]), b"Rome").text();
        assert_eq!(finish(&mut command(&["get", "city"])).bytes(), b"Rome");
    }
}

#[test]
fn commands_for_pairs_and_for_files_name_each_other() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::with_data(&root.path().join("node"), None);
    let notes = root.path().join("notes.txt");
    std::fs::write(&notes, "to be kept").unwrap();

    let error = node.run(&["put", path(&notes), "--json"]).failure(2);
    assert!(error.contains("'kad-node file put FILE'"), "{error}");
    assert!(node.pins().is_empty() && node.leases().is_empty());

    let stored = node.put(b"a file", &["--name=docs"]);
    for reference in [text(&stored["key"]), format!("docs@{}/a", node.id)] {
        let error = node.run(&["get", &reference]).failure(1);
        assert!(error.contains("'kad-node file get'"), "{error}");
    }
    let error = node.run(&["get", "city"]).failure(1);
    assert!(!error.contains("file"), "{error}");

    node.run(&["put", "city", "Paris"]).text();
    let error = node.run(&["file", "get", "city"]).failure(1);
    assert!(error.contains("'kad-node get city'"), "{error}");
}

#[test]
fn a_flag_without_an_effect_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::with_data(root.path(), None);
    let bootstrap = node.bootstrap();
    for flag in ["--replication-factor=1", "--parity=none"] {
        let error = run(&["put", "city", "Paris", flag, &bootstrap]).failure(2);
        assert!(error.contains("unexpected argument"), "{error}");
    }
    for flag in [
        "--no-mdns",
        "--network-kind=open",
        "--allow-private-addresses",
    ] {
        let error = node.run(&["put", "city", "Paris", flag]).failure(2);
        assert!(error.contains("no effect on the running node"), "{error}");
    }
    node.run(&["get", "city"]).failure(1);

    run(&["put", "city", "Paris", "--no-mdns", &bootstrap]).text();
}

#[test]
fn one_of_two_daemons_works_after_ctrl_c_of_the_other_and_needs_a_quorum_of_1_after_kill_9() {
    for (gone, signal) in [
        (0, Signal::SIGINT),
        (1, Signal::SIGINT),
        (1, Signal::SIGKILL),
    ] {
        let root = tempfile::tempdir().unwrap();
        let first = Daemon::start_in(&root.path().join("one"), &["--network-kind=private"]);
        let second = Daemon::with_data(&root.path().join("two"), Some(&first));
        second.run(&["status", "--wait"]).text();
        second.run(&["put", "city", "Paris"]).text();
        first.run(&["status", "--wait"]).text();

        let mut daemons = vec![first, second];
        let stopped = daemons.remove(gone);
        let left = &daemons[0];
        if signal == Signal::SIGINT {
            stopped.stop(signal);
            left.run(&["put", "city", "Rome"]).text();
            assert_eq!(left.run(&["get", "city"]).text().trim(), "Rome");
            continue;
        }

        stopped.signal(signal);
        for command in [&["put", "city", "Rome"][..], &["get", "absent"]] {
            let error = left.run(command).failure(1);
            assert!(
                error.contains("quorum not met") && error.contains("--quorum 1"),
                "{error}"
            );
        }
        assert!(
            left.run(&["put", "city", "Rome", "--quorum=1"])
                .status
                .success()
        );
        assert_eq!(
            left.run(&["get", "city", "--quorum=1"]).text().trim(),
            "Rome"
        );
    }
}

/// Replaces each of five daemons by a new id, without a `leave`, and writes after each replacement.
fn replace_each_daemon(times: usize) {
    let root = tempfile::tempdir().unwrap();
    // A node of another test may get the port of a replaced daemon. Networks with the same name
    // would then merge.
    let network = format!("--network=replaced-{times}");
    let start = |number: usize, known: Option<&Daemon>| {
        let bootstrap = known.map(Daemon::bootstrap);
        let mut arguments = vec![network.as_str(), "--network-kind=private"];
        arguments.extend(bootstrap.as_deref());
        Daemon::start_in(&root.path().join(number.to_string()), &arguments)
    };

    let mut daemons = vec![start(0, None)];
    for number in 1..5 {
        daemons.push(start(number, daemons.last()));
    }
    let end = 5 + 5 * times;
    for number in 5..end {
        // The put warns of a killed daemon that is still in the routing table.
        let put = daemons[number % 4].run(&["put", &number.to_string(), "value"]);
        assert!(put.status.success(), "{put:?}");
        let signal = [Signal::SIGKILL, Signal::SIGTERM][number % 2];
        let oldest = daemons.remove(0);
        oldest.signal(signal);
        drop(oldest);
        daemons.push(start(number, daemons.last()));
        daemons[4].run(&["status", "--wait"]).text();
    }
    for number in 5..end {
        assert_eq!(
            daemons[number % 5]
                .run(&["get", &number.to_string()])
                .bytes(),
            b"value"
        );
    }
}

#[test]
fn no_write_fails_and_no_pair_is_lost_while_each_daemon_is_replaced() {
    replace_each_daemon(1);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn no_write_fails_and_no_pair_is_lost_while_each_daemon_is_replaced_ten_times() {
    replace_each_daemon(10);
}

#[test]
fn a_file_in_place_of_a_value_or_a_key_gets_a_warning() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::with_data(&root.path().join("node"), None);
    let file = root.path().join("notes.txt");
    std::fs::write(&file, "content").unwrap();

    for put in [&["put", "notes"][..], &["record", "put", "notes"]] {
        let written = node.run(&[put, &[path(&file)]].concat());
        assert!(written.status.success(), "{written:?}");
        assert!(written.stderr.contains("'- < FILE'"), "{written:?}");
    }

    let removed = node.run(&["rm", path(&file)]);
    assert!(removed.stderr.contains("file pin rm"), "{removed:?}");
    assert!(
        removed.stdout.starts_with(b"stored a tombstone"),
        "{removed:?}"
    );
}

#[test]
fn the_hint_for_a_store_that_is_full_of_pairs_frees_space() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::start_in(&root.path().join("node"), &["--max-storage", "200kB"]);
    let value = noise(1, 60_000);
    let put = |key: &str| feed(&mut node.command(&["put", key, "-"]), &value);
    for key in ["a", "b", "c"] {
        put(key).text();
    }

    let error = put("d").failure(1);
    assert!(error.contains("'kad-node rm'"), "{error}");

    node.run(&["rm", "a"]).text();
    put("d").text();
}
