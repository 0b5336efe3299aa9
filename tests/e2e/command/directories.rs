//! Directories and names with `file put`, `file get`, `file ls` and `file pin add --follow`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use kad_node::unstable::secrets::PREFIX;
use nix::sys::signal::Signal;

use crate::command::process::{Daemon, finish, http, kad_node, noise, path, run, text, until};

/// The mode, the time, and the content or link target of each entry.
fn snapshot(root: &Path) -> BTreeMap<PathBuf, (u32, i64, Vec<u8>)> {
    let mut entries = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path).unwrap();
        let content = match fs::read_link(&path) {
            Ok(target) => target.into_os_string().into_vec(),
            Err(_) if metadata.is_file() => fs::read(&path).unwrap(),
            Err(_) => {
                pending.extend(
                    fs::read_dir(&path)
                        .unwrap()
                        .map(|entry| entry.unwrap().path()),
                );
                Vec::new()
            }
        };
        entries.insert(
            path.strip_prefix(root).unwrap().to_owned(),
            (metadata.mode(), metadata.mtime(), content),
        );
    }
    entries
}

#[test]
fn a_tree_has_one_key_and_one_pin_and_returns_with_its_modes_times_and_links() {
    let dir = tempfile::tempdir().unwrap();
    let [data, tree] = ["data", "tree"].map(|name| dir.path().join(name));
    fs::create_dir_all(tree.join("sub/empty")).unwrap();
    for (name, size, mode) in [("run", 0, 0o755), ("sub/private", 600_000, 0o600)] {
        fs::write(tree.join(name), noise(1, size)).unwrap();
        let file = File::open(tree.join(name)).unwrap();
        file.set_permissions(Permissions::from_mode(mode)).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000_001))
            .unwrap();
    }
    symlink("/etc/passwd", tree.join("link")).unwrap();
    let daemon = Daemon::with_data(&data, None);
    let put = |more: &[&str]| {
        text(
            &finish(
                daemon
                    .command(&["file", "put", "--json", "."])
                    .args(more)
                    .current_dir(&tree),
            )
            .json()["reference"],
        )
    };
    let key = put(&[]);
    assert_eq!(put(&[]), key);
    assert!(matches!(&daemon.pins()[..], [pin] if pin["label"] == "tree"));

    for reference in [key, put(&["--encrypt"])] {
        for part in ["", "sub"] {
            let copy = tempfile::tempdir().unwrap();
            let get = [
                "file",
                "get",
                &format!("{reference}/{part}"),
                "--extract",
                path(copy.path()),
                &daemon.bootstrap(),
            ];
            run(&get).text();
            assert!(run(&get).failure(2).contains("not an empty directory"));
            assert!(snapshot(copy.path()) == snapshot(&tree.join(part)));
        }
        let get = |part: &str| daemon.run(&["file", "get", &format!("{reference}/{part}")]);
        assert!(get("sub/private").bytes() == noise(1, 600_000));
        assert_eq!(get("run").text(), "");
        assert!(get("sub").failure(2).contains("--extract"));
        assert!(get("link").failure(2).contains("symbolic link"));
        assert!(get("../x").failure(1).contains("is not in the directory"));
        let listed = daemon.run(&["file", "ls", &reference]).text();
        assert!(
            listed.contains("link@\n-rwxr-xr-x        0 B  2001-09-09 01:46:41 UTC  run\nd"),
            "{listed}"
        );
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: non-UTF-8 names")]
fn files_with_any_name_are_restored_and_listed_without_control_characters() {
    let dir = tempfile::tempdir().unwrap();
    let [data, tree, copy] = ["data", "tree", "copy"].map(|name| dir.path().join(name));
    let odd: [&[u8]; 8] = [
        b"M\xfcller",
        "Möller".as_bytes(),
        b" blank",
        b"two\nlines",
        b"back\\slash",
        b"\x1b]0;title\x07",
        b"a#b?c%41",
        &[b'n'; 255],
    ];
    let odd = odd.map(|name| OsStr::from_bytes(name).to_owned());
    fs::create_dir(&tree).unwrap();
    // The list has two pages.
    for name in (0..1000)
        .map(|number| OsString::from(number.to_string()))
        .chain(odd.clone())
    {
        fs::write(tree.join(&name), name.as_bytes()).unwrap();
    }
    let daemon = Daemon::with_data(&data, None);
    let key = text(&daemon.run(&["file", "put", "--json", path(&tree)]).json()["key"]);
    assert_eq!(
        daemon
            .run(&["file", "get", "--json", &key, "--extract", path(&copy)])
            .json()["files"],
        1008
    );
    assert!(snapshot(&copy) == snapshot(&tree));
    for name in odd {
        assert_eq!(
            finish(
                daemon
                    .command(&["file", "get"])
                    .arg(Path::new(&key).join(&name))
            )
            .bytes(),
            name.as_bytes()
        );
    }
    let listed = daemon.run(&["file", "ls", &key]).text();
    assert_eq!(listed.lines().count(), 1008);
    assert!(!listed.lines().any(|line| line.contains(char::is_control)));
}

#[test]
fn an_archive_with_path_traversal_is_refused_and_the_entry_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let [data, tree, copy] = ["data", "tree", "copy"].map(|name| dir.path().join(name));
    fs::create_dir(&tree).unwrap();
    fs::write(tree.join("12345678"), "planted").unwrap();
    symlink(dir.path(), tree.join("link")).unwrap();
    let daemon = Daemon::with_data(&data, None);
    let key = text(&daemon.run(&["file", "put", "--json", path(&tree)]).json()["key"]);
    let extract = |archive: &[u8]| {
        daemon.run(&[
            "file",
            "get",
            &text(&daemon.put(archive, &[])["key"]),
            "--extract",
            path(&copy),
        ])
    };
    for name in ["../plant", "link/new"] {
        let mut archive = daemon.run(&["file", "get", &key]).bytes();
        while let Some(at) = archive.windows(8).position(|bytes| bytes == b"12345678") {
            archive[at..at + 8].copy_from_slice(name.as_bytes());
        }
        assert!(extract(&archive).failure(1).contains(name));
    }
    for file in ["", "plain"] {
        assert!(
            extract(file.as_bytes())
                .failure(2)
                .contains("not a directory")
        );
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}

#[test]
fn a_name_keeps_its_versions_and_a_follower_serves_it_without_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let owner = Daemon::with_data(&dir.path().join("owner"), None);
    for version in 1..=4 {
        assert_eq!(owner.put(&[version], &["--name=docs"])["version"], version);
    }
    let listed = owner.run(&["file", "pin", "ls", "--json", "docs"]).json();
    let versions: Vec<_> = listed["pins"]
        .as_array()
        .unwrap()
        .iter()
        .map(|pin| &pin["version"])
        .collect();
    assert_eq!(versions, [4, 3, 2, 1]);
    let name = format!("docs@{}", owner.id);
    let at = owner.bootstrap();
    assert_eq!(run(&["file", "get", &name, &at]).bytes(), [4]);
    assert!(
        run(&["file", "get", "docs", &at])
            .failure(2)
            .contains("docs@OWNER_ID")
    );

    assert!(
        owner
            .run(&["file", "pin", "add", "--follow", "--keep=1", &name])
            .failure(2)
            .contains("is not a mirrored name")
    );
    let mirror = Daemon::start_in(&dir.path().join("mirror"), &["--mode=client", &at]);
    assert_eq!(
        mirror
            .run(&[
                "file", "pin", "add", "--json", "--follow", "--keep=1", &name
            ])
            .json()["version"],
        4
    );
    let secret = "5e".repeat(32);
    let file = dir.path().join("secret");
    std::fs::write(&file, &secret).unwrap();
    owner.put(
        b"hidden",
        &["--name=docs", "--secret-file", path(&file), "--keep=2"],
    );
    assert!(
        !owner
            .run(&["record", "get", "docs"])
            .text()
            .contains(&secret)
    );
    until(
        "the mirror has only the new version",
        || matches!(&mirror.pins()[..], [pin] if pin["version"] == 5),
    );
    assert_eq!(
        owner.run(&["file", "pin", "rm", "--json", "docs"]).json()["pins"],
        2
    );
    owner.stop(Signal::SIGTERM);
    assert!(
        mirror
            .run(&["file", "get", &name])
            .failure(2)
            .contains("--secret-file")
    );
    assert_eq!(
        mirror
            .run(&["file", "get", &format!("{name}#{secret}")])
            .text(),
        "hidden"
    );
}

