//! Downloads that are interrupted, and their partial files.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::unix::fs::{FileExt as _, chown, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Child;
use std::thread;

use nix::unistd::Uid;
use tempfile::TempDir;

use crate::command::process::{Daemon, kad_node, noise, outcome, path, run, text, until};

/// The bytes of each response that a [`relay`] passes on.
const RELAYED: u64 = 2_500_000;

/// A directory whose socket leads to the node in `data`. Long responses stall, or are cut.
fn relay(data: &Path, cuts: bool) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let socket = data.join("api.sock");
    let listener = UnixListener::bind(directory.path().join("api.sock")).unwrap();
    thread::spawn(move || {
        for command in listener.incoming() {
            let command = command.unwrap();
            let node = UnixStream::connect(&socket).unwrap();
            let [mut from, mut to] = [&command, &node].map(|stream| stream.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || {
                if io::copy(&mut node.take(RELAYED), &mut &command).is_ok() && cuts {
                    let _ = command.shutdown(Shutdown::Both);
                }
            });
        }
    });
    directory
}

/// Starts a download, and waits until its directory has `count` partial files with two complete
/// blocks.
fn stalled_get(relay: &TempDir, reference: &str, target: &Path, count: usize) -> Child {
    let child = kad_node()
        .args([
            "file",
            "get",
            reference,
            "-o",
            path(target),
            "--data",
            path(relay.path()),
        ])
        .spawn()
        .unwrap();
    until("the partial file grows", || {
        let files = fs::read_dir(target.parent().unwrap()).unwrap().flatten();
        files
            .filter(|file| file.metadata().is_ok_and(|file| file.len() > 3 << 20))
            .count()
            == count
    });
    child
}

#[test]
fn a_download_continues_whenever_the_node_cuts_its_response() {
    let data = tempfile::tempdir().unwrap();
    let content = noise(1, 6_000_000);
    let daemon = Daemon::with_data(data.path(), None);
    let key = text(&daemon.put(&content, &[])["key"]);
    let relay = relay(data.path(), true);
    assert!(run(&["file", "get", &key, "--data", path(relay.path())]).bytes() == content);
}

#[test]
fn a_download_resumes_after_kill_9_and_is_correct_even_if_its_partial_file_was_damaged() {
    let data = tempfile::tempdir().unwrap();
    let content = noise(1, 3_000_000);
    let daemon = Daemon::with_data(data.path(), None);
    let reference = text(&daemon.put(&content, &["--encrypt"])["reference"]);
    let relay = relay(data.path(), false);
    for (damaged_at, resumed) in [
        (None, 2 << 20),
        (Some(2_200_000), 2 << 20),
        (Some(7), 0),
        (Some(9_000_000), 0),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("film");
        fs::write(&target, "old").unwrap();
        let mut get = stalled_get(&relay, &reference, &target, 1);
        get.kill().unwrap();
        outcome(get);
        assert_eq!(fs::read(&target).unwrap(), b"old");
        if let Some(offset) = damaged_at {
            let part = File::options()
                .write(true)
                .open(dir.path().join(format!("film.{reference:.16}.part")));
            part.unwrap().write_all_at(b"damage", offset).unwrap();
        }
        assert_eq!(
            daemon
                .run(&["file", "get", "--json", &reference, "-o", path(&target)])
                .json()["resumed_bytes"],
            resumed
        );
        assert!(fs::read(&target).unwrap() == content);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

#[test]
fn targets_with_long_names_and_equal_content_have_partial_files_of_their_own() {
    let data = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(data.path(), None);
    let key = text(&daemon.put(&noise(1, 3_000_000), &[])["key"]);
    let relay = relay(data.path(), false);
    for mut get in [1, 2].map(|count| {
        stalled_get(
            &relay,
            &key,
            &dir.path().join(format!("{count:0250}")),
            count,
        )
    }) {
        get.kill().unwrap();
        assert_eq!(outcome(get).stderr, "");
    }
}

#[test]
fn a_planted_partial_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [data, target, foreign] = ["data", "film", "foreign"].map(|name| dir.path().join(name));
    let daemon = Daemon::with_data(&data, None);
    let reference = text(&daemon.put(b"secret", &["--encrypt"])["reference"]);
    let part = dir.path().join(format!("film.{reference:.16}.part"));
    let assert_refused = |planted: io::Result<()>| {
        planted.unwrap();
        assert!(
            daemon
                .run(&["file", "get", &reference, "-o", path(&target)])
                .failure(2)
                .contains(path(&part))
        );
        assert!(!target.exists() && fs::read(&part).unwrap() == b"planted");
        fs::remove_file(&part).unwrap();
    };
    fs::write(&foreign, "planted").unwrap();
    assert_refused(symlink(&foreign, &part));
    assert_refused(fs::hard_link(&foreign, &part));
    if Uid::effective().is_root() {
        assert_refused(fs::rename(&foreign, &part).and_then(|()| chown(&part, Some(65_534), None)));
    }
}
