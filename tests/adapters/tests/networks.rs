//! Whole networks on each adapter.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_adapter_tests::on_iroh::Iroh;
use kad_adapter_tests::on_libp2p::Libp2p;
use kad_adapter_tests::{Access, Application, Stack, key, until};
use kad_node::{
    Builder, Bytes, Change, Checked, ModePolicy, NetworkKind, Node, Protocol, RecordType,
    RecordTypeId, UnixTime, topic_key,
};

/// Runs a scenario on both stacks.
macro_rules! on_both_stacks {
    ($($scenario:ident),*) => {$(
        mod $scenario {
            #[tokio::test(flavor = "multi_thread")]
            async fn iroh() {
                kad_adapter_tests::log();
                super::$scenario::<super::Iroh>().await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn libp2p() {
                kad_adapter_tests::log();
                super::$scenario::<super::Libp2p>().await;
            }
        }
    )*};
}

on_both_stacks!(
    fifty_nodes_lose_nothing_when_a_third_is_relayed_and_a_fifth_dies,
    a_thousand_relayed_keys_get_no_vote_and_one_quota,
    a_trusted_network_without_a_secret_refuses_relayed_peers,
    a_relayed_cluster_resumes_from_its_data_directories
);

struct Note;

impl RecordType for Note {
    const ID: RecordTypeId = RecordTypeId::new(200);

    fn check(&self, _: &[u8], _: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(now + Duration::from_secs(3600)))
    }
}

fn echo() -> Protocol {
    Protocol::new("example.org/echo/1").unwrap()
}

fn with_secret() -> Builder {
    Node::builder()
        .network("test")
        .secret("the secret of this test".parse().unwrap())
}

async fn join(stack: &impl Stack, number: usize, access: Access, builder: Builder) -> Application {
    let application = stack.start(key(number), access, builder).await;
    application.node.joined().await.unwrap();
    application
}

async fn contacts(node: &Node) -> usize {
    node.peers().contacts().await.unwrap().len()
}

async fn fifty_nodes_lose_nothing_when_a_third_is_relayed_and_a_fifth_dies<S: Stack>() {
    let stack = S::new().await;
    let builder = with_secret()
        .record_type(Note)
        .handler(echo(), |call| async move { Some(call.payload) });
    let founder = builder.clone().network_kind(NetworkKind::Private);
    let mut all = vec![stack.start(key(0), Access::Direct, founder).await];
    for number in 1..50 {
        let access = if number % 3 == 1 {
            Access::Relayed
        } else {
            Access::Direct
        };
        let builder = builder.clone().bootstrap(all[number / 2].peer.clone());
        all.push(join(&stack, number, access, builder).await);
    }
    for application in &all {
        let node = &application.node;
        until("each node is a server", async || {
            !node.is_client() && contacts(node).await >= 20
        })
        .await;
        assert_eq!(node.diagnostics().network_kind(), NetworkKind::Private);
    }

    let mut written = Vec::new();
    for (number, Application { node, .. }) in all.iter().enumerate() {
        let name = format!("name {number}");
        node.put(name.clone(), name.clone()).await.unwrap();
        node.signed().put("profile", name.clone()).await.unwrap();
        node.providers().announce(topic_key(&name)).await.unwrap();
        node.records::<Note>()
            .put(name.clone(), name.clone())
            .await
            .unwrap();
        let large = node
            .immutable()
            .put(vec![number as u8; 200_000])
            .await
            .unwrap();
        written.push((name, node.id(), large.key));
    }
    let mut watch = all[1].node.watch("name 0").unwrap();
    watch.next().await.unwrap().unwrap();

    let survivors = all
        .into_iter()
        .enumerate()
        .filter(|(number, _)| number % 5 != 4);
    let survivors = Vec::from_iter(survivors.map(|(_, application)| application));

    for (number, (name, writer, large)) in written.iter().enumerate() {
        let node = &survivors[(number * 7) % survivors.len()].node;
        assert_eq!(node.get(name.clone()).await.unwrap().unwrap().value, name);
        assert_eq!(
            node.signed()
                .get(*writer, "profile")
                .await
                .unwrap()
                .unwrap()
                .value,
            name
        );
        assert_eq!(
            node.providers().get(topic_key(name)).await.unwrap()[0].id,
            *writer
        );
        assert_eq!(
            node.records::<Note>().get(name.clone()).await.unwrap()[0].value,
            name
        );
        assert_eq!(
            node.immutable().get(*large).await.unwrap().unwrap().bytes,
            vec![number as u8; 200_000]
        );
    }
    for (number, callee) in survivors.iter().enumerate() {
        let caller = &survivors[(number + 3) % survivors.len()].node;
        assert_eq!(
            caller
                .call(callee.node.id(), &echo(), "hello")
                .await
                .unwrap(),
            "hello"
        );
    }

    survivors[4].node.put("name 0", "changed").await.unwrap();
    let changed = watch
        .any(async |change| matches!(change, Ok(Change::Written(pair)) if pair.value == "changed"));
    assert_eq!(
        tokio::time::timeout(Duration::from_secs(60), changed).await,
        Ok(true)
    );
}

