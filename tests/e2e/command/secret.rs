//! The secret of a network, from a file or from the environment.

use std::fs;

use nix::sys::signal::Signal;

use crate::command::process::{Daemon, finish, kad_node, path, run};

const OLD: &str = "the old secret of the shop";
const NEW: &str = "the new secret of the shop";

#[test]
fn a_daemon_admits_the_commands_with_its_secret_and_reloads_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    fs::write(&file, format!("{OLD}\r\n")).unwrap();
    let mut daemon = Daemon::start_in(
        &dir.path().join("node"),
        &["--network-secret-file", path(&file)],
    );
    daemon.run(&["put", "city", "Paris"]).text();

    let get = ["get", "city", &daemon.bootstrap()];
    let get_with = |secret| finish(kad_node().env("KAD_NETWORK_SECRET", secret).args(get));
    assert_eq!(get_with(OLD).text().trim(), "Paris");
    for refused in [run(&get), get_with(NEW)] {
        assert!(
            !refused.status.success() && refused.stderr.contains("do not have the same secret"),
            "{refused:?}"
        );
    }
    daemon.wait_for_log("do not have the same secret");

    fs::write(&file, "short").unwrap();
    daemon.signal(Signal::SIGHUP);
    daemon.wait_for_log("the previous secret stays in effect");
    assert_eq!(get_with(OLD).text().trim(), "Paris");

    fs::write(&file, NEW).unwrap();
    daemon.signal(Signal::SIGHUP);
    daemon.wait_for_log("the secret was reloaded");
    assert_eq!(get_with(NEW).text().trim(), "Paris");
    assert!(!get_with(OLD).status.success());
    assert_eq!(daemon.logged("of the shop"), [""; 0]);

    let secret = ["--network-secret-file", path(&file)];
    run(&[&["ping", &daemon.address], &secret[..]].concat()).text();
    let gateway = [
        "run",
        "--listen=127.0.0.1:0",
        "--gateway=127.0.0.1:0",
        "--gateway-dht=*",
    ];
    let error = run(&[&gateway[..], &secret].concat()).failure(2);
    assert!(error.contains("a closed network"), "{error}");
}

#[test]
fn a_daemon_does_not_start_again_without_the_secret_of_its_environment() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["run", "--listen=127.0.0.1:0", "--data", path(dir.path())];
    Daemon::spawn(kad_node().env("KAD_NETWORK_SECRET", OLD).args(arguments)).stop(Signal::SIGTERM);
    for file in fs::read_dir(dir.path()).unwrap() {
        let saved = fs::read_to_string(file.unwrap().path()).unwrap_or_default();
        assert!(!saved.contains(OLD), "{saved}");
    }

    let error = run(&arguments).failure(2);
    assert!(error.contains("KAD_NETWORK_SECRET is not set"), "{error}");
    let error = finish(kad_node().env("KAD_NETWORK_SECRET", "").args(arguments)).failure(2);
    assert!(error.contains("at least 16 bytes"), "{error}");

    let daemon = Daemon::start_in(dir.path(), &["--reset=requires_network_secret"]);
    run(&["put", "city", "Paris", &daemon.bootstrap()]).text();
}

#[test]
fn a_daemon_behind_a_proxy_trusts_no_peer_without_a_secret() {
    let dir = tempfile::tempdir().unwrap();
    let proxied = |name: &str, options: &[&str]| {
        let mut command = kad_node();
        command
            .env("KAD_BEHIND_PROXY", "1")
            .arg("run")
            .args(options);
        command.arg("--data").arg(dir.path().join(name));
        command
    };
    let listen = "--listen=127.0.0.1:0";
    let error = finish(&mut proxied("cluster", &[listen])).failure(2);
    assert!(error.contains("KAD_NETWORK_SECRET"), "{error}");

    let cluster = Daemon::spawn(proxied("cluster", &[listen]).env("KAD_NETWORK_SECRET", OLD));
    let open = Daemon::spawn(&mut proxied("open", &[listen, "--network-kind=open"]));
    let standalone = Daemon::spawn(&mut proxied("standalone", &[]));
    for daemon in [cluster, open, standalone] {
        daemon.run(&["put", "city", "Paris"]).text();
    }
}
