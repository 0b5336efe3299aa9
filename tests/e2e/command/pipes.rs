//! `service listen` and `service connect`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use kad_net::quic::Protocol;
use kad_node::net::ConnectError;
use kad_node::{Node, Peer};
use nix::pty::openpty;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::command::outcome::Outcome;
use crate::command::process::{
    Daemon, feed, finish, kad_node, kad_node_under_nohup, noise, outcome, path, run,
    run_with_input, text,
};

/// Limit on the run time of a listener. It is killed then, so that tests that wait for its output
/// fail.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(180);

/// A `kad-node service listen` that has printed its id. Killed when dropped.
struct Listening {
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: Option<BufReader<ChildStdout>>,
    stderr: BufReader<ChildStderr>,
    id: String,
    /// Its invitation, or its id if it has none.
    peer: String,
    /// Dropping it ends the thread that would kill the child.
    _watched: mpsc::SyncSender<()>,
}

impl Listening {
    /// The arguments of the command that connects to it.
    fn connect_arguments<'a>(&'a self, daemon: &'a Daemon) -> [&'a str; 6] {
        [
            "service",
            "connect",
            &self.peer,
            "--json",
            "--bootstrap",
            &daemon.address,
        ]
    }

    fn start(daemon: &Daemon, arguments: &[&str]) -> Self {
        Self::between(daemon, arguments, Stdio::piped(), Stdio::piped())
    }

    /// Starts the command with the given input and output.
    fn between(daemon: &Daemon, arguments: &[&str], input: Stdio, output: Stdio) -> Self {
        Self::spawn(kad_node().stdin(input).stdout(output), daemon, arguments)
    }

    fn spawn(command: &mut Command, daemon: &Daemon, arguments: &[&str]) -> Self {
        command
            .args(["service", "listen", "--json", "--listen", "127.0.0.1:0"])
            .args(["--bootstrap", &daemon.address])
            .args(arguments);
        Self::of(command)
    }

    fn of(command: &mut Command) -> Self {
        let mut child = command.spawn().unwrap();
        let (watched, watch) = mpsc::sync_channel::<()>(1);
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
        thread::spawn(move || {
            if watch.recv_timeout(LISTENER_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                // It may have ended already.
                let _ = kill(pid, Signal::SIGKILL);
            }
        });
        let mut listening = Self {
            stdin: child.stdin.take(),
            stdout: child.stdout.take().map(BufReader::new),
            stderr: BufReader::new(child.stderr.take().unwrap()),
            child,
            id: String::new(),
            peer: String::new(),
            _watched: watched,
        };
        let report = listening.next_json();
        listening.id = text(&report["id"]);
        let admits = if report["invitation"].is_string() {
            "invitation"
        } else {
            "id"
        };
        listening.peer = text(&report[admits]);
        listening
    }

    /// The next object on its standard error.
    fn next_json(&mut self) -> Value {
        let mut line = String::new();
        loop {
            line.clear();
            assert!(
                self.stderr.read_line(&mut line).unwrap() > 0,
                "it has ended"
            );
            if let Ok(value @ Value::Object(_)) = serde_json::from_str(&line) {
                return value;
            }
        }
    }

    fn writes(&mut self, bytes: &[u8]) {
        self.stdin.as_mut().unwrap().write_all(bytes).unwrap();
    }

    fn reads(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut bytes)
            .unwrap();
        bytes
    }

    fn ends(mut self) -> Option<i32> {
        drop(self.stdin.take());
        self.child.wait().unwrap().code()
    }

    /// Waits for its failure, and returns the error.
    fn fails(mut self) -> String {
        let mut rest = String::new();
        self.stderr.read_to_string(&mut rest).unwrap();
        assert_eq!(self.child.wait().unwrap().code(), Some(1), "{rest}");
        text(&object(&rest)["detail"])
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The last object that `listen` or `connect` has printed to standard error.
fn object(stderr: &str) -> Value {
    serde_json::from_str(stderr.lines().last().unwrap_or_default())
        .unwrap_or_else(|_| panic!("{stderr}"))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn a_command_under_nohup_survives_sighup() {
    let daemon = Daemon::start::<&str>(&[]);
    let mut listening = Listening::spawn(&mut kad_node_under_nohup(), &daemon, &[]);
    let pid = Pid::from_raw(i32::try_from(listening.child.id()).unwrap());
    kill(pid, Signal::SIGHUP).unwrap();
    let at = format!("--bootstrap={}", daemon.address);
    let connected = run_with_input(&["service", "connect", &listening.peer, &at], b"still here");
    assert!(connected.status.success(), "{connected:?}");
    assert_eq!(listening.reads(10), b"still here");
}

#[test]
fn listen_and_connect_exchange_data_and_each_direction_ends_by_itself() {
    let daemon = Daemon::start::<&str>(&[]);
    let mut listening = Listening::start(&daemon, &[]);
    let question = noise(1, 3_000_000);
    let answer = noise(2, 1_000_000);
    let mut child = kad_node()
        .args(listening.connect_arguments(&daemon))
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let asking = {
        let question = question.clone();
        thread::spawn(move || {
            stdin.write_all(&question).unwrap();
            // This direction ends, and the answer follows.
            drop(stdin);
        })
    };
    let connecting = thread::spawn(move || outcome(child));
    assert!(listening.reads(question.len()) == question);
    asking.join().unwrap();
    listening.writes(&answer);
    drop(listening.stdin.take());
    let connected = connecting.join().unwrap();
    assert_eq!(connected.status.code(), Some(0), "{}", connected.stderr);
    assert!(connected.stdout == answer);
    let report = object(&connected.stderr);
    assert_eq!(report["peer"], listening.id.as_str());
    assert_eq!(
        (&report["sent"], &report["received"]),
        (&3_000_000.into(), &1_000_000.into())
    );
    assert_eq!(report["paths"][0]["kind"], "lan", "{report}");
    assert!(
        report["found_ms"].as_f64().is_some()
            && report["connected_ms"].as_f64() >= report["found_ms"].as_f64()
    );
    assert!(report["first_byte_ms"].as_f64() >= report["connected_ms"].as_f64());
    let report = listening.next_json();
    assert_eq!(
        (&report["sent"], &report["received"]),
        (&1_000_000.into(), &3_000_000.into())
    );
    assert_eq!(listening.ends(), Some(0));
}

#[test]
fn a_listener_with_keep_serves_several_peers_and_refuses_strangers() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("friend.key");
    let friend = text(&run(&["admin", "key", "new", "--out", path(&key), "--json"]).json()["id"]);
    let daemon = Daemon::start::<&str>(&[]);
    let mut listening = Listening::start(&daemon, &["--keep", "--from", &friend]);
    let id = listening.id.clone();
    let at = format!("--bootstrap={}", daemon.address);
    let connect = ["service", "connect", &id, &at, "--identity", path(&key)];
    drop(listening.stdin.take());
    for word in ["one", "two"] {
        let connected = run_with_input(&connect, word.as_bytes());
        assert_eq!(connected.status.code(), Some(0), "{}", connected.stderr);
        assert_eq!(listening.reads(3), word.as_bytes());
        assert!(connected.stderr.contains("connected"));
    }
    let stranger = run_with_input(&["service", "connect", &id, &at, "--json"], b"three");
    assert_eq!(stranger.status.code(), Some(1), "{}", stranger.stderr);
    let error = text(&object(&stranger.stderr)["hint"]);
    assert!(error.contains("--from"), "{error}");
}

#[test]
fn a_one_way_transfer_in_a_terminal_ends_at_both_ends() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let photos = noise(1, 2_000_000);
    let at = format!("--bootstrap={}", daemon.address);
    // kad-node service listen > photos.tar, and tar c photos | kad-node service connect ID
    let received = dir.path().join("photos.tar");
    let terminal_input = openpty(None, None).unwrap();
    let output = File::create(&received).unwrap();
    let listening = Listening::between(&daemon, &[], terminal_input.slave.into(), output.into());
    let connected = run_with_input(&["service", "connect", &listening.peer, &at], &photos);
    assert_eq!(connected.status.code(), Some(0), "{}", connected.stderr);
    assert_eq!(listening.ends(), Some(0));
    assert!(fs::read(&received).unwrap() == photos);

    // The other way: kad-node service listen < photos.tar, and kad-node service connect ID > copy.tar
    let input = File::open(&received).unwrap();
    let mut listening = Listening::between(&daemon, &[], input.into(), Stdio::null());
    let mut connecting = kad_node();
    let connecting = connecting.args(["service", "connect", &listening.peer, &at]);
    let terminal_input = openpty(None, None).unwrap();
    let connected = finish(connecting.stdin(terminal_input.slave));
    assert_eq!(connected.status.code(), Some(0), "{}", connected.stderr);
    assert!(connected.stdout == photos);
    assert_eq!(listening.next_json()["sent"], 2_000_000);
    assert_eq!(listening.ends(), Some(0));
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_full_output_fails_both_ends_of_a_pipe_with_the_reason() {
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    // Less than the buffers on the way hold, and much more.
    for size in [1, 5_000_000] {
        let sends = |to: &Listening| {
            let sent = piped(
                &["service", "connect", &to.peer, "--json", &at],
                noise(1, size),
            );
            assert_eq!(sent.status.code(), Some(1), "{}", sent.stderr);
            text(&object(&sent.stderr)["detail"])
        };
        let full = File::options().write(true).open("/dev/full").unwrap();
        let listening = Listening::between(&daemon, &[], Stdio::null(), full.into());
        let there = sends(&listening);
        let here = listening.fails();
        assert!(
            there.starts_with("the peer cannot write its output"),
            "{there}"
        );
        assert!(
            there.contains("No space left") && here.contains("No space left"),
            "{here}"
        );

        // The reader of the listener's output has closed it.
        let mut listening = Listening::between(&daemon, &[], Stdio::null(), Stdio::piped());
        drop(listening.stdout.take());
        let there = sends(&listening);
        let here = listening.fails();
        assert!(
            there.contains("Broken pipe") && here.contains("Broken pipe"),
            "{there}, {here}"
        );
    }
}

#[test]
fn an_interrupted_pipe_fails_at_both_ends() {
    let daemon = Daemon::start::<&str>(&[]);
    for is_sender_cut in [true, false] {
        // Its input has ended, as with </dev/null.
        let mut listening = Listening::between(&daemon, &[], Stdio::null(), Stdio::piped());
        let mut child = kad_node()
            .args(listening.connect_arguments(&daemon))
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(&noise(1, 100_000)).unwrap();
        listening.reads(100_000);
        let cut = if is_sender_cut {
            &child
        } else {
            &listening.child
        };
        kill(
            Pid::from_raw(i32::try_from(cut.id()).unwrap()),
            Signal::SIGTERM,
        )
        .unwrap();
        let connected = outcome(child);
        drop(input);
        let codes = (connected.status.code(), listening.ends());
        let expected = if is_sender_cut {
            (Some(143), Some(1))
        } else {
            (Some(1), Some(143))
        };
        assert_eq!(codes, expected, "{}", connected.stderr);
    }
}

#[test]
fn a_listener_admits_only_the_peer_that_has_its_invitation() {
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let mut listening = Listening::start(&daemon, &[]);
    drop(listening.stdin.take());
    for guess in [
        listening.id.clone(),
        format!("{}#{}", listening.id, "ab".repeat(32)),
    ] {
        let error = piped(
            &["service", "connect", &guess, &at],
            b"who are you".to_vec(),
        )
        .failure(1);
        assert!(error.contains("give the invitation"), "{error}");
    }
    let cut = &listening.peer[..listening.peer.len() - 1];
    let error = run(&["service", "connect", cut, &at]).failure(2);
    assert!(
        error.contains("incomplete") && !error.contains(&cut[65..]),
        "{error}"
    );
    let friend = run_with_input(&["service", "connect", &listening.peer, &at], b"drawer");
    assert_eq!(friend.status.code(), Some(0), "{}", friend.stderr);
    assert_eq!(listening.reads(6), b"drawer");
}

#[test]
fn pipes_go_through_running_nodes_also_within_one_node() {
    let dir = tempfile::tempdir().unwrap();
    let home = Daemon::with_data(&dir.path().join("home"), None);
    let laptop = Daemon::with_data(&dir.path().join("laptop"), Some(&home));
    let mut listening =
        Listening::of(&mut home.command(&["service", "listen", "--json", "--keep"]));
    assert_eq!(listening.id, home.id);
    for caller in [&laptop, &home] {
        let connected = feed(
            &mut caller.command(&["service", "connect", &listening.peer]),
            b"drawer",
        );
        assert_eq!(connected.status.code(), Some(0), "{}", connected.stderr);
        assert_eq!(listening.reads(6), b"drawer");
        assert_eq!(listening.next_json()["peer"], caller.id.as_str());
    }
}

/// Runs a command to its end, with input that it may leave unread.
fn piped(arguments: &[&str], input: Vec<u8>) -> Outcome {
    let mut child = kad_node()
        .args(arguments)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    thread::spawn(move || {
        // This fails if the command ends first.
        let _ = stdin.write_all(&input);
    });
    outcome(child)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_opens_no_stream_does_not_block_a_listener() {
    let daemon = Daemon::start::<&str>(&[]);
    let mut listening = Listening::start(&daemon, &["--from=anyone"]);
    let stranger = Node::builder()
        .listen("127.0.0.1:0".parse().unwrap())
        .bootstrap(daemon.address.parse::<Peer>().unwrap())
        .spawn()
        .await
        .unwrap();
    stranger.joined().await.unwrap();
    let id: kad_core::NodeId = listening.id.parse().unwrap();
    let protocol: Protocol = "nautilus-kad/pipe/3".parse().unwrap();
    // A node publishes its addresses some time after it has printed its id.
    let silent = loop {
        match stranger.connect(id, protocol.clone()).await {
            Err(ConnectError::NotFound { .. }) => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            connected => break connected.unwrap(),
        }
    };
    // The silent peer is the first in the queue.
    let at = format!("--bootstrap={}", daemon.address);
    let arguments = ["service", "connect", &listening.peer, &at].map(str::to_owned);
    drop(listening.stdin.take());
    let friend = tokio::task::spawn_blocking(move || run_with_input(&arguments, b"drawer"));
    assert_eq!(listening.reads(6), b"drawer");
    let friend = friend.await.unwrap();
    assert_eq!(friend.status.code(), Some(0), "{}", friend.stderr);
    assert_eq!(listening.ends(), Some(0));
    drop(silent);
}

#[test]
fn failed_connections_are_explained_with_a_remedy() {
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let unknown = run_with_input(&["service", "connect", &"ab".repeat(32), &at], b"");
    assert_eq!(unknown.status.code(), Some(1));
    assert!(
        unknown.stderr.contains("not found") && unknown.stderr.contains("check the id"),
        "{}",
        unknown.stderr
    );
    let not_listening = run_with_input(&["service", "connect", &daemon.id, &at], b"");
    assert_eq!(not_listening.status.code(), Some(1));
    assert!(
        not_listening.stderr.contains("listens for"),
        "{}",
        not_listening.stderr
    );
    for (arguments, why) in [
        (vec!["service", "add", "22", "ssh"], "begins with a letter"),
        (vec!["service", "add", "ssh", "0"], "1 to 65535"),
        (vec!["service", "add", "ssh", "::1:22"], "in brackets"),
        (vec!["service", "forward", "web", "8080:80"], "IP:PORT"),
        (vec!["service", "connect", "web@"], "name of a member"),
    ] {
        let refused = run(&arguments);
        assert_eq!(refused.status.code(), Some(2), "{}", refused.stderr);
        assert!(refused.stderr.contains(why), "{}", refused.stderr);
    }
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let spec = taken.local_addr().unwrap().port().to_string();
    let busy = run(&[
        "service",
        "forward",
        &format!("web@{}", daemon.id),
        &spec,
        &at,
    ]);
    assert_eq!(busy.status.code(), Some(2));
    assert!(
        busy.stderr.contains("another local port"),
        "{}",
        busy.stderr
    );
}

#[test]
fn nodes_of_one_network_find_each_other_without_a_bootstrap_node() {
    // This test may run twice at a time on one machine.
    let network = format!("neighbours of {}", std::process::id());
    let arguments = ["--mdns", "--network", &network];
    let mut first = Daemon::start(&arguments);
    let second = Daemon::start(&arguments);
    first.wait_for_contact(&second.id);
    let mut other = Daemon::start(&["--mdns", "--network", &format!("not {network}")]);
    other.wait_for_log("no other node is known yet");
    let mut not_listening = Daemon::start(&["--no-mdns", "--network", &network]);
    not_listening.wait_for_log("no other node is known yet");
}
