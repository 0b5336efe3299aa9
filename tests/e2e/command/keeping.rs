//! Signed records with a horizon, their keepers, and the instances of a provider.

use std::fs;
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use kad_core::record::{SignedVersion, Terms};
use kad_core::{Keypair, NetworkId, Parameters, Record, Rules, UnixTime};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::command::process::{Daemon, expires, path, run, text, until};

const OPEN: &str = "--network-kind=open";

/// Two daemons of an open network, with the directories `root/first` and `root/second`.
fn open_network(root: &Path, options: &[&str]) -> (Daemon, Daemon) {
    let mut first = Daemon::start_in(&root.join("first"), &[&[OPEN], options].concat());
    let bootstrap = first.bootstrap();
    let mut second = Daemon::start_in(&root.join("second"), &[&[&*bootstrap], options].concat());
    first.wait_for_contact(&second.id);
    second.wait_for_log("joined the network");
    (first, second)
}

/// The flag that signs with a new key.
fn new_signer(root: &Path) -> String {
    let key = root.join("owner.key");
    run(&["admin", "key", "new", "--out", path(&key)]).text();
    format!("--sign-with={}", key.display())
}

fn kept(daemon: &Daemon) -> Vec<Value> {
    let mut listed = daemon.run(&["record", "kept", "--json"]).json();
    serde_json::from_value(listed["records"].take()).unwrap()
}

#[test]
fn a_kept_record_outlasts_the_maximum_ttl_and_a_crash_of_its_keeper() {
    const MAX_TTL: Duration = Duration::from_secs(12);
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config.toml");
    fs::write(&config, "[parameters]\nmax_ttl = \"12s\"\n").unwrap();
    let config = format!("--config={}", config.display());
    let (holder, keeper) = open_network(dir.path(), &[&config]);

    let signer = new_signer(dir.path());
    let [lasting, abandoned] = ["lasting", "abandoned"].map(|name| {
        let put = ["record", "put", name, "hello", "--horizon=1y", "--json"];
        run(&[&put[..], &[&signer, &config, &holder.bootstrap()]].concat()).json()
    });
    assert_eq!(lasting["kept"], false);
    let name = text(&lasting["name"]);
    let result = keeper.run(&["record", "keep", &name, "--json"]).json();
    assert_eq!(result["until"], lasting["horizon"]);

    // After the crash, only the store of the keeper says what to keep.
    keeper.stop(Signal::SIGKILL);
    let keeper = Daemon::start_in(&dir.path().join("second"), &[&config, &holder.bootstrap()]);
    until("the maximum TTL has passed twice", || {
        UnixTime::system() > expires(&abandoned) + MAX_TTL
    });
    assert_eq!(kept(&keeper).len(), 1);
    holder
        .run(&["record", "get", &text(&abandoned["name"])])
        .failure(1);
    keeper.stop(Signal::SIGTERM);
    let read = || holder.run(&["record", "get", &name, "--quorum=1"]);
    assert_eq!(read().stdout, b"hello");
    until("the record ends without its keeper", || {
        !read().status.success()
    });
}

#[test]
fn the_commands_say_whether_a_record_or_its_deletion_needs_a_keeper() {
    let dir = tempfile::tempdir().unwrap();
    let (daemon, keeper) = open_network(dir.path(), &[]);
    let signer = new_signer(dir.path());
    let put = ["record", "put", "profile", "hello", "--horizon=1y"];

    let own = daemon.run(&put).text();
    assert!(
        own.contains("(in 365 days)") && own.contains("keeper    this node"),
        "{own}"
    );
    let deleted = daemon.run(&["record", "rm", "profile"]).text();
    assert!(
        deleted.contains("this node keeps the deletion until"),
        "{deleted}"
    );

    let foreign = daemon.run(&[&put[..], &[&signer]].concat()).text();
    assert!(
        foreign.contains("(in 7 days), unless a node keeps it"),
        "{foreign}"
    );
    let deleted = daemon.run(&["record", "rm", "profile", &signer, "--json"]);
    let name = text(&deleted.last_json()["name"]);
    let remedy = format!("'kad-node record keep {name}'");
    assert!(
        foreign.contains(&remedy) && deleted.stderr.contains(&remedy),
        "{deleted:?}"
    );

    let started = keeper.run(&["record", "keep", &name]).text();
    assert!(
        started.contains("(deletion)") && started.contains("(in 365 days)"),
        "{started}"
    );
    let listed = keeper.run(&["record", "kept"]).text();
    assert!(
        listed.contains("deletion") && listed.contains(&name),
        "{listed}"
    );
    keeper.run(&["record", "unkeep", &name]).text();
    let error = keeper
        .run(&["record", "unkeep", &name, "--json"])
        .problem(1);
    assert_eq!((error, kept(&keeper).len()), (json!("not_found"), 0));

    let brief = ["record", "put", "brief", "", "--ttl=1h", "--json"];
    let name = text(&daemon.run(&brief).json()["name"]);
    let result = keeper.run(&["record", "keep", &name, "--json"]);
    assert!(text(&result.json_with_warning()["warning"]).contains("no horizon"));

    let error = keeper.run(&["record", "keep", "absent"]).failure(1);
    assert!(error.contains("NAME@OWNER_ID"), "{error}");
    for wrong in ["--horizon=11y", "--ttl=1h --horizon=1y", "--ttl=1y"] {
        let mut command = vec!["record", "put", "profile", ""];
        command.extend(wrong.split(' '));
        let refused = daemon.run(&command);
        assert!(
            refused.status.code() == Some(2) && refused.stderr.contains("--horizon"),
            "{refused:?}"
        );
    }
}

