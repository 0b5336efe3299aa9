//! Commands with several files or keys, or a list of them.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::command::process::{
    Daemon, finish, kad_node, noise, outcome, path, run, run_with_input, text, until,
};

/// The objects that a command has printed: one for each key, and the last one.
fn objects(text: &str) -> (Vec<Value>, Value) {
    let mut all: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let last = all.pop().unwrap();
    (all, last)
}

/// Creates files of these sizes with different contents.
fn files(dir: &Path, sizes: &[usize]) -> Vec<String> {
    let write = |(n, size): (usize, &usize)| {
        let file = dir.join(format!("file {n}"));
        let mut bytes = vec![n as u8; *size];
        bytes
            .iter_mut()
            .zip(0_u32..)
            .for_each(|(byte, at)| *byte ^= (at >> 8) as u8);
        fs::write(&file, bytes).unwrap();
        path(&file).to_owned()
    };
    sizes.iter().enumerate().map(write).collect()
}

#[test]
fn get_and_provide_read_the_output_of_put() {
    let dir = tempfile::tempdir().unwrap();
    let daemons = Daemon::network(3);
    let at = format!("--bootstrap={}", daemons[0].address);
    let names = files(dir.path(), &[0, 1, 5000, 262_144, 262_145, 800_000]);
    let arguments: Vec<&str> = ["put", &at, "--min-copies", "3"]
        .into_iter()
        .chain(names.iter().map(String::as_str))
        .collect();
    let printed = run(&arguments).text();
    let mut stored: Vec<&str> = printed
        .lines()
        .map(|line| line.split_once("  ").unwrap().1)
        .collect();
    stored.sort_unstable();
    assert_eq!(stored, names);

    let out = dir.path().join("out");
    let get = ["get", &at, "--list", "-", "-o", path(&out)];
    let got = run_with_input(&get, printed.as_bytes()).text();
    assert_eq!(got.lines().count(), 6);
    for name in &names {
        let copy = out.join(Path::new(name).strip_prefix("/").unwrap());
        assert!(fs::read(&copy).unwrap() == fs::read(name).unwrap(), "{name}");
    }

    let key = dir.path().join("key");
    run(&["key", "new", "--out", path(&key)]).text();
    let provide = ["provide", &at, "--sign-with", path(&key), "--list", "-"];
    let report = run_with_input(&provide, printed.as_bytes()).text();
    let first = printed.lines().next().unwrap().split_once("  ").unwrap().0;
    assert!(report.lines().count() == 6 && report.lines().any(|line| line == first));
    run(&["providers", first, &at]).text();
    let withdrawn = run_with_input(
        &[&provide[..], &["--withdraw", "--json"]].concat(),
        printed.as_bytes(),
    );
    let (each, last) = objects(&withdrawn.text());
    assert_eq!(
        (each.len(), &last["keys"], &last["withdrawn"]),
        (6, &6.into(), &true.into())
    );
    run(&["providers", first, &at]).failure(1);
}

#[test]
fn encrypted_files_of_a_list_are_fetched_and_json_has_an_object_for_each() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let names = files(dir.path(), &[10, 400_000]);
    let list = dir.path().join("list");
    fs::write(&list, names.join("\n")).unwrap();
    let put = [
        "put",
        &at,
        "--encrypt",
        "--parity",
        "2+1",
        "--json",
        "--list",
        path(&list),
    ];
    let (each, last) = objects(&run(&put).text());
    assert_eq!(last["files"], 2);
    let mut lines = String::new();
    for (object, name) in each.iter().zip(&names) {
        assert_eq!(
            (object["file"].as_str(), &object["copies"]),
            (Some(name.as_str()), &1.into())
        );
        let reference = object["reference"].as_str().unwrap();
        assert_eq!(
            reference.split_once('#').map(|(key, _)| key),
            object["key"].as_str()
        );
        lines += &format!("{reference}\n");
    }
    let out = dir.path().join("out");
    let get = ["get", &at, "--json", "--list", "-", "-o", path(&out)];
    let (got, _) = objects(&run_with_input(&get, lines.as_bytes()).text());
    for object in got {
        let index = each
            .iter()
            .position(|stored| stored["key"] == object["key"])
            .unwrap();
        let output = object["output"].as_str().unwrap();
        assert_eq!(Path::new(output), out.join(object["key"].as_str().unwrap()));
        assert!(fs::read(output).unwrap() == fs::read(&names[index]).unwrap());
    }
}

