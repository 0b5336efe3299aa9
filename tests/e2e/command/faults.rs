//! Full disks, blocked logs, signals, suspended processes, and copied keys.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::UdpSocket;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kad_net::{Reply as _, Transport as _};
use nix::pty::openpty;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::command::hostile::attackers::{answer_honestly, honest_answer, member};
use crate::command::process::{
    Daemon, kad_node, noise, outcome, path, run, run_with_input, text, until,
};

/// Limits the size of the files of a process, which simulates a full disk.
fn limit_files(daemon: &Daemon, bytes: &str) {
    let limited = Command::new("prlimit")
        .args([
            &format!("--pid={}", daemon.pid()),
            &format!("--fsize={bytes}:unlimited"),
        ])
        .status();
    assert!(limited.unwrap().success());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: prlimit")]
fn a_node_with_a_full_disk_serves_reads_and_stores_again_once_there_is_space() {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::with_data(dir.path(), None);
    let at = format!("--bootstrap={}", daemon.address);
    let put = |bytes: &[u8]| run_with_input(&["file", "put", "--json", &at, "-"], bytes);
    let before = text(&put(b"before").json()["key"]);
    let stores = || run(&["ping", "--json", &daemon.address]).json()["stores"].clone();
    assert_eq!(stores(), json!(true));

    limit_files(&daemon, "2000000");
    let large = tempfile::NamedTempFile::new().unwrap();
    fs::write(&large, noise(1, 4_000_000)).unwrap();
    let refused = run(&["file", "put", &at, path(large.path())]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(
        refused.stderr.contains("1 node fails or is overloaded"),
        "{}",
        refused.stderr
    );
    assert!(!refused.stderr.contains("--quorum"), "{}", refused.stderr);
    assert_eq!(stores(), json!(false));
    let status = run(&["status", "--json", "--data", path(dir.path())]);
    assert_eq!(status.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&status.stdout).contains("cannot access the disk"));
    let alive = run(&["status", "--alive", "--data", path(dir.path())]);
    assert!(alive.failure(3).contains("cannot access the disk"));
    assert_eq!(run(&["file", "get", &at, &before]).text(), "before");

    limit_files(&daemon, "unlimited");
    until("it stores again", || put(b"after").status.success());
    assert_eq!(stores(), json!(true));
    daemon.wait_for_log("the store works again");
    assert_eq!(
        daemon.logged("ERROR").len(),
        1,
        "{:?}",
        daemon.logged("ERROR")
    );
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let daemon = Daemon::with_data(dir.path(), None);
    let at = format!("--bootstrap={}", daemon.address);
    assert_eq!(
        run(&["file", "get", &at, &before]).text(),
        "before",
        "an acknowledged record was lost"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn a_daemon_runs_on_if_its_log_cannot_be_written() {
    let full = File::options().write(true).open("/dev/full").unwrap();
    stores_and_serves_with_its_log_at(full.into());
}

#[test]
fn a_daemon_runs_on_if_its_log_is_not_read() {
    stores_and_serves_with_its_log_at(Stdio::piped());
}

/// Runs a daemon with the most detailed log, which fills a pipe.
fn stores_and_serves_with_its_log_at(stderr: Stdio) {
    let dir = tempfile::tempdir().unwrap();
    let mut child = kad_node()
        .args([
            "run",
            "--json",
            "--listen",
            "127.0.0.1:0",
            "--data",
            path(dir.path()),
        ])
        .env("RUST_LOG", "trace")
        .stderr(stderr)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let first: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    let at = format!("--bootstrap={}", text(&first["addresses"][0]));
    let content = noise(1, 1_000_000);
    let key = text(&run_with_input(&["file", "put", "--json", &at, "-"], &content).json()["key"]);
    assert!(run(&["file", "get", &at, &key]).stdout == content);
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    nix::sys::signal::kill(pid, Signal::SIGTERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn the_log_has_colours_only_in_a_terminal_with_colours() {
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    for (name, value, has_colours) in [
        ("TERM", "xterm", true),
        ("TERM", "dumb", false),
        ("NO_COLOR", "1", false),
    ] {
        let terminal = openpty(None, None).unwrap();
        // It logs a line before it fails.
        let mut command = kad_node();
        command
            .args(["run", "--listen", &address])
            .stderr(terminal.slave);
        command
            .env("TERM", "xterm")
            .env_remove("NO_COLOR")
            .env(name, value);
        assert_eq!(command.output().unwrap().status.code(), Some(2));
        let mut log = [0; 4096];
        let length = File::from(terminal.master).read(&mut log).unwrap();
        assert_eq!(log[..length].contains(&0x1b), has_colours, "{name}={value}");
    }
}

#[test]
fn a_daemon_survives_sighup() {
    let mut daemon = Daemon::start::<&str>(&[]);
    daemon.signal(Signal::SIGHUP);
    daemon.wait_for_log("no deny list to reload");
    assert!(run(&["ping", &daemon.address]).status.success());
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
}

#[tokio::test]
async fn a_suspended_command_accepts_the_answer_that_arrived_meanwhile() {
    let peer = Arc::new(member(51));
    let child = kad_node()
        .args(["ping", &peer.local().address.to_string()])
        .spawn()
        .unwrap();
    let pid = Pid::from_raw(child.id().try_into().unwrap());
    let asked = peer.accept().await.unwrap();
    kill(pid, Signal::SIGSTOP).unwrap();
    tokio::spawn(asked.reply.send(honest_answer(&asked.frame)));
    // Longer than the timeout of a request.
    tokio::time::sleep(Duration::from_secs(3)).await;
    answer_honestly(&peer);
    kill(pid, Signal::SIGCONT).unwrap();
    let ended = tokio::task::spawn_blocking(move || outcome(child))
        .await
        .unwrap();
    ended.text();
}

#[test]
fn a_second_node_with_one_key_exits_with_that_reason() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let copied = dir.path().join("copied");
    let mut neighbour = Daemon::start::<&str>(&[]);
    let mut original = Daemon::with_data(&data, Some(&neighbour));
    neighbour.wait_for_contact(&original.id);
    fs::create_dir(&copied).unwrap();
    fs::copy(data.join("key"), copied.join("key")).unwrap();
    for through in [&neighbour, &original] {
        let (status, last_line) = Daemon::with_data(&copied, Some(through)).wait();
        assert_eq!(status, Some(2));
        assert_eq!(
            last_line["detail"],
            "another running process uses the key of this node"
        );
    }
    neighbour.wait_for_log("a second process with the key of a connected peer was refused");
    original.wait_for_log("another node is using this node's key");
    let status = String::from_utf8(original.run(&["status"]).stdout).unwrap();
    assert!(
        status.contains("another node has used this node's key"),
        "{status}"
    );
}
