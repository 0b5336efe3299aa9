//! A horizon is signed once. Trusted holders keep the record until then, and strangers for the maximum TTL.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use kad_core::limits::Source;
use kad_core::protocol::{Request, Response};
use kad_core::record::{SignedVersion, Terms};
use kad_core::{Keypair, Verdict};
use kad_net::Transport as _;
use kad_net::memory::MemoryTransport;
use kad_net::wire::{Codec, Scope};
use kad_node::testing::{self, Network};
use kad_node::unstable::gateway;
use kad_node::{
    Builder, Checked, Kind, MAX_HORIZON, NetworkKind, Node, NodeError, Record, RecordError,
    RecordType, RecordTypeId, Retention, Subkey, UnixTime, signed_key,
};

use super::quorums::start;
use crate::support::{DAY, HOUR, contact, keypair, machines, pass, repair, replicas};

pub(super) const YEAR: Duration = DAY.saturating_mul(365);
pub(super) const SALT: &str = "profile";

pub(super) fn owner() -> Keypair {
    keypair(1000)
}

pub(super) fn of_kind(kind: NetworkKind) -> Builder {
    Node::builder()
        .network_kind(kind)
        .record_type(Notes::<true>)
        .record_type(Notes::<false>)
}

pub(super) fn open() -> Builder {
    of_kind(NetworkKind::Open)
}

pub(super) async fn profile(node: &Node) -> Option<Bytes> {
    let found = node.signed().get(owner().node_id(), SALT).await.unwrap();
    found.map(|found| found.value)
}

/// The newest version of the profile, as any reader can save it.
pub(super) async fn saved_profile(node: &Node) -> Record {
    let key = signed_key(owner().node_id(), SALT.as_bytes());
    let found = gateway::get(node, key, Kind::Signed).await.unwrap();
    found[0].clone()
}

/// A version of the profile that its owner has signed without reading the network.
pub(super) fn signed(node: &Node, value: Option<&str>, ttl: Duration, terms: Terms) -> Record {
    let now = node.now();
    let version = SignedVersion {
        salt: SALT.as_bytes(),
        version: now.as_secs() * 1_000_000,
        issued: now,
        expiry: now + ttl,
        value: value.map(str::as_bytes),
    };
    Record::signed_with(&owner(), &version, terms, node.rules(), now).unwrap()
}

pub(super) const HORIZON: Terms = Terms {
    has_horizon: true,
    condition: None,
};

/// Values `AUTHOR VERSION EXPIRY TEXT`, where the text `deleted` is a deletion.
pub(super) struct Notes<const HAS_HORIZON: bool>;

impl<const HAS_HORIZON: bool> RecordType for Notes<HAS_HORIZON> {
    const ID: RecordTypeId = RecordTypeId::new(30 + HAS_HORIZON as u8);
    const HAS_HORIZON: bool = HAS_HORIZON;

    fn check(&self, _: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        let text = str::from_utf8(value).map_err(|_| "not text")?;
        let &[author, version, expiry, text] = &Vec::from_iter(text.split(' '))[..] else {
            return Err("not four words");
        };
        let number = |word: &str| word.parse().map_err(|_| "not a number");
        let expiry = UnixTime::from_secs(number(expiry)?);
        if expiry <= now {
            return Err("too old");
        }

        let checked = Checked::until(expiry)
            .subkey(Subkey::of(author.as_bytes()))
            .version(number(version)?);
        Ok(if text == "deleted" {
            checked.deletion()
        } else {
            checked
        })
    }
}

pub(super) fn note(author: &str, version: u64, expiry: UnixTime, text: &str) -> String {
    format!("{author} {version} {} {text}", expiry.as_secs())
}

/// The texts of the notes under the key `wall`.
pub(super) async fn notes<const HAS_HORIZON: bool>(node: &Node) -> Vec<String> {
    let found = node.records::<Notes<HAS_HORIZON>>().get("wall").await;
    let text = |value: &[u8]| {
        str::from_utf8(value)
            .unwrap()
            .split(' ')
            .next_back()
            .unwrap()
            .into()
    };
    found
        .unwrap()
        .iter()
        .map(|entry| text(&entry.value))
        .collect()
}

/// A peer that sends STOREs by hand.
pub(super) struct Stranger {
    network: Network,
    transport: MemoryTransport,
}

impl Stranger {
    pub(super) fn new(network: &Network) -> Self {
        let address = SocketAddr::from(([66, 0, 0, 1], 4000));
        Self {
            network: network.clone(),
            transport: network.add_transport(keypair(666).node_id(), address),
        }
    }

    /// Sends a record without a condition to each node, and returns the verdicts.
    pub(super) async fn store(
        &self,
        nodes: &[Node],
        record: &Record,
        is_passed_on: bool,
    ) -> Vec<Verdict> {
        let request = Request::Store {
            entries: vec![record.clone().into()],
            is_passed_on,
            deployment: None,
        };
        let mut all = Vec::new();
        for node in nodes {
            let codec = Codec::new(node.rules().clone(), Scope::Any);
            let now = self.network.now();
            let frame = codec.encode_request(now, true, &request).unwrap();
            let answer = self.transport.request(&contact(node), frame).await.unwrap();
            match codec
                .decode_response::<SocketAddr>(now, answer.frame, &request)
                .unwrap()
            {
                Response::Stored { verdicts, .. } => all.extend(verdicts),
                other => panic!("{other:?}"),
            }
        }
        all
    }
}

