//! `service add`, `service forward`, and `service connect` to a service, outside a network of members.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::command::process::{
    Daemon, feed, http, noise, outcome, run, run_with_input, text, until,
};

/// A service that reads all data and sends it back in reverse order.
fn reversing_service() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            thread::spawn(move || {
                let mut bytes = Vec::new();
                // Some tests reset connections.
                if stream.read_to_end(&mut bytes).is_ok() {
                    bytes.reverse();
                    let _ = stream.write_all(&bytes);
                }
            });
        }
    });
    port
}

fn ask(at: &str, question: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(at).unwrap();
    let mut answer = Vec::new();
    // A connection that is not forwarded is reset, perhaps before all data was sent.
    let _ = stream
        .write_all(question)
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .and_then(|()| stream.read_to_end(&mut answer));
    answer
}

/// The daemons `home` and `laptop` of an open network, and the address of a service that only
/// `laptop` may use.
fn with_service(dir: &Path, target: &str) -> (Daemon, Daemon, String) {
    let laptop = Daemon::start_in(
        &dir.join("laptop"),
        &["--network-kind=open", "--api=127.0.0.1:0"],
    );
    let home = Daemon::start_in(
        &dir.join("home"),
        &["--network-kind=open", &laptop.bootstrap()],
    );
    let added = home
        .run(&[
            "service", "add", "web", target, "--allow", &laptop.id, "--json",
        ])
        .json();
    (home, laptop, text(&added["address"]))
}

#[test]
fn a_service_serves_its_allowed_peer_and_refuses_others_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let (mut home, laptop, web) = with_service(dir.path(), &reversing_service().to_string());
    let forwarding = Forwarding::start(&laptop, &web);
    thread::scope(|scope| {
        for n in 0..8 {
            let at = &forwarding.at;
            let mut connect = laptop.command(&["service", "connect", &web]);
            scope.spawn(move || {
                let question = noise(n as u64, 100_000 * n);
                let answer: Vec<_> = question.iter().rev().copied().collect();
                assert!(
                    ask(at, &question) == answer && feed(&mut connect, &question).bytes() == answer
                );
            });
        }
    });
    assert_eq!(
        feed(&mut home.command(&["service", "connect", "web"]), b"drawer").bytes(),
        b"reward"
    );
    let stranger = run(&["service", "connect", &web, &laptop.bootstrap()]).failure(1);
    assert!(
        stranger.contains("does not admit") && stranger.contains("--allow"),
        "{stranger}"
    );
    home.wait_for_log("a peer that is not admitted was refused");
    // An announcement alone leads nowhere, and a service needs a list of peers.
    assert!(
        laptop
            .run(&["service", "forward", "web", "0"])
            .failure(2)
            .contains("web@ID")
    );
    assert!(
        home.run(&["service", "add", "ssh", "22"])
            .failure(2)
            .contains("--allow")
    );
    let report = forwarding.ends();
    assert_eq!(
        (&report["connections"], &report["sent"]),
        (&8.into(), &2_800_000.into())
    );

    home.run(&[
        "service",
        "add",
        "web",
        &reversing_service().to_string(),
        "--allow=anyone",
    ])
    .text();
    assert_eq!(
        run_with_input(
            &["service", "connect", &web, "-q", &laptop.bootstrap()],
            b"drawer"
        )
        .bytes(),
        b"reward"
    );
    home.run(&["service", "rm", "web"]).text();
    assert!(
        laptop
            .run(&["service", "connect", &web])
            .failure(1)
            .contains("service add")
    );
    assert!(home.pins().is_empty() && home.leases().is_empty());
}

#[test]
fn an_upgrade_reaches_a_unix_socket_and_a_token_reaches_only_this_machine() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("web.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = std::io::copy(&mut &stream, &mut &stream);
        }
    });
    let (home, laptop, web) = with_service(dir.path(), socket.to_str().unwrap());
    let api = text(&laptop.started["api"]);
    let token = laptop.run(&["admin", "token"]).text();
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {}", token.trim());
    let mut stream = TcpStream::connect(&api).unwrap();
    let upgrade = "Connection: Upgrade\r\nUpgrade: kad-tunnel";
    write!(
        stream,
        "POST /v1/services/{web}/tunnel HTTP/1.1\r\n{upgrade}\r\n{headers}\r\n\r\n"
    )
    .unwrap();
    let lines = BufReader::new(&stream).lines().map(Result::unwrap);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(
        head[0].contains("101") && head.contains(&format!("kad-peer: {}", home.id)),
        "{head:?}"
    );
    send_half(&stream);
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(std::io::read_to_string(stream).unwrap(), "half");
    for (request, status) in [
        (
            "PUT /v1/services/db?allow=anyone&target=192.0.2.1:5432",
            "403",
        ),
        ("PUT /v1/services/db?allow=anyone&target=127.0.0.1:1", "200"),
        (
            "PUT /v1/services/db?allow=anyone&target=/run/docker.sock",
            "403",
        ),
        ("POST /v1/services/db/forward?listen=0.0.0.0:0", "403"),
        ("POST /v1/services/db/tunnel", "400"),
    ] {
        assert_eq!(&http(&api, request, &headers)[9..12], status, "{request}");
    }
    for encoding in [
        "Content-Type: multipart/form-data; boundary=x",
        "Content-Encoding: gzip",
    ] {
        let response = http(&api, "POST /v1/files", &format!("{headers}\r\n{encoding}"));
        assert_eq!(&response[9..12], "415", "{encoding}");
    }
}

