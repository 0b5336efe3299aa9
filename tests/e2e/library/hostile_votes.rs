//! One subnet has one vote, however many ids it places next to a key.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::ready;
use kad_core::protocol::{Coverage, FindValue, Found, Rejection, Request, Response, Want};
use kad_core::record::next_key_value;
use kad_core::{Announcement, Verdict};
use kad_net::wire::{Codec, Scope};
use kad_net::{Reply as _, Transport as _};
use kad_node::testing::{self, Network};
use kad_node::{
    Change, Contact, Decision, Key, Listing, ModePolicy, NetworkKind, Node, NodeId, Provider,
    Record, RecordError, topic_key,
};
use tokio::time::timeout;

use super::operations::drivers::{LATENCY, builder};
use super::quorums::{LARGE_BATCH, Rule, put_and_get, start};
use crate::support::{HOUR, MINUTE, contact, keypair};

/// How hostile ids answer STORE.
const VERDICTS: [Verdict; 7] = [
    Verdict::Stored,
    Verdict::RateLimited,
    Verdict::Stale { current: u64::MAX },
    Verdict::Outlived {
        expiry: kad_node::UnixTime::from_secs(u64::MAX),
    },
    Verdict::Unchecked,
    Verdict::Refused(RecordError::Denied),
    Verdict::Refused(RecordError::UnknownKind),
];

/// How hostile ids answer FIND_VALUE.
#[derive(Clone)]
enum Reads {
    Empty,
    /// With this record, if it belongs to the slot.
    Replica(Record),
    /// With the digest of a version that does not exist. The request for that version gets an empty
    /// answer, just before its timeout.
    FalseDigest,
    /// With a page of providers that it has just made up.
    MadeUpProviders(Node),
    /// With these records as its only page.
    Page(Vec<Record>),
}

impl Reads {
    async fn page(&self, query: FindValue) -> Vec<Found> {
        let mut records = match (self, query.want) {
            (Self::MadeUpProviders(node), Want::Record) => {
                Vec::from_iter((0..64).map(|_| made_up_provider(node, query.key)))
            }
            (Self::Page(records), Want::Record) => records.clone(),
            _ => return Vec::from_iter(self.answer(query).await),
        };
        records.sort_by_key(|record| query.page_position(record.subkey()));
        records.into_iter().map(Found::Record).collect()
    }