#[test]
fn the_data_directory_of_a_node_is_not_published_with_its_parent() {
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("node");
    let daemon = Daemon::with_data(&data, None);
    let stored = daemon.run(&["file", "put", path(home.path()), "--name=home"]);
    assert!(
        stored
            .stderr
            .contains("is skipped: it is the data directory"),
        "{}",
        stored.stderr
    );
    assert!(
        daemon
            .run(&["file", "get", "home/node/key"])
            .stderr
            .contains("is not in the directory")
    );
    assert!(
        daemon
            .run(&["file", "put", path(&data)])
            .stderr
            .contains("contains its private key")
    );
}

#[test]
fn only_an_encrypted_put_stores_a_file_with_a_secret() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let home = root.join("home");
    fs::create_dir(&home).unwrap();
    fs::write(home.join("hash"), "5e".repeat(32)).unwrap();

    // A node is standalone only without `--listen`.
    let data = format!("--data={}", path(&root.join("standalone")));
    let standalone = Daemon::spawn(kad_node().args(["run", &data, "--api=127.0.0.1:0"]));
    let server = Daemon::first_member(root, "server");
    let written = [
        "standalone/key",
        "standalone/standalone.key",
        "standalone/token",
        "standalone/token.read",
        "server/authority.key",
        "server/member.json",
        "new.key",
        "photos.secret",
        "laptop.join",
        "phone.join",
    ]
    .map(|name| root.join(name));
    let [.., key, secret, laptop, phone] = &written;
    run(&["admin", "key", "new", "--out", path(key)]).text();
    standalone
        .run(&[
            "file",
            "put",
            "--json",
            path(&home),
            "--secret-file",
            path(secret),
        ])
        .last_json();
    server
        .run(&["member", "add", "--quiet", "laptop", "--out", path(laptop)])
        .text();
    let printed = server.run(&["member", "add", "--quiet", "--json", "phone"]);
    fs::write(phone, printed.bytes()).unwrap();
    for (number, file) in written.iter().enumerate() {
        fs::copy(file, home.join(number.to_string())).unwrap();
    }

    let plain = standalone.run(&["file", "put", path(&home), "--name=plain"]);
    assert!(plain.status.success(), "{plain:?}");
    assert_eq!(
        standalone.run(&["file", "get", "plain/hash"]).text(),
        "5e".repeat(32)
    );
    let with_secret = format!("--secret-file={}", path(secret));
    standalone
        .run(&["file", "put", path(&home), "--name=encrypted", &with_secret])
        .text();
    for (number, file) in written.iter().enumerate() {
        let skipped = format!("home/{number} is skipped: it is a file with a secret");
        assert!(plain.stderr.contains(&skipped), "{file:?}: {plain:?}");
        let absent = standalone.run(&["file", "get", &format!("plain/{number}")]);
        assert!(
            absent.stderr.contains("is not in the directory"),
            "{file:?}"
        );
        let stored = standalone.run(&["file", "get", &format!("encrypted/{number}"), &with_secret]);
        assert_eq!(stored.bytes(), fs::read(file).unwrap());

        let refused = standalone.run(&["file", "put", path(file)]).failure(2);
        assert!(refused.contains("--encrypt"), "{file:?}: {refused}");
    }
    standalone
        .run(&["file", "put", path(key), "--encrypt"])
        .text();
}