/// A child that is killed when it is dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A `kad-node service forward` of one port. Killed when dropped.
struct Forwarding {
    child: KillOnDrop,
    stdout: BufReader<ChildStdout>,
    /// The local address.
    at: String,
}

impl Forwarding {
    fn start(daemon: &Daemon, service: &str) -> Self {
        let mut child = daemon
            .command(&["service", "forward", service, "0", "--json"])
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let child = KillOnDrop(child);
        let mut line = String::new();
        stdout.read_line(&mut line).unwrap();
        let report: Value = serde_json::from_str(&line).unwrap();
        let at = text(&report["listen"]);
        Self { child, stdout, at }
    }

    /// Interrupts it, and returns its final report.
    fn ends(mut self) -> Value {
        let pid = i32::try_from(self.child.0.id()).unwrap();
        kill(Pid::from_raw(pid), Signal::SIGINT).unwrap();
        let mut rest = String::new();
        self.stdout.read_to_string(&mut rest).unwrap();
        serde_json::from_str(rest.lines().last().unwrap()).unwrap()
    }
}

fn send_half(mut stream: &TcpStream) {
    stream.write_all(b"half").unwrap();
}

fn receive_half(mut stream: &TcpStream) {
    let mut half = [0; 4];
    stream.read_exact(&mut half).unwrap();
    assert_eq!(&half, b"half");
}

/// Closes a connection with unread data, which resets it.
fn reset(stream: TcpStream) {
    stream.peek(&mut [0]).unwrap();
    drop(stream);
}

fn is_reset(mut stream: TcpStream) {
    let error = stream
        .read_to_end(&mut Vec::new())
        .expect_err("a regular end");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_connection_that_is_reset_at_one_end_is_reset_at_the_other() {
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = service.local_addr().unwrap().port();
    let dir = tempfile::tempdir().unwrap();
    let (_home, laptop, web) = with_service(dir.path(), &port.to_string());
    let forwarding = Forwarding::start(&laptop, &web);
    let pair = || {
        let near = TcpStream::connect(&forwarding.at).unwrap();
        let (far, _) = service.accept().unwrap();
        (near, far)
    };

    let (near, far) = pair();
    send_half(&far);
    receive_half(&near);
    send_half(&near);
    reset(far);
    is_reset(near);

    let (near, far) = pair();
    send_half(&near);
    receive_half(&far);
    send_half(&far);
    reset(near);
    is_reset(far);

    // A pipe cannot be reset, so the exit status reports it.
    let connecting = laptop
        .command(&["service", "connect", &web])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    connecting
        .stdin
        .as_ref()
        .unwrap()
        .write_all(b"half")
        .unwrap();
    reset(service.accept().unwrap().0);
    assert!(outcome(connecting).failure(1).contains("ended early"));

    // An interrupt resets open connections too.
    let (near, far) = pair();
    send_half(&far);
    receive_half(&near);
    assert_eq!(forwarding.ends()["failed"], 2);
    is_reset(near);
    is_reset(far);
}

#[test]
fn a_service_and_a_forwarded_port_outlast_restarts_of_both_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let (mut home, laptop, web) = with_service(dir.path(), &reversing_service().to_string());
    let forwarding = Forwarding::start(&laptop, &web);
    let restart = |daemon: Daemon, signal| {
        let address = daemon.address.clone();
        let data = text(&daemon.started["data"]);
        daemon.signal(signal);
        match signal {
            Signal::SIGKILL => drop(daemon),
            _ => drop(daemon.wait()),
        }
        Daemon::start_at(&address, &["--data", &data])
    };
    // A killed process leaves connections that the next process does not know.
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        home = restart(home, signal);
        assert_eq!(
            home.run(&["service", "ls", "--json"]).json()["services"][0]["state"],
            "up"
        );
        assert_eq!(ask(&forwarding.at, b"drawer"), b"reward");
    }
    let address = laptop.address.clone();
    let data = text(&laptop.started["data"]);
    drop(laptop);
    let _laptop = Daemon::start_at(&address, &["--data", &data, &home.bootstrap()]);
    until("the port is open again", || {
        TcpStream::connect(&forwarding.at).is_ok()
    });
    assert_eq!(ask(&forwarding.at, b"stressed"), b"desserts");
}
