//! Paths that stop delivering packets without notice.

use std::sync::atomic::AtomicBool;

use quinn::Side;

use super::*;
use crate::peer::session::maintain::LINGER;
use crate::peer::sideband::inboxes::LONG_HEADER;

/// Forwards packets until it is switched off, like a NAT that loses a mapping or an unplugged
/// cable.
struct Proxy {
    address: SocketAddr,
    mute: Arc<AtomicBool>,
}

impl Proxy {
    async fn before(to: SocketAddr) -> Self {
        Self::losing(to, |_, _| false).await
    }

    /// A proxy that drops every packet for which `is_lost` returns true, given its sender.
    async fn losing(
        to: SocketAddr,
        is_lost: impl FnMut(Side, &[u8]) -> bool + Send + 'static,
    ) -> Self {
        Self::delaying(to, Duration::ZERO, is_lost).await
    }

    /// Like [`losing`](Self::losing), and delays the other packets by `delay` in each direction.
    async fn delaying(
        to: SocketAddr,
        delay: Duration,
        mut is_lost: impl FnMut(Side, &[u8]) -> bool + Send + 'static,
    ) -> Self {
        let socket = Arc::new(tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let address = socket.local_addr().unwrap();
        let mute = Arc::new(AtomicBool::new(false));
        let muted = mute.clone();
        tokio::spawn(async move {
            let mut buffer = vec![0; 70_000];
            let mut client = None;
            while let Ok((size, from)) = socket.recv_from(&mut buffer).await {
                let next = if from == to {
                    client.filter(|_| !is_lost(Side::Server, &buffer[..size]))
                } else {
                    client = Some(from);
                    Some(to).filter(|_| !is_lost(Side::Client, &buffer[..size]))
                };
                let Some(next) = next.filter(|_| !muted.load(Ordering::Relaxed)) else {
                    continue;
                };
                if delay.is_zero() {
                    let _ = socket.send_to(&buffer[..size], next).await;
                } else {
                    let (socket, packet) = (socket.clone(), buffer[..size].to_vec());
                    tokio::spawn(async move {
                        tokio::time::sleep(delay).await;
                        let _ = socket.send_to(&packet, next).await;
                    });
                }
            }
        });
        Self { address, mute }
    }
}

/// A silent path, on which `lost on the way` was written, stays in use until there is another one,
/// carries nothing from then on, and is taken again when something comes over it.
async fn check_failover_and_recovery(
    pair: &Pair,
    proxy: &Proxy,
    ours: &Connection,
    other: &mut (impl tokio::io::AsyncRead + Unpin),
) {
    assert_eq!(
        ours.path().borrow().kind,
        Some(PathKind::Lan),
        "it is better than none"
    );
    let _relayed = pair.path(PathKind::Relayed).await;
    assert_eq!(ours.path().borrow().kind, Some(PathKind::Relayed));
    let mut buffer = [0; 15];
    soon(other.read_exact(&mut buffer)).await.unwrap();
    assert_eq!(&buffer, b"lost on the way");
    proxy.mute.store(false, Ordering::Relaxed);
    wait_until("the path recovers and is used again", || {
        ours.path().borrow().kind == Some(PathKind::Lan)
    })
    .await;
}

#[tokio::test]
async fn a_suspect_path_is_replaced_by_any_newer_one_until_a_packet_arrives_on_it() {
    let pair = Pair::new();
    let proxy = Proxy::before(pair.b.local().address.sockets()[0]).await;
    let direct = pair.path_at(PathKind::Lan, proxy.address).await;
    let (ours, theirs) = pair.connect().await;
    let (mut one, mut other) = opened(&ours, &theirs).await;
    proxy.mute.store(true, Ordering::Relaxed);
    pair.a.network_changed();
    one.write_all(b"lost on the way").await.unwrap();
    check_failover_and_recovery(&pair, &proxy, &ours, &mut other).await;
    assert!(direct.connection.close_reason().is_none());
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_reader_detects_a_silent_path_as_soon_as_a_writer() {
    let pair = Pair::new();
    let proxy = Proxy::before(pair.b.local().address.sockets()[0]).await;
    let _direct = pair.path_at(PathKind::Lan, proxy.address).await;
    let (ours, theirs) = pair.connect().await;
    let (mut one, mut other) = opened(&ours, &theirs).await;
    one.write_all(b"the last word").await.unwrap();
    let mut buffer = [0; 13];
    soon(other.read_exact(&mut buffer)).await.unwrap();
    let guard = pair.b.peers.sessions.known(&pair.a.local().id).unwrap();
    let mut healthy = guard.session().healthy();
    soon(healthy.wait_for(|healthy| *healthy)).await.unwrap();
    let mut silences = pair.b.peers.sessions.silences();
    silences.borrow_and_update();
    proxy.mute.store(true, Ordering::Relaxed);
    let muted = tokio::time::Instant::now();
    soon(healthy.wait_for(|healthy| !*healthy)).await.unwrap();
    assert!(
        silences.has_changed().unwrap(),
        "the silent path is not reported"
    );
    // The keep-alive of the dialling end is due after 5 s, and its absence would be detected a
    // second later.
    assert!(
        muted.elapsed() < Duration::from_secs(6),
        "{:?}",
        muted.elapsed()
    );
    // The path is healthy again with the next packet.
    proxy.mute.store(false, Ordering::Relaxed);
    soon(healthy.wait_for(|healthy| *healthy)).await.unwrap();
}

#[tokio::test]
async fn a_silent_path_is_suspect_before_quic_closes_it_and_used_again_once_it_recovers() {
    let pair = Pair::new();
    let proxy = Proxy::before(pair.b.local().address.sockets()[0]).await;
    let direct = pair.path_at(PathKind::Lan, proxy.address).await;
    let (ours, theirs) = pair.connect().await;
    let (mut one, mut other) = opened(&ours, &theirs).await;
    let mut healthy = pair.guard.session().healthy();
    soon(healthy.wait_for(|healthy| *healthy)).await.unwrap();
    proxy.mute.store(true, Ordering::Relaxed);
    one.write_all(b"lost on the way").await.unwrap();
    soon(healthy.wait_for(|healthy| !healthy)).await.unwrap();
    assert!(
        direct.connection.close_reason().is_none(),
        "it is suspect before QUIC closes it"
    );
    check_failover_and_recovery(&pair, &proxy, &ours, &mut other).await;
}

/// As after an outage of a minute: QUIC has waited twice as long after each try, and would for as
/// long again.
#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn both_directions_continue_immediately_after_an_outage() {
    let pair = Pair::new();
    let proxy = Proxy::before(pair.b.local().address.sockets()[0]).await;
    let _path = pair.path_at(PathKind::Lan, proxy.address).await;
    let (ours, theirs) = pair.connect().await;
    for (writes, reads) in [(&ours, &theirs), (&theirs, &ours)] {
        let (mut one, mut other) = opened(writes, reads).await;
        let writing = tokio::spawn(async move {
            for _ in 0..2_000 {
                one.write_all(&[7; 10_000]).await.unwrap();
            }
            one.shutdown().await.unwrap();
        });
        let mut first = vec![0; 100_000];
        soon(other.read_exact(&mut first)).await.unwrap();
        proxy.mute.store(true, Ordering::Relaxed);
        let outage = Duration::from_secs(8);
        tokio::time::sleep(outage).await;
        proxy.mute.store(false, Ordering::Relaxed);
        let back = tokio::time::Instant::now();
        let _next = pair.path_at(PathKind::Lan, proxy.address).await;
        // More than had come before the outage.
        let mut rest = vec![0; 8_000_000];
        soon(other.read_exact(&mut rest)).await.unwrap();
        assert!(back.elapsed() < outage, "{:?}", back.elapsed());
        soon(other.read_to_end(&mut rest)).await.unwrap();
        assert_eq!(rest.len(), 19_900_000);
        soon(writing).await.unwrap();
    }
}

#[tokio::test]
async fn a_connection_moves_if_its_first_path_dies_before_the_handshake_is_confirmed() {
    let pair = Pair::new();
    // A short header with the id of a connection that changes its path; the first such packet has
    // HANDSHAKE_DONE.
    let is_after_handshake = |sender: Side, packet: &[u8]| {
        sender.is_server() && packet[0] & LONG_HEADER == 0 && packet[1] & 0x80 != 0
    };
    let proxy = Proxy::losing(pair.b.local().address.sockets()[0], is_after_handshake).await;
    let first = pair.path_at(PathKind::Relayed, proxy.address).await;
    let (ours, theirs) = pair.connect().await;
    let _direct = pair.path(PathKind::Lan).await;
    proxy.mute.store(true, Ordering::Relaxed);
    first.connection.close(code::UNUSED, b"");

    let (mut asking, mut answering) = opened(&ours, &theirs).await;
    answering.write_u8(7).await.unwrap();
    assert_eq!(soon(asking.read_u8()).await.unwrap(), 7);
}

/// A connection that only the dialling end has completed, as its last handshake packet is lost.
struct HalfOpen {
    ours: Connection,
    path: Arc<Path>,
    /// The packet and its retransmissions are lost until this is cleared.
    is_lossy: Arc<AtomicBool>,
}

impl HalfOpen {
    async fn new(pair: &Pair) -> Self {
        let is_lossy = Arc::new(AtomicBool::new(false));
        let mut has_server_answered = false;
        let is_client_finished = {
            let is_lossy = is_lossy.clone();
            move |sender: Side, packet: &[u8]| {
                if !is_lossy.load(Ordering::Relaxed) || packet[0] & LONG_HEADER == 0 {
                    return false;
                }
                has_server_answered |= sender.is_server();
                has_server_answered && sender.is_client()
            }
        };
        let proxy = Proxy::losing(pair.b.local().address.sockets()[0], is_client_finished).await;
        let path = confirmed_path(pair, &proxy).await;

        is_lossy.store(true, Ordering::Relaxed);
        let ours = soon(connect(pair.guard.session())).await.unwrap();
        Self {
            ours,
            path,
            is_lossy,
        }
    }

