//! The commands around pins drop nothing unasked, and say what is lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::outcome::Outcome;
use crate::command::process::{Daemon, feed, noise, path, text};

const CHUNK: usize = 256 << 10;

fn stdout(outcome: &Outcome) -> String {
    String::from_utf8_lossy(&outcome.stdout).into_owned()
}

fn versions(pins: &Value) -> Vec<u64> {
    let pins = pins.as_array().unwrap().iter();
    pins.map(|pin| pin["version"].as_u64().unwrap()).collect()
}

/// Storing members that are healthy.
fn members<const N: usize>(root: &Path, names: [&str; N]) -> [Daemon; N] {
    let mut all = vec![Daemon::first_member(root, names[0])];
    for name in &names[1..] {
        let member = all[0].add_member(root, name, &[]);
        all.push(member);
    }
    for member in &all {
        member.run(&["status", "--wait", "--quiet"]).text();
    }
    all.try_into().ok().unwrap()
}

/// A directory with one file.
fn tree(root: &Path, content: &[u8]) -> PathBuf {
    let tree = root.join("tree");
    fs::create_dir_all(&tree).unwrap();
    fs::write(tree.join("file"), content).unwrap();
    tree
}

/// Changes a byte of some content in the files of a data directory.
fn damage(data: &Path, content: &[u8]) {
    use std::os::unix::fs::FileExt as _;

    for pack in fs::read_dir(data.join("records.redb.bodies")).unwrap() {
        let pack = pack.unwrap().path();
        let bytes = fs::read(&pack).unwrap();
        if let Some(offset) = bytes.windows(32).position(|part| part == &content[..32]) {
            let file = fs::File::options().write(true).open(pack).unwrap();
            return file.write_all_at(&[!content[0]], offset as u64).unwrap();
        }
    }
    panic!("{} lacks the content", data.display());
}

#[test]
fn keep_drops_the_last_good_version_only_after_a_complete_put_with_all_replicas() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let [home, _server, mut office] = members(root, ["home", "server", "office"]);
    let put = |content: &[u8], options: &[&str]| {
        let tree = tree(root, content);
        let arguments = [
            "file",
            "put",
            path(&tree),
            "--name",
            "docs",
            "--keep",
            "1",
            "--json",
        ];
        home.run(&[&arguments, options].concat())
    };
    let first = put(b"1", &[]).json();
    let second = put(b"2", &[]).json();
    assert_eq!(second["dropped"][0]["key"], first["key"]);

    // The path is too long for the system, also for root.
    let deep = rustix::fs::open(root.join("tree"), rustix::fs::OFlags::DIRECTORY, 0.into());
    let mut deep = deep.unwrap();
    for _ in 0..20 {
        let name = "d".repeat(250);
        rustix::fs::mkdirat(&deep, &name, 0o755.into()).unwrap();
        deep = rustix::fs::openat(&deep, &name, rustix::fs::OFlags::DIRECTORY, 0.into()).unwrap();
    }
    let partial = put(b"3", &[]);
    assert_eq!(partial.status.code(), Some(1), "{partial:?}");
    let partial = partial.last_json();
    assert!(text(&partial["problems"][0]["path"]).contains("ddd") && partial["version"] == 3);
    assert_eq!(versions(&home.pins().into()), [3, 2]);
    assert_eq!(
        versions(&put(b"4", &["--exclude", "d*"]).json()["dropped"]),
        [3, 2]
    );

    office.kill();
    let short = put(b"5", &["--exclude", "d*"]);
    assert!(short.status.success() && short.stderr.contains("--keep also keeps"));
    assert_eq!(versions(&home.pins().into()), [5, 4]);
    let listed = home.run(&["file", "pin", "ls"]).text();
    assert!(
        listed.contains("too few replicas  2 of 3    home"),
        "{listed}"
    );

    let removed = home
        .run(&["file", "pin", "ls", "--removed", "--json"])
        .json();
    assert_eq!(versions(&removed["pins"]), [3, 2, 1]);
    home.run(&["file", "pin", "add", &text(&first["key"])])
        .text();
    assert_eq!(versions(&home.pins().into()), [5, 4, 1]);
    let collected = home.run(&["file", "gc"]).text();
    assert!(
        collected.contains("can no longer restore 2 removed pins"),
        "{collected}"
    );
}

#[test]
fn an_empty_mount_point_creates_no_new_version() {
    let root = tempfile::tempdir().unwrap();
    let node = Daemon::with_data(&root.path().join("node"), None);
    let tree = tree(root.path(), b"photo");
    let put = [
        "file",
        "put",
        path(&tree),
        "--name",
        "photos",
        "--keep",
        "1",
    ];
    node.run(&put).text();
    fs::remove_file(tree.join("file")).unwrap();
    fs::create_dir(tree.join("mount point")).unwrap();
    assert!(node.run(&put).failure(1).contains("--allow-empty"));
    let from_stdin = feed(
        &mut node.command(&["file", "put", "-", "--name", "photos"]),
        b"",
    );
    assert!(from_stdin.failure(1).contains("--allow-empty"));
    assert_eq!(versions(&node.pins().into()), [1]);

    let allowed = node.run(&[&put[..], &["--allow-empty"]].concat()).text();
    assert!(allowed.contains("dropped   version 1"), "{allowed}");
}

