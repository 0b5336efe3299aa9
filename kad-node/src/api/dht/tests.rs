//! Gateways in a deterministic simulation. `tests/browser` has the tests over HTTP.

use std::net::SocketAddr;
use std::time::Duration;

use axum::http::HeaderMap;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join_all;
use kad_core::limits::Source;
use kad_core::protocol::{Coverage, FindValue, Found, Request, Response, StoreEntry, Want};
use kad_core::record::{KeyValueVersion, SignedVersion, Slot, Terms};
use kad_core::{
    Announcement, Key, Keypair, Kind, NetworkKind, Record, RecordError, Subkey, UnixTime, Verdict,
};
use kad_net::wire::Codec;
use kad_net::wire::watch::{Changes, KeyWatch};

use super::{Code, Connection, DhtGateway, Holder, Problem};
use crate::testing::{self, Network};
use crate::{Node, topic_key};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);
const YEAR: Duration = Duration::from_secs(365 * 86_400);
const HONEST: u8 = 1;
const HOSTILE: u8 = 2;

struct Gateway {
    node: Node,
    holder: Holder,
    wants_markers: bool,
}

impl Gateway {
    /// Three gateways with a budget of 1 MB, and the eight nodes of their network.
    async fn start(network: &Network, kind: NetworkKind) -> ([Self; 3], Vec<Node>) {
        network.set_latency(Duration::from_millis(20)..=Duration::from_millis(80));
        let nodes = network
            .start_many(8, Node::builder().network_kind(kind))
            .await
            .unwrap();
        network.sleep(HOUR / 60).await;
        ([0, 1, 2].map(|index| Self::on(&nodes[index])), nodes)
    }

    fn on(node: &Node) -> Self {
        Self {
            node: node.clone(),
            holder: Holder::new(node, 1_000_000),
            wants_markers: false,
        }
    }

    async fn post(&self, subnet: u8, frame: Bytes) -> Result<Bytes, Problem> {
        let answer = (self.holder).answer(client(subnet), frame.into(), self.wants_markers);
        Ok(answer.await?.0)
    }

    async fn ask(&self, subnet: u8, request: Request) -> Result<Response<SocketAddr>, Problem> {
        let codec = Codec::new(self.node.rules().clone(), self.node.diagnostics().scope());
        let frame = codec
            .encode_request(self.node.now(), true, &request)
            .unwrap();
        let response = self.post(subnet, frame).await?;
        Ok(codec
            .decode_response(self.node.now(), response, &request)
            .unwrap())
    }

    async fn store(&self, subnet: u8, record: &Record, expected: Option<u64>) -> Verdict {
        let request = Request::Store {
            entries: vec![StoreEntry::new(record.clone(), expected)],
            is_passed_on: false,
            deployment: None,
        };
        match self.ask(subnet, request).await {
            Ok(Response::Stored { verdicts, .. }) => verdicts[0],
            other => panic!("{other:?}"),
        }
    }

    async fn find(
        &self,
        kind: Kind,
        key: Key,
        after: Option<Subkey>,
    ) -> Result<(Vec<Found>, Option<Subkey>, Coverage), Problem> {
        let find = FindValue {
            key,
            kind,
            min_version: 0,
            after,
            until: None,
            want: Want::Record,
        };
        match self.ask(HONEST, Request::FindValue(find)).await? {
            Response::Values {
                found,
                next,
                coverage,
                ..
            } => Ok((found, next, coverage)),
            other => panic!("{other:?}"),
        }
    }

    async fn watch(
        &self,
        subnet: u8,
        keys: &[(Kind, Key)],
        cursor: Option<u64>,
    ) -> Result<Changes, Problem> {
        let request = KeyWatch {
            cursor,
            keys: keys.to_vec(),
        };
        let response = self.post(subnet, request.encode().unwrap()).await?;
        Ok(Changes::decode(&response).unwrap())
    }

    fn signed(&self, name: u8, version: u64, value: &[u8]) -> Record {
        self.signed_with(name, version, value, HOUR, Terms::default())
    }

    fn with_horizon(&self, name: u8, version: u64) -> Record {
        let terms = Terms {
            has_horizon: true,
            condition: None,
        };
        self.signed_with(name, version, b"lasting", YEAR, terms)
    }

