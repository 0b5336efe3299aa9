//! `testnet`. `.ci/run` also runs it with its default of 100 nodes.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::command::process::{finish, kad_node, noise, outcome, prepared, run, until};

#[test]
fn the_replicas_of_a_pair_return_after_holders_are_killed() {
    let report = run(&[
        "testnet", "color", "blue", "--nodes", "24", "--kill", "0.125", "--json",
    ])
    .json();
    assert_eq!(report["killed"], 3);
    assert_eq!(report["bytes"], 4);
    assert_eq!(report["records"], 1);
    // A node that has just joined may fetch a further replica.
    assert!(report["replicas_stored"].as_u64() >= Some(20), "{report}");
    assert!(
        report["replicas_after_kill"].as_u64() < report["replicas_stored"].as_u64(),
        "{report}"
    );
    assert!(
        report["replicas_after_repair"].as_u64() >= Some(20),
        "{report}"
    );
}

#[test]
fn the_replicas_of_a_file_return() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let temporary = tempfile::tempdir().unwrap();
    fs::write(file.path(), noise(1, 1_200_000)).unwrap();
    let mut command = kad_node();
    command.args(["testnet", "--nodes", "8", "--json", "--file"]);
    let report = finish(command.arg(file.path()).env("TMPDIR", temporary.path())).json();
    assert_eq!(report["nodes"], 8);
    assert_eq!(report["killed"], 2);
    assert_eq!(report["bytes"], 1_200_000);
    let number = |name: &str| report[name].as_u64().unwrap();
    assert!(number("records") > 5, "{report}");
    assert!(
        number("replicas_after_repair") >= 5 * number("records"),
        "{report}"
    );
    assert_eq!(count_entries(temporary.path()), 0);
}

#[test]
fn the_commands_of_keep_work_as_printed() {
    let temporary = tempfile::Builder::new().prefix("a b").tempdir().unwrap();
    let mut command = kad_node();
    command.args(["testnet", "--nodes", "5", "--keep", "--", "-it's", "here"]);
    let mut child = command.env("TMPDIR", temporary.path()).spawn().unwrap();
    let _steps = child.stdout.take();
    let usage = BufReader::new(child.stderr.take().unwrap()).lines();
    let usage: Vec<String> = usage
        .map(Result::unwrap)
        .take_while(|line| !line.contains("Ctrl-C"))
        .collect();

    for (name, expected) in [
        ("ping", "round trip"),
        ("peers", "shared bits"),
        ("put", "greeting"),
        ("get", "here"),
        ("lookup --trace", "a record, on 4 nodes"),
        ("ui", "http://127.0.0.1:"),
    ] {
        let marker = format!(" {name} --data ");
        let line = usage.iter().find(|line| line.contains(&marker));
        let mut shell = prepared(Command::new("sh"));
        shell.args(["-c", line.expect(name)]).current_dir("/");
        let printed = finish(shell.env_remove("DISPLAY").env_remove("WAYLAND_DISPLAY"));
        assert!(printed.status.success(), "{line:?}: {printed:?}");
        let stdout = String::from_utf8(printed.stdout).unwrap();
        assert!(stdout.contains(expected), "{line:?}: {stdout}");
    }
    interrupt(&child);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(count_entries(temporary.path()), 0);
}

#[test]
fn an_interrupted_test_network_removes_its_stores() {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = kad_node();
    // Too many nodes to finish before the signal arrives.
    command.args(["testnet", "--nodes", "200", "--file", "/dev/null"]);
    let child = command.env("TMPDIR", temporary.path()).spawn().unwrap();
    until("several stores exist", || {
        let directory = fs::read_dir(temporary.path()).unwrap().next();
        directory.is_some_and(|directory| {
            let stores = fs::read_dir(directory.unwrap().path().join("data"));
            stores.is_ok_and(|stores| stores.count() >= 3)
        })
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
    assert!(run(&["testnet", "", "a"]).failure(2).contains("1 to 1024"));
    assert!(run(&["testnet", "\n", "a"]).failure(2).contains("control"));
    assert_eq!(run(&["testnet", "key"]).status.code(), Some(2));
    for arguments in [["--kill", "0.95"], ["--nodes", "3"]] {
        let refused = run(&[&["testnet"][..], &arguments].concat());
        assert_eq!(refused.status.code(), Some(2), "{arguments:?}");
        assert!(refused.stderr.contains(arguments[0]), "{}", refused.stderr);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: prlimit")]
fn a_low_limit_on_open_files_is_reported_before_any_node_starts() {
    let mut command = prepared(Command::new("prlimit"));
    command.args(["--nofile=100", env!("CARGO_BIN_EXE_kad-node"), "testnet"]);
    let error = finish(&mut command).failure(2);
    assert!(error.contains("ulimit -n"), "{error}");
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
