//! `forward`.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, ChildStdout, Stdio};
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::command::process::{Daemon, kad_node, noise, run_with_input, text};

/// A service that reads all data and sends it back in reverse order.
pub(crate) fn reversing_service() -> u16 {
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

#[test]
fn allowed_ports_of_a_peer_are_forwarded_and_others_are_refused() {
    let (allowed, forbidden) = (reversing_service().to_string(), reversing_service().to_string());
    let first = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", first.address);
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &config,
        format!("from = ['anyone']\nallow_forward = ['{allowed}']"),
    )
    .unwrap();
    let daemon = Daemon::start(&[&at, "--config", config.path().to_str().unwrap()]);
    let child = kad_node()
        .args(["forward", &daemon.id, "--json", "--bootstrap", &first.address])
        .args([format!("0:{allowed}"), format!("127.0.0.1:0:127.0.0.1:{allowed}")])
        .args([format!("0:{forbidden}"), format!("0:localhost:{allowed}")])
        .spawn()
        .unwrap();
    let mut forwarding = KillOnDrop(child);
    let child = &mut forwarding.0;
    let mut line = String::new();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    stdout.read_line(&mut line).unwrap();
    let report: Value = serde_json::from_str(&line).unwrap();
    let local = |n: usize| text(&report["forwards"][n]["listen"]);
    let asking: Vec<_> = (0..8)
        .map(|n| {
            let at = local(n % 2);
            thread::spawn(move || {
                let question = noise(n as u64, 100_000 * n);
                let mut answer = ask(&at, &question);
                answer.reverse();
                assert!(answer == question, "connection {n}");
            })
        })
        .collect();
    for asking in asking {
        asking.join().unwrap();
    }
    assert_eq!(ask(&local(2), b"hello"), b"");
    assert_eq!(ask(&local(3), b"hello"), b"", "another name of the allowed port");
    let at = format!("--bootstrap={}", first.address);
    let piped = run_with_input(&["connect", &daemon.id, "--to", &allowed, &at], b"drawer");
    assert_eq!(piped.status.code(), Some(0), "{}", piped.stderr);
    assert_eq!(piped.stdout, b"reward");
    let refused = run_with_input(&["connect", &daemon.id, "--to", &forbidden, &at], b"drawer");
    assert_eq!(refused.status.code(), Some(1), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("does not allow forwarding to"),
        "{}",
        refused.stderr
    );
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGINT).unwrap();
    let mut rest = String::new();
    stdout.read_to_string(&mut rest).unwrap();
    let mut errors = String::new();
    child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0), "{errors}");
    let report: Value = serde_json::from_str(rest.lines().last().unwrap()).unwrap();
    assert_eq!(
        (&report["connections"], &report["failed"]),
        (&8.into(), &2.into()),
        "{errors}"
    );
    assert_eq!(report["sent"], 2_800_000);
    assert!(errors.contains("does not allow forwarding to"), "{errors}");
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

/// A `kad-node forward` of one port. Killed when dropped.
struct Forwarding {
    child: KillOnDrop,
    stdout: BufReader<ChildStdout>,
    /// The local address.
    at: String,
}

impl Forwarding {
    fn start(bootstrap: &Daemon, id: &str, port: u16) -> Self {
        let mut child = kad_node()
            .args(["forward", id, &format!("0:{port}"), "--json"])
            .args(["--bootstrap", &bootstrap.address])
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let child = KillOnDrop(child);
        let mut line = String::new();
        stdout.read_line(&mut line).unwrap();
        let report: Value = serde_json::from_str(&line).unwrap();
        let at = text(&report["forwards"][0]["listen"]);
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
    let error = stream.read_to_end(&mut Vec::new()).expect_err("a regular end");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_connection_that_is_reset_at_one_end_is_reset_at_the_other() {
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = service.local_addr().unwrap().port();
    let first = Daemon::start::<&str>(&[]);
    let daemon = Daemon::start(&[
        "--bootstrap",
        &first.address,
        "--from=anyone",
        "--allow-forward",
        &port.to_string(),
    ]);
    let forwarding = Forwarding::start(&first, &daemon.id, port);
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

    // An interrupt resets open connections too.
    let (near, far) = pair();
    send_half(&far);
    receive_half(&near);
    assert_eq!(forwarding.ends()["failed"], 2);
    is_reset(near);
    is_reset(far);
}

#[test]
fn forwarding_reconnects_to_a_restarted_peer_and_reports_all_paths() {
    let dir = tempfile::tempdir().unwrap();
    let service = reversing_service();
    let first = Daemon::start::<&str>(&[]);
    let arguments = [
        format!("--data={}", dir.path().display()),
        format!("--bootstrap={}", first.address),
        format!("--allow-forward={service}"),
        "--from=anyone".to_owned(),
    ];
    let daemon = Daemon::start(&arguments);
    let (id, address) = (daemon.id.clone(), daemon.address.clone());
    let forwarding = Forwarding::start(&first, &id, service);
    assert_eq!(ask(&forwarding.at, b"drawer"), b"reward");
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let mut daemon = Daemon::start_at(&address, &arguments);
    assert_eq!(daemon.id, id);
    // The first request detects that the peer was lost.
    assert_eq!(ask(&forwarding.at, b"reviled"), b"deliver");
    // A killed process leaves connections that the next one does not know.
    daemon.kill();
    let _daemon = Daemon::start_at(&address, &arguments);
    assert_eq!(ask(&forwarding.at, b"stressed"), b"desserts");
    let report = forwarding.ends();
    assert_eq!(
        (&report["connections"], &report["failed"]),
        (&3.into(), &0.into()),
        "{report}"
    );
    let paths = report["paths"].as_array().unwrap();
    let found = paths.iter().filter(|path| path["kind"].is_string()).count();
    assert!(
        found >= 2 && paths.last().unwrap()["kind"].is_string(),
        "{report}"
    );
}
