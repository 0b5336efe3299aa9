//! Encrypted and erasure-coded files, repairs, and interrupted transfers.

use std::fs;
use std::path::Path;
use std::sync::mpsc::{TryRecvError, sync_channel};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use kad_core::record::{Content, Slot, immutable_key};
use kad_core::{Key, Kind, Subkey};
use kad_store::{Limits, RedbBackend, RedbConfig, Store};
use kad_test_support::files::files_below;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::process::{
    Daemon, finish, kad_node, noise, outcome, path, run, run_with_input, text, until,
};

#[test]
fn an_encrypted_file_needs_its_secret_which_is_in_no_store_and_no_log() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let input = dir.path().join("in");
    let output = dir.path().join("out");
    let sentence = b"nobody else shall read this sentence; ";
    let bytes = sentence.repeat(16_000);
    fs::write(&input, &bytes).unwrap();
    let daemon = Daemon::with_data(&data, None);
    let at = format!("--bootstrap={}", daemon.address);

    let put = finish(kad_node().env("RUST_LOG", "trace").args([
        "file",
        "put",
        "--json",
        "--encrypt",
        &at,
        path(&input),
    ]));
    assert_eq!(put.status.code(), Some(0), "{put:?}");
    let report: Value = serde_json::from_slice(&put.stdout).unwrap();
    assert_eq!(
        (report["bytes"].as_u64(), report["chunks"].as_u64()),
        (Some(608_000), Some(3))
    );
    let reference = text(&report["reference"]);
    let (key, secret) = reference.split_once('#').unwrap();
    assert_eq!((key, secret.len()), (report["key"].as_str().unwrap(), 64));
    assert!(
        put.stderr.contains("TRACE") && !put.stderr.contains(secret),
        "{}",
        put.stderr
    );

    let get = ["file", "get", "--json", &at, "-o", path(&output)];
    let got = finish(
        kad_node()
            .env("RUST_LOG", "trace")
            .args(get)
            .arg(&reference),
    );
    assert!(
        got.status.success() && !got.stderr.contains(secret),
        "{got:?}"
    );
    assert!(!String::from_utf8(got.stdout).unwrap().contains(secret));
    assert!(fs::read(&output).unwrap() == bytes);
    // Some editors begin a file with a byte order mark.
    let saved = format!("\u{feff}{reference}\r\n");
    let piped = run_with_input(&["file", "get", &at, "-"], saved.as_bytes());
    assert!(piped.status.success() && piped.stdout == bytes);

    fs::write(&output, "what was there before").unwrap();
    let other = "5e".repeat(32);
    let plain = text(&run(&["file", "put", "--json", &at, path(&input)]).json()["key"]);
    for (name, expected_text) in [
        (key.to_owned(), "its secret is missing; give KEY#SECRET"),
        (format!("{key}#{other}"), "does not belong to this file"),
        (format!("{plain}#{other}"), "not encrypted"),
        (format!("{key}#{}", &secret[1..]), "a secret has 64"),
    ] {
        let refused = run(&[get.as_slice(), &[name.as_str()]].concat()).failure(2);
        assert!(
            refused.contains(expected_text) && !refused.contains(&secret[1..]),
            "{refused}"
        );
    }
    assert_eq!(fs::read(&output).unwrap(), b"what was there before");
    let names: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
    assert_eq!(names.len(), 3, "other files remain: {names:?}");
}

#[test]
fn standard_input_can_be_encrypted_and_its_holder_stores_no_plaintext() {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::with_data(dir.path(), None);
    let at = format!("--bootstrap={}", daemon.address);
    let plaintext = b"a word that is nowhere else";
    let report = run_with_input(
        &["file", "put", "--data", path(dir.path()), "--encrypt", "-"],
        plaintext,
    )
    .text();
    let key = report
        .lines()
        .next()
        .and_then(|line| line.strip_prefix("key       "))
        .unwrap();
    assert_eq!(run(&["file", "get", &at, key]).text().as_bytes(), plaintext);
    assert!(report.contains("27 B in 1 chunk"), "{report}");
    assert_eq!(daemon.run(&["file", "get", key]).bytes(), plaintext);
    assert!(daemon.logged(&key[65..]).is_empty());
    daemon.stop(Signal::SIGTERM);
    let (_, secret) = key.split_once('#').unwrap();
    let secret: Vec<u8> = secret.parse::<Key>().unwrap().to_bytes().into();
    let halves = ["records.redb", "records.redb.bodies"].into_iter();
    let files = halves.flat_map(|half| files_below(&dir.path().join(half)));
    let store: Vec<u8> = files.flat_map(|file| fs::read(file).unwrap()).collect();
    for hidden in [&plaintext[..], &secret] {
        assert!(!store.windows(hidden.len()).any(|held| held == hidden));
    }
}

