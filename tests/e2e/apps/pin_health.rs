//! Health covers each chunk of each pin, and no member is given up with the last good replica.

use std::time::Instant;

use futures::{StreamExt as _, stream};
use kad_node::files::pins::{FileReplicas, PinFilter, PinProblem};
use kad_node::files::{ErasureCode, PutFileOptions};
use kad_node::members::MemberError;
use kad_node::testing::{self};
use kad_node::{AppNode, Key, Node};

use super::family::{LAPTOP, Machine, content, family, wait_until_healthy};
use crate::support::apps::{StartApp as _, read, with_apps};
use crate::support::members::authority;
use crate::support::{CHUNK, MINUTE, noise};

async fn replicas_of(node: &AppNode, key: Key) -> FileReplicas {
    node.pins().replicas(PinFilter::Key(key)).await.unwrap()[0]
}

async fn pin_problems(node: &AppNode) -> Vec<String> {
    let problems = node.diagnostics().health().await.unwrap().problems;
    let of_pins = problems.iter().filter_map(|problem| problem.downcast_ref());
    of_pins.map(PinProblem::to_string).collect()
}

#[test]
fn each_member_names_a_file_that_has_lost_one_chunk_while_it_was_off() {
    for seed in 1..=3 {
        testing::run(seed, async |network| {
            let all = family(&network, ["a", "b", "c", "d", "e", "f", "g", LAPTOP]).await;
            let bytes = noise(0, 12 * CHUNK);
            let key = all[7].put("photos", &bytes).await;
            wait_until_healthy(&all).await;
            let chunk = bytes.chunks(CHUNK).nth(seed as usize).unwrap();
            for machine in &all {
                network.crash(&machine.node).await;
            }
            let (lost, mut left): (Vec<_>, Vec<_>) = all
                .into_iter()
                .partition(|machine| machine.has_chunk(chunk));
            left[0].restart(&network).await;
            for machine in &lost {
                let members = left[0].node.members();
                members
                    .revoke_now(&authority(), &machine.node.id().into())
                    .await
                    .unwrap();
            }
            for machine in &mut left[1..] {
                machine.restart(&network).await;
            }
            network.sleep(30 * MINUTE).await;

            let start = &key.to_string()[..8];
            let expected =
                format!("1 pinned file is unreadable, as chunks are missing: \"photos\" ({start})");
            for Machine { node, .. } in &left {
                assert_eq!(pin_problems(node).await, [&*expected]);
                let replicas = replicas_of(node, key).await;
                assert!(replicas.replicas == 0 && replicas.missing_chunks > 0);
            }
        });
    }
}

#[test]
fn health_reads_no_chunk_and_names_the_files_that_lack_replicas() {
    testing::run(1, async |network| {
        let all = family(&network, ["a", "b", "c", LAPTOP]).await;
        let (stored, _) = all[0].put_version(&content(0)).await.unwrap();
        wait_until_healthy(&all).await;
        network.crash(&all[2].node).await;
        network.sleep(10 * MINUTE).await;

        let reads = || all.iter().map(Machine::take_reads).sum::<usize>();
        reads();
        let start = &stored.key.to_string()[..8];
        let expected = format!("1 pinned file has too few replicas: docs@a version 1 ({start})");
        for Machine { node, .. } in [&all[1], &all[3]] {
            assert_eq!(pin_problems(node).await, [&*expected]);
            let replicas = replicas_of(node, stored.key).await;
            assert_eq!((replicas.replicas, replicas.replication_factor), (2, 3));
        }
        assert_eq!(reads(), 0);
    });
}

/// Prints the processor time of each check, for all members together. `KAD_PINS` sets the number of
/// pins.
#[test]
#[ignore = "slow: .ci/long year"]
#[expect(clippy::print_stdout, reason = "a figure of the documents")]
fn the_health_of_many_pins_is_checked_without_reading_a_chunk() {
    let pins = std::env::var("KAD_PINS").map_or(100_000_u64, |pins| pins.parse().unwrap());
    testing::run(1, async |network| {
        let mut all = Vec::new();
        for name in ["a", "b", LAPTOP] {
            all.push(Machine::start_large(&network, name).await);
        }
        wait_until_healthy(&all).await;
        let writer = &all[0];
        let put = |number: u64| async move {
            let mut bytes = vec![0; 10 * CHUNK];
            let mut random = blake3::Hasher::new();
            random
                .update(&number.to_le_bytes())
                .finalize_xof()
                .fill(&mut bytes);
            writer.put("", &bytes).await;
        };
        stream::iter(0..pins).for_each_concurrent(16, put).await;
        wait_until_healthy(&all).await;

        let check = async |machine: &Machine, state: &str| {
            let reads = || all.iter().map(Machine::take_reads).sum::<usize>();
            reads();
            let began = Instant::now();
            let problems = pin_problems(&machine.node).await;
            let (name, time) = (&machine.name, began.elapsed());
            println!("{pins} pins of 10 chunks, {state}: {name} took {time:.2?}");
            assert_eq!(reads(), 0);
            problems
        };
        for machine in [&all[0], &all[2]] {
            assert_eq!(check(machine, "healthy").await, [""; 0]);
        }
        network.crash(&all[1].node).await;
        network.sleep(MINUTE).await;
        let expected = format!("{pins} pinned files have too few replicas");
        for machine in [&all[0], &all[2]] {
            let problems = check(machine, "degraded").await;
            assert!(problems[0].starts_with(&expected), "{problems:?}");
        }
    });
}