    async fn answer(&self, query: FindValue) -> Option<Found> {
        match (self, query.want) {
            (Self::Empty, _) => None,
            (Self::Replica(record), _)
                if (record.key(), record.kind()) != (query.key, query.kind) =>
            {
                None
            }
            (Self::Replica(record), Want::Digest) => Some(Found::Digest {
                version: record.version(),
                digest: record.digest(),
            }),
            (Self::Replica(record), Want::Record | Want::Replica) => {
                Some(Found::Record(record.clone()))
            }
            (Self::FalseDigest, Want::Digest) | (Self::MadeUpProviders(_) | Self::Page(_), _) => {
                Some(Found::Digest {
                    version: u64::MAX,
                    digest: [1; 32],
                })
            }
            (Self::FalseDigest, Want::Record | Want::Replica) => {
                tokio::time::sleep(Duration::from_millis(1800)).await;
                None
            }
        }
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn the_120_servers_in_one_subnet_get_quorums_of_nodes_also_beside_a_stranger() {
    testing::run(11, async |network| {
        network.set_latency(LATENCY..=LATENCY);
        let host = |number| SocketAddr::from(([21, 0, 0, number], 4000));
        let mut nodes = vec![network.spawn_at(host(1), builder()).await.unwrap()];
        for number in 2..=120 {
            let node = network
                .spawn_at(host(number), builder().bootstrap(host(1)))
                .await
                .unwrap();
            node.joined().await.unwrap();
            nodes.push(node);
        }

        for round in ["alone", "beside a stranger"] {
            network.sleep(MINUTE).await;
            for (number, group) in nodes.chunks(6).enumerate() {
                let replicas =
                    put_and_get(&group[0], &group[1], &format!("{round} {number}")).await;
                assert!(replicas > 10, "{round}: {replicas}");

                let stored = group[2]
                    .put(format!("shared {}", number % 4), round)
                    .await
                    .unwrap();
                let pair = group[3]
                    .get(format!("shared {}", number % 4))
                    .await
                    .unwrap()
                    .unwrap();
                assert_eq!((pair.version, pair.is_confirmed), (stored.version, true));
            }
            let refusal = Verdict::Refused(RecordError::Denied);
            hostile_ids(&network, &nodes, Key::default(), 1, refusal, Reads::Empty).await;
        }
    });
}

/// Starts ids next to a key at one address. They name each other, answer each STORE with `verdict`,
/// and each FIND_VALUE as `reads` says.
async fn hostile_ids(
    network: &Network,
    victims: &[Node],
    key: Key,
    count: u16,
    verdict: Verdict,
    reads: Reads,
) {
    let [a, b, c, _] = key.to_limbs();
    let ids = Vec::from_iter((0..count).map(|number| {
        let address = SocketAddr::from(([66, 0, 0, 1], 4000 + number));
        Contact::new(NodeId::from_limbs([a, b, c, number.into()]), address)
    }));

    for (index, own) in ids.iter().enumerate() {
        let transport = std::sync::Arc::new(network.add_transport(own.id, own.address));
        let codec = Codec::new(victims[0].rules().clone(), Scope::Any);
        let now = network.now();
        let ping = codec.encode_request(now, false, &Request::Ping).unwrap();
        let others = Vec::from_iter(ids.iter().skip(index + 1).take(25).copied());
        let reads = reads.clone();
        let server = transport.clone();

        tokio::spawn(async move {
            while let Some(inbound) = server.accept().await {
                // A WATCH is not a request of the state machine, and gets no answer.
                let Ok(decoded) = codec.decode_request(now, inbound.frame) else {
                    continue;
                };

                let closer = others.clone();
                let response = match decoded.request {
                    Request::Ping => Response::Pong {
                        unix: now,
                        observed: inbound.from.address,
                        version: None,
                        network_kind: NetworkKind::Open,
                        is_kind_guessed: false,
                        stores: true,
                    },
                    Request::FindNode { .. } => Response::Nodes {
                        closer,
                        peer_record: None,
                        stores: true,
                    },
                    Request::FindValue(query) => Response::Values {
                        found: reads.page(query).await,
                        next: None,
                        coverage: Coverage::Full,
                        closer,
                        responder: None,
                    },
                    Request::Store { entries, .. } => Response::Stored {
                        verdicts: vec![verdict; entries.len()],
                        closer,
                        responder: None,
                    },
                    _ => Response::Rejected(Rejection::Unsupported),
                };
                inbound
                    .reply
                    .send(codec.encode_response(now, &response).unwrap())
                    .await;
            }
        });
        if index == 0 {
            for victim in victims {
                transport
                    .request(&contact(victim), ping.clone())
                    .await
                    .unwrap();
            }
        }
    }
    network.sleep(Duration::from_secs(1)).await;
}

/// A version of the pair `a` that a stranger signs now.
fn pair(node: &Node, value: &str) -> Record {
    let version = next_key_value(
        None,
        b"a",
        Some(value.as_bytes()),
        HOUR,
        node.rules(),
        node.now(),
    );
    Record::key_value(&keypair(1), &version, node.rules(), node.now()).unwrap()
}

#[test]
fn the_ids_of_one_address_neither_fail_writes_nor_confirm_stale_reads() {
    attack_by_votes(&[(3, 25)]);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn the_ids_of_one_address_decide_nothing_whatever_their_number() {
    attack_by_votes(&[(3, 5), (3, 100), (5, 40), (12, 100)]);
}

/// Tries each verdict with these numbers of honest nodes and of hostile ids.
fn attack_by_votes(sizes: &[(usize, u16)]) {
    for &(honest, ids) in sizes {
        for verdict in VERDICTS {
            testing::run(12, async |network| {
                let nodes = start(&network, honest, builder()).await;
                let stale = pair(&nodes[0], "stale");
                hostile_ids(
                    &network,
                    &nodes,
                    stale.key(),
                    ids,
                    verdict,
                    Reads::Replica(stale),
                )
                .await;

                for writer in &nodes[..3] {
                    put_and_get(writer, &nodes[honest - 1], "a").await;
                    writer.signed().put("swap", "x").expected(0).await.unwrap();
                    let bulk = writer.immutable().put_many(["a", "b"]).await.unwrap();
                    assert_eq!(bulk.failed, 0, "{honest} nodes, {ids} ids, {verdict:?}");
                }

                network.partition(&nodes[1..]);
                let error = nodes[0].get("a").await.unwrap_err();
                assert!(error.stale().is_some(), "{error}");
            });
        }
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn the_25_ids_of_one_address_fail_no_record_of_a_large_batch() {
    for verdict in VERDICTS {
        testing::run(12, async |network| {
            let nodes = start(&network, 3, builder()).await;
            hostile_ids(&network, &nodes, Key::default(), 25, verdict, Reads::Empty).await;

            let names = || (0..LARGE_BATCH).map(|number| number.to_string());
            let values = nodes[0].immutable().put_many(names()).await;
            assert!(values.is_ok(), "{verdict:?}: {values:?}");
            let pairs = nodes[0].put_many(names().zip(names())).await;
            assert!(pairs.is_ok(), "{verdict:?}: {pairs:?}");

            for name in names().step_by(20) {
                let pair = nodes[2].get(name.clone()).await.unwrap().unwrap();
                assert_eq!(pair.value, name, "{verdict:?}");
            }
        });
    }
}

fn made_up_provider(node: &Node, key: Key) -> Record {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    announcement(node, key, NEXT.fetch_add(1, Ordering::Relaxed))
}

/// The first announcement of the provider with this number.
fn announcement(node: &Node, key: Key, number: u16) -> Record {
    let provider = keypair(number);
    let announcement = Announcement {
        key,
        version: 1,
        issued: node.now(),
        expiry: node.now() + HOUR,
        payload: Some(b""),
    };
    Record::provider(&provider, &announcement, node.rules(), node.now()).unwrap()
}

#[test]
fn made_up_providers_from_one_address_hide_no_provider_from_reads_and_watches() {
    testing::run(15, async |network| {
        let nodes = start(&network, 4, builder()).await;
        let key = topic_key("topic");
        let reads = Reads::MadeUpProviders(nodes[0].clone());
        hostile_ids(&network, &nodes, key, 25, Verdict::Stored, reads).await;
        let has_provider =
            |providers: &Listing<Provider>| providers.iter().any(|found| found.id == nodes[1].id());

        // The watch reads its incomplete list again and again.
        let mut watch = nodes[0].providers().watch(key);
        watch.next().await.unwrap().unwrap();
        network.sleep(MINUTE).await;
        nodes[1].providers().announce(key).await.unwrap();

        let all = nodes[2].providers().get(key).await.unwrap();
        assert!(all.len() > 64 && has_provider(&all), "{}", all.len());
        let few = nodes[2].providers().get(key).limit(3).await.unwrap();
        assert!(has_provider(&few));

        let reported = watch.any(|providers| ready(has_provider(&providers.unwrap())));
        assert_eq!(timeout(2 * MINUTE, reported).await, Ok(true));

        // A client needs two pages of the honest holders.
        let honest = Vec::from_iter((60_000..60_100).map(keypair));
        for (provider, node) in honest.iter().zip(nodes.iter().cycle()) {
            node.providers()
                .announce(key)
                .owner(provider)
                .await
                .unwrap();
        }
        let client = network.start(builder().mode(ModePolicy::Client));
        let found = client.await.unwrap().providers().get(key).limit(101).await;
        let ids = Vec::from_iter(found.unwrap().iter().map(|found| found.id));
        assert!(
            honest
                .iter()
                .all(|provider| ids.contains(&provider.node_id()))
        );
    });
}

#[test]
fn a_read_with_a_limit_lists_no_withdrawn_provider_that_one_subnet_replays() {
    testing::run(17, async |network| {
        let nodes = start(&network, 5, builder()).await;
        let key = topic_key("topic");
        let records = Vec::from_iter((0..150).map(|number| announcement(&nodes[0], key, number)));
        for (record, node) in records.iter().zip(nodes.iter().cycle()) {
            node.put_record(record.clone()).await.unwrap();
        }
        let withdrawn = Vec::from_iter((0..40).map(keypair));
        for (provider, node) in withdrawn.iter().zip(nodes.iter().cycle()) {
            let withdrawal = node.providers().withdraw(key).owner(provider);
            withdrawal.await.unwrap();
        }

        let replays = Reads::Page(records[..40].to_vec());
        hostile_ids(&network, &nodes, key, 1, Verdict::Stored, replays).await;
        let client = network.start(builder().mode(ModePolicy::Client));
        let client = client.await.unwrap();
        for limit in [3, 50, 60, 70, 100] {
            let found = client.providers().get(key).limit(limit).await.unwrap();
            assert_eq!(found.len(), limit);
            for provider in &withdrawn {
                assert!(found.iter().all(|found| found.id != provider.node_id()));
            }
        }
    });
}

/// A version of the pair `a` that a stranger signs now, and that holders drop after 3 s.
fn brief_pair(node: &Node) -> Record {
    let rules = node.rules();
    let now = node.now();
    let ttl = Duration::from_secs(3);
    let mut version = next_key_value(None, b"a", Some(b"brief"), ttl, rules, now);
    version.expiry = version.end;
    Record::key_value(&keypair(2), &version, rules, now).unwrap()
}

#[test]
fn one_holder_cannot_revive_a_deleted_pair_in_a_watch() {
    testing::run(18, async |network| {
        let nodes = start(&network, 2, builder()).await;
        // Unlike the nodes of an open network, this holder accepts a version that expires early.
        let faulty = builder().network_kind(NetworkKind::Private);
        start(&network, 1, faulty).await;
        let old = pair(&nodes[0], "old");
        nodes[0].put_record(old.clone()).await.unwrap();
        nodes[0].delete("a").wait_for_all().await.unwrap();

        let client = network.start(builder().mode(ModePolicy::Client));
        let watch = client.await.unwrap().watch("a").unwrap();
        let values = watch.filter_map(|change| match change {
            Ok(Change::Written(pair)) => ready(Some(pair.value)),
            _ => ready(None),
        });
        let values = values.take_until(tokio::time::sleep(3 * MINUTE));
        let values = tokio::spawn(values.collect::<Vec<_>>());

        network.sleep(MINUTE).await;
        let brief = brief_pair(&nodes[0]);
        nodes[0].put_record(brief).await.unwrap_err();
        network.sleep(MINUTE).await;
        nodes[0].put_record(old).await.unwrap_err();
        assert_eq!(values.await.unwrap(), ["brief"]);
    });
}

#[test]
fn a_stranger_cannot_replace_a_tombstone_with_a_version_that_expires_early() {
    testing::run(16, async |network| {
        let nodes = start(&network, 4, builder()).await;
        let [writer, stranger, reader, _] = &nodes[..] else {
            unreachable!()
        };
        let old = pair(writer, "old");
        writer.put_record(old.clone()).await.unwrap();
        writer.delete("a").wait_for_all().await.unwrap();
        network.sleep(MINUTE).await;

        stranger.put_record(brief_pair(stranger)).await.unwrap_err();

        network.sleep(MINUTE).await;
        stranger.put_record(old).await.unwrap_err();
        assert_eq!(reader.get("a").await.unwrap(), None);

        // A writer that takes the network for a cluster finds no roster, and writes nothing.
        let mistaken = builder().network_kind(NetworkKind::Cluster);
        let mistaken = network.start(mistaken.mode(ModePolicy::Client)).await;
        mistaken
            .unwrap()
            .put("a", "new")
            .ttl(HOUR)
            .await
            .unwrap_err();
        assert_eq!(reader.get("a").await.unwrap(), None);
    });
}

#[test]
fn one_id_with_a_version_that_validators_postpone_blocks_no_key() {
    testing::run(13, async |network| {
        let epochs = Rule(|entry, _| {
            if entry.value == "epoch 999" {
                Decision::Later
            } else {
                Decision::Accept
            }
        });
        let nodes = start(&network, 25, builder().validator(epochs)).await;
        let future = pair(&nodes[0], "epoch 999");
        hostile_ids(
            &network,
            &nodes,
            future.key(),
            1,
            Verdict::Stored,
            Reads::Replica(future),
        )
        .await;

        assert_eq!(nodes[0].get("a").await.unwrap(), None);
        put_and_get(&nodes[0], &nodes[1], "a").await;
    });
}

#[test]
fn false_digests_from_one_address_do_not_hold_up_the_read_of_a_stored_pair() {
    testing::run(14, async |network| {
        let nodes = start(&network, 3, builder()).await;
        let key = nodes[0].put("a", "a").wait_for_all().await.unwrap().key;
        hostile_ids(
            &network,
            &nodes,
            key,
            100,
            Verdict::Stored,
            Reads::FalseDigest,
        )
        .await;

        // The second reads start at the hostile ids that the first reads have met.
        for reader in nodes.iter().cycle().take(6) {
            let began = network.elapsed();
            let pair = reader.get("a").await.unwrap().unwrap();
            let elapsed = network.elapsed() - began;

            assert!(pair.is_confirmed && pair.value == "a");
            assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
        }
    });
}
