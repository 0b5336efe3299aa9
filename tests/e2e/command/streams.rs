//! Input that fails or has no fixed size, and output that is full, closed or blocked.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::command::process::{Daemon, finish, kad_node, noise, outcome, path, run, text, until};

fn full() -> Stdio {
    File::options()
        .write(true)
        .open("/dev/full")
        .unwrap()
        .into()
}

fn closed() -> Stdio {
    let (stream, _) = UnixStream::pair().unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    OwnedFd::from(stream).into()
}

/// The exit status and standard error of a command with this standard output.
fn print_to(stdout: Stdio, command: &mut Command) -> (Option<i32>, String) {
    let output = command.stdout(stdout).output().unwrap();
    (
        output.status.code(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn a_result_that_cannot_be_written_is_a_failure_and_a_lost_secret_leaves_no_pin() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(dir.path(), None);
    for stdout in [full(), closed()] {
        let (status, error) = print_to(
            stdout,
            &mut daemon.command(&["file", "put", "--encrypt", "-"]),
        );
        assert!(
            status == Some(2) && error.contains("the secret is lost"),
            "{error}"
        );
        assert!(daemon.pins().is_empty());
    }
    daemon.put(b"content", &["--name=docs"]);
    let (status, _) = print_to(
        Stdio::null(),
        &mut daemon.command(&["file", "put", "--encrypt", "-"]),
    );
    assert_eq!((status, daemon.pins().len()), (Some(2), 1));
    for command in [
        "file put -",
        "file get docs",
        "file pin ls --json",
        "status --alive",
        "record get docs",
        "record watch docs",
    ] {
        let mut command = daemon.command(&command.split(' ').collect::<Vec<_>>());
        let (status, error) = print_to(full(), &mut command);
        assert!(
            status == Some(2) && error.contains("No space left"),
            "{command:?}: {error}"
        );
        assert_eq!(print_to(closed(), &mut command), (Some(141), String::new()));
    }
}

#[test]
fn blocked_standard_output_stops_neither_a_daemon_nor_its_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stdout, _unread) = UnixStream::pair().unwrap();
    stdout.set_nonblocking(true).unwrap();
    io::copy(&mut io::repeat(0), &mut stdout).unwrap_err();
    stdout.set_nonblocking(false).unwrap();
    let data = format!("--data={}", path(dir.path()));
    let mut daemon = kad_node()
        .args(["run", &data])
        .stdout(OwnedFd::from(stdout))
        .spawn()
        .unwrap();
    until("it stores", || {
        run(&["file", "put", "-", &data]).status.success()
    });
    kill(
        Pid::from_raw(daemon.id().try_into().unwrap()),
        Signal::SIGTERM,
    )
    .unwrap();
    until("it stops", || daemon.try_wait().unwrap().is_some());
    assert!(daemon.wait().unwrap().success());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: Unix socket resets")]
fn a_read_error_aborts_a_put() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(dir.path(), None);
    for through in [format!("--data={}", path(dir.path())), daemon.bootstrap()] {
        for size in [10, 1_000_000] {
            // Closing a socket with unread data resets it.
            let (mut writer, mut stdin) = UnixStream::pair().unwrap();
            stdin.write_all(b"unread").unwrap();
            let put = kad_node()
                .args(["file", "put", "--json", "-", &through])
                .stdin(OwnedFd::from(stdin))
                .spawn()
                .unwrap();
            writer.write_all(&noise(1, size)).unwrap();
            drop(writer);
            assert_eq!(outcome(put).problem(2), "local_file");
        }
    }
    assert!(daemon.pins().is_empty());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn growing_files_and_files_without_a_size_are_stored_completely() {
    let dir = tempfile::tempdir().unwrap();
    let [data, pipe, log] = ["data", "pipe", "log"].map(|name| dir.path().join(name));
    let daemon = Daemon::with_data(&data, None);
    let content = "x".repeat(100_000);
    let put = |file: &str| daemon.command(&["file", "put", "--json", file]);
    let get =
        |stored: serde_json::Value| daemon.run(&["file", "get", &text(&stored["key"])]).text();
    assert!(
        get(finish(put("/proc/self/environ").env("FILLING", &content)).json()).contains(&content)
    );

    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| fs::write(&pipe, &content).unwrap());
        assert!(get(finish(&mut put(path(&pipe))).json()) == content);
    });

    fs::write(&log, "short").unwrap();
    daemon.signal(Signal::SIGSTOP);
    let growing = put(path(&log)).spawn().unwrap();
    until(
        "the command has the size, and a second handle of the file",
        || {
            let files = fs::read_dir(format!("/proc/{}/fd", growing.id()))
                .unwrap()
                .flatten();
            files
                .filter(|file| fs::read_link(file.path()).is_ok_and(|file| file == log))
                .count()
                == 2
        },
    );
    fs::write(&log, &content).unwrap();
    daemon.signal(Signal::SIGCONT);
    let grown = outcome(growing);
    assert_eq!(grown.status.code(), Some(1));
    assert!(
        grown.stderr.contains("changed while it was read") && get(grown.last_json()) == content,
        "{grown:?}"
    );
}
