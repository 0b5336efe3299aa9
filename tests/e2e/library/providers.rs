//! Tests of providers and their addresses.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kad_core::{Key, Keypair};
use kad_net::WireAddress as _;
use kad_net::wire::Scope;
use kad_node::Node;
use kad_node::testing::{self, Network};

use crate::support::socket;

const KEY: Key = Key::from_limbs([1, 2, 3, 4]);

fn keypair(n: u8) -> Keypair {
    Keypair::from_secret(&[n; 32])
}

/// Four nodes with the keys 1 to 4.
async fn nodes(network: &Network) -> Vec<Node> {
    let mut nodes = Vec::new();
    for n in 1..=4 {
        nodes.push(
            network
                .start(Node::builder().keypair(keypair(n)))
                .await
                .unwrap(),
        );
    }
    nodes
}

#[test]
fn an_announcement_has_an_address_only_if_the_providing_node_signed_it() {
    testing::run(1, async |network| {
        let nodes = nodes(&network).await;
        // Long payloads leave no space for an address; those that look like one are not mistaken
        // for one.
        let announced: [(u8, &[u8], bool); 5] = [
            (2, b"of node 2", true),
            (3, &[7; 1024], false),
            (4, b"kad-addr", true),
            (50, b"of somebody else", false),
            (51, b"kad-addr\x00looks like one", false),
        ];
        for (n, payload, _) in announced {
            let through = &nodes[usize::from(n.min(4)) - 1];
            through
                .providers()
                .announce(KEY)
                .owner(&keypair(n))
                .payload(payload)
                .wait_for_all()
                .await
                .unwrap();
        }
        let mut found = nodes[0].providers().get(KEY).await.unwrap().items;
        found.sort_by_key(|provider| {
            announced
                .iter()
                .position(|(n, ..)| keypair(*n).node_id() == provider.id)
        });
        assert_eq!(found.len(), announced.len());
        for (provider, (n, payload, has_address)) in found.iter().zip(announced) {
            assert_eq!(provider.payload[..], *payload, "of {n}");
            let address = has_address.then(|| nodes[usize::from(n) - 1].local().address.clone());
            assert_eq!(provider.address, address, "of {n}");
        }
        let contact = found[0].contact().expect("it says where it is");
        assert_eq!(
            nodes[0].ping(contact).await.unwrap().observed,
            nodes[0].local().address
        );
    });
}

#[test]
fn many_announcements_are_made_and_withdrawn_like_single_ones() {
    testing::run(4, async |network| {
        let nodes = nodes(&network).await;
        let keys: Vec<Key> = (1..9)
            .map(|number| Key::from_limbs([number << 60, 0, 0, 1]))
            .collect();
        let announced: [(u8, &[u8], bool); 3] = [
            (2, b"of node 2", true),
            (50, b"of somebody else", false),
            (51, b"kad-addr\x00looks like one", false),
        ];
        for (n, payload, has_address) in announced {
            let through = &nodes[1];
            let provider = keypair(n);
            let result = through
                .providers()
                .announce_many(keys.clone())
                .owner(&provider)
                .payload(payload)
                .on_outcome(|one| {
                    assert!(one.outcome.is_ok(), "{one:?}");
                });
            assert_eq!(result.await.unwrap().keys, 8);
            // All keys of one call get the same announcement.
            through
                .providers()
                .announce(KEY)
                .owner(&provider)
                .payload(payload)
                .wait_for_all()
                .await
                .unwrap();
            for key in keys.iter().copied().chain([KEY]) {
                let found = nodes[0].providers().get(key).await.unwrap();
                let [found] = &found[..] else {
                    panic!("one provides {key}, not {}", found.len())
                };
                assert_eq!(found.payload[..], *payload, "of {n}");
                assert_eq!(
                    found.address,
                    has_address.then_some(through.local().address.clone()),
                    "of {n}"
                );
            }
            let result = through
                .providers()
                .withdraw_many(keys.clone())
                .owner(&provider)
                .on_outcome(|one| {
                    assert!(one.outcome.is_ok(), "{one:?}");
                });
            assert_eq!(result.await.unwrap().failed, 0);
            through
                .providers()
                .withdraw(KEY)
                .owner(&provider)
                .await
                .unwrap();
            for key in keys.iter().copied().chain([KEY]) {
                assert_eq!(nodes[0].providers().get(key).await.unwrap().items, []);
            }
        }
    });
}

#[test]
fn a_provider_that_withdraws_and_returns_within_a_second_wins_also_from_another_node_and_in_bulk() {
    testing::run(4, async |network| {
        let nodes = nodes(&network).await;
        let provider = keypair(70);
        let keys = [KEY, Key::from_limbs([u64::MAX; 4])];
        let payloads = async |key| -> Vec<_> {
            let found = nodes[0].providers().get(key).await.unwrap();
            found.into_iter().map(|provider| provider.payload).collect()
        };
        // Of two payloads of the same second, the greater one would win.
        for (through, payload) in [(1, "c"), (2, "b")] {
            nodes[3]
                .providers()
                .withdraw(KEY)
                .owner(&provider)
                .await
                .unwrap();
            assert!(payloads(KEY).await.is_empty());
            for payload in ["z", payload] {
                nodes[through]
                    .providers()
                    .announce(KEY)
                    .owner(&provider)
                    .payload(payload.as_bytes())
                    .await
                    .unwrap();
                assert_eq!(payloads(KEY).await, [payload]);
            }
        }
        let withdrawn = nodes[1]
            .providers()
            .withdraw_many(keys)
            .owner(&provider)
            .await
            .unwrap();
        assert_eq!((withdrawn.keys, withdrawn.failed), (2, 0));
        assert!(payloads(KEY).await.is_empty());
        let mut outcomes = Vec::new();
        let returned = nodes[2]
            .providers()
            .announce_many(keys)
            .owner(&provider)
            .payload(b"a")
            .on_outcome(|one| {
                outcomes.push((one.position, one.key, one.outcome.is_ok()));
            });
        returned.await.unwrap();
        outcomes.sort_unstable();
        assert_eq!(outcomes, [(0, keys[0], true), (1, keys[1], true)]);
        for key in keys {
            assert_eq!(payloads(key).await, ["a"]);
        }
    });
}

