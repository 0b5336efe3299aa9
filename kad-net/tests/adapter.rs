//! The adapter on pipes, in virtual time. `tests/adapters` has it on iroh and libp2p.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use kad_core::{Contact, Keypair, NetworkId, NodeId, Parameters};
use kad_net::adapter::{Adapter, AdapterError, Listening};
use kad_net::conformance::{self, Factory};
use kad_net::quic::NodeAddress;
use kad_net::wire::Scope;
use kad_net::{Locator, MAX_FRAME, Reply as _, Transport as _, WireAddress as _};
use kad_test_support::noise;
use kad_test_support::pipes::{Pipes, connect};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::time::{Instant, sleep, timeout};

const HELLO: u8 = 0;
const REQUEST: u8 = 1;
const ANSWER: u8 = 2;
const BUSY: u8 = 3;
const RECEIVED: u8 = 4;

const SECOND: Duration = Duration::from_secs(1);

fn id(number: u64) -> NodeId {
    NodeId::from_limbs([number, 0, 0, 0])
}

fn public(number: u8) -> Option<SocketAddr> {
    Some(SocketAddr::from(([8, number, 8, 8], 4000)))
}

fn open(pipes: &Pipes, id: NodeId) -> Adapter {
    pipes.open(
        id,
        NetworkId::new("test", &Parameters::default()),
        public(0),
    )
}

fn message(kind: u8, id: u32, body: &[u8]) -> Vec<u8> {
    [
        &[kind][..],
        &id.to_be_bytes(),
        &(body.len() as u32).to_be_bytes(),
        body,
    ]
    .concat()
}

/// The kind, the id and the length of the next message.
async fn header(pipe: &mut DuplexStream) -> (u8, u32, usize) {
    let kind = pipe.read_u8().await.unwrap();
    (
        kind,
        pipe.read_u32().await.unwrap(),
        pipe.read_u32().await.unwrap() as usize,
    )
}

/// A peer that has exchanged its HELLO with the adapter.
async fn greeted(adapter: &Adapter, peer: NodeId, socket: Option<SocketAddr>) -> DuplexStream {
    let mut pipe = connect(&adapter.acceptor(), peer, socket);
    pipe.write_all(&message(HELLO, 0, b"route")).await.unwrap();
    assert_eq!(header(&mut pipe).await, (HELLO, 0, 5));
    pipe.read_exact(&mut [0; 5]).await.unwrap();
    pipe
}

struct Opener(Pipes);

impl Factory for Opener {
    type Transport = Adapter;

    async fn open(&self, keypair: Keypair) -> Adapter {
        open(&self.0, keypair.node_id())
    }

    async fn unused_address(&self) -> NodeAddress {
        NodeAddress::located(Locator::new(b"nobody", b"").unwrap(), [])
    }

    async fn restart(&self, node: Adapter, keypair: Keypair) -> Adapter {
        drop(node);
        self.open(keypair).await
    }
}

