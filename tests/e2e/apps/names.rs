//! Names keep their versions, and a follower serves only complete versions.

use std::sync::Arc;
use std::time::Duration;

use kad_core::{Key, Keypair};
use kad_node::AppNode;
use kad_node::files::PutFileOptions;
use kad_node::files::pins::{PinError, PinState, Version};
use kad_node::testing::{self};
use kad_store::MemoryBackend;

use crate::support::apps::{StartApp as _, client, pins, read, server};
use crate::support::{CHUNK, eventually, noise};

async fn publish(node: &AppNode, keep: Option<u16>, seed: u8) -> Result<Version, PinError> {
    let name = "docs".parse().unwrap();
    let bytes = noise(seed.into(), 3 * CHUNK);
    let put = node
        .names()
        .put(&name, &bytes[..], PutFileOptions::default(), |_| ());
    let (_, version) = put.await?;
    if let Some(keep) = keep {
        node.names().prune(&name, version.key, keep).await?;
    }
    Ok(version)
}

async fn versions(node: &AppNode) -> Vec<u64> {
    let mut versions = Vec::from_iter(pins(node).await.iter().filter_map(|pin| pin.version));
    versions.sort_unstable();
    versions
}

#[test]
fn all_versions_stay_pinned_until_they_are_pruned() {
    testing::run(1, async |network| {
        let node = network.start_app(server()).await.unwrap();
        for seed in [1, 2, 3, 4, 4] {
            publish(&node, None, seed).await.unwrap();
        }
        assert_eq!(versions(&node).await, [1, 2, 3, 4]);
        publish(&node, Some(2), 2).await.unwrap();
        assert_eq!(versions(&node).await, [4, 5]);
        let Version { name, key, .. } = publish(&node, None, 6).await.unwrap();
        assert_eq!(versions(&node).await, [4, 5, 6]);
        let followed = node.names().follow(&name, Some(1), |_| ()).await;
        assert!(matches!(followed, Err(PinError::NotAMirror(_))));
        assert!(matches!(
            node.pins().remove(key, None).await,
            Err(PinError::CurrentVersion(_))
        ));

        assert_eq!(node.names().remove(&name).await.unwrap().pins, 3);
        assert!(matches!(
            node.names().resolve(&name).await,
            Err(PinError::UnknownName(_))
        ));
        assert_eq!(publish(&node, None, 1).await.unwrap().version, 8);
    });
}

#[test]
fn a_name_has_no_secret_and_changes_only_after_the_file_has_its_replicas() {
    testing::run(1, async |network| {
        let node = network.start_app(server()).await.unwrap();
        let name = "docs".parse().unwrap();
        let options = PutFileOptions::default().encrypt(true);
        let (stored, _) = node
            .names()
            .put(&name, &b"one"[..], options.clone(), |_| ())
            .await
            .unwrap();
        let put = |options| node.names().put(&name, &b"two"[..], options, |_| ());
        assert!(matches!(
            put(options.clone()).await,
            Err(PinError::OtherSecret(_))
        ));
        assert!(matches!(
            put(options.secret(stored.secret).quorum(2)).await,
            Err(PinError::Put(_))
        ));
        let record = node
            .signed()
            .get(node.id(), b"docs")
            .await
            .unwrap()
            .unwrap();
        assert_eq!(record.value, format!("kad:{}", stored.key));
    });
}

#[test]
fn a_name_does_not_replace_another_signed_record() {
    testing::run(1, async |network| {
        let node = network.start_app(server()).await.unwrap();
        node.signed().put(b"docs", "text").await.unwrap();
        assert!(matches!(
            publish(&node, None, 1).await,
            Err(PinError::NotAName(_))
        ));
    });
}