#[test]
fn a_provider_that_withdraws_and_returns_within_a_second_wins_on_a_single_node() {
    testing::run(1, async |network| {
        let node = network.start(Node::builder()).await.unwrap();
        for _ in 0..2 {
            node.providers()
                .withdraw(KEY)
                .owner(&keypair(70))
                .await
                .unwrap();
            node.providers()
                .announce(KEY)
                .owner(&keypair(70))
                .payload(b"back")
                .await
                .unwrap();
            assert_eq!(node.providers().get(KEY).await.unwrap().len(), 1);
        }
    });
}

#[test]
fn a_payload_that_is_too_long_is_refused_and_not_cut() {
    testing::run(2, async |network| {
        let nodes = nodes(&network).await;
        let own = keypair(2);
        let provided = nodes[1]
            .providers()
            .announce(KEY)
            .owner(&own)
            .payload([7; 1025])
            .await;
        let error = provided.unwrap_err().to_string();
        assert!(error.contains("larger than"), "{error}");
    });
}

#[tokio::test]
async fn over_quic_a_node_announces_the_address_at_which_others_see_it() {
    let mut nodes: Vec<Node> = Vec::new();
    for _ in 0..3 {
        // On every interface, so that the node itself cannot know which address others reach.
        let mut builder = Node::builder()
            .network("test")
            .listen("0.0.0.0:0".parse().unwrap());
        if let Some(first) = nodes.first() {
            let port = first.local().address.sockets()[0].port();
            builder = builder.bootstrap(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        }
        let own = Keypair::from_secret(&[60 + nodes.len() as u8; 32]);
        let node = builder
            .keypair(own)
            .scope(Scope::Any)
            .spawn()
            .await
            .unwrap();
        if !nodes.is_empty() {
            node.joined().await.unwrap();
        }
        nodes.push(node);
    }
    let own = Keypair::from_secret(&[61; 32]);
    nodes[1]
        .providers()
        .announce(KEY)
        .owner(&own)
        .payload(b"here")
        .wait_for_all()
        .await
        .unwrap();
    let found = nodes[2].providers().get(KEY).await.unwrap();
    let contact = found[0].contact().expect("it says where it is");
    assert_eq!(contact.id, nodes[1].id());
    let port = nodes[1].local().address.sockets()[0].port();
    assert_eq!(
        contact.address.sockets(),
        [SocketAddr::from((Ipv4Addr::LOCALHOST, port))]
    );
    nodes[2].ping(contact).await.unwrap();
    assert_eq!(found[0].payload[..], *b"here");
}

#[test]
fn a_provider_that_updates_ten_times_a_second_is_gone_within_its_ttl_after_a_crash() {
    testing::run(1, async |network| {
        let ttl = Duration::from_secs(10);
        let nodes = network.start_many(5, Node::builder()).await.unwrap();
        let provider = &nodes[4];
        let mut updates = Vec::new();
        for update in 0..600 {
            let announcement = provider.providers().announce(KEY).ttl(ttl).republish();
            updates.push(tokio::spawn(announcement.payload(update.to_string())));
            network.sleep(Duration::from_millis(100)).await;
        }
        for update in updates {
            update.await.unwrap().unwrap();
        }
        assert_eq!(
            nodes[0].providers().get(KEY).await.unwrap()[0].payload,
            "599"
        );
        network.crash(provider).await;
        network.sleep(ttl).await;
        assert_eq!(nodes[0].providers().get(KEY).await.unwrap().items, []);
    });
}

#[test]
fn a_leased_announcement_gets_the_present_address_of_its_node() {
    testing::run(1, async |network| {
        let nodes = network.start_many(4, Node::builder()).await.unwrap();
        let backend = Arc::new(kad_store::MemoryBackend::default());
        let builder = Node::builder()
            .keypair(keypair(70))
            .store(backend)
            .bootstrap(socket(&nodes[0]));
        let first = network
            .spawn_at(([11, 70, 0, 1], 4000).into(), builder.clone())
            .await
            .unwrap();
        first.joined().await.unwrap();
        first
            .providers()
            .announce(KEY)
            .payload(b"here")
            .republish()
            .await
            .unwrap();
        first.shutdown().await.unwrap();

        let moved = network
            .spawn_at(([11, 71, 0, 1], 4000).into(), builder)
            .await
            .unwrap();
        network.sleep(Duration::from_secs(60)).await;
        let found = nodes[1].providers().get(KEY).await.unwrap();
        assert_eq!(found[0].address, Some(moved.local().address.clone()));
        assert_eq!(found[0].payload, "here");
    });
}
