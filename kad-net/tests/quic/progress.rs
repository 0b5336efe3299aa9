//! Which answers count as progress, and so extend the deadline of their request.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use kad_core::Contact;
use kad_net::Transport as _;
use kad_test_support::quic::{key, node};

use super::identity::plain_server;

/// The reports of progress while an answer arrives in 20 parts of this size, 50 ms apart.
async fn reports(part: usize) -> usize {
    let server = plain_server(2);
    let peer = Contact::new(key(2).node_id(), server.local_addr().unwrap().into());
    let answer = async {
        let connection = server.accept().await.unwrap().await.unwrap();
        let (mut send, mut request) = connection.accept_bi().await.unwrap();
        request.read_to_end(1024).await.unwrap();
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            send.write_all(&vec![0; part]).await.unwrap();
        }
        send.finish().unwrap();
        connection
    };

    let reports = AtomicUsize::new(0);
    let report = |_| {
        reports.fetch_add(1, Relaxed);
    };
    let client = node(1);
    let request = client.request_with_progress(&peer, "request".into(), &report);
    let (answered, _connection) = tokio::join!(request, answer);
    assert_eq!(answered.unwrap().frame.len(), 20 * part);
    reports.into_inner()
}

#[tokio::test]
async fn full_packets_are_progress_and_bytes_that_trickle_in_are_not() {
    assert_eq!(reports(1).await, 0);
    assert!(reports(1100).await > 0);
}