#[test]
fn a_lost_chunk_is_named_by_each_command_and_costs_only_its_files() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let [a, b] = members(root, ["a", "b"]);
    let tree = tree(root, b"small");
    let photos = [1, 2, 3, 4].map(|seed| noise(seed, 2 * CHUNK));
    for (number, photo) in photos.iter().enumerate() {
        fs::write(tree.join(format!("photo {number}")), photo).unwrap();
    }
    a.run(&["file", "put", path(&tree), "--name", "photos"])
        .text();

    damage(&root.join("a"), &photos[0][CHUNK..]);
    let repaired = b.run(&["file", "pin", "verify", "photos"]).text();
    assert!(repaired.contains("1 damaged, 1 restored"), "{repaired}");

    for member in ["a", "b"] {
        damage(&root.join(member), &photos[1][CHUNK..]);
    }
    let verified = a.run(&["file", "pin", "verify"]);
    assert!(verified.status.code() == Some(1) && stdout(&verified).contains("unreadable"));
    assert!(b.run(&["file", "pin", "ls"]).text().contains("unreadable"));
    let status = stdout(&b.run(&["status"]));
    assert!(
        status.contains("unreadable, as chunks are missing: photos@a version 1"),
        "{status}"
    );
    let refused = a.run(&["member", "revoke", "b"]).failure(1);
    assert!(
        refused.contains("photos@a") && refused.contains("--force"),
        "{refused}"
    );

    let copy = root.join("copy");
    let extracted = b.run(&["file", "get", "photos", "--extract", path(&copy)]);
    assert!(extracted.status.code() == Some(1) && extracted.stderr.contains("photo 1"));
    for (number, photo) in photos.iter().enumerate() {
        let restored = fs::read(copy.join(format!("photo {number}"))).ok();
        assert!(restored.as_ref() == (number != 1).then_some(photo));
    }
    b.run(&["admin", "leave", "--force"]);
    assert_eq!(b.wait().0, Some(0));
    a.run(&["member", "revoke", "b", "--force"]).text();
}

#[test]
fn a_member_that_starts_without_its_packs_is_healthy_only_once_it_has_them_again() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let [a, b] = members(root, ["a", "b"]);
    a.put(&noise(1, 1_000_000), &[]);
    b.stop(Signal::SIGTERM);
    let pack = root.join("b/records.redb.bodies/00000000");
    fs::remove_file(&pack).unwrap();

    let b = Daemon::with_data(&root.join("b"), Some(&a));
    let status = b.run(&["status", "--wait", "--json"]).json();
    assert!(
        status["storage_disk_bytes"].as_u64() > Some(1_000_000),
        "{status}"
    );
}

#[test]
fn a_stolen_member_can_remove_only_its_own_pins_and_one_command_restores_them() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let mut server = Daemon::first_member(root, "server");
    let laptop = server.add_member(root, "laptop", &["--no-store"]);
    server.put(b"of the server", &["--label", "notes"]);
    let key = text(&server.put(b"site", &["--name", "site"])["key"]);
    laptop.put(b"real", &["--name", "docs"]);
    let before = kad_node::api::Timestamp(kad_node::UnixTime::system()).to_string();
    thread::sleep(Duration::from_millis(1100));

    for target in ["notes", "site", "site@server", &key] {
        laptop.run(&["file", "pin", "rm", target]).failure(2);
    }
    laptop.put(b"forged", &["--name", "docs", "--keep", "1"]);
    let restore = ["member", "restore", "laptop", "--at", &before];
    assert!(server.run(&restore).failure(2).contains("never revoked"));
    server
        .run(&["member", "revoke", "laptop", "--force"])
        .text();
    laptop.stop(Signal::SIGKILL);

    let restored = server.run(&restore).text();
    assert!(
        restored.contains("restored 1 removed pin\nkept 1 later pin"),
        "{restored}"
    );
    assert_eq!(server.run(&["file", "get", "docs"]).text(), "real");
    server
        .run(&[&restore[..], &["--remove-later"]].concat())
        .text();
    assert_eq!(server.pins().len(), 3);

    assert!(
        server
            .run(&["member", "add", "laptop"])
            .failure(2)
            .contains("--inherit")
    );
    server.run(&["file", "pin", "rm", "docs@laptop"]).failure(2);
    let authority = root.join("server/authority.key");
    server
        .run(&[
            "file",
            "pin",
            "rm",
            "docs@laptop",
            "--authority",
            path(&authority),
        ])
        .text();
    assert_eq!(server.pins().len(), 2);
}