    fn signed_with(
        &self,
        name: u8,
        version: u64,
        value: &[u8],
        ttl: Duration,
        terms: Terms,
    ) -> Record {
        let now = self.node.now();
        let draft = SignedVersion {
            salt: &[name],
            version,
            issued: now,
            expiry: now + ttl,
            value: Some(value),
        };
        Record::signed_with(&keypair(0), &draft, terms, self.node.rules(), now).unwrap()
    }

    fn pair(&self, key: &str, expiry: UnixTime) -> Record {
        let now = self.node.now();
        let draft = KeyValueVersion {
            key: key.as_bytes(),
            version: (now.since_epoch().as_secs() + 2) * 1_000_000,
            issued: now,
            expiry,
            end: expiry,
            value: Some(b"of a page"),
        };
        Record::key_value(&keypair(0), &draft, self.node.rules(), now).unwrap()
    }
}

fn client(subnet: u8) -> SocketAddr {
    SocketAddr::from(([44, subnet, 0, 1], 5000))
}

fn keypair(number: u8) -> Keypair {
    Keypair::from_secret(&[number; 32])
}

#[test]
fn replays_do_not_lock_an_owner_out() {
    testing::run(1, async |network| {
        let ([gateway, ..], _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let first = gateway.signed(0, 1, b"first");
        assert_eq!(gateway.store(HONEST, &first, None).await, Verdict::Stored);

        join_all((0..30).map(|_| gateway.store(HOSTILE, &first, None))).await;
        let second = gateway.signed(0, 2, b"second");
        assert_eq!(gateway.store(HONEST, &second, None).await, Verdict::Stored);
        assert_eq!(
            gateway.store(HOSTILE, &first, None).await,
            Verdict::Stale { current: 2 }
        );
    });
}

#[test]
fn a_swap_conflicts_with_a_rival_but_not_with_itself() {
    testing::run(2, async |network| {
        let (gateways, _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let swap = async |record: &Record, expected| {
            join_all(
                gateways
                    .iter()
                    .map(|gateway| gateway.store(HONEST, record, Some(expected))),
            )
            .await
        };

        for name in 0..20 {
            let first = gateways[0].signed(name, 1, b"first");
            assert_eq!(swap(&first, 0).await, [Verdict::Stored; 3]);
            assert_eq!(swap(&first, 0).await, [Verdict::Stored; 3]);

            let rivals = [b"a", b"b"].map(|value| gateways[0].signed(name, 2, value));
            let verdicts = join_all(rivals.iter().map(|rival| swap(rival, 1))).await;
            let winners = verdicts
                .iter()
                .filter(|verdicts| verdicts.contains(&Verdict::Stored));
            assert!(winners.count() <= 1, "{verdicts:?}");
        }
    });
}

#[test]
fn a_gateway_without_peers_never_answers_that_nothing_was_found() {
    testing::run(3, async |network| {
        let ([gateway, ..], _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let held = gateway.signed(0, 1, b"held");
        gateway.store(HONEST, &held, None).await;
        network.disconnect(&gateway.node);

        for kind in [
            Kind::Immutable,
            Kind::Signed,
            Kind::Provider,
            Kind::KeyValue,
        ] {
            assert!(gateway.find(kind, topic_key("absent"), None).await.is_err());
        }
        let unconfirmed = gateway.find(Kind::Signed, held.key(), None).await;
        assert_eq!(
            unconfirmed,
            Ok((vec![Found::Record(held)], None, Coverage::Joining))
        );
        assert_eq!(
            gateway
                .store(HONEST, &gateway.signed(1, 1, b""), None)
                .await,
            Verdict::Failed
        );
    });
}

#[test]
fn a_client_neither_writes_nor_replaces_a_permanent_pair() {
    testing::run(4, async |network| {
        let ([gateway, ..], nodes) = Gateway::start(&network, NetworkKind::Cluster).await;
        nodes[7].put("permanent", "of a node").await.unwrap();

        let in_a_week = network.now() + gateway.node.rules().max_ttl;
        for pair in [
            gateway.pair("new", UnixTime::NEVER),
            gateway.pair("permanent", in_a_week),
        ] {
            assert_eq!(
                gateway.store(HONEST, &pair, None).await,
                Verdict::Refused(RecordError::NotACluster)
            );
        }
        assert_eq!(gateway.holder.budget_used(), 0);
        assert_eq!(
            gateway
                .store(HONEST, &gateway.pair("new", in_a_week), None)
                .await,
            Verdict::Stored
        );
    });
}

#[test]
fn a_client_cannot_replace_a_tombstone_with_a_pair_that_expires_early() {
    testing::run(10, async |network| {
        let ([gateway, ..], nodes) = Gateway::start(&network, NetworkKind::Open).await;
        nodes[7].put("deleted", "x").await.unwrap();
        nodes[7].delete("deleted").await.unwrap();

        let brief = gateway.pair("deleted", network.now() + HOUR);
        assert_eq!(
            gateway.store(HOSTILE, &brief, None).await,
            Verdict::Refused(RecordError::BadTtl)
        );
        let prolonged = brief.with_expiry(network.now() + 7 * DAY);
        assert_eq!(
            gateway.store(HOSTILE, &prolonged, None).await,
            Verdict::Refused(RecordError::BadTtl)
        );
    });
}

#[test]
fn a_replay_does_not_end_the_lease_of_the_gateways_own_pair() {
    testing::run(5, async |network| {
        let ([gateway, ..], nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let stored = gateway
            .node
            .put("leased", "x")
            .ttl(HOUR)
            .republish()
            .await
            .unwrap();
        let (found, ..) = gateway
            .find(Kind::KeyValue, stored.key, None)
            .await
            .unwrap();
        let [Found::Record(pair)] = &found[..] else {
            panic!("{found:?}")
        };

        assert_eq!(gateway.store(HOSTILE, pair, None).await, Verdict::Stored);
        network.sleep(2 * HOUR).await;
        assert!(nodes[7].get("leased").await.unwrap().is_some());
    });
}

#[test]
fn a_subnet_gets_its_quota_of_the_budget_until_its_records_expire() {
    testing::run(6, async |network| {
        let ([gateway, ..], _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let write = async |subnet, name| {
            gateway
                .store(subnet, &gateway.signed(name, 1, &[0; 60_000]), None)
                .await
        };

        for name in 0..6 {
            assert_eq!(write(HOSTILE, name).await, Verdict::Stored);
        }
        assert_eq!(write(HOSTILE, 6).await, Verdict::Full);
        assert_eq!(write(HONEST, 7).await, Verdict::Stored);

        network.sleep(HOUR + HOUR / 30).await;
        assert_eq!(gateway.holder.budget_used(), 0);
        assert_eq!(write(HOSTILE, 6).await, Verdict::Stored);
    });
}

#[test]
fn the_pages_of_a_full_topic_have_each_acknowledged_provider() {
    testing::run(7, async |network| {
        let ([gateway, reader, _], _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let key = topic_key("room");
        let now = network.now();
        let draft = Announcement {
            key,
            version: 1,
            issued: now,
            expiry: now + HOUR,
            payload: Some(b""),
        };

        let mut acknowledged = Vec::new();
        for number in 0..120 {
            let record =
                Record::provider(&keypair(number), &draft, gateway.node.rules(), now).unwrap();
            match gateway.store(HONEST, &record, None).await {
                Verdict::Stored => acknowledged.push(Found::Record(record)),
                refusal => assert_eq!(refusal, Verdict::KeyFull),
            }
        }
        assert!((65..120).contains(&acknowledged.len()));

        let (mut found, next, _) = reader.find(Kind::Provider, key, None).await.unwrap();
        // The second page needs no further read.
        network.disconnect(&reader.node);
        let (second, _, coverage) = reader.find(Kind::Provider, key, next).await.unwrap();
        assert_ne!(coverage, Coverage::Joining);
        found.extend(second);
        assert!(acknowledged.iter().all(|record| found.contains(record)));
    });
}

#[test]
fn a_watch_gets_each_record_once_and_starts_again_after_a_restart() {
    testing::run(8, async |network| {
        let ([writer, ..], nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let mut cursor = None;

        for version in 1..=2 {
            let gateway = Gateway::on(&nodes[7]);
            let records = Vec::from_iter((0..70).map(|name| writer.signed(name, version, b"")));
            let keys = Vec::from_iter(records.iter().map(|record| (record.kind(), record.key())));
            gateway.watch(HOSTILE, &keys, None).await.unwrap();
            for batch in records.chunks(10) {
                join_all(
                    batch
                        .iter()
                        .map(|record| writer.store(HONEST, record, None)),
                )
                .await;
            }
            network.sleep(Duration::from_secs(5)).await;

            let mut received = Vec::new();
            for length in [64, 6, 0, 0, 0] {
                let changes = gateway.watch(HONEST, &keys, cursor).await.unwrap();
                assert_eq!((changes.records.len(), changes.is_partial), (length, false));
                cursor = Some(changes.cursor);
                received.extend(changes.records);
            }
            assert!(
                records
                    .iter()
                    .all(|record| received.contains(record.as_bytes()))
            );

            network.sleep(Duration::from_secs(31)).await;
            assert_eq!(gateway.holder.watched_keys(), 0);
        }
    });
}

#[test]
fn a_subnet_at_its_limits_does_not_affect_another_subnet() {
    testing::run(9, async |network| {
        let ([gateway, ..], _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let topics = |batch| {
            Vec::from_iter((0..128).map(|index| (Kind::Provider, topic_key([batch, index]))))
        };
        for batch in 0..3 {
            gateway.watch(HOSTILE, &topics(batch), None).await.unwrap();
            network.sleep(Duration::from_secs(6)).await;
        }
        let refusal = gateway.watch(HOSTILE, &topics(3), None).await.unwrap_err();
        assert!(refusal.detail.contains("watched keys"), "{refusal}");

        let pings =
            join_all((0..500).map(|_| gateway.post(HOSTILE, Bytes::from_static(&[1, 1, 0, 0]))))
                .await;
        assert_eq!(pings[499].as_ref().unwrap_err().code, Code::RateLimited);
        gateway.watch(HONEST, &topics(3), None).await.unwrap();
    });
}

#[test]
fn the_budget_is_charged_for_as_long_as_holders_store_a_record() {
    testing::run(11, async |network| {
        let ([horizon, claimed, successor], _nodes) =
            Gateway::start(&network, NetworkKind::Open).await;
        let now = network.now();
        let understated = horizon.with_horizon(0, 1).with_expiry(now + HOUR);
        let overstated = claimed.signed(1, 1, b"").with_expiry(now + 7 * DAY);
        let large = successor.signed(0, 2, &[0; 60_000]);
        let writes = [
            (&horizon, understated),
            (&claimed, overstated),
            (&successor, large),
        ];
        for (gateway, record) in &writes {
            assert_eq!(gateway.store(HONEST, record, None).await, Verdict::Stored);
        }

        let charged = || {
            writes
                .each_ref()
                .map(|(gateway, _)| gateway.holder.budget_used() > 0)
        };
        network.sleep(2 * HOUR).await;
        assert_eq!(charged(), [true, false, true]);
        network.sleep(7 * DAY).await;
        assert_eq!(charged(), [false; 3]);
    });
}

#[test]
fn only_a_client_that_asks_for_markers_gets_them() {
    testing::run(12, async |network| {
        let ([mut gateway, ..], _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let topic = topic_key("room");
        let announcement = |version, ttl| {
            let now = network.now();
            let draft = Announcement {
                key: topic,
                version,
                issued: now,
                expiry: now + ttl,
                payload: Some(b""),
            };
            Record::provider(&keypair(1), &draft, gateway.node.rules(), now).unwrap()
        };
        let versions = [
            (gateway.with_horizon(0, 1), gateway.signed(0, 2, b"brief")),
            (announcement(1, DAY), announcement(2, HOUR)),
        ];
        for record in versions.iter().flat_map(|(first, second)| [first, second]) {
            assert_eq!(gateway.store(HONEST, record, None).await, Verdict::Stored);
        }
        network.sleep(2 * HOUR).await;

        for (_, ended) in &versions {
            gateway.wants_markers = false;
            let answer = gateway.find(ended.kind(), ended.key(), None).await;
            assert_eq!(answer, Ok((Vec::new(), None, Coverage::Full)));

            gateway.wants_markers = true;
            let (found, ..) = gateway.find(ended.kind(), ended.key(), None).await.unwrap();
            let [Found::Record(marker)] = &found[..] else {
                panic!("{:?}: {found:?}", ended.kind())
            };
            assert_eq!(marker.as_bytes(), ended.as_bytes());
        }
    });
}

#[test]
fn a_signed_condition_makes_a_swap_of_any_store() {
    testing::run(13, async |network| {
        let ([gateway, ..], _nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let swap = |version| {
            let terms = Terms {
                has_horizon: false,
                condition: Some(1),
            };
            gateway.signed_with(0, version, b"", HOUR, terms)
        };
        for record in [gateway.signed(0, 1, b""), swap(2)] {
            assert_eq!(gateway.store(HONEST, &record, None).await, Verdict::Stored);
        }
        assert_eq!(
            gateway.store(HONEST, &swap(3), None).await,
            Verdict::Conflict { current: 2 }
        );
    });
}

#[test]
fn a_client_replaces_a_permanent_signed_record() {
    testing::run(14, async |network| {
        let ([gateway, ..], nodes) = Gateway::start(&network, NetworkKind::Cluster).await;
        let owner = keypair(0);
        let permanent = nodes[7].signed().put([0], "of a node").owner(&owner);
        permanent.version(1).await.unwrap();

        let next = gateway.signed(0, 2, b"of a page");
        assert_eq!(gateway.store(HONEST, &next, None).await, Verdict::Stored);
        let read = || nodes[6].signed().get(owner.node_id(), [0]);
        assert_eq!(read().await.unwrap().unwrap().version, 2);
        network.sleep(2 * HOUR).await;
        assert_eq!(read().await.unwrap(), None);
    });
}

#[test]
fn a_gateway_keeps_records_within_its_limit_and_the_rate_of_a_subnet() {
    testing::run(15, async |network| {
        let ([gateway, ..], nodes) = Gateway::start(&network, NetworkKind::Open).await;
        let records = Vec::from_iter((0..6).map(|name| gateway.with_horizon(name, 1)));
        for record in &records {
            assert_eq!(gateway.store(HONEST, record, None).await, Verdict::Stored);
        }
        let keep = async |subnet, key, limit| {
            let slot = Slot::new(key, Kind::Signed);
            let kept = gateway.holder.keep(client(subnet), slot, limit).await;
            kept.map(|kept| kept.until).map_err(|problem| problem.code)
        };

        let horizon = Ok(records[0].end());
        assert_eq!(
            keep(HONEST, records[0].key(), 0).await,
            Err(Code::Forbidden)
        );
        assert_eq!(
            keep(HONEST, topic_key("absent"), 10).await,
            Err(Code::NotFound)
        );
        for record in [&records[0], &records[1], &records[2], &records[0]] {
            assert_eq!(keep(HOSTILE, record.key(), 10).await, horizon);
        }
        assert_eq!(
            keep(HOSTILE, records[3].key(), 10).await,
            Err(Code::NoSpace)
        );
        assert_eq!(keep(HONEST, records[4].key(), 10).await, horizon);

        // The requests end before their first answer, and are charged anyway.
        network.sleep(HOUR).await;
        let attempts = (0..81).map(|_| keep(HOSTILE, records[0].key(), 10).now_or_never());
        let refused = attempts.filter(|result| *result == Some(Err(Code::RateLimited)));
        assert_eq!(refused.count(), 1);

        network.sleep(8 * DAY).await;
        for (name, is_kept) in [(0, true), (3, false), (4, true), (5, false)] {
            let found = nodes[7].signed().get(keypair(0).node_id(), [name]).await;
            assert_eq!(found.unwrap().is_some(), is_kept, "{name}");
        }
    });
}

#[test]
fn a_client_cannot_choose_its_subnet() {
    let gateway = DhtGateway::new(["*"]).proxy(Some([10, 0, 0, 1].into()));
    let subnet = |peer: &str, forwarded: &str| {
        let mut connection = Connection::default();
        connection.peer = peer.parse().ok();
        let mut headers = HeaderMap::new();
        headers.append("x-forwarded-for", "55.0.0.1".parse().unwrap());
        headers.append("x-forwarded-for", forwarded.parse().unwrap());
        Source::of_client(gateway.client(&connection, &headers).unwrap().ip())
    };

    let own = Source::of_client([44, 0, 0, 1].into());
    assert_eq!(subnet("44.0.0.2:1", "55.0.0.1"), own);
    assert_eq!(subnet("10.0.0.1:1", "55.0.0.1, 44.0.0.3"), own);
    assert_eq!(subnet("[::ffff:10.0.0.1]:1", "2002:2c00:4::1"), own);
}
