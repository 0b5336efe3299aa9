//! A node stops and says why if one of its tasks fails, and errors keep their causes.

use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kad_net::Transport as _;
use kad_net::memory::MemoryError;
use kad_node::files::pins::PinFilter;
use kad_node::local_store::StoreError;
use kad_node::peers::PeerErrorKind;
use kad_node::{Builder, JoinError, Keypair, Node, NodeError, NodeFailure, SpawnError, testing};
use kad_test_support::observed::{Call, Observed};

use crate::support::apps::{app, with_apps};

/// A node whose store calls `before` from the time at which the returned flag is set.
fn faulty(
    before: impl Fn(Call<'_>) -> Result<(), StoreError> + Send + Sync + 'static,
) -> (Builder, Arc<AtomicBool>) {
    let is_faulty = Arc::new(AtomicBool::new(false));
    let flag = is_faulty.clone();
    let backend = Observed {
        backend: Arc::default(),
        before: move |_: &kad_store::MemoryBackend, call: Call<'_>| {
            if flag.load(Ordering::SeqCst) {
                before(call)
            } else {
                Ok(())
            }
        },
    };
    (with_apps(Node::builder()).store(backend), is_faulty)
}

#[tokio::test]
async fn a_panic_of_the_writer_stops_the_node_with_its_message() {
    let (builder, is_faulty) = faulty(|call| match call {
        Call::Commit(_) => panic!("out of ink"),
        _ => Ok(()),
    });
    let loopback = "127.0.0.1:0".parse().unwrap();
    let node = builder.listen(loopback).spawn().await.unwrap();
    assert!(node.failure().is_none());
    is_faulty.store(true, Ordering::SeqCst);
    node.immutable().put("value").republish().await.unwrap_err();
    node.stopped().await;
    let failure = node.failure().unwrap().to_string();
    assert_eq!(failure, "the task 'store' has panicked: out of ink");
}

#[test]
fn a_panic_in_the_task_of_an_application_stops_the_node() {
    // The subscriber runs in the task that logs.
    struct PanicsAtWarnings;

    impl tracing::Subscriber for PanicsAtWarnings {
        fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
            metadata.target() == "kad_apps::services" && *metadata.level() == tracing::Level::WARN
        }

        fn event(&self, _: &tracing::Event<'_>) {
            panic!("no warnings");
        }

        fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
            unreachable!()
        }

        fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}

        fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}

        fn enter(&self, _: &tracing::span::Id) {}

        fn exit(&self, _: &tracing::span::Id) {}
    }

    let _subscriber = tracing::subscriber::set_default(PanicsAtWarnings);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(async {
        // The task of the services warns if it cannot read its table. It has not run yet.
        let (builder, is_faulty) = faulty(|_| Err(io::Error::other("unplugged").into()));
        let loopback = "127.0.0.1:0".parse().unwrap();
        let node = builder.listen(loopback).spawn().await.unwrap();
        is_faulty.store(true, Ordering::SeqCst);
        node.stopped().await;
        let failure = node.failure().unwrap().to_string();
        assert_eq!(failure, "the task 'services' has panicked: no warnings");
    });
}

#[tokio::test(start_paused = true)]
async fn a_node_stops_if_its_transport_accepts_no_more_requests() {
    let keypair = Keypair::from_secret(&[1; 32]);
    let address = "10.0.0.1:4000".parse().unwrap();
    let transport = testing::Network::new(1).add_transport(keypair.node_id(), address);
    transport.close().await;
    let node = Node::builder()
        .spawn_with(keypair, transport)
        .await
        .unwrap();
    node.stopped().await;
    assert!(matches!(
        node.failure(),
        Some(NodeFailure::TaskEnded { task: "transport" })
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_is_not_a_failure() {
    let loopback = "127.0.0.1:0".parse().unwrap();
    for _ in 0..20 {
        let node = Node::builder().listen(loopback).spawn().await.unwrap();
        node.shutdown().await.unwrap();
        node.stopped().await;
        assert!(node.failure().is_none(), "{:?}", node.failure());
    }
}

#[test]
fn a_panic_in_a_read_fails_only_that_request() {
    testing::run(1, async |network| {
        let (builder, is_faulty) = faulty(|call| match call {
            Call::Commit(_) => Ok(()),
            _ => panic!("unreadable"),
        });
        let node = network.start(builder).await.unwrap();
        let stored = node.immutable().put("value").republish().await.unwrap();
        network.sleep(Duration::from_secs(60)).await;
        is_faulty.store(true, Ordering::SeqCst);
        node.immutable().get(stored.key).await.unwrap_err();
        let listed = app(node.clone()).pins().list(PinFilter::All, None, 1).await;
        assert!(matches!(listed, Err(NodeError::Panicked(message)) if message == "unreadable"));
        is_faulty.store(false, Ordering::SeqCst);
        assert!(node.immutable().get(stored.key).await.unwrap().is_some());
    });
}

#[test]
fn errors_of_the_store_and_of_peers_keep_their_causes() {
    testing::run(1, async |network| {
        let (builder, is_faulty) =
            faulty(|_| Err(io::Error::from(io::ErrorKind::StorageFull).into()));
        let nowhere: std::net::SocketAddr = "10.0.0.1:4000".parse().unwrap();
        let node = network.start(builder.bootstrap(nowhere)).await.unwrap();

        let Err(JoinError::Unreachable {
            bootstrap,
            lookup: None,
        }) = node.joined().await
        else {
            panic!("the node has joined");
        };
        let PeerErrorKind::Transport(cause) = &bootstrap[0].kind else {
            panic!("{bootstrap:?}");
        };
        assert_eq!(cause.downcast_ref(), Some(&MemoryError::Unreachable));

        is_faulty.store(true, Ordering::SeqCst);
        let error = app(node.clone())
            .pins()
            .list(PinFilter::All, None, 1)
            .await
            .unwrap_err();
        assert!(error.source().is_some());
        let NodeError::Store(cause) = error else {
            panic!("{error}")
        };
        assert!(
            matches!(&*cause, StoreError::Io(error) if error.kind() == io::ErrorKind::StorageFull)
        );
    });
}

#[test]
fn an_idle_node_writes_nothing_and_does_not_poll_its_store() {
    testing::run(1, async |network| {
        let reads = Arc::new(AtomicU64::new(0));
        let counter = reads.clone();
        let (builder, is_idle) = faulty(move |call| {
            assert!(!matches!(call, Call::Commit(_)), "the node has written");
            counter.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        let node = network.start(builder).await.unwrap();
        network.sleep(Duration::from_secs(60)).await;
        is_idle.store(true, Ordering::SeqCst);
        network.sleep(Duration::from_secs(10 * 3600)).await;
        assert!(node.failure().is_none(), "{:?}", node.failure());
        let reads = reads.load(Ordering::SeqCst);
        assert!(reads <= 50, "{reads} reads in ten hours");
    });
}

#[test]
fn tuning_cannot_change_a_setting_that_has_its_own_setter() {
    testing::run(1, async |network| {
        let builder = Node::builder().tune(|config| config.chunk_replicas = 2);
        let refused = network.start(builder.clone()).await;
        assert!(
            matches!(refused, Err(SpawnError::Parameters(_))),
            "{refused:?}"
        );
        network.start(builder.chunk_replicas(2)).await.unwrap();
    });
}