/// Removes values from the store of a stopped daemon.
fn lose(data: &Path, keys: &[Key]) {
    let backend = RedbBackend::open(data.join("records.redb"), &RedbConfig::default()).unwrap();
    let mut store = Store::open(backend, Limits::default()).unwrap();
    for key in keys {
        let slot = Slot {
            kind: Kind::Immutable,
            key: *key,
            subkey: Subkey::NONE,
        };
        assert!(store.remove(&slot).unwrap(), "{key} was there");
    }
    store.flush().unwrap();
}

#[test]
fn an_erasure_coded_file_survives_lost_chunks_and_is_repaired() {
    /// Bytes of a chunk.
    const CHUNK: usize = 256 * 1024;
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let input = dir.path().join("in");
    let output = dir.path().join("out");
    let bytes = noise(1, 4 * CHUNK);
    let chunks: Vec<Key> = bytes
        .chunks(CHUNK)
        .map(|chunk| immutable_key(Content::CHUNK, chunk))
        .collect();
    fs::write(&input, &bytes).unwrap();
    let without = |daemon: Daemon, lost: &[Key]| {
        assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
        lose(&data, lost);
        let daemon = Daemon::with_data(&data, None);
        let at = format!("--bootstrap={}", daemon.address);
        (daemon, at)
    };

    let daemon = Daemon::with_data(&data, None);
    let at = format!("--bootstrap={}", daemon.address);
    let put = run(&[
        "file",
        "put",
        "--json",
        "--parity",
        "4+2",
        &at,
        path(&input),
    ])
    .json();
    assert_eq!(
        (put["chunks"].as_u64(), put["parity"].as_u64()),
        (Some(4), Some(2))
    );
    assert_eq!(put["reference"], put["key"]);
    let key = text(&put["key"]);

    let (daemon, at) = without(daemon, &chunks[1..3]);
    let get = |at: &str, more: &[&str]| {
        let arguments = ["file", "get", &key, at, "-o", path(&output), "--json"];
        run(&[arguments.as_slice(), more].concat())
    };
    get(&at, &[]).json();
    assert!(fs::read(&output).unwrap() == bytes);
    let are_stored = || {
        [1, 2].map(|lost| {
            run(&["file", "get", &chunks[lost].to_string(), &at])
                .status
                .success()
        })
    };
    assert_eq!(are_stored(), [false; 2]);
    daemon.run(&["file", "pin", "add", &key]).text();
    assert_eq!(are_stored(), [true; 2], "pinning has restored the chunks");

    fs::write(&output, "what was there before").unwrap();
    let (_daemon, at) = without(daemon, &chunks[..3]);
    let sentence = get(&at, &[]).failure(1);
    assert!(
        sentence.contains("the part at byte 0 needs 4 chunks, and 3 were found"),
        "{sentence}"
    );
    assert!(
        !sentence.contains("this is the key of a file"),
        "{sentence}"
    );
    assert_eq!(fs::read(&output).unwrap(), b"what was there before");
}

#[test]
fn put_warns_if_a_file_changes_while_it_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let busy = dir.path().join("busy");
    fs::write(&busy, "content").unwrap();
    let file = fs::File::options().write(true).open(&busy).unwrap();
    let (_test, ended) = sync_channel::<()>(0);
    thread::spawn(move || {
        let mut time = UNIX_EPOCH;
        while ended.try_recv() == Err(TryRecvError::Empty) {
            time += Duration::from_secs(1);
            file.set_modified(time).unwrap();
            // Other tests need the processor too.
            thread::sleep(Duration::from_micros(50));
        }
    });
    until("it warns", || {
        run(&["file", "put", &at, path(&busy)])
            .stderr
            .contains("busy changed while it was read")
    });
}

#[test]
fn an_interrupted_download_leaves_one_partial_file_and_the_next_attempt_completes_it() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let content = noise(1, 8_000_000);
    let put = run_with_input(&["file", "put", "-", &at, "--json"], &content).json();
    let key = text(&put["key"]);
    let out = dir.path().join("film");
    let part = dir.path().join(format!("film.{}.part", &key[..16]));

    let child = kad_node()
        .args(["file", "get", &key, &at, "-o", path(&out)])
        .spawn()
        .unwrap();
    until("the partial file grows", || {
        fs::metadata(&part).is_ok_and(|about| about.len() > 0)
    });
    daemon.signal(Signal::SIGSTOP);
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    nix::sys::signal::kill(pid, Signal::SIGTERM).unwrap();
    let ended = outcome(child);
    assert_eq!(
        (ended.status.code(), ended.stderr.as_str()),
        (Some(143), "")
    );
    let left: Vec<_> = fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    assert_eq!(left, [part]);

    daemon.signal(Signal::SIGCONT);
    run(&["file", "get", &key, &at, "-o", path(&out)]).text();
    assert!(fs::read(&out).unwrap() == content);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}