#[tokio::test(start_paused = true)]
async fn the_adapter_conforms() {
    conformance::run(&Opener(Pipes::default())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_claimed_socket_is_replaced_by_that_of_the_path() {
    let pipes = Pipes::default();
    let caller = open(&pipes, id(1));
    let relayed = pipes.open(id(2), caller.network().unwrap(), None);
    let claimed = NodeAddress::located(
        relayed.local().address.locator().unwrap().clone(),
        public(9),
    );
    let claimed = Contact::new(id(2), claimed);
    assert!(
        caller.confirmed_address(&claimed).unwrap().is_relayed(),
        "without a channel"
    );

    caller.identify(&claimed.address).await.unwrap();
    let confirmed = caller.confirmed_address(&claimed).unwrap();
    assert!(confirmed.is_relayed());
    assert_eq!(confirmed.locator().unwrap().scope(), Scope::Global);
}

#[tokio::test(start_paused = true)]
async fn connected_peers_learn_new_routes() {
    let pipes = Pipes::default();
    let [caller, callee] = [1, 2].map(|number| open(&pipes, id(number)));
    caller.identify(&callee.local().address).await.unwrap();

    callee.acceptor().set_listening(Listening {
        routes: b"another relay".into(),
        ..Listening::default()
    });
    sleep(SECOND).await;
    let address = caller.connected(id(2)).unwrap().address;
    assert_eq!(address.locator().unwrap().routes(), b"another relay");
}

#[tokio::test(start_paused = true)]
async fn relayed_peers_share_one_quota_of_requests() {
    let adapter = open(&Pipes::default(), id(0));
    let mut pipes = Vec::new();
    for number in 1..=1000 {
        let mut pipe = greeted(&adapter, id(number), None).await;
        pipe.write_all(&message(REQUEST, 7, b"")).await.unwrap();
        pipes.push(pipe);
    }
    assert_eq!(header(pipes.last_mut().unwrap()).await, (BUSY, 7, 0));
    assert_eq!(adapter.stats().requests_refused, 1000 - 512);

    let mut direct = greeted(&adapter, id(1001), public(1)).await;
    direct.write_all(&message(REQUEST, 7, b"")).await.unwrap();
    assert_eq!(
        header(&mut direct).await,
        (RECEIVED, 0, 0),
        "its request is pending"
    );
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_channels_evicts_only_those_of_its_own_subnet() {
    let adapter = open(&Pipes::default(), id(0));
    let _honest = greeted(&adapter, id(1), public(1)).await;
    let mut flood = Vec::new();
    for number in 0..1200 {
        flood.push(greeted(&adapter, id(2 + number), None).await);
        flood.push(greeted(&adapter, id(2), None).await);
    }
    assert_eq!(adapter.stats().connections, 1024);
    assert!(adapter.connected(id(1)).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_silent_channel_is_replaced_but_a_slow_answer_is_awaited() {
    let pipes = Pipes::default();
    let [caller, callee] = [1, 2].map(|number| open(&pipes, id(number)));
    let _dead = greeted(&caller, id(2), public(0)).await;

    let started = Instant::now();
    let to = callee.local();
    let answer_late = async {
        let inbound = callee.accept().await.unwrap();
        assert!((10..13).contains(&started.elapsed().as_secs()));
        sleep(60 * SECOND).await;
        inbound.reply.send("late".into()).await;
    };
    let (answer, ()) = tokio::join!(caller.request(&to, Bytes::new()), answer_late);
    assert_eq!(answer.unwrap().frame, "late");
}

#[tokio::test(start_paused = true)]
async fn the_reader_of_a_slow_answer_shows_that_it_is_alive() {
    let adapter = open(&Pipes::default(), id(0));
    let mut pipe = greeted(&adapter, id(1), None).await;
    pipe.write_all(&message(ANSWER, 9, &[0; 100_000])[..2000])
        .await
        .unwrap();
    sleep(SECOND).await;
    pipe.write_all(&[0; 2000]).await.unwrap();
    assert_eq!(
        timeout(3 * SECOND, header(&mut pipe)).await,
        Ok((RECEIVED, 0, 0))
    );
}

#[tokio::test(start_paused = true)]
async fn an_idle_channel_ends_after_five_minutes() {
    let adapter = open(&Pipes::default(), id(0));
    let mut pipe = greeted(&adapter, id(1), None).await;
    let started = Instant::now();
    assert_eq!(pipe.read(&mut [0]).await.unwrap(), 0);
    assert!((300..305).contains(&started.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_never_reads_loses_its_channel() {
    let adapter = open(&Pipes::default(), id(0));
    let mut pipe = greeted(&adapter, id(1), None).await;
    pipe.write_all(&message(REQUEST, 1, b"")).await.unwrap();
    adapter
        .accept()
        .await
        .unwrap()
        .reply
        .send(vec![0; MAX_FRAME].into())
        .await;

    sleep(61 * SECOND).await;
    assert_eq!(adapter.stats().connections, 0);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_arrives_before_the_channel_ends() {
    let pipes = Pipes::default();
    let [caller, callee] = [1, 2].map(|number| open(&pipes, id(number)));
    let to = callee.local();
    let refuse = async {
        callee.accept().await.unwrap().reply.send("no".into()).await;
        callee.disconnect(id(1));
    };
    let (answer, ()) = tokio::join!(caller.request(&to, Bytes::new()), refuse);
    assert_eq!(answer.unwrap().frame, "no");

    sleep(2 * SECOND).await;
    assert_eq!(
        [caller.stats().connections, callee.stats().connections],
        [0, 0]
    );
}

#[tokio::test(start_paused = true)]
async fn only_new_bytes_of_a_request_count_as_progress() {
    let adapter = open(&Pipes::default(), id(0));
    let mut pipe = greeted(&adapter, id(1), None).await;
    let to = adapter.connected(id(1)).unwrap();
    let reports = Mutex::new(Vec::new());
    let report = |is_sent| reports.lock().unwrap().push(is_sent);

    let peer = async {
        let (_, id, length) = header(&mut pipe).await;
        pipe.read_exact(&mut vec![0; length]).await.unwrap();
        for bytes in [2000_u32, 2000, 2001, 50_000, u32::MAX, u32::MAX] {
            pipe.write_all(&message(RECEIVED, id, &bytes.to_be_bytes()))
                .await
                .unwrap();
            sleep(SECOND).await;
        }
        pipe.write_all(&message(ANSWER, id, b"")).await.unwrap();
    };
    let (answer, ()) = tokio::join!(
        adapter.request_with_progress(&to, vec![0; 100_000].into(), &report),
        peer
    );
    answer.unwrap();
    assert_eq!(*reports.lock().unwrap(), [false, false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_answer_is_not_requested_again() {
    let adapter = open(&Pipes::default(), id(0));
    let mut pipe = greeted(&adapter, id(1), None).await;
    let to = adapter.connected(id(1)).unwrap();
    let peer = async move {
        let (_, id, _) = header(&mut pipe).await;
        pipe.write_all(&message(ANSWER, id, b"whole")[..11])
            .await
            .unwrap();
    };
    let (answer, ()) = tokio::join!(adapter.request(&to, Bytes::new()), peer);
    assert!(
        matches!(answer, Err(AdapterError::Interrupted)),
        "{answer:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn invalid_messages_end_the_channel_and_unknown_kinds_do_not() {
    let adapter = open(&Pipes::default(), id(0));
    let hello = message(HELLO, 0, b"");
    let request = message(REQUEST, 1, b"x");
    for (bytes, is_valid) in [
        (
            [&hello[..], &message(200, 1, b"later"), &request].concat(),
            true,
        ),
        (request.clone(), false),
        (
            [&message(HELLO, 0, &[0; 200])[..], &request].concat(),
            false,
        ),
        (
            [
                &hello[..],
                &message(REQUEST, 1, &vec![0; MAX_FRAME + 1])[..9],
            ]
            .concat(),
            false,
        ),
    ] {
        let mut pipe = connect(&adapter.acceptor(), id(1), None);
        pipe.write_all(&bytes).await.unwrap();
        assert_eq!(timeout(SECOND, adapter.accept()).await.is_ok(), is_valid);
        assert_eq!(adapter.connected(id(1)).is_some(), is_valid);
    }
}

#[tokio::test(start_paused = true)]
async fn random_messages_deliver_exactly_their_requests() {
    for seed in 0..200 {
        let adapter = open(&Pipes::default(), id(0));
        let mut pipe = greeted(&adapter, id(1), None).await;
        let mut requests = Vec::new();
        for random in noise(seed, 400).chunks(20) {
            let kind = random[0] % 7;
            let body = &random[3..3 + usize::from(random[1] % 17)];
            pipe.write_all(&message(kind, random[2].into(), body))
                .await
                .unwrap();
            requests.extend((kind == REQUEST).then(|| body.to_vec()));
        }

        let mut delivered = Vec::new();
        while let Ok(inbound) = timeout(SECOND, adapter.accept()).await {
            delivered.push(inbound.unwrap().frame);
        }
        assert_eq!(delivered, requests, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn unread_deferred_answers_count_towards_the_quota() {
    let adapter = open(&Pipes::default(), id(0));
    let mut pipes = Vec::new();
    let mut replies = Vec::new();
    let answer = Bytes::from(vec![0; MAX_FRAME]);
    for number in 1..=8 {
        let mut pipe = greeted(&adapter, id(number), None).await;
        for request in 0..100 {
            pipe.write_all(&message(REQUEST, request, b""))
                .await
                .unwrap();
            let mut reply = adapter.accept().await.unwrap().reply;
            reply.defer();
            replies.push(reply);
        }
        pipes.push(pipe);
    }

    for reply in replies {
        reply.send(answer.clone()).await;
    }
    assert_eq!(
        adapter.stats().connections,
        5,
        "the answers after the first 512 end their channels"
    );
}
