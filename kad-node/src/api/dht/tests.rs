//! Gateways in a deterministic simulation. `tests/browser` has the tests over HTTP.

use std::net::SocketAddr;
use std::time::Duration;

use axum::http::HeaderMap;
use bytes::Bytes;
use futures::future::join_all;
use kad_core::limits::Source;
use kad_core::protocol::{Coverage, FindValue, Found, Request, Response, StoreEntry, Want};
use kad_core::record::{KeyValueVersion, SignedVersion};
use kad_core::{
    Announcement, Key, Keypair, Kind, NetworkKind, Record, RecordError, Subkey, UnixTime, Verdict,
};
use kad_net::wire::Codec;
use kad_net::wire::watch::{Changes, KeyWatch};

use super::{Code, Connection, DhtGateway, Holder, Problem};
use crate::testing::{self, Network};
use crate::{Node, topic_key};

const HOUR: Duration = Duration::from_secs(3600);
const HONEST: u8 = 1;
const HOSTILE: u8 = 2;

struct Gateway {
    node: Node,
    holder: Holder,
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
        }
    }

    async fn post(&self, subnet: u8, frame: Bytes) -> Result<Bytes, Problem> {
        let client = SocketAddr::from(([44, subnet, 0, 1], 5000));
        Ok(self.holder.answer(client, frame.into()).await?.0)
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
        let now = self.node.now();
        let draft = SignedVersion {
            salt: &[name],
            version,
            issued: now,
            expiry: now + HOUR,
            value: Some(value),
        };
        Record::signed(&keypair(0), &draft, self.node.rules(), now).unwrap()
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