#[test]
fn one_secret_file_reads_all_versions_of_a_name_and_no_version_is_stored_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::with_data(&dir.path().join("node"), None);
    let [folder, saved, other] = ["folder", "saved", "other"].map(|name| dir.path().join(name));
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("note"), "private").unwrap();
    let put = |options: &[&str]| {
        daemon.run(&[&["file", "put", path(&folder), "--name=backup"], options].concat())
    };
    let with_saved = format!("--secret-file={}", path(&saved));

    let versions = [(); 2].map(|()| put(&["--json", &with_saved]).last_json());
    assert_ne!(
        versions[0]["key"], versions[1]["key"],
        "each file has its own salt"
    );
    let secret = std::fs::read_to_string(&saved).unwrap();
    for version in versions {
        assert!(
            !version
                .to_string()
                .contains(secret.trim().trim_start_matches(PREFIX))
        );
        assert_eq!(
            daemon
                .run(&[
                    "file",
                    "get",
                    &format!("{}/note", text(&version["key"])),
                    &with_saved
                ])
                .text(),
            "private"
        );
    }
    assert!(
        daemon
            .run(&["file", "ls", "backup", &with_saved])
            .text()
            .contains("note")
    );

    assert!(put(&[]).failure(2).contains("needs the same secret"));
    assert!(
        put(&["--encrypt"])
            .failure(2)
            .contains("--secret-file backup.secret")
    );
    assert!(
        put(&["--secret-file", path(&other)])
            .failure(2)
            .contains("needs the same secret")
    );
    std::fs::write(&other, "").unwrap();
    assert!(
        put(&["--secret-file", path(&other)])
            .failure(2)
            .contains("is not a secret file")
    );
    assert_eq!(daemon.pins().len(), 2);
}

