//! Machines are added, replaced and retired: `status`, `admin leave`, `admin forget`, and a normal stop.

use std::fs;

use kad_node::files::GetFileOptions;
use kad_node::{Key, UnixTime};
use nix::sys::signal::Signal;

use crate::command::machines::{LARGE, Machines};
use crate::command::process::{Daemon, outcome, path, text};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn no_file_is_lost_when_three_nodes_are_replaced_one_by_one() {
    let mut machines = Machines::start(&[LARGE; 3]);
    for bytes in [10, 100_000, 2_000_000] {
        machines.put(0, bytes).json();
    }
    for index in 0..3 {
        machines.wipe(index);
        let status = machines.all[index]
            .run(&["status", "--wait", "--json"])
            .json();
        assert_eq!(status["health"], "healthy");
    }
    machines.all[0].stop(Signal::SIGTERM);
    machines.all[1].stop(Signal::SIGTERM);
    machines.assert_readable(2);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_wiped_first_node_without_bootstrap_nodes_is_healthy_only_when_it_has_its_data_again() {
    let mut machines = Machines::start(&[LARGE; 3]);
    machines.put(0, 600_000).json();
    let first = &mut machines.all[0];
    first.stop(Signal::SIGKILL);
    fs::remove_dir_all(&first.data).unwrap();
    first.daemon = Some(Daemon::start_at(
        &first.address,
        &[format!("--data={}", path(&first.data))],
    ));
    assert!(first.run(&["status", "--wait"]).status.success());
    machines.all[1].stop(Signal::SIGKILL);
    machines.all[2].stop(Signal::SIGKILL);
    machines.assert_readable(0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_node_that_leaves_hands_over_the_republications_that_another_node_has_missed() {
    let mut machines = Machines::start(&[LARGE; 2]);
    let file = machines.file(600_000);
    let put = |ttl| {
        [
            "file",
            "put",
            "--json",
            "--quorum",
            "1",
            "--ttl",
            ttl,
            path(&file),
        ]
    };
    machines.all[0].run(&put("3h")).json();
    machines.all[1].stop(Signal::SIGTERM);
    let republished = machines.all[0].run(&put("7d")).json_with_warning();
    machines.boot(1);
    machines.wait_until_healthy();
    let left = machines.all[0]
        .run(&["admin", "leave", "--json"])
        .json_with_warning();
    assert!(text(&left["warning"]).contains("only one storing node"));

    machines.all[0].daemon = None;
    let key: Key = text(&republished["key"]).parse().unwrap();
    let fetched = machines.with_client(async |node| {
        node.files()
            .get(key, tokio::io::sink(), GetFileOptions::default(), |_| ())
            .await
            .unwrap()
    });
    assert!(
        fetched.expires.secs_since(UnixTime::system()) > 6 * 86_400,
        "{fetched:?}"
    );
    assert_eq!(machines.all[1].status()["health"], "degraded");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_single_node_with_data_is_degraded_and_cannot_leave_until_a_second_one_has_joined() {
    let mut machines = Machines::start(&[LARGE]);
    machines.put(0, 1000).json();
    let status = machines.all[0].run(&["status"]);
    let shown = String::from_utf8_lossy(&status.stdout);
    assert_eq!(status.status.code(), Some(1));
    assert!(
        shown.starts_with("health     degraded: one replica\n") && shown.contains("--bootstrap"),
        "{shown}"
    );
    assert!(machines.all[0].run(&["status", "--alive"]).status.success());
    let error = machines.all[0].run(&["admin", "leave"]).failure(1);
    assert!(error.contains("no other storing node answers"), "{error}");
    assert_eq!(machines.put(0, 1000).json()["replicas"], 1);

    assert!(machines.all[0].stop(Signal::SIGTERM)["only_here"].as_u64() >= Some(2));
    for arguments in [&["status"][..], &["status", "--alive"]] {
        assert!(
            machines.all[0]
                .run(arguments)
                .failure(3)
                .contains("no node is running")
        );
    }
    let mut waiting = machines.all[0].spawn(&["status", "--wait"]);
    machines.boot(0);
    assert_eq!(machines.all[0].status()["health"], "degraded");
    assert!(waiting.try_wait().unwrap().is_none());
    machines.add(LARGE);
    let waited = outcome(waiting);
    assert!(
        waited.status.success() && waited.stderr.starts_with("waiting: "),
        "{waited:?}"
    );
    assert_eq!(machines.all[0].stop(Signal::SIGTERM)["only_here"], 0);
    machines.assert_readable(1);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn leaving_fails_without_space_and_two_nodes_can_leave_concurrently() {
    let mut machines = Machines::start(&[LARGE, LARGE, Some(1_000_000)]);
    machines.put(0, 3_000_000).json_with_warning();
    let left = machines.all[1]
        .run(&["admin", "leave", "--json"])
        .json_with_warning();
    assert!(text(&left["warning"]).contains("nodes are full"), "{left}");
    let error = machines.all[0]
        .run(&["admin", "leave", "--json"])
        .failure(1);
    assert!(
        error.contains("too little space") && error.contains("--max-storage"),
        "{error}"
    );

    machines.all[1].daemon = None;
    machines.boot(1);
    machines.all[1].run(&["admin", "rejoin"]).text();
    machines.wait_until_all_vote();
    machines.wait_until_healthy();
    machines.restart_with(2, LARGE);
    let leaving = [0, 1].map(|index| machines.all[index].spawn(&["admin", "leave", "--json"]));
    for left in leaving.map(outcome) {
        assert!(left.status.success(), "{left:?}");
    }
    for machine in machines.all.drain(..2) {
        assert_eq!(machine.daemon.unwrap().wait().0, Some(0));
        fs::remove_dir_all(machine.data).unwrap();
    }
    assert_eq!(machines.put(0, 1000).json()["replication_factor"], 1);
    machines.assert_readable(0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_node_that_leaves_says_that_its_pins_and_leases_are_no_longer_republished() {
    let mut machines = Machines::start(&[LARGE; 2]);
    let key = text(&machines.put(0, 1000).json()["key"]);
    machines.all[0]
        .run(&["file", "pin", "add", "--json", &key])
        .json();
    machines.all[0]
        .run(&["put", "city", "Paris", "--ttl=1h", "--republish"])
        .text();
    machines.wait_until_healthy();
    let left = machines.all[0]
        .run(&["admin", "leave", "--json"])
        .json_with_warning();
    assert!(
        text(&left["warning"]).contains("no longer republishes its pins")
            && left["pins"][0]["key"] == key,
        "{left}"
    );
    assert!(
        text(&left["warning"]).contains("no longer republishes its pairs")
            && left["leases"][0]["name"] == "city",
        "{left}"
    );

    let lock = fs::File::open(machines.all[0].data.join("lock")).unwrap();
    lock.try_lock().expect("the directory is released");

    machines.all[1]
        .run(&[
            "file",
            "pin",
            "add",
            "--json",
            "--background",
            &"ab".repeat(32),
        ])
        .json();
    let problems = machines.all[1].status()["problems"].to_string();
    assert!(
        problems.contains("1 pinned file is incomplete"),
        "{problems}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn machines_that_are_down_count_until_they_are_forgotten_or_given_up() {
    let mut machines = Machines::start(&[LARGE; 5]);
    let ids: Vec<String> = machines
        .all
        .iter()
        .map(|machine| machine.id.clone())
        .collect();
    let error = machines.all[0]
        .run(&["admin", "forget", &ids[3]])
        .failure(1);
    assert!(
        error.contains("still answers") && error.contains("kad-node admin leave"),
        "{error}"
    );
    machines.all[4].stop(Signal::SIGTERM);
    let status = machines.all[0].status();
    assert_eq!(status["health"], "degraded");
    let advice = format!("kad-node admin forget {}", ids[4]);
    assert!(status["problems"].to_string().contains(&advice), "{status}");
    let forgotten = machines.all[0].run(&["admin", "forget", "--json", &ids[4]]);
    assert_eq!(forgotten.json()["notified"], 3);
    machines.wait_until_healthy();

    machines.all[2].stop(Signal::SIGTERM);
    machines.all[3].stop(Signal::SIGTERM);
    let error = machines.put(0, 1000).failure(1);
    assert!(
        error.contains("2 of 3 acknowledgements (2 nodes are unreachable)")
            && error.contains("kad-node admin recover"),
        "{error}"
    );
    let recovered = machines.all[0].run(&["admin", "recover", "--json"]).json();
    assert_eq!(recovered["given_up"].as_array().unwrap().len(), 2);
    machines.wait_until_healthy();
    assert_eq!(machines.put(1, 1000).json()["replication_factor"], 2);
    assert!(
        machines.all[0]
            .run(&["admin", "forget", &ids[3]])
            .failure(1)
            .contains("is not one of")
    );
}
