//! Deny lists, and nodes that store nothing for other nodes.

use std::fs;

use nix::sys::signal::Signal;

use crate::command::process::{Daemon, feed, path, run, run_with_input};

/// Stores a value through a daemon, and returns its key.
fn put(daemon: &Daemon, value: &[u8]) -> String {
    let put = run_with_input(
        &["file", "put", "--bootstrap", &daemon.address, "--json", "-"],
        value,
    )
    .json();
    put["key"].as_str().unwrap().to_owned()
}

fn is_served(daemon: &Daemon, key: &str) -> bool {
    let found = run(&[
        "file",
        "get",
        key,
        "--bootstrap",
        &daemon.address,
        "--json",
        "-o",
        "/dev/null",
    ]);
    found.status.success()
}

#[test]
fn denied_records_are_removed_refused_and_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let list = dir.path().join("denied");
    let data = dir.path().join("data");
    let owner = dir.path().join("owner");
    let shown = run(&[
        "admin",
        "key",
        "new",
        "--out",
        owner.to_str().unwrap(),
        "--json",
    ])
    .json();
    let publisher = shown["public_key"].as_str().unwrap();
    fs::write(&list, "# nobody yet\n").unwrap();
    let arguments = |list: &std::path::Path| {
        vec![
            format!("--data={}", data.display()),
            format!("--deny={}", list.display()),
        ]
    };
    let mut daemon = Daemon::start(&arguments(&list));
    let unwanted = put(&daemon, b"unwanted");
    let wanted = put(&daemon, b"wanted");
    let bootstrap = daemon.address.clone();
    let write = |value: &[u8], bootstrap: &str| {
        let key = owner.to_str().unwrap();
        let arguments = [
            "record",
            "put",
            "s",
            "-",
            "--sign-with",
            key,
            "--bootstrap",
            bootstrap,
            "--json",
        ];
        run_with_input(&arguments, value)
    };
    let read = |bootstrap: &str| {
        run(&[
            "record",
            "get",
            &format!("s@{}", shown["id"].as_str().unwrap()),
            "--bootstrap",
            bootstrap,
        ])
        .status
        .success()
    };
    assert_eq!(write(b"hello", &bootstrap).json()["replicas"], 1);
    assert!(is_served(&daemon, &unwanted) && is_served(&daemon, &wanted) && read(&bootstrap));

    // An invalid list changes nothing.
    fs::write(&list, format!("{unwanted}\nsomebody {publisher}\n")).unwrap();
    daemon.signal(Signal::SIGHUP);
    daemon.wait_for_log("line 2 begins with 'somebody'");
    daemon.wait_for_log("the previous list stays in effect");
    assert!(is_served(&daemon, &unwanted));

    fs::write(
        &list,
        format!("{unwanted} # by order\npublisher {publisher}\n"),
    )
    .unwrap();
    daemon.signal(Signal::SIGHUP);
    daemon.wait_for_log("the deny list was reloaded entries=2 removed=2");
    assert!(!is_served(&daemon, &unwanted) && !read(&bootstrap) && is_served(&daemon, &wanted));
    let refused = run_with_input(
        &["file", "put", "--bootstrap", &bootstrap, "--json", "-"],
        b"unwanted",
    );
    assert!(
        refused
            .failure(1)
            .contains("the validator or the deny list of 1 node refuses it")
    );
    assert!(
        write(b"hello again", &bootstrap)
            .failure(1)
            .contains("1 node refuses it")
    );
    let (code, last) = daemon.stop(Signal::SIGTERM);
    assert_eq!((code, last["records"].as_u64()), (Some(0), Some(1)));
    // `put` tries several times.
    assert!(last["refused"]["denied"].as_u64() >= Some(2), "{last}");

    // Without the list, the value can be stored again. With it, it is removed at the start.
    let nothing = dir.path().join("nothing");
    fs::write(&nothing, "").unwrap();
    let daemon = Daemon::start(&arguments(&nothing));
    assert_eq!(put(&daemon, b"unwanted"), unwanted);
    assert!(is_served(&daemon, &unwanted));
    assert_eq!(daemon.stop(Signal::SIGTERM).1["records"], 2);
    let daemon = Daemon::start(&arguments(&list));
    assert!(!is_served(&daemon, &unwanted) && is_served(&daemon, &wanted));
    assert_eq!(daemon.stop(Signal::SIGTERM).1["records"], 1);
}

#[test]
fn a_daemon_without_storage_routes_to_storing_nodes() {
    let mut storing = Daemon::start::<&str>(&[]);
    let mut idle = Daemon::start(&["--no-store", "--bootstrap", &storing.address]);
    idle.wait_for_log("joined the network");
    storing.wait_for_contact(&idle.id);
    let put = run_with_input(
        &["file", "put", "--bootstrap", &idle.address, "--json", "-"],
        b"x",
    )
    .json();
    assert_eq!(put["replicas"], 1, "{put}");
    let key = put["key"].as_str().unwrap();
    assert_eq!(
        run(&["lookup", "--json", key, &idle.bootstrap()]).json()["holders"][0],
        storing.id
    );
    assert!(is_served(&idle, key), "lookups through it find the value");
    let last = idle.stop(Signal::SIGTERM).1;
    assert_eq!(last["records"], 0);
    assert!(
        last["refused"]["stores_nothing"].as_u64() > Some(0),
        "{last}"
    );
}

#[test]
fn the_deny_list_of_a_node_applies_to_its_commands() {
    let dir = tempfile::tempdir().unwrap();
    let holder = Daemon::start::<&str>(&[]);
    let key = put(&holder, b"unwanted");
    let list = dir.path().join("denied");
    fs::write(&list, &key).unwrap();
    let daemon = Daemon::start_in(
        &dir.path().join("data"),
        &["--deny", path(&list), &holder.bootstrap()],
    );
    for command in [
        &["file", "put", "-"][..],
        &["file", "get", &key, "-o", "/dev/null"],
        &["file", "pin", "add", &key],
    ] {
        assert_eq!(
            feed(daemon.command(command).arg("--json"), b"unwanted").problem(2),
            "denied"
        );
    }
}
