//! The programs of the guides, as real processes.

use std::process::Stdio;
use std::time::Duration;

use kad_adapter_tests::Stack as _;
use kad_adapter_tests::on_iroh::Iroh;
use kad_adapter_tests::on_libp2p::TCP;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(60);

/// A process that is killed when it is dropped.
struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(command: &mut Command) -> Self {
        let command = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    async fn line(&mut self) -> String {
        timeout(PATIENCE, self.lines.next_line())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    }
}

#[test]
fn the_guides_print_the_programs_that_are_tested() {
    for (guide, program) in [
        (
            include_str!("../../../docs/iroh.md"),
            include_str!("../src/bin/blobs.rs"),
        ),
        (
            include_str!("../../../docs/from-libp2p.md"),
            include_str!("../src/bin/chat.rs"),
        ),
    ] {
        let (_, code) = program.split_once("\n\n").unwrap();
        assert!(guide.contains(code));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blob_is_fetched_by_its_hash() {
    let iroh = Iroh::new().await;
    let directory = tempfile::tempdir().unwrap();
    let blobs = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blobs"));
        command
            .args(arguments)
            .env("RELAY", iroh.relay.as_str())
            .current_dir(&directory);
        command
    };
    let content = "a line\n".repeat(100_000);
    std::fs::write(directory.path().join("original"), &content).unwrap();

    let mut server = Running::start(&mut blobs(&["serve"]));
    let peer = server.line().await;
    let mut provider = Running::start(&mut blobs(&["share", &peer, "original"]));
    let hash = provider.line().await;

    let fetched = blobs(&["fetch", &peer, &hash, "copy"])
        .output()
        .await
        .unwrap();
    assert!(fetched.status.success(), "{fetched:?}");
    assert_eq!(
        std::fs::read_to_string(directory.path().join("copy")).unwrap(),
        content
    );

    let unknown = blobs(&["fetch", &peer, &"0".repeat(64), "none"])
        .output()
        .await
        .unwrap();
    assert!(
        String::from_utf8_lossy(&unknown.stderr).contains("none of 0 providers"),
        "{unknown:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_peers_of_a_topic_find_each_other_through_a_node_of_another_topic() {
    let chat = |arguments: &[&str]| {
        Running::start(Command::new(env!("CARGO_BIN_EXE_chat")).args(arguments))
    };
    let mut founder = chat(&["weather", TCP]);
    let peer = founder.line().await;
    let mut alice = chat(&["blocks", TCP, &peer]);
    let mut bob = chat(&["blocks", TCP, &peer]);
    bob.line().await;

    // Gossipsub drops a message until it has a peer.
    let mut input = alice.child.stdin.take().unwrap();
    let repeat = async {
        loop {
            input.write_all(b"hello\n").await.unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        line = bob.line() => assert_eq!(line, "> hello"),
        () = repeat => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_program_ends_with_the_cause_if_its_peer_is_down() {
    let (blobs, chat) = (env!("CARGO_BIN_EXE_blobs"), env!("CARGO_BIN_EXE_chat"));
    for (program, arguments, cause) in [
        (blobs, &["serve"][..], "no connection"),
        (chat, &["weather", TCP], "Connection refused"),
    ] {
        let mut founder = Running::start(Command::new(program).args(arguments));
        let peer = founder.line().await;
        founder.child.kill().await.unwrap();

        let mut command = Command::new(program);
        command.args(arguments).arg(peer).stderr(Stdio::piped());
        let mut joiner = Running::start(&mut command);
        // The input stays open, as that of a terminal does.
        let _input = joiner.child.stdin.take();
        let output = timeout(PATIENCE, joiner.child.wait_with_output()).await;
        let output = output.unwrap().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(cause), "{error}");
    }
}
