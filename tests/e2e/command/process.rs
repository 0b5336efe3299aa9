//! Daemons and commands as child processes, which end with their test.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use kad_core::UnixTime;
use kad_node::api::Timestamp;
pub(crate) use kad_test_support::noise;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::command::outcome::Outcome;

/// Limit on any step of a test. The longest is a dial without an answer, which takes 6 seconds.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// The command under test, without the variables of the environment that it reads.
/// `TESTED_KAD_NODE` names another build of it.
pub(crate) fn kad_node() -> Command {
    let other_build = std::env::var("TESTED_KAD_NODE").ok();
    let own_build = env!("CARGO_BIN_EXE_kad-node");
    let binary = other_build.as_deref().unwrap_or(own_build);
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is the lowest bit. Under `nohup cargo test`, commands inherit that it is ignored.
    if ignored.is_none_or(|mask| !mask.ends_with(['1', '3', '5', '7', '9', 'b', 'd', 'f'])) {
        return prepared(Command::new(binary));
    }
    let mut command = Command::new("env");
    command.args(["--default-signal=HUP", binary]);
    prepared(command)
}

/// The command under test, started with SIGHUP ignored, as `nohup` does it.
pub(crate) fn kad_node_under_nohup() -> Command {
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        "trap '' HUP; exec \"$0\" \"$@\"",
        env!("CARGO_BIN_EXE_kad-node"),
    ]);
    prepared(shell)
}

pub(crate) fn prepared(mut command: Command) -> Command {
    command
        .env_remove("KAD_BOOTSTRAP")
        // No command may use the default directory in the user's home.
        .env("KAD_DATA", "")
        .env_remove("KAD_NETWORK")
        .env_remove("KAD_NETWORK_SECRET")
        .env_remove("RUST_LOG")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs a command to its end.
pub(crate) fn run<S: AsRef<OsStr>>(arguments: &[S]) -> Outcome {
    finish(kad_node().args(arguments))
}

/// Runs a command to its end, with something on its standard input.
pub(crate) fn run_with_input<S: AsRef<OsStr>>(arguments: &[S], input: &[u8]) -> Outcome {
    feed(kad_node().args(arguments), input)
}

/// Runs a prepared command to its end, with something on its standard input.
pub(crate) fn feed(command: &mut Command, input: &[u8]) -> Outcome {
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    // A command that ends early has the reason in its outcome.
    let _ = child.stdin.take().unwrap().write_all(input);
    outcome(child)
}

/// Runs a prepared command to its end.
pub(crate) fn finish(command: &mut Command) -> Outcome {
    outcome(command.spawn().unwrap())
}

/// Waits for a child, up to the deadline.
pub(crate) fn outcome(mut child: Child) -> Outcome {
    let stdout = read_all(child.stdout.take().unwrap());
    let stderr = read_all(child.stderr.take().unwrap());
    let (Ok(stdout), Ok(stderr)) = (stdout.recv_timeout(DEADLINE), stderr.recv_timeout(DEADLINE))
    else {
        child.kill().unwrap();
        panic!("the command did not end in {DEADLINE:?}");
    };
    let status = child.wait().unwrap();
    Outcome {
        status,
        stdout,
        stderr: String::from_utf8(stderr).unwrap(),
    }
}

/// Repeats a check until it succeeds, up to the deadline.
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < DEADLINE, "never: {what}");
        // Other tests need the processor too.
        thread::sleep((began.elapsed() / 50).max(Duration::from_millis(1)));
    }
}

/// Limit on unread lines of a daemon; no test reaches it.
const MAX_UNREAD_LINES: usize = 100_000;

fn read_all(mut stream: impl Read + Send + 'static) -> Receiver<Vec<u8>> {
    let (sender, receiver) = sync_channel(1);
    thread::spawn(move || {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).unwrap();
        let _ = sender.send(bytes);
    });
    receiver
}

