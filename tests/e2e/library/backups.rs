//! An export has the TTLs that writers have asked for, and its import shortens no life.

use kad_node::pairs::{ImportError, Scope};
use kad_node::{ModePolicy, NetworkKind, Node, UnixTime, testing};

use super::listing::export;
use super::quorums::start;
use crate::support::{DAY, HOUR, pass, value_of, with_k};

const KINDS: [NetworkKind; 3] = [
    NetworkKind::Open,
    NetworkKind::Private,
    NetworkKind::Cluster,
];

fn line(key: &str, expires: Option<UnixTime>) -> String {
    let expires = expires.map(|time| format!(r#","expires":{}"#, time.as_secs()));
    let expires = expires.unwrap_or_default();
    format!("{{\"key\":\"{key}\",\"value\":\"v\"{expires}}}\n")
}

#[test]
fn an_export_of_a_private_network_has_the_pairs_of_all_nodes_that_it_reaches() {
    testing::run(1, async |network| {
        let builder = with_k(3).network_kind(NetworkKind::Private);
        let nodes = start(&network, 40, builder.clone()).await;
        let keys = Vec::from_iter((0..300).map(|number| format!("{number:03}")));
        let pairs = keys.iter().map(|key| (key, "v"));
        nodes[0].put_many(pairs).wait_for_all().await.unwrap();
        nodes[1].delete(&keys[0]).await.unwrap();
        network.crash(&nodes[0]).await;

        let client = builder.mode(ModePolicy::Client);
        let client = network.start(client).await.unwrap();
        for node in [&client, &nodes[2]] {
            let scope = node.pairs().list("").await.unwrap().scope();
            assert_eq!(scope, Scope::Reachable { nodes: 39 });
            let mut lines = export(node, "").await.unwrap();
            lines.sort_unstable();
            assert_eq!(
                lines,
                Vec::from_iter(keys[1..].iter().map(|key| line(key, None)))
            );
        }
    });
}

#[test]
fn any_holder_exports_the_end_of_each_ttl_and_never_the_end_of_a_lease() {
    for kind in KINDS {
        testing::run(2, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            let put = |key: &str| nodes[0].put(key, "v").wait_for_all();
            put("lease").await.unwrap();

            for day in 0..10 {
                assert_eq!(
                    export(&nodes[1], "lease").await.unwrap(),
                    [line("lease", None)],
                    "{kind}"
                );
                for ttl in [HOUR, 7 * DAY / 2, 5 * DAY, 7 * DAY] {
                    let key = format!("{day}/{}/", ttl.as_secs());
                    let expires = put(&key).ttl(ttl).await.unwrap().expires;
                    assert!(expires <= network.now() + ttl);
                    assert_eq!(
                        export(&nodes[1], &key).await.unwrap(),
                        [line(&key, Some(expires))]
                    );
                }
                pass(&network, DAY).await;
            }
        });
    }
}

#[test]
fn an_import_gives_no_ttl_to_a_pair_that_has_none() {
    for kind in KINDS {
        testing::run(3, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            nodes[0].put("lasting", "old").await.unwrap();
            nodes[0].put("session", "old").ttl(DAY).await.unwrap();
            nodes[0].delete("deleted").await.unwrap();

            let expires = Some(network.now() + HOUR);
            let keys = ["lasting", "session", "deleted", "new"];
            let input = keys.map(|key| line(key, expires)).concat();
            let imported = nodes[1].pairs().import(input.as_bytes()).await.unwrap();
            assert_eq!((imported.stored, imported.expiring), (4, 3), "{kind}");

            pass(&network, 9 * DAY).await;
            assert_eq!(value_of(&nodes[2], "lasting").await.unwrap(), "v");
            for key in &keys[1..] {
                assert_eq!(value_of(&nodes[2], key).await, None, "{kind}: {key}");
            }
        });
    }
}

#[test]
fn an_old_export_with_the_ends_of_leases_is_restored_without_them() {
    testing::run(4, async |network| {
        let builder = Node::builder().network_kind(NetworkKind::Private);
        let nodes = start(&network, 3, builder).await;
        let input = line("key", Some(network.now() - DAY));
        let pairs = nodes[0].pairs();

        let refused = pairs.import(input.as_bytes()).await;
        assert!(
            matches!(refused, Err(ImportError::Expired(_))),
            "{refused:?}"
        );
        let imported = pairs.ignore_expires(true).import(input.as_bytes()).await;
        assert_eq!(imported.unwrap().stored, 1);
        assert_eq!(export(&nodes[1], "").await.unwrap(), [line("key", None)]);
    });
}