#[test]
fn one_failed_file_is_named_and_stops_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let names = files(dir.path(), &[10, 20]);
    let printed = run(&["put", &at, &names[0], &names[1]]).text();
    let missing = "ab".repeat(32);
    let out = dir.path().join("out");
    let list = format!("{missing} lost/gone\n{printed}");
    for json in [false, true] {
        let mut get = vec!["get", &at, "--list", "-", "-o", path(&out)];
        get.extend(json.then_some("--json"));
        let got = run_with_input(&get, list.as_bytes());
        let (stdout, stderr) = (String::from_utf8(got.stdout.clone()).unwrap(), got.stderr.clone());
        assert_eq!(got.status.code(), Some(1));
        assert!(
            stderr.contains("error: 1 of 3 files could not be fetched"),
            "{stderr}"
        );
        if json {
            let (each, last) = objects(&stdout);
            let failed: Vec<_> = each.iter().filter(|one| !one["error"].is_null()).collect();
            assert!(failed.len() == 1 && failed[0]["key"] == missing.as_str() && each.len() == 3);
            assert!(last["error"].is_string());
        } else {
            assert!(
                stderr
                    .lines()
                    .any(|line| line.starts_with(path(&out.join("lost/gone")))
                        && line.contains("was not found"))
            );
            assert_eq!(stdout.lines().count(), 2);
        }
    }
    assert!(!out.join("lost").exists());
    let nested = dir.path().join("a/b");
    let get = ["get", &at, "--list", "-", "-o", path(&nested)];
    assert_eq!(run_with_input(&get, missing.as_bytes()).status.code(), Some(1));
    assert!(!dir.path().join("a").exists());
    let too_few = run(&["put", &at, "--min-copies", "2", &names[0], &names[1]]);
    assert!(
        too_few.stderr.contains("1 copy, but the minimum is 2") && too_few.stderr.contains("2 of 2 files")
    );
    assert_eq!((too_few.status.code(), too_few.stdout.len()), (Some(1), 0));
}

#[test]
fn an_invalid_line_of_a_list_is_named_and_nothing_is_done() {
    let dir = tempfile::tempdir().unwrap();
    let at = "--bootstrap=127.0.0.1:9";
    let key_file = dir.path().join("key");
    run(&["key", "new", "--out", path(&key_file)]).text();
    let names = files(dir.path(), &[10]);
    let key = "ab".repeat(32);
    let out = dir.path().join("out");
    let get = ["get", at, "--list", "-", "-o", path(&out)];
    let provide = ["provide", at, "--sign-with", path(&key_file), "--list", "-"];
    for (arguments, list, expected_text) in [
        (
            &["put", at, "--list", "-"][..],
            format!("{}\n\nnowhere\n", names[0]),
            "line 3",
        ),
        (&get, format!("{key}\nnonsense\n"), "line 2"),
        (&get, format!("{key} ..\n"), "not the name of a file"),
        (&get, format!("{key} a\n{key} a\n"), "same path as line 1"),
        (&provide, format!("{key}\n\n{key}0\n"), "line 3"),
        (&provide, "\n".to_owned(), "is empty"),
    ] {
        let sentence = run_with_input(arguments, list.as_bytes()).failure(2);
        assert!(sentence.contains(expected_text), "{sentence}");
    }
    assert!(!out.exists());
    let sentence = run(&["put", at, &names[0], "-"]).failure(2);
    assert!(sentence.contains("alone"), "{sentence}");
    for usage in [&["put", at][..], &["get", at, "--list", "-"], &["provide", at]] {
        assert_eq!(run(usage).status.code(), Some(2));
    }
}

