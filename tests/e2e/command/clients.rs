//! Bootstrap, configuration and interruption of client commands.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::UdpSocket;
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::command::process::{
    DEADLINE, Daemon, finish, kad_node, outcome, path, run, run_with_input, text,
};

#[test]
fn one_bootstrap_node_that_works_is_enough() {
    let daemon = Daemon::start::<&str>(&[]);
    let dead = UdpSocket::bind("127.0.0.1:0").unwrap();
    let both = format!(
        "--bootstrap={},{}",
        dead.local_addr().unwrap(),
        daemon.address
    );
    assert_eq!(
        run_with_input(&["file", "put", &both, "--json", "-"], b"x").json()["replicas"],
        1
    );
}

#[test]
fn a_client_reaches_a_daemon_over_ipv6() {
    if UdpSocket::bind("[::1]:0").is_err() {
        return; // This machine has no IPv6.
    }
    let daemon = Daemon::start_at::<&str>("[::1]:0", &[]);
    let put = run_with_input(
        &["file", "put", "--bootstrap", &daemon.address, "--json", "-"],
        b"six",
    )
    .json();
    assert_eq!(put["replicas"], 1);
    let key = put["key"].as_str().unwrap().to_owned();
    assert_eq!(
        run(&["file", "get", &key, "--bootstrap", &daemon.address]).text(),
        "six"
    );
}

#[test]
fn flags_override_the_environment_which_overrides_the_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good.toml");
    let bad = dir.path().join("bad.toml");
    let daemon = Daemon::start(&["--network", "mine"]);
    let closest = ["lookup", &"00".repeat(32), "--json"].map(ToOwned::to_owned);
    fs::write(
        &good,
        format!("network = \"mine\"\nbootstrap = [\"{}\"]\n", daemon.address),
    )
    .unwrap();
    fs::write(
        &bad,
        "network = \"mine\"\nbootstrap = [\"nowhere.invalid:1\"]\n",
    )
    .unwrap();
    let ask = |config: &Path, environment: &str, flags: &[&str]| {
        let mut command = kad_node();
        command
            .args(&closest)
            .arg("--config")
            .arg(config)
            .args(flags);
        finish(command.env("KAD_BOOTSTRAP", environment))
    };
    assert_eq!(
        ask(&good, "", &[]).json()["closest"][0]["id"],
        daemon.id.as_str()
    );
    assert_eq!(
        ask(&bad, &daemon.address, &[]).json()["closest"][0]["id"],
        daemon.id.as_str()
    );
    let flag = ["--bootstrap", &daemon.address];
    assert_eq!(
        ask(&bad, "nonsense", &flag).json()["closest"][0]["id"],
        daemon.id.as_str()
    );
    assert!(
        ask(&good, "nonsense", &[])
            .failure(2)
            .starts_with("KAD_BOOTSTRAP: ")
    );
    assert!(ask(&bad, "", &[]).failure(2).contains("nowhere.invalid"));
    assert!(
        ask(&good, "", &["--network", "other"])
            .failure(2)
            .contains("another network")
    );
}

#[test]
fn the_environment_selects_the_network_for_all_commands() {
    let in_network = |name: &str, arguments: &[&str]| {
        let mut command = kad_node();
        command.env("KAD_NETWORK", name).args(arguments);
        command
    };
    let mut daemon = in_network("mine", &["run", "--json", "--listen", "127.0.0.1:0"])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut first = String::new();
    let mut lines = BufReader::new(daemon.stdout.take().unwrap());
    lines.read_line(&mut first).unwrap();
    let first: Value = serde_json::from_str(&first).unwrap();
    assert_eq!(first["network"], "mine");
    let id = text(&first["id"]);
    let address = text(&first["addresses"][0]);
    for arguments in [
        ["ping", &address, "--json"],
        ["lookup", &id, &format!("--bootstrap={address}")],
    ] {
        finish(&mut in_network("mine", &arguments)).text();
        assert!(
            !finish(&mut in_network("other", &arguments))
                .status
                .success()
        );
    }
    daemon.kill().unwrap();
    daemon.wait().unwrap();
}

#[test]
fn a_daemon_reads_its_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    let data = dir.path().join("data");
    let text = format!(
        "data = {data:?}\nnetwork = \"small\"\nlog = \"warn\"\n[parameters]\nk = 4\nmax_value = 1000\n[limits]\nqueries = 50\n\
         [intervals]\nrefresh = \"10m\"\n"
    );
    fs::write(&config, text).unwrap();
    let daemon = Daemon::start(&["--config", path(&config)]);
    assert!(data.join("records.redb").is_dir());
    assert_eq!(daemon.started["network"], "small");
    let client = [
        "--config",
        path(&config),
        "--bootstrap",
        &daemon.address,
        "--json",
        "-",
    ];
    let put = run_with_input(
        &[&["file", "put"], client.as_slice()].concat(),
        b"0123456789",
    )
    .json();
    assert_eq!(put["replicas"], 1);
    let wide = [&["file", "put", "--parity", "32+8"], client.as_slice()].concat();
    let large = run_with_input(&wide, &[7; 1001]).failure(2);
    assert!(
        large.contains("32+8; choose a code with fewer chunks"),
        "{large}"
    );
    let plain = [&["file", "put", "--parity", "none"], client.as_slice()].concat();
    assert_eq!(run_with_input(&plain, &[7; 1001]).json()["chunks"], 2);
    let key = dir.path().join("key");
    run(&["admin", "key", "new", "--out", path(&key)]).text();
    let signed = ["record", "put", "a", "--sign-with", path(&key)];
    let sentence = run_with_input(&[signed.as_slice(), &client].concat(), &[0; 1001]).failure(2);
    assert!(sentence.contains("1000 bytes"), "{sentence}");
}

#[test]
fn signals_end_a_command_quietly() {
    for (signal, code) in [
        (Signal::SIGINT, 130),
        (Signal::SIGTERM, 143),
        (Signal::SIGHUP, 129),
    ] {
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        silent.set_read_timeout(Some(DEADLINE)).unwrap();
        let at = silent.local_addr().unwrap().to_string();
        let child = kad_node()
            .args(["file", "get", &"00".repeat(32), "--bootstrap", &at])
            .spawn()
            .unwrap();
        // Its first datagram shows that it catches signals.
        silent.recv_from(&mut [0; 2048]).unwrap();
        kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), signal).unwrap();
        let ended = outcome(child);
        assert_eq!(
            (
                ended.status.code(),
                ended.stdout.len(),
                ended.stderr.as_str()
            ),
            (Some(code), 0, "")
        );
    }
}

#[test]
fn signals_end_a_command_that_waits_for_the_network_immediately() {
    let id = "00".repeat(32);
    for arguments in [
        &["service", "connect", &id][..],
        &["service", "listen"],
        &["service", "forward", &format!("web@{id}"), "0"],
    ] {
        for (signal, code) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
            let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
            silent.set_read_timeout(Some(DEADLINE)).unwrap();
            let at = silent.local_addr().unwrap().to_string();
            let child = kad_node()
                .args(arguments)
                .args(["--no-mdns", "--bootstrap", &at])
                .spawn()
                .unwrap();
            silent.recv_from(&mut [0; 2048]).unwrap();
            kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), signal).unwrap();
            let ended = outcome(child);
            // Without the signal, the command would fail with exit status 2.
            assert_eq!(
                ended.status.code(),
                Some(code),
                "{arguments:?} {signal}: {}",
                ended.stderr
            );
        }
    }
}
