//! Large transfers: each chunk travels once, within the rate limits, and to the network's number of
//! replicas.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::command::machines::{LARGE, Machines};
use crate::command::process::{Daemon, noise, path, run, run_with_input, text};

const SIZE: usize = 4_000_000;

/// A figure of the status of the node in this directory.
fn figure(data: &str, name: &str) -> usize {
    let status = run(&["status", "--json", "--data", data]).last_json();
    status[name].as_u64().unwrap() as usize
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_file_is_received_once_and_not_at_all_by_a_machine_that_holds_it() {
    let mut machines = Machines::start(&[LARGE; 3]);
    let before = figure(path(&machines.all[0].data), "bytes_sent");
    let stored = machines.put(0, SIZE).json();
    let sent = figure(path(&machines.all[0].data), "bytes_sent") - before;
    let records = stored["stored_bytes"].as_u64().unwrap() as usize / 3;
    assert!(
        sent < records * 16 / 10,
        "{sent} bytes were sent for {records}"
    );

    let directory = machines.directory().join("laptop");
    let bootstrap = format!("--bootstrap={}", machines.all[0].address);
    let mut laptop = Daemon::start(&["--mode=client", &bootstrap, "--data", path(&directory)]);
    laptop.wait_for_log("joined the network");
    let content = fs::read(&machines.acknowledged[0].1).unwrap();
    for (data, expected) in [
        (path(&directory), SIZE..SIZE * 15 / 10),
        (path(&machines.all[1].data), 0..SIZE / 50),
    ] {
        let before = figure(data, "bytes_received");
        let got = run(&["file", "get", &text(&stored["key"]), "--data", data]);
        assert!(got.stdout == content, "{}", got.stderr);
        let received = figure(data, "bytes_received") - before;
        assert!(expected.contains(&received), "{received} bytes for {SIZE}");
    }
}

/// The duration of a put and a get of 1 MB with these arguments.
fn put_and_get(through: &[&str], seed: u64) -> (Duration, Duration) {
    let content = noise(seed, 1_000_000);
    let began = Instant::now();
    let put = [
        &["file", "put", "--json", "--parity=none", "--ttl=1h", "-"],
        through,
    ]
    .concat();
    let key = text(&run_with_input(&put, &content).json()["key"]);
    let stored = Instant::now();
    let got = run(&[&["file", "get", &key], through].concat());
    assert!(got.stdout == content, "{}", got.stderr);
    (stored - began, stored.elapsed())
}

#[test]
fn rate_limits_hold_for_the_requests_of_a_node_and_for_its_answers() {
    let limits = ["--max-upload=500kB/s", "--max-download=8Mbit/s"];
    let upload = Duration::from_millis(1800);
    let download = Duration::from_millis(800);
    let server = Daemon::start(&limits);
    let (put, get) = put_and_get(&["--bootstrap", &server.address], 1);
    assert!(put > download && get > upload, "{put:?}, {get:?}");

    let server = Daemon::start::<&str>(&[]);
    let directory = tempfile::tempdir().unwrap();
    let data = ["--data", path(directory.path())];
    let mut client = Daemon::start(
        &[
            &["--mode=client", "--bootstrap", &server.address],
            &data[..],
            &limits,
        ]
        .concat(),
    );
    client.wait_for_log("joined the network");
    let (put, get) = put_and_get(&data, 2);
    assert!(put > upload && get > download, "{put:?}, {get:?}");

    let sentence = run(&["run", "--max-upload=1kB/s"]).failure(2);
    assert!(sentence.contains("at least 100kB/s"), "{sentence}");
}

#[test]
fn replication_factor_and_parity_are_settings_of_the_network_and_only_parity_changes_a_key() {
    let content = noise(3, 1_500_000);
    let put = |settings: &[&str], options: &[&str]| -> Value {
        let directory = tempfile::tempdir().unwrap();
        let data = ["--data", path(directory.path())];
        let mut first = Daemon::start(&[settings, &data, &["--network-kind=private"]].concat());
        let others =
            [(); 3].map(|()| Daemon::start(&[settings, &["--bootstrap", &first.address]].concat()));
        others
            .iter()
            .for_each(|other| first.wait_for_contact(&other.id));
        let conflict = run_with_input(
            &[&["file", "put", "--replication-factor=7", "-"], &data[..]].concat(),
            b"",
        )
        .failure(2);
        assert!(
            conflict.contains("leave out --replication-factor"),
            "{conflict}"
        );
        run_with_input(
            &[
                &["file", "put", "--json", "--ttl=24h", "-"],
                &data[..],
                options,
            ]
            .concat(),
            &content,
        )
        .json()
    };
    let figures = |stored: &Value| {
        [&stored["replication_factor"], &stored["parity"]].map(|figure| figure.as_u64().unwrap())
    };
    let two = put(&["--replication-factor=2", "--parity=none"], &[]);
    let default = put(&[], &[]);
    let without_parity = put(&[], &["--parity=none"]);
    assert_eq!(
        [&two, &default, &without_parity].map(figures),
        [[2, 0], [4, 5], [4, 0]]
    );
    assert_eq!([&two["replicas"], &default["replicas"]], [2, 4]);
    assert!(two["key"] == without_parity["key"] && two["key"] != default["key"]);
}
