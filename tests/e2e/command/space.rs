//! Stores that are full: nothing acknowledged is lost, and puts say what they could not do.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use kad_core::record::{Content, immutable_key};
use kad_core::replication::summary::UPLOAD_TTL;
use kad_node::files::tree::MAX_CHUNK;
use nix::sys::signal::Signal;

use crate::command::machines::{LARGE, Machine, Machines};
use crate::command::process::{kad_node, noise, path, text, until};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn nightly_backups_that_do_not_fit_fail_before_they_upload_and_destroy_no_earlier_one() {
    // A backup takes 5.3 MB with its parity.
    let mut machines = Machines::start(&[Some(24_000_000); 3]);
    for night in 0..4 {
        assert_eq!(machines.put(night % 3, 4_000_000).json()["replicas"], 3);
    }
    let used = machines.all[0].figure("storage_used_bytes");
    let error = machines.put(1, 4_000_000).failure(1);
    assert!(
        error.contains("not enough space") && error.contains("--max-storage"),
        "{error}"
    );
    assert!(machines.all[0].figure("storage_used_bytes") < used + MAX_CHUNK);

    for night in 0..2 {
        let put = machines.start_piped_put(night, 4_000_000);
        let error = machines.finish_put(put).failure(1);
        assert!(
            error.contains("full") && error.contains("--max-storage"),
            "{error}"
        );
    }
    let status = machines.all[2].status();
    assert!(
        text(&status["warnings"][0]).contains("--max-storage"),
        "{status}"
    );
    assert_eq!(status["storage_limit_bytes"], 24_000_000);

    let (key, first) = &machines.acknowledged[0];
    let again = machines.all[0]
        .run(&["file", "put", "--json", "--ttl=7d", path(first)])
        .json();
    assert_eq!(
        (&text(&again["key"]), again["replicas"].as_u64()),
        (key, Some(3))
    );
    machines.assert_readable(2);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_pinned_file_stays_complete_when_the_limit_is_lowered_below_its_size() {
    let mut machines = Machines::start(&[LARGE; 2]);
    let key = text(&machines.put(0, 1_500_000).json()["key"]);
    machines.all[0]
        .run(&["file", "pin", "add", "--json", &key])
        .json();
    machines.wait_until_healthy();
    machines.restart_with(0, Some(1_000_000));
    // Adding the pin again waits for a check of all its chunks.
    let checked = machines.all[0]
        .run(&["file", "pin", "add", "--json", &key])
        .json();
    assert_eq!(checked["state"], "pinned");
    assert!(machines.all[0].figure("storage_leased_bytes") > 1_500_000);
    let problems = machines.all[0].status()["problems"].to_string();
    assert!(!problems.contains("pinned file"), "{problems}");
    machines.all[1].stop(Signal::SIGTERM);
    machines.assert_readable(0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn one_sender_may_use_the_whole_store() {
    let mut machines = Machines::start(&[Some(21_000_000); 2]);
    // With its parity, it takes 93 % of each store.
    assert_eq!(machines.put(0, 15_700_000).json()["replicas"], 2);
    machines.assert_readable(1);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_put_warns_of_a_full_node_and_fails_if_most_are_full_but_removals_work() {
    let mut machines = Machines::start(&[LARGE, LARGE, Some(1_000_000)]);
    let key = machines.directory().join("owner.key");
    assert!(
        kad_node()
            .args(["admin", "key", "new", "--out", path(&key)])
            .output()
            .unwrap()
            .status
            .success()
    );
    let record = ["--json", "--sign-with", path(&key)];
    let value = "v".repeat(10_000);
    machines.all[0]
        .run(&[&["record", "put", "name", &value], &record[..]].concat())
        .json();

    let stored = machines.put(0, 1_000_000).json_with_warning();
    assert_eq!(
        [
            &stored["replicas"],
            &stored["replication_factor"],
            &stored["missing"]["full"]
        ],
        [2, 3, 1]
    );
    assert!(
        text(&stored["warning"]).contains("2 of 3 replicas (1 node is full); raise --max-storage"),
        "{stored}"
    );

    machines.restart_with(1, Some(1_000_000));
    let file = machines.file(MAX_CHUNK as usize);
    let error = machines.all[0]
        .run(&["file", "put", path(&file)])
        .failure(1);
    assert!(
        error.contains("1 of 2 acknowledgements (2 nodes are full)")
            && error.contains("--quorum 1"),
        "{error}"
    );
    let accepted = machines.all[0].run(&["file", "put", "--json", "--quorum=1", path(&file)]);
    assert_eq!(accepted.json_with_warning()["replicas"], 1);

    machines.all[1].stop(Signal::SIGTERM);
    machines.all[2].stop(Signal::SIGTERM);
    let deleted = machines.all[0].run(
        &[
            &["record", "rm", "name", "--quorum=1", "--wait-for-all"],
            &record[..],
        ]
        .concat(),
    );
    assert_eq!(deleted.json_with_warning()["missing"]["unreachable"], 2);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn chunks_live_an_hour_after_a_killed_put_and_their_ttl_after_success() {
    let machines = Machines::start(&[LARGE; 2]);
    let machine = &machines.all[0];
    let bytes = noise(0, 1_000_000);
    let first = immutable_key(Content::CHUNK, &bytes[..MAX_CHUNK as usize]);
    let seconds_left = || machines.seconds_left(first);
    let mut command = kad_node();
    command.args(["file", "put", "-", "--data", path(&machine.data)]);
    let mut put = command.stdin(Stdio::piped()).spawn().unwrap();
    put.stdin.as_ref().unwrap().write_all(&bytes).unwrap();
    until("the first chunk is stored", || seconds_left().is_some());
    put.kill().unwrap();
    put.wait().unwrap();
    until("the chunks are unpinned", || {
        machine.figure("storage_leased_bytes") == 0
    });
    assert!(seconds_left() < Some(UPLOAD_TTL.as_secs() + 60));

    let file = machines.directory().join("complete");
    fs::write(&file, &bytes).unwrap();
    machine.run(&["file", "put", "--json", path(&file)]).json();
    assert!(seconds_left() > Some(86_000));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn with_half_of_twelve_nodes_full_all_replicas_are_made_and_return_after_a_wipe() {
    let mut machines = Machines::start(&[[LARGE; 6], [Some(1_000_000); 6]].concat());
    while !machines.all[6..].iter().all(Machine::is_full) {
        machines.put(0, 2_000_000).json();
    }
    let stored = machines.put(7, 2_000_000).json();
    assert_eq!([&stored["replicas"], &stored["replication_factor"]], [5, 5]);
    machines.wait_until_healthy();

    machines.wipe(3);
    machines.wait_until_healthy();
    // Only the count of the holders themselves is independent of what the nodes report.
    let bytes = fs::read(&machines.acknowledged.last().unwrap().1).unwrap();
    let keys = bytes
        .chunks(MAX_CHUNK as usize)
        .map(|chunk| immutable_key(Content::CHUNK, chunk));
    let fewest = machines.fewest_holders(keys);
    assert!(fewest >= 5, "a chunk has {fewest} replicas");

    let moved = || {
        machines
            .running()
            .map(|machine| machine.status()["repaired_records"].as_u64().unwrap())
            .sum::<u64>()
    };
    let before = moved();
    assert!(before > 0);
    assert_eq!([moved(), moved()], [before; 2], "repair is idle");
    machines.assert_readable(3);
}
