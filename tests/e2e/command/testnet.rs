//! `testnet` with few nodes.

use std::io::{BufRead as _, BufReader};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::command::process::{finish, kad_node, run};

#[test]
fn a_small_test_network_reads_its_file_back() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), vec![7; 300_000]).unwrap();
    let mut command = kad_node();
    command.args([
        "testnet",
        "--nodes",
        "8",
        "--store",
        "redb",
        "--lookups",
        "30",
        "--values",
        "30",
        "--json",
        "--file",
    ]);
    let report = finish(command.arg(file.path())).json();
    assert_eq!((&report["ok"], &report["error"]), (&json!(true), &json!(null)));
    assert_eq!((&report["nodes"], &report["killed"]), (&json!(8), &json!(2)));
    assert_eq!(
        (&report["bytes"], &report["chunks"]),
        (&json!(300_000), &json!(5))
    );
    for operations in ["lookups", "puts", "gets", "puts_after_kill", "gets_after_kill"] {
        let summary = &report[operations];
        assert_eq!((&summary["count"], &summary["failed"]), (&json!(30), &json!(0)));
    }
    // Five nodes hold each chunk, and perhaps the node that stored it, which does not wait for the last one.
    assert!((4..=6).contains(&report["copies"].as_u64().unwrap()), "{report}");
}

#[test]
fn a_test_network_with_keep_serves_other_commands() {
    let mut command = kad_node();
    let mut child = command
        .args([
            "testnet",
            "--nodes",
            "5",
            "--lookups",
            "1",
            "--values",
            "1",
            "--keep",
        ])
        .spawn()
        .unwrap();
    let _report = child.stdout.take();
    let mut usage = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let get = usage.find(|line| line.contains("kad-node get")).unwrap();
    let words: Vec<&str> = get.split_whitespace().collect();
    // Without "kad-node" and the output file.
    let found = run(&words[1..words.len() - 2]);
    assert_eq!(found.status.code(), Some(0), "{}", found.stderr);
    assert_eq!(found.stdout.len(), 5_000_000);
    let pid = Pid::from_raw(child.id().try_into().unwrap());
    kill(pid, Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn invalid_arguments_are_refused() {
    let unreadable = run(&["testnet", "--file", "/nowhere/at/all"]).failure(2);
    assert!(
        unreadable.contains("/nowhere/at/all cannot be read"),
        "{unreadable}"
    );
    for arguments in [["--kill", "0.95"], ["--nodes", "3"]] {
        let refused = run(&[&["testnet"][..], &arguments].concat());
        assert_eq!(refused.status.code(), Some(2), "{arguments:?}");
        assert!(refused.stderr.contains(arguments[0]), "{}", refused.stderr);
    }
}
