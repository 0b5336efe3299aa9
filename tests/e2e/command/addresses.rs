//! Bootstrap nodes given by name, and published ports.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde_json::Value;
use tokio::net::UdpSocket;

use crate::command::process::{Daemon, path, run, run_with_input, text, until};

/// The addresses under which the node in `data` lists a peer.
fn listed(data: &str, peer: &Daemon) -> Option<Value> {
    let peers = run(&["peers", "--json", "--data", data]).json();
    let mut peers = peers["peers"].as_array().unwrap().iter();
    Some(peers.find(|found| found["id"] == peer.id.as_str())?["addresses"].clone())
}

#[test]
fn a_bootstrap_name_works_like_its_address() {
    let dir = tempfile::tempdir().unwrap();
    let first = Daemon::start::<&str>(&[]);
    // The resolver turns this name into 127.0.0.1 without any configuration.
    let bootstrap = format!(
        "--bootstrap={}",
        first.address.replace("127.0.0.1", "127.1")
    );
    let data = ["second", "third"].map(|name| dir.path().join(name));
    let [mut second, mut third] = [0, 1].map(|n| {
        let mut daemon = Daemon::start_at(
            "0.0.0.0:0",
            &[&bootstrap, "--network=nautilus", "--data", path(&data[n])],
        );
        daemon.wait_for_log("joined the network");
        daemon
    });
    third.wait_for_contact(&second.id);
    second.wait_for_contact(&third.id);
    until("the first node knows both", || {
        let found = run(&["lookup", "--json", &"ab".repeat(32), &bootstrap])
            .json()
            .to_string();
        found.contains(&second.id) && found.contains(&third.id)
    });
    for through in [&bootstrap, &format!("--data={}", path(&data[0]))] {
        let stored =
            run_with_input(&["file", "put", "--json", through, "-"], through.as_bytes()).json();
        assert_eq!(stored["replicas"], 3, "{through}");
    }
}

/// Forwards datagrams to `inner`, from a socket of its own for each sender, as the proxy of a
/// container host does.
async fn publish(outer: UdpSocket, inner: SocketAddr) {
    let outer = Arc::new(outer);
    let mut sockets = HashMap::new();
    let mut buffer = vec![0; 1 << 16];
    while let Ok((size, sender)) = outer.recv_from(&mut buffer).await {
        let socket = sockets.entry(sender).or_insert_with(|| {
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.set_nonblocking(true).unwrap();
            let socket = Arc::new(UdpSocket::from_std(socket).unwrap());
            let back = socket.clone();
            let outer = outer.clone();
            let mut buffer = vec![0; 1 << 16];
            tokio::spawn(async move {
                while let Ok(size) = back.recv(&mut buffer).await {
                    let _ = outer.send_to(&buffer[..size], sender).await;
                }
            });
            socket
        });
        let _ = socket.send_to(&buffer[..size], inner).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn peers_list_and_reach_a_node_at_its_external_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Daemon::start_in(dir.path(), &["--network-kind=private"]);
    let bootstrap = format!("--bootstrap={}", first.address);
    let mut published = Vec::new();
    for host in ["127.0.0.1", "127.0.0.2"] {
        let outer = UdpSocket::bind((host, 0)).await.unwrap();
        let external = outer.local_addr().unwrap().to_string();
        let daemon = Daemon::start(&[&bootstrap, "--external-address", &external]);
        tokio::spawn(publish(outer, daemon.address.parse().unwrap()));
        first.wait_for_contact(&daemon.id);
        assert_eq!(listed(path(dir.path()), &daemon).unwrap()[0], external);
        let found = run(&["lookup", "--json", &daemon.id, &bootstrap]).json();
        assert!(found.to_string().contains(&external), "{found}");
        published.push(daemon);
    }
    let stored = run_with_input(&["file", "put", "--json", &bootstrap, "-"], b"hello").json();
    assert_eq!(stored["replicas"], 3);
    assert_eq!(
        run(&["file", "get", &text(&stored["key"]), &bootstrap]).stdout,
        b"hello"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_node_is_not_listed_under_the_address_of_another_host() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Daemon::with_data(dir.path(), None);
    let victim = Daemon::start_at::<&str>("127.0.0.2:0", &[]);
    let liar = Daemon::start(&[
        "--bootstrap",
        &first.address,
        "--external-address",
        &victim.address,
    ]);
    first.wait_for_contact(&liar.id);
    assert_eq!(listed(path(dir.path()), &liar).unwrap()[0], liar.address);
}

#[test]
fn a_public_node_does_not_start_with_a_port_that_peers_ignore() {
    for flag in ["--listen", "--external-address"] {
        let error = run(&["run", flag, "192.0.2.7:443"]).failure(2);
        assert!(error.contains("ports below 1024"), "{error}");
        assert!(error.contains("--listen 0.0.0.0:4000"), "{error}");
    }
}

#[test]
fn an_external_address_must_be_one_that_peers_can_dial() {
    for address in ["0.0.0.0:4000", "192.0.2.7:0", "192.0.2.7", "example.org:0"] {
        let refused = run(&["run", "--external-address", address]);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        assert!(
            refused.stderr.contains("such as 192.0.2.7:14000"),
            "{refused:?}"
        );
    }
}