#[test]
fn a_follower_skips_a_version_that_it_cannot_complete_and_outlasts_the_publisher() {
    testing::run(1, async |network| {
        let publisher = network.start_app(server()).await.unwrap();
        let follower = network.start_app(client()).await.unwrap();
        let first = publish(&publisher, None, 1).await.unwrap();
        follower
            .names()
            .follow(&first.name, Some(1), |_| ())
            .await
            .unwrap();
        let current = async || follower.names().resolve(&first.name).await.unwrap();

        let absent = format!("kad:{}", Key::default());
        publisher
            .signed()
            .put(b"docs", absent)
            .version(2)
            .await
            .unwrap();
        let has_failed = async || {
            pins(&follower)
                .await
                .iter()
                .any(|pin| matches!(pin.state, PinState::Failed(_)))
        };
        eventually("the second version fails", has_failed).await;
        assert_eq!(current().await, first);

        let third = publish(&publisher, None, 3).await.unwrap();
        eventually("the third version arrives", async || {
            current().await == third
        })
        .await;
        publisher.shutdown().await.unwrap();
        assert_eq!(versions(&follower).await, [3]);
        assert!(read(&follower, current().await.key).await.unwrap() == noise(3, 3 * CHUNK));
    });
}

#[test]
fn a_follower_keeps_all_versions_once_it_follows_without_a_number() {
    testing::run(1, async |network| {
        let publisher = network.start_app(server()).await.unwrap();
        let follower = network.start_app(client()).await.unwrap();
        let name = publish(&publisher, None, 1).await.unwrap().name;
        follower
            .names()
            .follow(&name, Some(1), |_| ())
            .await
            .unwrap();
        for seed in 2..=5 {
            follower.names().follow(&name, None, |_| ()).await.unwrap();
            publish(&publisher, None, seed).await.unwrap();
        }
        follower.names().follow(&name, None, |_| ()).await.unwrap();
        assert_eq!(versions(&follower).await, [1, 2, 3, 4, 5]);
    });
}

#[test]
fn an_owner_whose_store_lacks_the_latest_version_pins_it_after_a_start() {
    testing::run(1, async |network| {
        network.start_app(server()).await.unwrap();
        let owner = client().keypair(Keypair::from_secret(&[7; 32]));
        let backup = Arc::new(MemoryBackend::default());
        for (seed, store) in [(1, backup.clone()), (2, Arc::default())] {
            let node = network.start_app(owner.clone().store(store)).await.unwrap();
            assert_eq!(
                publish(&node, None, seed).await.unwrap().version,
                u64::from(seed)
            );
            node.shutdown().await.unwrap();
        }
        let node = network.start_app(owner.store(backup)).await.unwrap();
        eventually("the second version is pinned", async || {
            versions(&node).await == [1, 2]
        })
        .await;
        assert_eq!(
            node.names()
                .resolve(&"docs".parse().unwrap())
                .await
                .unwrap()
                .version,
            2
        );
    });
}

#[test]
fn interrupted_and_rapid_puts_leave_consecutive_versions_and_a_readable_name() {
    testing::run(1, async |network| {
        network.start_app(server()).await.unwrap();
        let node = network.start_app(client()).await.unwrap();
        let name = publish(&node, None, 0).await.unwrap().name;
        for seed in 1..=12 {
            // Each put is dropped a few polls later than the previous one, from the moment at which
            // its version is pinned.
            let before = pins(&node).await;
            let mut put = Box::pin(publish(&node, None, seed));
            let mut polls = 0;
            while polls < seed / 3 + 1 && futures::poll!(&mut put).is_pending() {
                if pins(&node).await == before {
                    // The put may wait for a timer.
                    network.sleep(Duration::from_millis(1)).await;
                } else {
                    polls += 1;
                }
            }
            drop(put);
            read(&node, node.names().resolve(&name).await.unwrap().key)
                .await
                .unwrap();
        }
        let mut last = 0;
        while last < 19 {
            last = publish(&node, None, 100 + last as u8)
                .await
                .unwrap()
                .version;
        }
        assert_eq!(versions(&node).await, Vec::from_iter(1..=last));
    });
}