#[test]
fn trusted_holders_keep_a_record_until_its_horizon_without_a_keeper() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(1, async |network| {
            let mut nodes = start(&network, 3, of_kind(kind)).await;
            let put = nodes[0].signed().put(SALT, "me").owner(&owner());
            let stored = put.horizon(YEAR).await.unwrap();
            assert_eq!(stored.horizon, Some(stored.expires));
            assert_eq!(stored.retention, Retention::Expiring);
            let value = note("ann", 1, stored.expires, "hello");
            nodes[0]
                .records::<Notes<true>>()
                .put("wall", value)
                .await
                .unwrap();

            network.suspend(YEAR - DAY);
            nodes[1] = network.restart(&nodes[1]).await.unwrap();
            nodes.extend(start(&network, 1, of_kind(kind)).await);
            repair(&nodes).await;
            assert_eq!(replicas(&nodes, stored.key).await, 4);
            assert_eq!(profile(&nodes[3]).await.unwrap(), "me");
            assert_eq!(notes::<true>(&nodes[3]).await, ["hello"]);

            pass(&network, 2 * DAY).await;
            assert_eq!(profile(&nodes[3]).await, None);
            assert!(notes::<true>(&nodes[3]).await.is_empty());
            assert_eq!(replicas(&nodes, stored.key).await, 0);
        });
    }
}

#[test]
fn strangers_keep_a_record_for_the_maximum_ttl_at_a_time_whatever_its_sender_asks() {
    testing::run(2, async |network| {
        let nodes = start(&network, 5, open()).await;
        let put = nodes[0].signed().put(SALT, "me").owner(&owner());
        let stored = put.horizon(YEAR).await.unwrap();
        assert!(stored.expires <= network.now() + 7 * DAY);
        assert!(stored.horizon > Some(network.now() + YEAR - HOUR));

        pass(&network, 6 * DAY).await;
        let record = saved_profile(&nodes[1]).await.with_expiry(UnixTime::NEVER);
        let verdicts = Stranger::new(&network).store(&nodes, &record, false).await;
        assert_eq!(verdicts, [Verdict::Unchanged; 5]);

        pass(&network, 6 * DAY).await;
        repair(&nodes).await;
        assert_eq!(profile(&nodes[2]).await.unwrap(), "me");
        pass(&network, 2 * DAY).await;
        assert_eq!(replicas(&nodes, stored.key).await, 0);

        // Any node can store it again without the key.
        nodes[3].put_record(record).await.unwrap();
        assert_eq!(profile(&nodes[4]).await.unwrap(), "me");
    });
}

#[test]
fn the_record_of_a_page_takes_space_for_the_maximum_ttl_and_its_deletion_is_final() {
    testing::run(3, async |network| {
        let nodes = machines::found(&network, 0..3).await;
        let page = Source::of_client([8, 8, 8, 8].into());
        let first = signed(&nodes[0], Some("first"), YEAR, HORIZON);
        let key = gateway::put(&nodes[0], first.clone(), None, page)
            .await
            .unwrap()
            .key;
        network.sleep(HOUR / 60).await;
        let deletion = signed(&nodes[0], None, YEAR, HORIZON);
        gateway::put(&nodes[0], deletion, None, page).await.unwrap();

        pass(&network, 8 * DAY).await;
        assert_eq!(replicas(&nodes, key).await, 0);
        let replayed = gateway::put(&nodes[1], first, None, page).await;
        assert!(
            matches!(replayed, Err(NodeError::Record(RecordError::Expired))),
            "{replayed:?}"
        );
    });
}

#[test]
fn a_horizon_is_from_a_second_to_ten_years_and_takes_the_place_of_a_ttl() {
    testing::run(4, async |network| {
        let node = network.start(open()).await.unwrap();
        let put = || node.signed().put(SALT, "me");
        put().horizon(MAX_HORIZON).await.unwrap();
        for put in [
            put().horizon(MAX_HORIZON + DAY),
            put().horizon(Duration::ZERO),
            put().horizon(YEAR).ttl(DAY),
        ] {
            let result = put.await;
            assert!(
                matches!(result, Err(NodeError::Record(RecordError::BadHorizon))),
                "{result:?}"
            );
        }
    });
}

#[test]
fn an_open_network_that_becomes_private_keeps_its_records_until_their_horizons() {
    testing::run(5, async |network| {
        let mut nodes = start(&network, 3, open()).await;
        let put = nodes[0].signed().put(SALT, "me").owner(&owner());
        put.horizon(YEAR).wait_for_all().await.unwrap();
        let value = note("ann", 1, network.now() + YEAR, "hello");
        let put = nodes[0].records::<Notes<true>>().put("wall", value);
        put.wait_for_all().await.unwrap();

        for node in &mut nodes {
            let private = |builder: Builder| builder.network_kind(NetworkKind::Private);
            *node = network.restart_with(node, private).await.unwrap();
        }
        pass(&network, 9 * DAY).await;
        assert_eq!(profile(&nodes[1]).await.unwrap(), "me");
        assert_eq!(notes::<true>(&nodes[1]).await, ["hello"]);
    });
}