#[test]
fn verifying_replaces_damaged_replicas_and_reports_chunks_without_a_good_replica() {
    testing::run(1, async |network| {
        let all = family(&network, ["a", "b", "c", "d", LAPTOP]).await;
        let laptop = &all[4];
        let files = [0, 1, 2].map(content);
        let repairable = laptop.put("repairable", &files[0]).await;
        let lost = laptop.put("lost", &files[1]).await;
        let options = PutFileOptions::default().parity(ErasureCode::new(5, 2).unwrap());
        let coded = laptop
            .node
            .pins()
            .put("coded", &files[2][..], options, |_| ())
            .await;
        let coded = coded.unwrap().key;
        wait_until_healthy(&all).await;
        let damage = |file: &[u8], replicas| {
            let damaged = all.iter().filter(|machine| machine.damage(&file[..CHUNK]));
            damaged.take(replicas).count() as u64
        };
        let damaged = damage(&files[0], 2) + damage(&files[1], 9) + damage(&files[2], 9);

        let verified = laptop
            .node
            .pins()
            .verify(PinFilter::All, |_| ())
            .await
            .unwrap();
        assert_eq!(verified.damaged, damaged);
        let replicas = |key| {
            verified
                .files
                .iter()
                .find(|file| file.key == key)
                .unwrap()
                .replicas
        };
        assert_eq!([repairable, lost, coded].map(replicas), [3, 0, 3]);
        for file in [&files[0], &files[2]] {
            let good = all
                .iter()
                .filter(|machine| machine.has_good_chunk(&file[..CHUNK]));
            assert!(good.count() >= 3);
        }
        for machine in &all {
            assert!(!machine.is_healthy().await);
        }
    });
}

#[test]
fn a_leaving_member_replaces_the_damaged_replicas_of_the_other_members() {
    testing::run(1, async |network| {
        let [a, b, c] = family(&network, ["a", "b", "c"]).await;
        let bytes = content(0);
        let key = a.put("photos", &bytes).await;
        assert!(a.damage(&bytes[..CHUNK]) && b.damage(&bytes[..CHUNK]));
        c.node.cluster().leave(|_| ()).await.unwrap();
        network.crash(&c.node).await;
        assert!(read(&a.node, key).await.unwrap() == bytes);
    });
}

#[test]
fn a_member_with_the_last_good_replica_is_revoked_only_by_force() {
    testing::run(1, async |network| {
        let [a, b, c] = family(&network, ["a", "b", "c"]).await;
        let bytes = content(0);
        a.put("photos", &bytes).await;
        assert!(a.damage(&bytes[..CHUNK]) && b.damage(&bytes[..CHUNK]));
        network.disconnect(&c.node);
        let authority = authority();
        let members = a.node.members();
        let member = c.name.clone().into();
        let refused = members.revoke(&authority, &member).await.unwrap_err();
        assert!(
            matches!(refused, MemberError::LastReplica { .. })
                && refused.to_string().contains("photos")
        );
        assert!(!members.is_revoked(c.node.id()));

        network.disconnect(&b.node);
        let mut revoking = Box::pin(members.revoke_now(&authority, &member));
        let _ = futures::poll!(&mut revoking);
        assert!(members.is_revoked(c.node.id()), "no peer is asked first");
    });
}

#[test]
fn replicas_are_counted_and_verified_in_an_open_network_with_many_regions() {
    testing::run(1, async |network| {
        let parameters = kad_node::Parameters::default()
            .with_k(8)
            .with_max_value(CHUNK as u32);
        let builder = || {
            with_apps(Node::builder())
                .parameters(parameters)
                .chunk_replicas(5)
        };
        let nodes = network.start_apps(60, builder()).await.unwrap();
        let bytes = noise(0, 80 * CHUNK);
        let put = nodes[0]
            .pins()
            .put("", &bytes[..], PutFileOptions::default(), |_| ());
        let key = put.await.unwrap().key;
        network.sleep(MINUTE).await;
        let replicas = replicas_of(&nodes[0], key).await;
        assert_eq!(
            (
                replicas.replicas,
                replicas.replication_factor,
                replicas.is_under_replicated
            ),
            (5, 5, false)
        );
        let verified = nodes[0]
            .pins()
            .verify(PinFilter::All, |_| ())
            .await
            .unwrap();
        assert_eq!((verified.restored, verified.files), (0, vec![replicas]));

        for node in &nodes[1..40] {
            network.crash(node).await;
        }
        assert!(replicas_of(&nodes[0], key).await.is_under_replicated);
        let verified = nodes[0]
            .pins()
            .verify(PinFilter::All, |_| ())
            .await
            .unwrap();
        assert!(verified.restored > 0 && !verified.files[0].is_under_replicated);
    });
}