    /// Ends the loss, and checks that the connection is accepted and works.
    async fn check_completion(&self, pair: &Pair) {
        self.is_lossy.store(false, Ordering::Relaxed);
        let theirs = tokio::select! {
            theirs = soon(pair.listener.accept()) => theirs.unwrap(),
            error = self.ours.closed() => panic!("the handshake has failed: {error}"),
        };
        let (mut asking, mut answering) = opened(&self.ours, &theirs).await;
        answering.write_u8(7).await.unwrap();
        assert_eq!(soon(asking.read_u8()).await.unwrap(), 7);
    }
}

/// A relayed path through the proxy, which sends no more handshake packets.
async fn confirmed_path(pair: &Pair, proxy: &Proxy) -> Arc<Path> {
    let path = pair.path_at(PathKind::Relayed, proxy.address).await;
    let is_confirmed = || path.connection.stats().frame_rx.handshake_done > 0;
    wait_until("the handshake of the path is confirmed", is_confirmed).await;
    path
}

/// The dialling end has completed the handshake before the accepting end, and can no longer start
/// again on another path.
#[tokio::test]
async fn a_replaced_path_stays_open_until_the_last_packet_of_a_handshake_has_arrived() {
    // The end with the lower id closes unused paths, and it has to be the accepting end.
    let pair = Pair::with_lower_id_listening();
    let half_open = HalfOpen::new(&pair).await;
    let first = &half_open.path;

    let _direct = pair.path(PathKind::Lan).await;
    tokio::time::sleep(LINGER + Duration::from_millis(300)).await;
    assert!(!first.is_closed(), "the handshake has lost its path");

    half_open.check_completion(&pair).await;
    wait_until("the replaced path is closed", || first.is_closed()).await;
}

#[tokio::test]
async fn the_last_packet_of_a_handshake_may_arrive_after_the_timeout_of_a_dial() {
    let limits = QuicLimits {
        handshake_timeout: Duration::from_millis(500),
        stream_deadline: TIMEOUT,
        ..QuicLimits::default()
    };
    let outage = 2 * limits.handshake_timeout;
    let pair = Pair::of(node(1, TIMEOUT), node_with_limits(2, limits));
    let half_open = HalfOpen::new(&pair).await;

    tokio::time::sleep(outage).await;

    half_open.check_completion(&pair).await;
}

/// The path works and stays the best one, and the peer's QUIC connection sends no CONNECTION_CLOSE.
#[tokio::test]
async fn the_dialling_end_learns_that_the_peer_has_given_up_a_handshake() {
    let limits = QuicLimits {
        handshake_timeout: 2 * TIMEOUT,
        stream_deadline: Duration::from_secs(1),
        path_linger: 2 * TIMEOUT,
        ..QuicLimits::default()
    };
    let pair = Pair::of(node(1, TIMEOUT), node_with_limits(2, limits));
    let half_open = HalfOpen::new(&pair).await;

    assert_eq!(soon(half_open.ours.closed()).await, ConnectionError::Reset);
    assert!(!half_open.path.is_closed());
}

/// Each needless retransmission doubles the probe timeout of the last handshake packet.
#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_handshake_on_a_slow_path_sends_its_first_packet_once() {
    // By default, the path stays open until the connection begins.
    let [a, b] = [1, 2].map(|n| node_with_limits(n, QuicLimits::default()));
    let pair = Pair::of(a, b);
    let senders = Arc::new(Mutex::new(Vec::new()));
    let record_handshakes = {
        let senders = senders.clone();
        move |sender: Side, packet: &[u8]| {
            if packet[0] & LONG_HEADER != 0 {
                senders.lock().push(sender);
            }
            false
        }
    };
    let to = pair.b.local().address.sockets()[0];
    let proxy = Proxy::delaying(to, Duration::from_millis(500), record_handshakes).await;
    let _path = confirmed_path(&pair, &proxy).await;
    // Retransmissions of the path's own handshake may still be in flight.
    tokio::time::sleep(Duration::from_secs(2)).await;
    senders.lock().clear();

