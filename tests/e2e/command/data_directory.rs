//! How commands find their node, and what its data directory remembers.

use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use nix::unistd::Uid;

use crate::command::process::{
    Daemon, finish, http, kad_node, noise, outcome, path, prepared, run, text,
};

/// A command whose default directory is below `home`.
fn at_home(home: &Path, arguments: &[&str]) -> Command {
    let mut command = kad_node();
    command
        .env_remove("KAD_DATA")
        .env("XDG_DATA_HOME", home)
        .args(arguments);
    command
}

#[test]
fn run_and_put_need_no_flag_and_a_stopped_node_is_not_replaced() {
    let home = tempfile::tempdir().unwrap();
    let command = |arguments: &[&str]| at_home(home.path(), arguments);
    let early = command(&["file", "put", "--json", "-"]).spawn().unwrap();
    let daemon = Daemon::spawn(&mut command(&["run"]));
    assert_eq!(outcome(early).json()["pinned"], true);
    assert_eq!(
        daemon.started["socket"],
        path(&home.path().join("kad-node/api.sock"))
    );
    let other = Daemon::start::<&str>(&[]);
    assert_eq!(
        finish(command(&["file", "put", "--json", "-"]).env("KAD_BOOTSTRAP", &other.address))
            .json()["pinned"],
        false
    );

    daemon.stop(Signal::SIGTERM);
    assert_eq!(
        finish(&mut command(&["file", "put", "--json", "-"])).problem(1),
        "not_running"
    );
    let again = Daemon::spawn(&mut command(&["run"]));
    assert_eq!(
        again.run(&["status", "--json"]).last_json()["standalone"],
        true
    );
    assert_eq!(again.pins().len(), 1);
}

#[test]
fn a_default_port_in_use_is_replaced_with_a_warning() {
    let first = Daemon::start::<&str>(&[]);
    // This fails if another process has the port.
    let _taken = UdpSocket::bind("0.0.0.0:4000");
    let mut daemon = Daemon::spawn(kad_node().args(["run", &first.bootstrap()]));
    if daemon.started["listen"][0] != "0.0.0.0:4000" {
        daemon.wait_for_log("the default port 4000 cannot be used");
    }
    daemon.wait_for_log("joined the network");
}

#[test]
fn a_directory_remembers_its_network_and_refuses_another() {
    let dir = tempfile::tempdir().unwrap();
    let [data, config, other_factor] =
        ["data", "node.toml", "other.toml"].map(|name| dir.path().join(name));
    // Only files have a replication factor, so it cannot conflict with the put of a pair.
    fs::write(&other_factor, "replication_factor = 3").unwrap();
    let network = "network = 'mine'\nreplication_factor = 2\nparity = '2+1'\n[parameters]\nk = 4";
    fs::write(&config, network).unwrap();
    let first = Daemon::start(&["--config", path(&config)]);
    let daemon = Daemon::start_in(&data, &["--config", path(&config), &first.bootstrap()]);
    let assert_member = |daemon: Daemon| {
        let stored = daemon.put(&noise(1, 400_000), &[]);
        assert_eq!([&stored["replication_factor"], &stored["parity"]], [2, 1]);
        assert!(daemon.address.starts_with("127.0.0.1:"));
        daemon.run(&["ping", &first.address]).text();
        daemon
            .run(&["put", "city", "Paris", "--config", path(&other_factor)])
            .text();
        assert_eq!(
            daemon.run(&["admin", "crawl", "--json"]).json()["reachable"],
            2
        );
        daemon.stop(Signal::SIGTERM);
    };
    fs::write(&config, "a typo").unwrap();
    assert_member(daemon);

    fs::write(&config, "[parameters]\nk = 5").unwrap();
    for other in [["--network", "nautilus"], ["--config", path(&config)]] {
        let error = finish(kad_node().args(["run", "--data", path(&data)]).args(other)).failure(2);
        assert!(
            error.contains("belongs to") && error.contains("--reset network,parameters"),
            "{error}"
        );
    }
    fs::remove_file(data.join("contacts.json")).unwrap();
    assert_member(Daemon::spawn(kad_node().args([
        "run",
        "--data",
        path(&data),
    ])));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn the_config_file_selects_the_node_of_each_command_also_in_a_long_path() {
    let dir = tempfile::tempdir().unwrap();
    let first = Daemon::start::<&str>(&[]);
    let data = dir.path().join("long".repeat(50));
    let config = dir.path().join("node.toml");
    fs::write(
        &config,
        format!("data = {data:?}\nbootstrap = ['{}']", first.address),
    )
    .unwrap();
    let daemon = Daemon::start(&["--config", path(&config)]);
    let ask =
        |command: &[&str]| run(&[command, &["--json", "--config", path(&config)]].concat()).json();
    assert_eq!(
        ask(&["file", "put", "-"])["key"],
        ask(&["file", "pin", "ls"])["pins"][0]["key"]
    );
    assert_eq!(ask(&["status", "--alive"])["id"], daemon.id);
    assert_eq!(ask(&["peers"])["peers"][0]["id"], first.id);
}

#[test]
fn a_failed_connection_to_the_socket_reports_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let [file, socket] = ["file", "api.sock"].map(|name| dir.path().join(name));
    fs::write(&file, "").unwrap();
    symlink(&socket, &socket).unwrap();
    for (data, reason) in [
        (path(&file), "Not a directory"),
        (path(dir.path()), "symbolic links"),
    ] {
        assert!(run(&["status", "--data", data]).failure(2).contains(reason));
    }
}

