//! A daemon whose files are deleted or damaged.

use std::fs;
use std::path::Path;

use kad_test_support::files::remove_directory;
use nix::sys::signal::Signal;

use crate::command::process::{Daemon, finish, kad_node, path, until};

fn standalone(data: &Path) -> Daemon {
    Daemon::spawn(kad_node().args(["run", "--data", path(data)]))
}

#[test]
fn a_daemon_writes_its_deleted_database_again() {
    let data = tempfile::tempdir().unwrap();
    let database = data.path().join("records.redb");
    let mut daemon = standalone(data.path());
    daemon.run(&["put", "before", "Paris"]).text();

    remove_directory(&database);
    daemon.wait_for_log("was written again");
    remove_directory(&database);
    daemon.run(&["put", "after", "Lyon"]).text();
    daemon.stop(Signal::SIGKILL);

    let daemon = standalone(data.path());
    assert_eq!(daemon.run(&["get", "before"]).text().trim(), "Paris");
    assert_eq!(daemon.run(&["get", "after"]).text().trim(), "Lyon");
}

#[test]
fn a_pack_that_returns_is_read_again_and_a_lost_pack_can_be_given_up() {
    let data = tempfile::tempdir().unwrap();
    let pack = data.path().join("records.redb.bodies/00000000");
    let away = data.path().join("away");
    let value = "x".repeat(5000);
    let daemon = standalone(data.path());
    daemon.run(&["put", "large", &value]).text();
    daemon.run(&["put", "small", "Paris"]).text();
    let is_damaged = || {
        let status = daemon.run(&["status", "--json"]).last_json();
        status["problems"]
            .to_string()
            .contains("1 record is damaged")
    };

    fs::rename(&pack, &away).unwrap();
    let error = daemon.run(&["get", "large"]).failure(1);
    assert!(error.contains("is damaged"), "{error}");
    assert!(is_damaged());
    for export in [&["admin", "export"][..], &["admin", "export", "--local"]] {
        let exported = daemon.run(export);
        assert_eq!(exported.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&exported.stdout).contains("Paris"));
    }
    let leases = daemon.run(&["admin", "lease", "ls"]);
    assert!(leases.stderr.contains("damaged"), "{}", leases.stderr);
    fs::rename(&away, &pack).unwrap();
    assert_eq!(daemon.run(&["get", "large"]).text().trim(), value);
    until("the daemon reads the record again", || !is_damaged());

    fs::remove_file(&pack).unwrap();
    daemon.run(&["get", "large"]).failure(1);
    let dropped = daemon.run(&["admin", "drop-damaged"]).text();
    assert_eq!(dropped.trim(), "dropped 1 damaged record");
    assert!(!is_damaged());
}

#[test]
fn a_truncated_journal_is_refused_with_the_ways_to_go_on() {
    let data = tempfile::tempdir().unwrap();
    let daemon = standalone(data.path());
    daemon.run(&["put", "city", "Paris"]).text();
    daemon.stop(Signal::SIGKILL);
    let journal = data.path().join("records.redb/0.jnl");
    let bytes = fs::read(&journal).unwrap();
    fs::write(&journal, &bytes[..bytes.len() / 2]).unwrap();

    let error = finish(kad_node().args(["run", "--data", path(data.path())])).failure(2);
    assert!(
        error.contains("backup") && error.contains("start-empty"),
        "{error}"
    );
}
