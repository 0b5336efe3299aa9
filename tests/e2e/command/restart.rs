//! Restarts of a daemon.

use std::net::UdpSocket;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::process::{Daemon, kad_node, outcome, run, run_with_input, until};

#[test]
fn a_restarted_daemon_has_its_identity_records_and_contacts() {
    let dir = tempfile::tempdir().unwrap();
    let mut neighbour = Daemon::start::<&str>(&[]);
    let mut daemon = Daemon::with_data(dir.path(), Some(&neighbour));
    daemon.wait_for_log("joined the network");
    neighbour.wait_for_contact(&daemon.id);
    let id = daemon.id.clone();
    let put = [
        "file",
        "put",
        "--json",
        "--quorum",
        "2",
        "--bootstrap",
        &daemon.address,
        "-",
    ];
    let key = run_with_input(&put, b"kept").json()["key"]
        .as_str()
        .unwrap()
        .to_owned();

    let (code, last) = daemon.stop(Signal::SIGTERM);
    assert_eq!(code, Some(0));
    assert_eq!(last["stopped"], true);
    assert_eq!(
        (last["records"].as_u64(), last["contacts"].as_u64()),
        (Some(1), Some(1))
    );

    // It gets no bootstrap node.
    let mut daemon = Daemon::with_data(dir.path(), None);
    assert_eq!(daemon.id, id);
    daemon.wait_for_log("joined the network");
    let at = format!("--bootstrap={}", daemon.address);
    let found = run(&["lookup", &neighbour.id, &at, "--json"]).json();
    assert_eq!(found["node"]["addresses"][0], neighbour.address.as_str());

    // Without the neighbour, the value can only come from the disk.
    neighbour.kill();
    assert_eq!(run(&["file", "get", &key, &at]).text(), "kept");
    assert_eq!(daemon.stop(Signal::SIGINT).0, Some(0));
}

#[test]
fn a_daemon_killed_soon_after_its_start_keeps_its_contacts() {
    let dir = tempfile::tempdir().unwrap();
    let neighbour = Daemon::start::<&str>(&[]);
    let mut daemon = Daemon::with_data(dir.path(), Some(&neighbour));
    until("its contacts are saved", || {
        dir.path().join("contacts.json").exists()
    });
    daemon.kill();
    let mut daemon = Daemon::with_data(dir.path(), None);
    daemon.wait_for_log("joined the network");
}

#[test]
fn a_daemon_without_a_data_directory_says_that_nothing_is_saved() {
    let mut daemon = Daemon::start::<&str>(&[]);
    daemon.wait_for_log("not saved");
    let (code, last) = daemon.stop(Signal::SIGTERM);
    assert_eq!((code, last["stopped"].as_bool()), (Some(0), Some(true)));
}

#[test]
fn a_daemon_retries_until_its_bootstrap_node_runs() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let mut daemon = Daemon::start(&["--bootstrap", &address]);
    daemon.wait_for_log("could not join");
    drop(silent);
    let mut late = Daemon::start_at::<&str>(&address, &[]);
    daemon.wait_for_log("joined the network");
    late.wait_for_contact(&daemon.id);
}

#[test]
fn the_log_can_be_json_and_never_goes_to_standard_output() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = kad_node()
        .args([
            "run",
            "--listen",
            "127.0.0.1:0",
            "--log-format",
            "json",
            "--data",
        ])
        .arg(dir.path())
        .spawn()
        .unwrap();
    let mut lines = Vec::new();
    let mut reader = std::io::BufReader::new(child.stdout.take().unwrap());
    for _ in 0..4 {
        let mut line = String::new();
        std::io::BufRead::read_line(&mut reader, &mut line).unwrap();
        lines.push(line);
    }
    child.stdout = Some(reader.into_inner());
    assert!(
        lines[0].starts_with("node id  ") && lines[1].starts_with("address  127.0.0.1:"),
        "{lines:?}"
    );
    assert!(
        lines[2] == lines[1].replace("address", "listens")
            && lines[3].starts_with("network  nautilus ("),
        "{lines:?}"
    );
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    nix::sys::signal::kill(pid, Signal::SIGTERM).unwrap();
    let ended = outcome(child);
    assert_eq!(ended.status.code(), Some(0));
    let report = String::from_utf8(ended.stdout).unwrap();
    assert!(report.contains("0 records are saved in"), "{report}");
    assert!(!ended.stderr.is_empty());
    for line in ended.stderr.lines() {
        let entry: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{line}: {e}"));
        assert!(entry["level"].is_string() && entry["fields"]["message"].is_string());
    }
}