#[test]
fn the_gateway_allows_other_origins_only_for_urls_that_they_cannot_guess() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    Daemon::first_member(root, "member").stop(Signal::SIGTERM);
    for directory in ["member", "alone"] {
        let daemon = Daemon::start_in(&root.join(directory), &["--gateway=127.0.0.1:0"]);
        let key = text(&daemon.put(b"private", &["--name=docs"])["key"]);
        let gateway = text(&daemon.started["gateway"]);
        for (url, status, has_cors) in [
            (format!("/files/{key}"), "200", true),
            ("/names/docs".to_owned(), "200", false),
            (format!("/names/docs@{}", daemon.id), "200", true),
            (
                "/names/docs@member".to_owned(),
                if directory == "member" { "200" } else { "404" },
                false,
            ),
            (format!("/names/docs@{}", "0".repeat(64)), "404", false),
        ] {
            let response = http(&gateway, &format!("GET {url}"), "Host: localhost");
            assert_eq!(&response[9..12], status, "{directory} {url}");
            let allows_origins = response.contains("access-control-allow-origin");
            assert_eq!(allows_origins, has_cors, "{directory} {url}");
        }
    }
}

#[test]
fn a_restricted_gateway_serves_no_pin_of_another_member() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    Daemon::first_member(root, "server").stop(Signal::SIGTERM);
    let options = [
        "--gateway=127.0.0.1:0",
        "--gateway-content=pinned",
        "--metrics=127.0.0.1:0",
    ];
    let mut server = Daemon::start_in(&root.join("server"), &options);
    let home = server.add_member(root, "home", &[]);
    let private = text(&home.put(b"private", &["--name=diary"])["key"]);
    server.put(b"public", &["--name=site"]);
    assert_eq!(server.pins().len(), 2);

    let status = |listener: &str, url: &str, host: &str| {
        let address = text(&server.started[listener]);
        http(&address, &format!("GET {url}"), &format!("Host: {host}"))[9..12].to_owned()
    };
    assert_eq!(status("gateway", "/names/site", "localhost"), "200");
    for url in [
        "/names/diary",
        "/names/diary@home",
        &format!("/files/{private}"),
    ] {
        assert_eq!(status("gateway", url, "localhost"), "403", "{url}");
    }
    assert_eq!(status("metrics", "/metrics", "localhost"), "200");
    assert_eq!(status("metrics", "/metrics", "rebound.example"), "403");
}