async fn a_thousand_relayed_keys_get_no_vote_and_one_quota<S: Stack>() {
    const CAPACITY: u64 = 4_000_000;
    let stack = S::new().await;
    let builder = Node::builder().network("test");
    let founder = builder
        .clone()
        .network_kind(NetworkKind::Open)
        .max_storage(CAPACITY);
    let server = stack.start(key(0), Access::Both, founder).await;
    let value = |number: usize| Bytes::from(format!("{number:10000}"));

    // Each tenth key stays, and claims to be a server.
    let visit = async |number: usize| {
        let builder = builder
            .clone()
            .mode(ModePolicy::Client)
            .bootstrap(server.relayed_peer.clone());
        let stranger = join(&stack, number, Access::Relayed, builder).await;
        let is_stored = stranger.node.immutable().put(value(number)).await.is_ok();
        if !number.is_multiple_of(10) {
            return (is_stored, None);
        }
        stranger.node.set_mode(ModePolicy::Server).await.unwrap();
        (is_stored, Some(stranger))
    };
    let visits: Vec<_> = stream::iter(1..=1000)
        .map(visit)
        .buffered(4)
        .collect()
        .await;

    let stored = visits.iter().filter(|(is_stored, _)| *is_stored).count() as u64;
    assert!(
        (1..CAPACITY / 2 / 10_000).contains(&stored),
        "{stored} values were stored"
    );
    assert_eq!(contacts(&server.node).await, 0);

    // A peer with an address has a quota of its own.
    let builder = builder
        .mode(ModePolicy::Client)
        .bootstrap(server.peer.clone());
    let client = join(&stack, 1001, Access::Direct, builder).await;
    assert_eq!(
        client
            .node
            .immutable()
            .put(value(0))
            .await
            .unwrap()
            .replicas
            .replicas,
        1
    );
}

async fn a_trusted_network_without_a_secret_refuses_relayed_peers<S: Stack>() {
    let stack = S::new().await;
    let builder = Node::builder().network("test");
    let server = stack
        .start(
            key(0),
            Access::Both,
            builder.clone().network_kind(NetworkKind::Private),
        )
        .await;
    let neighbour = join(
        &stack,
        1,
        Access::Direct,
        builder.clone().bootstrap(server.peer.clone()),
    )
    .await;
    neighbour.node.put("city", "Paris").await.unwrap();

    let stranger = stack
        .start(
            key(2),
            Access::Relayed,
            builder.bootstrap(server.relayed_peer.clone()),
        )
        .await;
    let refusal = stranger.node.joined().await.unwrap_err().to_string();
    assert!(refusal.contains("admit"), "{refusal}");
    assert!(stranger.node.get("city").await.is_err());
    assert_eq!(contacts(&server.node).await, 1);
}

async fn a_relayed_cluster_resumes_from_its_data_directories<S: Stack>() {
    let stack = S::new().await;
    let directory = tempfile::tempdir().unwrap();
    let builder = |number: usize| with_secret().data(directory.path().join(number.to_string()));
    let mut all = vec![
        stack
            .start(
                key(0),
                Access::Relayed,
                builder(0).network_kind(NetworkKind::Cluster),
            )
            .await,
    ];
    for number in 1..3 {
        all.push(
            join(
                &stack,
                number,
                Access::Relayed,
                builder(number).bootstrap(all[0].peer.clone()),
            )
            .await,
        );
    }
    let voters = async |node: &Node| {
        let machines = node
            .cluster()
            .roster()
            .await
            .unwrap()
            .into_iter()
            .flat_map(|roster| roster.machines);
        machines.filter(|machine| machine.role.has_vote()).count()
    };
    until("three voters", async || voters(&all[0].node).await == 3).await;
    all[1].node.put("city", "Paris").await.unwrap();
    for application in all {
        application.node.shutdown().await.unwrap();
    }

    // Neither a kind nor a bootstrap node is given again.
    let mut all = Vec::new();
    for number in [1, 2] {
        all.push(
            stack
                .start(key(number), Access::Relayed, builder(number))
                .await,
        );
    }
    let is_read = async || {
        all[0]
            .node
            .get("city")
            .await
            .is_ok_and(|pair| pair.unwrap().value == "Paris")
    };
    until("the pair is read", is_read).await;
    assert_eq!(
        all[1].node.diagnostics().network_kind(),
        NetworkKind::Cluster
    );
}
