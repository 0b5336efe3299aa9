//! Protection against other users of the machine, foreign nodes and malicious files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kad_core::protocol::{Request, Response, StoreEntry};
use kad_core::record::Content;
use kad_core::{Duration, Record, Verdict};
use nix::sys::signal::Signal;

use crate::command::hostile::attackers::{answer_to, frame, member, now, rules, target};
use crate::command::process::{Daemon, kad_node, path, run, text};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn only_the_owner_can_read_a_data_directory_and_an_exposed_key_gives_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    // Contacts are saved only if there are some.
    let first = Daemon::start::<&str>(&[]);
    let mut daemon = Daemon::with_data(&data, Some(&first));
    daemon.wait_for_log("joined the network");
    assert_eq!(mode(&data), 0o700);
    assert_eq!(daemon.stop(Signal::SIGTERM).0, Some(0));
    let files: Vec<_> = fs::read_dir(&data)
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    assert!(files.len() >= 4, "{files:?}");
    for file in &files {
        let private = if file.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode(file), private, "{}", file.display());
    }
    let key = data.join("key");
    run(&["admin", "key", "show", path(&key)]).text();
    fs::set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
    let shown = run(&["admin", "key", "show", path(&key)]);
    assert!(
        shown.status.success() && shown.stderr.contains("chmod 600"),
        "{shown:?}"
    );
}

#[test]
fn fetched_files_keep_the_mode_of_the_replaced_file_and_decrypted_ones_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let file = dir.path().join("file");
    fs::write(&file, "to be kept").unwrap();
    let plain = run(&["file", "put", &at, path(&file)]).text();
    assert!(
        plain.contains("not encrypted") && plain.contains("--encrypt"),
        "{plain}"
    );
    let plain = plain.split_whitespace().nth(1).unwrap();
    let encrypted = run(&["file", "put", &at, "--json", "--encrypt", path(&file)]).json();
    assert!(encrypted["secret"].is_string());
    let encrypted = text(&encrypted["reference"]);

    let copy = dir.path().join("copy");
    run(&["file", "get", &at, &encrypted, "-o", path(&copy)]).text();
    assert_eq!(mode(&copy), 0o600);
    for kept in [0o640, 0o600] {
        fs::set_permissions(&copy, Permissions::from_mode(kept)).unwrap();
        run(&["file", "get", &at, plain, "-o", path(&copy)]).text();
        assert_eq!(mode(&copy), kept);
        run(&["file", "get", &at, &encrypted, "-o", path(&copy)]).text();
        assert_eq!(mode(&copy), 0o600);
    }
    let refused = run(&[
        "file",
        "get",
        &at,
        plain,
        "--max-bytes",
        "9",
        "-o",
        path(&copy),
    ]);
    assert!(
        refused.stderr.contains("10 bytes") && refused.stderr.contains("--max-bytes"),
        "{refused:?}"
    );
}

/// An index can name the same child many times, so five records can describe 288 PB.
#[tokio::test(flavor = "multi_thread")]
async fn an_endless_file_is_refused_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let peer = member(1);
    let end = now() + Duration::from_secs(3600);
    let store = async |content, value: &[u8]| {
        let record = Record::with_content(content, value, end, &rules(), now()).unwrap();
        let key = record.key();
        let store = Request::Store {
            entries: vec![StoreEntry {
                refused_key: None,
                refusal: None,
                record: Ok(record),
                expected: None,
            }],
            is_passed_on: false,
            deployment: None,
        };
        let stored = answer_to(&peer, &target(&daemon), frame(&store), &store).await;
        assert!(
            matches!(&stored, Response::Stored { verdicts, .. } if verdicts[..] == [Verdict::Stored]),
            "{stored:?}"
        );
        key
    };
    let mut key = store(Content::CHUNK, &vec![7; 262_144]).await;
    let mut bytes = 262_144_u64;
    for (level, children) in [(1, 8191), (2, 8191), (3, 8191), (4, 2)] {
        bytes *= children as u64;
        let index = [
            &[3, level][..],
            &bytes.to_be_bytes(),
            &[0; 4],
            &key.to_bytes().repeat(children),
        ]
        .concat();
        key = store(Content::Index, &index).await;
    }
    let key = key.to_string();

    let at = format!("--bootstrap={}", daemon.address);
    let file = dir.path().join("file");
    let copy = dir.path().join("copy");
    let refused = run(&["file", "get", &at, &key, "-o", path(&copy)]).failure(2);
    assert!(refused.contains(&bytes.to_string()), "{refused}");
    // As with > file in a shell.
    let output = fs::File::create(&file).unwrap();
    let refused = kad_node()
        .args(["file", "get", &at, &key])
        .stdout(output)
        .output()
        .unwrap();
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert_eq!(fs::metadata(&file).unwrap().len(), 0);
    assert!(!copy.exists());
}