pub(crate) fn read_lines(stream: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = sync_channel(MAX_UNREAD_LINES);
    thread::spawn(move || {
        for line in BufReader::new(stream).lines() {
            let Ok(line) = line else { return };
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

#[track_caller]
pub(crate) fn text(value: &Value) -> String {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is no text"))
        .to_owned()
}

/// When the result of a write expires.
pub(crate) fn expires(written: &Value) -> UnixTime {
    Timestamp::try_from(text(&written["expires"])).unwrap().0
}

/// The whole response to a request without a body, such as `GET /`.
pub(crate) fn http(address: &str, request: &str, headers: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(
        stream,
        "{request} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n\r\n"
    )
    .unwrap();
    std::io::read_to_string(stream).unwrap()
}

/// A path as an argument.
pub(crate) fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A `kad-node run` that has printed its id and address. Killed when dropped.
pub(crate) struct Daemon {
    child: Child,
    stdout: Receiver<String>,
    stderr: Receiver<String>,
    /// Everything logged so far, for the message of a failing test.
    log: Vec<String>,
    pub(crate) id: String,
    /// The address it listens on.
    pub(crate) address: String,
    /// Its first line.
    pub(crate) started: Value,
}

impl Daemon {
    /// Starts one on a free port of loopback.
    pub(crate) fn start<S: AsRef<OsStr>>(arguments: &[S]) -> Self {
        Self::start_at("127.0.0.1:0", arguments)
    }

    /// Starts one with a directory for its data.
    pub(crate) fn with_data(data: &Path, bootstrap: Option<&Self>) -> Self {
        let mut arguments = vec!["--data".to_owned(), data.display().to_string()];
        arguments.extend(bootstrap.map(|daemon| format!("--bootstrap={}", daemon.address)));
        Self::start(&arguments)
    }

    /// The daemon has only the given bootstrap nodes, so that a restart without any tests the saved
    /// contacts.
    pub(crate) fn start_at<S: AsRef<OsStr>>(listen: &str, arguments: &[S]) -> Self {
        let run = ["run", "--reset=bootstrap", "--listen", listen];
        Self::spawn(kad_node().args(run).args(arguments))
    }

    pub(crate) fn start_in(data: &Path, arguments: &[&str]) -> Self {
        Self::start(&[&["--data", path(data)], arguments].concat())
    }

    /// Creates the network "family", and starts its first member with the data directory
    /// `root/name`.
    pub(crate) fn first_member(root: &Path, name: &str) -> Self {
        run(&[
            "member",
            "init",
            "family",
            "--member",
            name,
            "--data",
            path(&root.join(name)),
        ])
        .text();
        Self::start_in(&root.join(name), &[])
    }

    /// Adds a member with these options of `member add`, and waits until it has joined. Its data
    /// directory is `root/name`, and its join file `root/name.join`.
    pub(crate) fn add_member(&mut self, root: &Path, name: &str, options: &[&str]) -> Self {
        let file = root.join(format!("{name}.join"));
        fs::write(
            &file,
            self.run(&[&["member", "add", "--quiet", name], options].concat())
                .bytes(),
        )
        .unwrap();
        let mut member = Self::start_in(&root.join(name), &["--join", path(&file)]);
        self.wait_for_contact(&member.id);
        member.wait_for_log("joined the network");
        member
    }

    /// Starts a prepared command.
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self::spawn_with_log(command, "info,kad_dht=debug,kad_apps=debug,kad_node=debug")
    }

    /// Starts a prepared command with this `RUST_LOG`.
    pub(crate) fn spawn_with_log(command: &mut Command, filter: &str) -> Self {
        let mut child = command
            .arg("--json")
            .env("RUST_LOG", filter)
            .spawn()
            .unwrap();
        let stdout = read_lines(child.stdout.take().unwrap());
        let stderr = read_lines(child.stderr.take().unwrap());
        let Ok(first) = stdout.recv_timeout(DEADLINE) else {
            child.kill().unwrap();
            panic!("no first line: {:?}", stderr.iter().collect::<Vec<_>>());
        };
        let fields: Value = serde_json::from_str(&first).unwrap();
        let text = |value: &Value| {
            value
                .as_str()
                .unwrap_or_else(|| panic!("{first} lacks a field"))
                .to_owned()
        };
        Self {
            child,
            stdout,
            stderr,
            log: Vec::new(),
            id: text(&fields["id"]),
            address: text(&fields["addresses"][0]),
            started: fields,
        }
    }

    /// Starts daemons that know the first one, which knows all.
    pub(crate) fn network(count: usize) -> Vec<Self> {
        let mut daemons = vec![Self::start::<&str>(&[])];
        for _ in 1..count {
            let daemon = Self::start(&["--bootstrap", daemons[0].address.as_str()]);
            daemons[0].wait_for_contact(&daemon.id);
            daemons.push(daemon);
        }
        for daemon in &mut daemons[1..] {
            daemon.wait_for_log("joined the network");
        }
        daemons
    }

    /// Waits until a line of the log contains this.
    pub(crate) fn wait_for_log(&mut self, what: &str) {
        if self.log.iter().any(|line| line.contains(what)) {
            return;
        }
        let deadline = Instant::now() + DEADLINE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.stderr.recv_timeout(left) {
                Ok(line) => {
                    let found = line.contains(what);
                    self.log.push(line);
                    if found {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    panic!("{what:?} was never logged:\n{}", self.log.join("\n"));
                }
            }
        }
    }

    /// The flag that joins through this node.
    pub(crate) fn bootstrap(&self) -> String {
        format!("--bootstrap={}", self.address)
    }

    /// A command that uses this node, which has a data directory.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = kad_node();
        command
            .env("KAD_DATA", text(&self.started["data"]))
            .args(arguments);
        command
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> Outcome {
        finish(&mut self.command(arguments))
    }

    #[track_caller]
    pub(crate) fn put(&self, bytes: &[u8], options: &[&str]) -> Value {
        feed(
            self.command(&["file", "put", "--json", "-"]).args(options),
            bytes,
        )
        .json()
    }

    pub(crate) fn pins(&self) -> Vec<Value> {
        serde_json::from_value(self.run(&["file", "pin", "ls", "--json"]).json()["pins"].take())
            .unwrap()
    }

    pub(crate) fn leases(&self) -> Vec<Value> {
        let mut listed = self.run(&["admin", "lease", "ls", "--json"]).json();
        serde_json::from_value(listed["leases"].take()).unwrap()
    }

    /// Waits until it has a contact in its table.
    pub(crate) fn wait_for_contact(&mut self, id: &str) {
        self.wait_for_log(&format!("contact added id={id}"));
    }

    /// Waits until the roster of this node has exactly these voters, and no change is under way.
    pub(crate) fn wait_for_voters(&self, ids: &[&str]) {
        until("the machines are voters", || {
            let status = self.run(&["status", "--json"]).last_json();
            let machines = status["roster"]["machines"].as_array();
            let mut machines = Vec::from_iter(machines.into_iter().flatten());
            machines.retain(|machine| machine["role"] != "learner");
            machines.retain(|machine| machine["role"] != "former voter");
            machines.len() == ids.len()
                && machines.iter().all(|machine| {
                    machine["role"] == "voter" && ids.iter().any(|id| machine["id"] == *id)
                })
        });
    }

    /// Lines logged so far that contain this.
    pub(crate) fn logged(&mut self, what: &str) -> Vec<&str> {
        self.log.extend(self.stderr.try_iter());
        let lines = self.log.iter().filter(|line| line.contains(what));
        lines.map(String::as_str).collect()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).unwrap();
        kill(Pid::from_raw(pid), signal).unwrap();
    }

    /// Stops it, and returns its exit status and its last line.
    pub(crate) fn stop(self, signal: Signal) -> (Option<i32>, Value) {
        self.signal(signal);
        self.wait()
    }

    /// Waits for its end, and returns its exit status and its last line.
    pub(crate) fn wait(mut self) -> (Option<i32>, Value) {
        let mut last = None;
        loop {
            match self.stdout.recv_timeout(DEADLINE) {
                Ok(line) => last = Some(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    panic!("it does not stop:\n{}", self.log.join("\n"))
                }
            }
        }
        let status = self.child.wait().unwrap();
        let last = last.map_or(Value::Null, |line| serde_json::from_str(&line).unwrap());
        (status.code(), last)
    }

    /// A figure of its process in KiB, as the system names it, such as `VmRSS`.
    pub(crate) fn kib(&self, name: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let figure = line.and_then(|line| line.split_whitespace().next());
        figure
            .unwrap_or_else(|| panic!("no {name} of a daemon that runs"))
            .parse()
            .unwrap()
    }

    /// Kills it without notice.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
