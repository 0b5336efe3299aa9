//! Peers that open as many streams, connections and paths as they can.

use super::*;

#[tokio::test]
async fn a_flood_of_connections_and_peers_is_bounded() {
    let victim = Victim::new();
    let peer = member(2).connect(&victim.node).await;
    let mut answers = [0; 3];
    for id in 0..200 {
        let (mut send, mut recv) = open_with(&peer, &connect(id, b"test")).await;
        let _ = send.finish();
        let answer = soon(recv.read_to_end(1)).await.unwrap();
        answers[usize::from(answer[0])] += 1;
    }
    assert_eq!(answers, [32, 0, 168]);
    // A repeated request for an existing connection succeeds.
    let (mut send, mut recv) = open_with(&peer, &connect(0, b"test")).await;
    let _ = send.finish();
    assert_eq!(soon(recv.read_to_end(1)).await.unwrap(), [0]);

    // Peers that open a path and never use it are evicted for others.
    let idle: Vec<_> = {
        let mut all = Vec::new();
        for n in 3..140 {
            let plain = member(n);
            all.push((plain.connect(&victim.node).await, plain));
        }
        all
    };
    wait_until("some were evicted", || {
        idle.iter()
            .any(|(connection, _)| connection.close_reason().is_some())
    })
    .await;
    let open = idle
        .iter()
        .filter(|(connection, _)| connection.close_reason().is_none());
    assert!(open.count() <= 128);
    assert!(
        peer.close_reason().is_none(),
        "a peer with connections is not evicted"
    );
    assert!(victim.node.stats().refused <= 137);
}

#[tokio::test]
async fn a_peer_cannot_exceed_its_stream_limit() {
    let victim = Victim::new();
    let plain = member(2);
    let peer = plain.connect(&victim.node).await;
    let (connection, carrier) = victim.connected(&plain, &peer, 7).await;
    let mut open = Vec::new();
    while let Ok(stream) =
        tokio::time::timeout(Duration::from_millis(100), open_with(&carrier, b"\0")).await
    {
        open.push(stream);
        assert!(open.len() <= 80);
    }
    let mut accepted = Vec::new();
    while accepted.len() < open.len() {
        accepted.push(soon(connection.accept()).await.unwrap());
    }
}