    let _connection = pair.connect().await;

    assert_eq!(senders.lock()[..2], [Side::Client, Side::Server]);
}

#[tokio::test]
async fn a_handshake_that_stalls_starts_again_on_a_better_path() {
    let pair = Pair::with_lower_id_listening();
    let is_lossy = Arc::new(AtomicBool::new(false));
    let is_server_handshake = {
        let is_lossy = is_lossy.clone();
        move |sender: Side, packet: &[u8]| {
            is_lossy.load(Ordering::Relaxed) && sender.is_server() && packet[0] & LONG_HEADER != 0
        }
    };
    let proxy = Proxy::losing(pair.b.local().address.sockets()[0], is_server_handshake).await;
    let _first = pair.path_at(PathKind::Relayed, proxy.address).await;

    is_lossy.store(true, Ordering::Relaxed);
    let session = pair.guard.session();
    let connection = session.new_connection(protocol()).unwrap();
    let stalled = connection.state().clone();
    let add_better_path = async {
        let is_accepted = || stalled.is_accepted.load(Ordering::Relaxed);
        wait_until("the peer has accepted the request", is_accepted).await;
        pair.path(PathKind::Lan).await
    };
    let opening = crate::peer::connect::open(session, connection);
    let (ours, _direct) = soon(async { tokio::join!(opening, add_better_path) }).await;

    let ours = ours.unwrap();
    let theirs = soon(pair.listener.accept()).await.unwrap();
    let (mut asking, mut answering) = opened(&ours, &theirs).await;
    answering.write_u8(7).await.unwrap();
    assert_eq!(soon(asking.read_u8()).await.unwrap(), 7);
}
