//! A silenced node sends no packets, as if its machine had lost power. Tests of large networks kill
//! nodes in this way.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kad_core::Contact;
use kad_net::WireAddress as _;
use kad_node::Node;
use kad_node::unstable::Internals;
use kad_test_support::soon;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// How a node ends.
#[derive(Clone, Copy)]
enum End {
    Shutdown,
    Dropped,
}

/// Forwards datagrams between two nodes, and counts those of one of them.
struct Proxy {
    address: SocketAddr,
    sent: Arc<AtomicU64>,
    marks: mpsc::Receiver<()>,
}

impl Proxy {
    async fn between(watched: SocketAddr, other: SocketAddr) -> Self {
        let socket = UdpSocket::bind(LOOPBACK).await.unwrap();
        let address = socket.local_addr().unwrap();
        let sent = Arc::new(AtomicU64::new(0));
        let (marked, marks) = mpsc::channel(1);
        let counting = sent.clone();
        tokio::spawn(async move {
            let mut datagram = vec![0; 65_536];
            loop {
                let (size, from) = socket.recv_from(&mut datagram).await.unwrap();
                let to = match from {
                    _ if from == watched => other,
                    _ if from == other => watched,
                    _ => {
                        marked.send(()).await.unwrap();
                        continue;
                    }
                };
                if from == watched {
                    counting.fetch_add(1, Ordering::SeqCst);
                }
                socket.send_to(&datagram[..size], to).await.unwrap();
            }
        });
        Self {
            address,
            sent,
            marks,
        }
    }

    /// The number of datagrams so far. A marker datagram shows that all earlier ones were counted.
    async fn sent_by_now(&mut self) -> u64 {
        let marker = UdpSocket::bind(LOOPBACK).await.unwrap();
        marker.send_to(&[0], self.address).await.unwrap();
        soon(self.marks.recv()).await.unwrap();
        self.sent.load(Ordering::SeqCst)
    }
}

async fn node(listen: SocketAddr) -> Node {
    Node::builder().listen(listen).spawn().await.unwrap()
}

/// The number of datagrams that a node sends until its port is free.
async fn datagrams_after(silenced: bool, end: End) -> u64 {
    let killed = node(LOOPBACK).await;
    let other = node(LOOPBACK).await;
    let port = killed.local().address.sockets()[0];
    let mut proxy = Proxy::between(port, other.local().address.sockets()[0]).await;
    let entry_point = Contact::new(other.id(), proxy.address.into());
    let there = Contact::new(killed.id(), proxy.address.into());
    soon(killed.bootstrap(&[proxy.address.into()]))
        .await
        .unwrap();
    soon(killed.immutable().put("something")).await.unwrap();
    soon(other.ping(there.clone())).await.unwrap();
    assert!(
        proxy.sent_by_now().await > 0,
        "no datagram went through the proxy"
    );

    // All tasks run on this thread, so none of them is sending now.
    assert!(!silenced || Internals::of(&killed).blackhole());
    let before = proxy.sent_by_now().await;
    if silenced {
        // Both nodes still try to send.
        let (asked, answered) =
            soon(async { tokio::join!(killed.ping(entry_point), other.ping(there.clone())) }).await;
        assert!(asked.is_err() && answered.is_err());
    }
    match end {
        End::Shutdown => {
            // A silenced node cannot hand its record over.
            assert_eq!(soon(killed.shutdown()).await.is_err(), silenced);
        }
        End::Dropped => drop(killed),
    }
    soon(async {
        while UdpSocket::bind(port).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    proxy.sent_by_now().await - before
}

#[tokio::test]
async fn a_silenced_node_sends_nothing_until_it_is_gone() {
    assert_eq!(datagrams_after(true, End::Shutdown).await, 0, "shut down");
    assert_eq!(datagrams_after(true, End::Dropped).await, 0, "dropped");
}

#[tokio::test]
async fn a_node_that_is_not_silenced_notifies_its_peers() {
    assert_ne!(datagrams_after(false, End::Shutdown).await, 0, "shut down");
    assert_ne!(datagrams_after(false, End::Dropped).await, 0, "dropped");
}
