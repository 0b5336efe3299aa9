//! A handover that is incomplete fails.

use std::fs;
use std::path::Path;

use nix::sys::signal::Signal;

use crate::command::process::{Daemon, http, path, text};

/// A server with a disk, and a second server with these options that has written a pair.
fn two_servers(root: &Path, first: &[&str], second: &[&str]) -> [Daemon; 2] {
    let options = [&["--network=handover", "--network-kind=private"], first].concat();
    let mut lasting = Daemon::start_in(&root.join("first"), &options);
    let bootstrap = lasting.bootstrap();
    let options = [&["--network=handover", "--mode=server", &bootstrap], second].concat();
    let mut other = Daemon::start_in(&root.join("second"), &options);
    lasting.wait_for_contact(&other.id);
    other.wait_for_log("joined the network");
    other.run(&["put", "city", "Paris", "--ttl=1h"]).text();
    [lasting, other]
}

#[test]
fn a_temporary_server_exits_with_a_failure_exactly_if_it_loses_records() {
    for peer_stops_by in [None, Some(Signal::SIGTERM), Some(Signal::SIGKILL)] {
        let root = tempfile::tempdir().unwrap();
        let [lasting, temporary] = two_servers(root.path(), &[], &["--temporary"]);
        if let Some(signal) = peer_stops_by {
            lasting.stop(signal);
        }

        let (status, last) = temporary.stop(Signal::SIGTERM);
        let expected = i32::from(peer_stops_by.is_some());
        assert_eq!(status, Some(expected), "{peer_stops_by:?}: {last}");
        assert_eq!(last["only_here"] == 0, expected == 0, "{last}");
    }
}

#[test]
fn leaving_fails_if_no_peer_takes_a_record_and_a_forced_leave_claims_no_replica() {
    let root = tempfile::tempdir().unwrap();
    let denied = root.path().join("denied");
    fs::write(&denied, "").unwrap();
    let deny = ["--deny", path(&denied)];
    let [mut lasting, leaving] = two_servers(root.path(), &deny, &["--api=127.0.0.1:0"]);
    let key = text(&leaving.run(&["put", "city", "Lyon", "--json"]).json()["key"]);
    fs::write(&denied, format!("key {key}\n")).unwrap();
    lasting.signal(Signal::SIGHUP);
    lasting.wait_for_log("the deny list was reloaded");

    let error = leaving.run(&["admin", "leave"]).failure(1);
    assert!(error.contains("did not take all records"), "{error}");

    let token = leaving.run(&["admin", "token"]).text();
    let response = http(
        &text(&leaving.started["api"]),
        &format!("POST /v1/leave?confirm={}", leaving.id),
        &format!("Host: localhost\r\nAuthorization: Bearer {}", token.trim()),
    );
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");

    assert!(leaving.run(&["admin", "leave", "--force"]).status.success());
    let (status, last) = leaving.wait();
    assert_eq!((status, last["only_here"].as_u64()), (Some(0), None));
}
