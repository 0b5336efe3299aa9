//! `testnet` with few nodes.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Child;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::command::process::{finish, kad_node, outcome, run, until};

#[test]
fn a_small_test_network_reads_its_file_back() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let temporary = tempfile::tempdir().unwrap();
    fs::write(file.path(), vec![7; 1_200_000]).unwrap();
    let mut command = kad_node();
    command.args(["testnet", "--nodes", "8", "--json", "--file"]);
    let report = finish(command.arg(file.path()).env("TMPDIR", temporary.path())).json();
    assert_eq!(
        (&report["nodes"], &report["killed"]),
        (&json!(8), &json!(2))
    );
    assert_eq!(
        (&report["bytes"], &report["chunks"]),
        (&json!(1_200_000), &json!(5))
    );
    // Five nodes hold each chunk, and perhaps the node that uploaded it.
    assert!(
        (5..=6).contains(&report["copies"].as_u64().unwrap()),
        "{report}"
    );
    assert_eq!(count_entries(temporary.path()), 0);
}

#[test]
fn a_test_network_with_keep_serves_other_commands() {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = kad_node();
    command.args(["testnet", "--nodes", "5", "--keep"]);
    let mut child = command.env("TMPDIR", temporary.path()).spawn().unwrap();
    let _report = child.stdout.take();
    let mut usage = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let get = usage.find(|line| line.contains("kad-node get")).unwrap();
    let (_, arguments) = get.rsplit_once("kad-node ").unwrap();
    let arguments: Vec<&str> = arguments
        .strip_suffix(" -o copy")
        .unwrap()
        .split(' ')
        .collect();
    let found = run(&arguments);
    assert_eq!(found.status.code(), Some(0), "{}", found.stderr);
    assert_eq!(found.stdout.len(), 5_000_000);
    interrupt(&child);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(count_entries(temporary.path()), 0);
}

#[test]
fn an_interrupted_test_network_removes_its_stores() {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = kad_node();
    // Too many nodes to finish before the signal arrives.
    command.args(["testnet", "--nodes", "200"]);
    let child = command.env("TMPDIR", temporary.path()).spawn().unwrap();
    until("several stores exist", || {
        let directory = fs::read_dir(temporary.path()).unwrap().next();
        directory.is_some_and(|directory| count_entries(&directory.unwrap().path()) >= 3)
    });
    interrupt(&child);
    let interrupted = outcome(child);
    assert_eq!(
        interrupted.status.code(),
        Some(130),
        "{}",
        interrupted.stderr
    );
    assert_eq!(count_entries(temporary.path()), 0);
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

fn interrupt(child: &Child) {
    kill(
        Pid::from_raw(child.id().try_into().unwrap()),
        Signal::SIGINT,
    )
    .unwrap();
}

fn count_entries(directory: &Path) -> usize {
    fs::read_dir(directory).unwrap().count()
}