#[test]
fn a_keep_does_not_make_a_node_sign_a_version_with_a_ttl_again() {
    let dir = tempfile::tempdir().unwrap();
    let (owner, reader) = open_network(dir.path(), &[]);
    let put = |option| {
        owner
            .run(&["record", "put", "state", "", "--json", option])
            .json()
    };
    let first = put("--horizon=1y");
    let brief = put("--ttl=10s");

    until("the TTL has ended", || UnixTime::system() > expires(&brief));
    reader
        .run(&["record", "get", &text(&brief["name"])])
        .failure(1);
    let record = &kept(&owner)[0];
    assert_eq!(
        (&record["expired"], &record["until"]),
        (&json!(true), &first["horizon"])
    );
    assert_eq!(
        owner.run(&["status", "--json"]).last_json()["health"],
        "healthy"
    );
}

#[test]
fn a_leaving_node_lists_the_records_that_lose_their_keeper() {
    let dir = tempfile::tempdir().unwrap();
    let (owner, keeper) = open_network(dir.path(), &[]);
    let put = ["record", "put", "profile", "", "--horizon=1y", "--json"];
    let name = text(&owner.run(&put).json()["name"]);
    keeper.run(&["record", "keep", &name]).text();
    assert!(
        keeper
            .run(&["admin", "lease", "ls"])
            .text()
            .contains("kept record")
    );

    let left = keeper
        .run(&["admin", "leave", "--json"])
        .json_with_warning();
    let warning = text(&left["warning"]);
    assert!(
        warning.contains("lose their keeper") && !warning.contains("write them again"),
        "{warning}"
    );
    assert_eq!(
        (&left["kept"][0]["name"], &left["leases"]),
        (&json!(name), &json!([]))
    );
}

#[test]
fn a_removed_name_leaves_a_deletion_that_is_kept_for_an_earlier_horizon() {
    let dir = tempfile::tempdir().unwrap();
    let (owner, mirror) = open_network(dir.path(), &[]);
    let value = format!("kad:{}", text(&owner.put(b"first", &[])["key"]));
    let put = ["record", "put", "docs", &value, "--horizon=1y", "--json"];
    let first = owner.run(&put).json();
    let name = text(&first["name"]);
    owner.put(b"second", &["--name=docs"]);
    let error = owner.run(&["record", "keep", "docs"]).failure(2);
    assert!(error.contains("name of a file"), "{error}");

    // Following a name does not tie its keep to the pins.
    mirror.run(&["file", "pin", "add", &name, "--json"]).json();
    mirror
        .run(&["record", "keep", &name, "--json"])
        .json_with_warning();
    mirror.run(&["record", "unkeep", &name]).text();

    owner.run(&["file", "pin", "rm", "docs", "--json"]).json();
    let record = &kept(&owner)[0];
    assert_eq!(
        (&record["deleted"], &record["until"]),
        (&json!(true), &first["horizon"])
    );
    assert_eq!(
        mirror.run(&["record", "get", &name, "--json"]).problem(1),
        "deleted"
    );
}

#[test]
fn the_api_stores_a_finished_record_with_a_horizon_and_enforces_its_condition() {
    let dir = tempfile::tempdir().unwrap();
    let (_daemon, _peer) = open_network(dir.path(), &[]);
    let parameters = Parameters::default();
    let rules = Rules::new(
        NetworkId::new(kad_node::DEFAULT_NETWORK, &parameters),
        &parameters,
    );
    let post = |version, condition| -> Value {
        let now = UnixTime::system();
        let draft = SignedVersion {
            salt: b"profile",
            version,
            issued: now,
            expiry: now + kad_node::MAX_HORIZON,
            value: Some(b"hello"),
        };
        let terms = Terms {
            has_horizon: true,
            condition: Some(condition),
        };
        let owner = Keypair::from_secret(&[1; 32]);
        let record = Record::signed_with(&owner, &draft, terms, &rules, now).unwrap();

        let mut socket = UnixStream::connect(dir.path().join("first/api.sock")).unwrap();
        let length = record.as_bytes().len();
        let head = "POST /v1/records HTTP/1.1\r\nHost: localhost\r\nConnection: close";
        write!(socket, "{head}\r\nContent-Length: {length}\r\n\r\n").unwrap();
        socket.write_all(record.as_bytes()).unwrap();
        let response = std::io::read_to_string(socket).unwrap();
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    };

    let first = post(1, 0);
    assert!(expires(&first) <= UnixTime::system() + parameters.max_ttl);
    assert!(text(&first["horizon"]) > text(&first["expires"]) && first["kept"] == false);
    assert_eq!(post(2, 1)["version"], 2);
    assert_eq!(post(3, 1)["code"], "precondition_failed");
}

#[test]
fn each_instance_of_a_provider_is_listed_and_withdrawn_alone() {
    let dir = tempfile::tempdir().unwrap();
    let (daemon, reader) = open_network(dir.path(), &[]);
    for port in ["8001", "8002"] {
        let announced = daemon.run(&["provide", "web", "--instance", port]).text();
        assert!(
            announced.contains(&format!("--withdraw --instance {port}")),
            "{announced}"
        );
    }
    let listed = reader.run(&["providers", "web"]).text();
    let mut instances = Vec::from_iter(
        listed
            .lines()
            .filter_map(|line| line.strip_prefix(&daemon.id)?.split_whitespace().next()),
    );
    instances.sort_unstable();
    assert_eq!(instances, ["8001", "8002"]);

    daemon
        .run(&["provide", "web", "--withdraw", "--instance=8001"])
        .text();
    let found = reader.run(&["providers", "web", "--json"]).json()["providers"].take();
    assert_eq!(
        (&found[0]["instance"], &found[1]),
        (&json!("8002"), &Value::Null)
    );
    assert_eq!(daemon.leases().len(), 1);
}