#[test]
fn provide_with_stay_renews_announcements_and_withdraws_them_at_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let key_file = dir.path().join("key");
    run(&["key", "new", "--out", path(&key_file)]).text();
    let keys = ["ab".repeat(32), "cd".repeat(32)];
    let providers = |key: &str| run(&["providers", key, &at, "--json"]);
    let ends = |key: &str| {
        let found = providers(key);
        let is_there = found.status.success();
        is_there.then(|| found.json()["providers"][0]["expires_unix"].as_u64().unwrap())
    };
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let stay = [
            "provide",
            &keys[0],
            &keys[1],
            &at,
            "--sign-with",
            path(&key_file),
            "--ttl",
            "6s",
            "--stay",
            "--json",
        ];
        let child = kad_node().args(stay).spawn().unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
        until("it is announced", || ends(&keys[0]).is_some());
        let first = ends(&keys[0]);
        until("it is announced again", || ends(&keys[0]) > first);
        kill(pid, signal).unwrap();
        let ended = outcome(child);
        assert_eq!(ended.status.code(), Some(0), "{ended:?}");
        let (each, last) = objects(&ended.text());
        assert_eq!(
            (each.len(), &last["keys"], &last["withdrawn"]),
            (2, &2.into(), &true.into())
        );
        for key in &keys {
            providers(key).failure(1);
        }
    }
}

#[test]
fn files_with_any_name_and_pipes_are_stored_and_fetched() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let names: [&[u8]; 5] = [
        b"M\xfcller",
        "Möller".as_bytes(),
        b" blank",
        b"two\nlines",
        b"back\\slash",
    ];
    let names = names.map(|name| Path::new(OsStr::from_bytes(name)).to_owned());
    for name in &names {
        fs::write(dir.path().join(name), name.as_os_str().as_bytes()).unwrap();
    }
    // A pipe can be opened only once. Its content is larger than a record.
    let pipe = dir.path().join("pipe");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let content = noise(1, 100_000);
    let writer = std::thread::spawn({
        let (pipe, content) = (pipe, content.clone());
        move || fs::write(pipe, content).unwrap()
    });
    let mut put = kad_node();
    put.current_dir(dir.path())
        .args(["put", &at])
        .args(&names)
        .arg("pipe");
    let printed = finish(&mut put);
    assert_eq!((printed.status.code(), printed.stderr.as_str()), (Some(0), ""));
    writer.join().unwrap();

    let out = dir.path().join("out");
    let got = run_with_input(&["get", &at, "--list", "-", "-o", path(&out)], &printed.stdout);
    assert_eq!((got.status.code(), got.stderr.as_str()), (Some(0), ""));
    assert!(fs::read(out.join("pipe")).unwrap() == content);
    for name in &names {
        assert_eq!(
            fs::read(out.join(name)).unwrap(),
            name.as_os_str().as_bytes(),
            "{name:?}"
        );
    }
}

#[test]
fn growing_files_and_files_without_a_size_are_stored_completely() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start::<&str>(&[]);
    let at = format!("--bootstrap={}", daemon.address);
    let (pipe, log) = (dir.path().join("pipe"), dir.path().join("log"));
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    fs::write(&log, "short").unwrap();
    let filling = "x".repeat(100_000);
    let put = kad_node()
        .env("FILLING", &filling)
        .args([
            "put",
            "--json",
            &at,
            path(&pipe),
            path(&log),
            "/proc/self/environ",
        ])
        .spawn()
        .unwrap();
    // The command has checked all files, and reads the first.
    let mut options = fs::File::options();
    options.write(true).custom_flags(nix::libc::O_NONBLOCK);
    let mut writer = None;
    until("it reads the pipe", || {
        writer = options.open(&pipe).ok();
        writer.is_some()
    });
    let content = noise(1, 100_000);
    fs::write(&log, &content).unwrap();
    drop(writer);

    let (stored, _) = objects(&outcome(put).text());
    let get = |file: &str| {
        let stored = stored.iter().find(|stored| stored["file"] == file).unwrap();
        run(&["get", &at, &text(&stored["key"])]).stdout
    };
    assert!(get(path(&log)) == content);
    assert!(String::from_utf8_lossy(&get("/proc/self/environ")).contains(&filling));
}