/// Only root can give a directory to another user.
#[test]
fn root_leaves_no_file_in_the_directory_of_another_user() {
    const OTHER: u32 = 65_534;
    if !Uid::effective().is_root() {
        return;
    }
    let source = tempfile::tempdir().unwrap();
    Daemon::with_data(source.path(), None).stop(Signal::SIGTERM);
    let foreign = tempfile::tempdir().unwrap();
    chown(&foreign, Some(OTHER), None).unwrap();
    let data = path(foreign.path());

    for arguments in [
        &["run", "--data", data][..],
        // The default directory is in a home that sudo has passed on.
        &["run"],
        &["admin", "store", "copy", path(source.path()), data],
        &["member", "init", "family", "--data", data],
    ] {
        let error = finish(&mut at_home(foreign.path(), arguments)).failure(2);
        assert!(error.contains("sudo -u "), "{error}");
    }
    assert_eq!(fs::read_dir(&foreign).unwrap().count(), 0);
}

/// Only root can start a process as another user. A unit test of the CLI covers the rule for
/// all users.
#[test]
fn the_socket_of_another_user_is_refused() {
    const OTHER: u32 = 65_534;
    if !Uid::effective().is_root() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let [program, foreign, own] = ["program", "kad-node", "own"].map(|name| home.path().join(name));
    // The other user may have no access to the target directory.
    assert!(
        Command::new("install")
            .arg(env!("CARGO_BIN_EXE_kad-node"))
            .arg(&program)
            .status()
            .unwrap()
            .success()
    );
    chown(&home, Some(OTHER), None).unwrap();
    let as_other = || prepared(Command::new(&program));
    let daemon = Daemon::spawn(
        as_other()
            .uid(OTHER)
            .args(["run", "--data", path(&foreign)]),
    );
    fs::create_dir(&own).unwrap();
    fs::set_permissions(&own, Permissions::from_mode(0o700)).unwrap();
    symlink(foreign.join("api.sock"), own.join("api.sock")).unwrap();
    for arguments in [
        &["file", "put", "-"][..],
        &["file", "put", "-", "--data", path(&own)],
    ] {
        assert!(
            finish(&mut at_home(home.path(), arguments))
                .failure(2)
                .contains("belongs to another user")
        );
    }
    assert!(
        daemon.pins().is_empty(),
        "root may name the directory of a service"
    );
    assert!(
        finish(as_other().uid(OTHER).args(["status", "--data", path(&own)]))
            .failure(2)
            .contains("Permission denied")
    );
}

#[test]
fn silent_and_malformed_clients_delay_no_command_and_no_scrape() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start_in(dir.path(), &["--metrics=127.0.0.1:0"]);
    let socket = text(&daemon.started["socket"]);
    let metrics = text(&daemon.started["metrics"]);
    let mut silent = [(); 32].map(|()| {
        (
            UnixStream::connect(&socket).unwrap(),
            TcpStream::connect(&metrics).unwrap(),
        )
    });
    daemon.put(b"content", &[]);
    assert!(http(&metrics, "GET /metrics", "Host: localhost").starts_with("HTTP/1.1 200"));
    // The oldest connection is still open, so no request has waited for its timeout.
    let oldest = &mut silent[0].0;
    let mut answer = String::new();
    oldest.write_all(b"nonsense\n").unwrap();
    oldest.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
}

#[test]
fn tokens_are_private_and_outlast_a_restart_and_a_public_gateway_serves_only_pins() {
    let dir = tempfile::tempdir().unwrap();
    assert!(
        run(&["admin", "token", "--data", path(dir.path())])
            .failure(1)
            .contains("--api")
    );
    let mut tokens = None;
    for (gateway, serves_all) in [("127.0.0.1:0", true), ("0.0.0.0:0", false)] {
        let daemon = Daemon::start_in(
            dir.path(),
            &[
                "--api=127.0.0.1:0",
                "--http-host=node.test",
                "--gateway",
                gateway,
            ],
        );
        let [full, read] = tokens.get_or_insert_with(|| {
            [&["admin", "token"][..], &["admin", "token", "--read-only"]]
                .map(|command| daemon.run(command).text())
        });
        let status = |listener: &str, request: &str, token: &str| {
            let headers = format!("Host: node.test\r\nAuthorization: Bearer {}", token.trim());
            http(&text(&daemon.started[listener]), request, &headers)[9..12].to_owned()
        };
        assert_eq!(
            [full.as_str(), read, "wrong"].map(|token| status("api", "POST /v1/files", token)),
            ["201", "403", "401"]
        );
        let unpinned = text(&daemon.put(b"brief", &["--ttl=1h"])["key"]);
        assert_eq!(
            status("gateway", &format!("GET /files/{unpinned}"), "") == "200",
            serves_all
        );
        for name in ["token", "token.read", "api.sock"] {
            assert_eq!(
                fs::metadata(dir.path().join(name))
                    .unwrap()
                    .permissions()
                    .mode()
                    & 0o777,
                0o600
            );
        }
    }
}
