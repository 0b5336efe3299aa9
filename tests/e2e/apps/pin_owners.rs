//! Only its owner removes a pin, each removal can be undone, and space returns afterwards.

use std::collections::BTreeSet;

use kad_node::files::pins::{Pin, PinError, PinFilter, PinState};
use kad_node::files::{DEFAULT_UNDO_PERIOD, PutFileOptions};
use kad_node::members::{MemberError, MemberOptions};
use kad_node::{Apps, testing};

use super::family::{
    DAY, LAPTOP, MAX_STORAGE, Machine, content, docs, docs_of, family, pass, wait_until_healthy,
};
use crate::support::apps::{StartApp as _, app, client, pins, read, server};
use crate::support::members::authority;
use crate::support::{CHUNK, HOUR, MINUTE, eventually, noise};

#[test]
fn a_bare_name_resolves_to_the_own_or_only_match_and_only_its_owner_changes_it() {
    testing::run(1, async |network| {
        let [a, b, c] = family(&network, ["a", "b", "c"]).await;
        let (_, of_a) = a.put_version(&content(0)).await.unwrap();
        assert_eq!(c.node.names().resolve(&docs()).await.unwrap(), of_a);
        let (_, of_b) = b.put_version(&content(1)).await.unwrap();
        assert_eq!((&of_b.name, of_b.version), (&docs_of("b"), 1));
        assert_eq!(a.node.names().resolve(&docs()).await.unwrap(), of_a);
        assert_eq!(a.node.names().resolve(&docs_of("b")).await.unwrap(), of_b);
        let ambiguous = c.node.names().resolve(&docs()).await;
        assert!(
            matches!(ambiguous, Err(PinError::Ambiguous(names)) if names == [docs_of("a"), docs_of("b")])
        );

        let labelled = a.put("notes", &content(2)).await;
        let names = c.node.names();
        let with_authority = authority();
        let with_authority = c.node.pins().authority(&with_authority).unwrap();
        assert!(matches!(
            names.remove(&docs()).await,
            Err(PinError::NotPinned)
        ));
        assert!(matches!(
            names.remove(&docs_of("a")).await,
            Err(PinError::OtherOwner(_))
        ));
        assert!(matches!(
            names.publish(&docs_of("a"), labelled).await,
            Err(PinError::NotOwner(_))
        ));
        assert!(matches!(
            names.prune(&docs_of("a"), of_a.key, 1).await,
            Err(PinError::NotOwner(_))
        ));
        assert!(matches!(
            with_authority.remove(labelled, None).await,
            Err(PinError::OtherOwner(_))
        ));
        assert_eq!(pins(&b.node).await.len(), 3);

        c.node
            .members()
            .revoke(&authority(), &a.name.clone().into())
            .await
            .unwrap();
        assert_eq!(pins(&b.node).await.len(), 3, "a revocation removes no pin");
        with_authority.remove(labelled, None).await.unwrap();
        with_authority.names().remove(&docs_of("a")).await.unwrap();
        assert_eq!(pins(&b.node).await.len(), 1);
    });
}

#[test]
fn an_empty_input_replaces_a_version_with_content_only_on_request() {
    testing::run(1, async |network| {
        let [a, _] = family(&network, ["a", "b"]).await;
        assert_eq!(a.put_version(b"").await.unwrap().1.version, 1);
        let (_, version) = a.put_version(&content(0)).await.unwrap();
        assert!(matches!(a.put_version(b"").await, Err(PinError::Empty(_))));
        assert_eq!(a.node.names().resolve(&docs()).await.unwrap(), version);

        let name = docs();
        let names = a.node.names().allow_empty(true);
        let put = names.put(&name, &b""[..], PutFileOptions::default(), |_| ());
        assert_eq!(put.await.unwrap().1.version, 3);
    });
}

#[test]
fn a_member_that_is_partitioned_for_weeks_still_counts_as_a_missing_replica() {
    testing::run(1, async |network| {
        let [a, b, _] = family(&network, ["a", "b", "c"]).await;
        network.partition([&a.node]);
        pass(&network, 15 * DAY).await;
        assert!(matches!(
            a.put_version(&content(0)).await,
            Err(PinError::Put(_))
        ));
        let (stored, _) = b.put_version(&content(1)).await.unwrap();
        assert!(!stored.replicas.is_complete() && !b.is_healthy().await);
    });
}

#[test]
fn a_new_member_counts_a_machine_that_was_down_when_it_joined() {
    testing::run(1, async |network| {
        let [a, b, _c] = family(&network, ["a", "b", "c"]).await;
        network.crash(&b.node).await;
        let new = Machine::start(&network, "new", 0).await;
        network.sleep(MINUTE).await;
        new.put_version(&content(0)).await.unwrap();
        assert_eq!(new.node.cluster().storing_nodes().await.unwrap().len(), 3);
        assert!(!new.is_healthy().await);

        // A machine that comes and goes does not hide the machine that is down.
        let visitor = Machine::start(&network, "visitor", 0).await;
        network.sleep(MINUTE).await;
        let members = a.node.members();
        let revocation = members.revoke_now(&authority(), &visitor.name.into()).await;
        revocation.unwrap();
        network.sleep(2 * MINUTE).await;
        new.put_version(&content(1)).await.unwrap();
        assert_eq!(new.node.cluster().storing_nodes().await.unwrap().len(), 3);

        let revocation = members.revoke_now(&authority(), &b.name.into()).await;
        revocation.unwrap();
        network.sleep(MINUTE).await;
        new.put_version(&content(2)).await.unwrap();
        assert_eq!(new.node.cluster().storing_nodes().await.unwrap().len(), 2);
        assert!(new.is_healthy().await);
    });
}

#[test]
fn two_new_members_stop_counting_a_revoked_machine_that_they_have_never_met() {
    testing::run(1, async |network| {
        let [a, b, _e] = family(&network, ["a", "b", "e"]).await;
        network.crash(&b.node).await;
        let new = [
            Machine::start(&network, "c", 0).await,
            Machine::start(&network, "d", 0).await,
        ];
        network.sleep(MINUTE).await;
        for machine in &new {
            assert!(!machine.is_healthy().await);
        }

        let members = a.node.members();
        let revocation = members.revoke_now(&authority(), &b.name.into()).await;
        revocation.unwrap();
        network.sleep(MINUTE).await;
        for machine in new {
            let (stored, _) = machine.put_version(&content(0)).await.unwrap();
            assert_eq!(
                (stored.replicas.replicas, stored.replicas.replication_factor),
                (3, 3)
            );
            assert!(machine.is_healthy().await);
        }
    });
}

#[test]
fn a_laptop_counts_a_machine_that_was_down_when_it_joined() {
    testing::run(1, async |network| {
        let [_a, _b, c] = family(&network, ["a", "b", "c"]).await;
        network.crash(&c.node).await;
        let laptop = Machine::start(&network, LAPTOP, 0).await;
        let (stored, _) = laptop.put_version(b"one chunk").await.unwrap();
        assert_eq!(
            (stored.replicas.replicas, stored.replicas.replication_factor),
            (2, 3)
        );
    });
}

#[test]
fn a_removal_can_be_undone_for_a_week_from_its_arrival_and_then_frees_its_space() {
    testing::run(1, async |network| {
        let [a, b, mut c] = family(&network, ["a", "b", "c"]).await;
        let bytes = noise(0, 100 * CHUNK);
        let key = a.put("photos", &bytes).await;
        network.sleep(MINUTE).await;
        a.node.pins().remove(key, None).await.unwrap();
        pass(&network, DEFAULT_UNDO_PERIOD - HOUR).await;
        assert!(read(&b.node, key).await.is_err());
        assert!(b.is_healthy().await);
        let storage = b.node.diagnostics().stats().await.unwrap().storage;
        assert!(
            storage.expired_bytes > bytes.len() as u64
                && storage.counted_bytes > storage.expired_bytes
        );
        assert!(matches!(
            b.node.pins().restore(PinFilter::Key(key)).await,
            Err(PinError::OtherOwner(_))
        ));
        let restored = a
            .node
            .pins()
            .restore(PinFilter::Label("photos".to_owned()))
            .await;
        assert_eq!(restored.unwrap()[0].state, PinState::Pinned);
        wait_until_healthy(&[a.clone(), b.clone(), c.clone()]).await;
        assert!(read(&b.node, key).await.unwrap() == bytes);

        network.crash(&c.node).await;
        a.node.pins().remove(key, None).await.unwrap();
        pass(&network, DEFAULT_UNDO_PERIOD + HOUR).await;
        assert!(a.removed_pins().await.is_empty() && !a.has_chunk(&bytes[..CHUNK]));
        assert!(matches!(
            a.node.pins().restore(PinFilter::Key(key)).await,
            Err(PinError::NotPinned)
        ));

        // The member that returns has the removal for its own week, and spreads nothing.
        c.restart(&network).await;
        pass(&network, DEFAULT_UNDO_PERIOD - HOUR).await;
        assert!(a.used_bytes().await < bytes.len() as u64 / 4);
        assert_eq!(c.removed_pins().await[0].key, key);
        c.node.pins().add(key, None, |_| ()).await.unwrap();
        wait_until_healthy(&[a.clone(), b, c]).await;
        assert!(read(&a.node, key).await.unwrap() == bytes);
    });
}

#[test]
fn outside_a_network_of_members_a_removed_name_returns_with_its_versions() {
    testing::run(1, async |network| {
        let reader = network.start_app(server()).await.unwrap();
        let node = network
            .start_app(Apps::new().undo_period(30 * DAY).attach(client()))
            .await
            .unwrap();
        let name = docs();
        for seed in 0..2 {
            let bytes = content(seed);
            let put = node
                .names()
                .put(&name, &bytes[..], PutFileOptions::default(), |_| ());
            put.await.unwrap();
        }
        let removed = node.names().remove(&name).await.unwrap();
        assert_eq!(removed.restorable_until, Some(node.now() + 30 * DAY));
        pass(&network, 29 * DAY).await;
        let node = network.restart_app(&node).await.unwrap();

        assert_eq!(
            node.pins()
                .restore(PinFilter::Name(name.clone()))
                .await
                .unwrap()
                .len(),
            2
        );
        node.shutdown().await.unwrap();
        let version = reader
            .names()
            .resolve(&name.with_owner(node.id()))
            .await
            .unwrap();
        assert!(read(&reader, version.key).await.unwrap() == content(1));
    });
}

#[test]
fn removed_data_counts_towards_the_limit_until_the_node_collects_garbage() {
    testing::run(1, async |network| {
        let [mut a, b] = family(&network, ["a", "b"]).await;
        let [first, second] = [0, 1].map(|seed| noise(seed, MAX_STORAGE as usize / 2));
        let key = a.put("first", &first).await;
        pass(&network, DAY + HOUR).await;
        a.node.pins().remove(key, None).await.unwrap();
        network.sleep(MINUTE).await;
        let options = PutFileOptions::default().size(second.len() as u64);
        let refused = a
            .node
            .pins()
            .put("second", &second[..], options, |_| ())
            .await;
        assert!(matches!(refused, Err(PinError::Put(_))), "{refused:?}");

        network.partition([&a.node]);
        a.restart(&network).await;
        assert!(matches!(
            a.node.pins().collect_garbage(false).await,
            Err(PinError::MayLackPins)
        ));
        assert!(a.has_chunk(&first[..CHUNK]));
        let collected = a.node.pins().collect_garbage(true).await.unwrap();
        assert!(collected.freed_bytes > first.len() as u64 && collected.pins[0].key == key);
        network.heal();
        pass(&network, HOUR).await;
        assert!(!a.has_chunk(&first[..CHUNK]) && b.has_chunk(&first[..CHUNK]));

        b.node.pins().collect_garbage(false).await.unwrap();
        a.put("second", &second).await;
    });
}

#[test]
fn a_member_that_waits_for_its_vote_is_not_isolated_and_collects_garbage() {
    testing::run(1, async |network| {
        let [_a, _b, c, d] = family(&network, ["a", "b", "c", "d"]).await;
        network.crash(&d.node).await;
        network.sleep(15 * MINUTE).await;
        let restart = network.restart_with(&d.node, |builder| builder.promotion_delay(HOUR));
        let learner = app(restart.await.unwrap());
        network.crash(&c.node).await;
        network.sleep(MINUTE).await;
        let roster = learner.cluster().roster().await.unwrap().unwrap();
        assert!(roster.has_majority && !roster.is_settled, "{roster:#?}");

        learner.pins().collect_garbage(false).await.unwrap();
        assert!(!learner.members().is_isolated());
    });
}

#[test]
fn a_file_that_is_removed_a_minute_after_its_upload_waits_for_deletion_and_is_not_repaired() {
    testing::run(1, async |network| {
        let all = family(&network, ["a", "b", "c"]).await;
        let [a, b, _] = &all;
        let bytes = content(0);
        let key = a.put("mistake", &bytes).await;
        network.sleep(MINUTE).await;
        a.node.pins().remove(key, None).await.unwrap();
        network.sleep(MINUTE).await;
        assert!(
            b.node
                .diagnostics()
                .stats()
                .await
                .unwrap()
                .storage
                .expired_bytes
                > bytes.len() as u64
        );
        b.node.pins().collect_garbage(false).await.unwrap();
        wait_until_healthy(&all).await;
        assert!(a.has_chunk(&bytes[..CHUNK]) && !b.has_chunk(&bytes[..CHUNK]));

        a.node.pins().restore(PinFilter::Key(key)).await.unwrap();
        wait_until_healthy(&all).await;
        assert!(b.has_chunk(&bytes[..CHUNK]));
    });
}

#[test]
fn a_member_that_runs_for_ten_minutes_a_night_frees_space() {
    testing::run(1, async |network| {
        let [_, mut nas] = family(&network, ["server", "nas"]).await;
        let size = 100 * CHUNK;
        for night in 0..14 {
            nas.restart(&network).await;
            let (_, version) = nas.put_version(&noise(night, size)).await.unwrap();
            nas.node
                .names()
                .prune(&docs(), version.key, 1)
                .await
                .unwrap();
            network.sleep(10 * MINUTE).await;
            assert!(nas.used_bytes().await < 11 * size as u64, "night {night}");
            nas.node.shutdown().await.unwrap();
            pass(&network, DAY).await;
        }
    });
}

#[test]
fn a_put_needs_space_only_for_its_new_chunks() {
    testing::run(1, async |network| {
        let [a, _] = family(&network, ["a", "b"]).await;
        let name = docs();
        let mut bytes = noise(0, MAX_STORAGE as usize * 6 / 10);
        for first_byte in 0..2 {
            bytes[0] = first_byte;
            let options = PutFileOptions::default().size(bytes.len() as u64);
            let put = a.node.names().put(&name, &bytes[..], options, |_| ());
            put.await.unwrap();
        }
    });
}

#[test]
fn after_a_theft_the_pins_of_a_given_time_return_and_a_replacement_inherits_them() {
    testing::run(1, async |network| {
        let [a, b, laptop] = family(&network, ["a", "b", LAPTOP]).await;
        let notes = laptop.put("notes", &content(0)).await;
        let (_, real) = laptop.put_version(&content(1)).await.unwrap();
        pass(&network, 2 * DAY).await;
        let before = network.now();
        pass(&network, HOUR).await;

        // The thief's clock dates all changes before the theft.
        network.set_clock_offset(&laptop.node, -2 * HOUR.as_secs() as i64);
        laptop.node.pins().remove(notes, None).await.unwrap();
        let (_, forged) = laptop.put_version(&content(2)).await.unwrap();
        laptop
            .node
            .names()
            .prune(&docs(), forged.key, 1)
            .await
            .unwrap();
        pass(&network, 3 * DAY).await;

        let authority = authority();
        let pins_of_a = a.node.pins().authority(&authority).unwrap();
        let early = pins_of_a.recover(&laptop.name, before, false).await;
        assert!(matches!(early, Err(PinError::NotRevoked(_))));
        let members = a.node.members();
        members
            .revoke_now(&authority, &laptop.name.clone().into())
            .await
            .unwrap();
        let recovered = pins_of_a
            .recover(&laptop.name, before, false)
            .await
            .unwrap();
        assert_eq!((recovered.pins, recovered.restored), (2, 2));
        assert_eq!(
            Vec::from_iter(recovered.later.iter().map(|pin| pin.key)),
            [forged.key]
        );
        wait_until_healthy(&[a.clone(), b.clone()]).await;
        assert_eq!(b.node.names().resolve(&docs()).await.unwrap(), real);
        assert!(read(&b.node, notes).await.unwrap() == content(0));
        assert_eq!(pins(&b.node).await.len(), 3);
        pins_of_a.recover(&laptop.name, before, true).await.unwrap();
        assert_eq!(pins(&b.node).await.len(), 2);

        let added = members
            .add(&authority, laptop.name.clone(), MemberOptions::default())
            .await;
        assert!(matches!(added, Err(MemberError::HasPins(_))));
        let heir = a.add_heir(&network, &laptop.name).await;
        let (_, next) = heir.put_version(&content(3)).await.unwrap();
        heir.node.pins().remove(notes, None).await.unwrap();
        eventually("the next version is current", async || {
            b.node.names().resolve(&docs()).await.unwrap() == next
        })
        .await;
    });
}

#[test]
fn a_recovery_with_a_late_time_can_be_corrected_and_a_replacement_revives_no_forged_version() {
    testing::run(1, async |network| {
        let [a, b, laptop] = family(&network, ["a", "b", LAPTOP]).await;
        let mut versions = Vec::new();
        let mut times = Vec::new();
        for seed in 0..4 {
            versions.push(laptop.put_version(&content(seed)).await.unwrap().1.key);
            network.sleep(MINUTE).await;
            times.push(network.now());
            network.sleep(MINUTE).await;
        }
        let [real, forged, dropped, last] = versions[..].try_into().unwrap();
        laptop.node.pins().remove(dropped, None).await.unwrap();
        let authority = authority();
        let name = &laptop.name;
        let members = a.node.members();
        members
            .revoke_now(&authority, &name.clone().into())
            .await
            .unwrap();
        let pins_of_a = a.node.pins().authority(&authority).unwrap();
        let current = async || a.node.names().resolve(&docs()).await.unwrap().key;
        let keys = |pins: &[Pin]| BTreeSet::from_iter(pins.iter().map(|pin| pin.key));

        pins_of_a.recover(name, times[1], false).await.unwrap();
        assert_eq!(current().await, forged);
        let corrected = pins_of_a.recover(name, times[0], false).await.unwrap();
        assert_eq!(keys(&corrected.later), [forged, last].into());
        assert_eq!(keys(&corrected.later_removed), [dropped].into());
        assert_eq!(current().await, real);

        // The restored pins keep their time of arrival when all removals are forgotten.
        pins_of_a.collect_garbage(false).await.unwrap();
        pins_of_a.recover(name, times[0], true).await.unwrap();
        assert_eq!(keys(&pins(&b.node).await), [real].into());

        let heir = a.add_heir(&network, name).await;
        let revived = heir.node.pins().restore(PinFilter::Name(docs())).await;
        assert!(matches!(revived, Err(PinError::NotPinned)));
        let pins_of_heir = heir.node.pins().authority(&authority).unwrap();
        for time in [times[0], network.now() + HOUR] {
            let recovered = pins_of_heir.recover(name, time, true).await;
            assert!(matches!(recovered, Err(PinError::UnknownTime)));
        }
        assert_eq!(current().await, real);
    });
}

#[test]
fn a_removed_file_that_all_members_have_deleted_stays_removed() {
    testing::run(1, async |network| {
        let [a, b, laptop] = family(&network, ["a", "b", LAPTOP]).await;
        let key = laptop.put("gone", &content(0)).await;
        network.sleep(MINUTE).await;
        laptop.node.pins().remove(key, None).await.unwrap();
        network.sleep(MINUTE).await;
        for machine in [&a, &b] {
            machine.node.pins().collect_garbage(false).await.unwrap();
        }
        let restored = laptop.node.pins().restore(PinFilter::Key(key)).await;
        assert!(matches!(restored, Err(PinError::Get(_))), "{restored:?}");
        assert_eq!(pins(&a.node).await, []);
        wait_until_healthy(&[a.clone(), b, laptop]).await;
        a.node.pins().collect_garbage(false).await.unwrap();
    });
}

#[test]
fn a_known_name_is_read_without_waiting_for_a_peer() {
    testing::run(1, async |network| {
        let [a, b, c] = family(&network, ["a", "b", "c"]).await;
        let (_, version) = a.put_version(&content(0)).await.unwrap();
        network.crash(&c.node).await;
        let began = network.elapsed();
        assert_eq!(b.node.names().resolve(&docs()).await.unwrap(), version);
        assert_eq!(network.elapsed(), began);
    });
}

#[test]
fn pruning_keeps_the_last_version_with_all_replicas_and_drops_the_versions_in_between() {
    testing::run(1, async |network| {
        let [a, _b, mut nas] = family(&network, ["a", "b", "nas"]).await;
        let night = async |seed| {
            let (_, version) = a.put_version(&content(seed)).await.unwrap();
            a.node.names().prune(&docs(), version.key, 2).await.unwrap();
            BTreeSet::from_iter(pins(&a.node).await.iter().filter_map(|pin| pin.version))
        };
        night(1).await;
        night(2).await;
        network.crash(&nas.node).await;
        for seed in 3..7 {
            night(seed).await;
        }
        assert_eq!(night(7).await, [2, 6, 7].into());

        nas.restart(&network).await;
        wait_until_healthy(&[nas, a.clone()]).await;
        assert_eq!(night(8).await, [7, 8].into());
    });
}

#[test]
fn collecting_garbage_keeps_the_chunks_of_a_put_with_a_ttl() {
    for is_removed_first in [true, false] {
        testing::run(1, async |network| {
            let members = family(&network, ["a", "b", "c"]).await;
            let [a, b, c] = &members;
            let bytes = content(0);
            let pinned = a.put("notes", &bytes).await;
            network.sleep(MINUTE).await;

            // The file with the TTL is another file with some of the same chunks.
            let part = &bytes[..3 * CHUNK];
            if is_removed_first {
                a.node.pins().remove(pinned, None).await.unwrap();
            }
            let options = PutFileOptions::default().ttl(12 * HOUR);
            let stored = b.node.files().put(part, options, |_| ()).await.unwrap();
            if !is_removed_first {
                a.node.pins().remove(pinned, None).await.unwrap();
            }
            for member in &members {
                member.node.pins().collect_garbage(false).await.unwrap();
            }

            pass(&network, 11 * HOUR).await;
            assert!(read(&c.node, stored.key).await.unwrap() == part);
            pass(&network, DAY).await;
            assert!(!c.has_chunk(&bytes[..CHUNK]));
        });
    }
}

#[test]
fn a_removed_pin_is_listed_only_while_a_member_has_its_chunks() {
    testing::run(1, async |network| {
        let [a, b, laptop] = family(&network, ["a", "b", LAPTOP]).await;
        let key = laptop.put("notes", &content(0)).await;
        pass(&network, 2 * DAY).await;
        laptop.node.pins().remove(key, None).await.unwrap();
        let newcomer = Machine::start(&network, "c", 0).await;
        network.sleep(MINUTE).await;

        a.node.pins().collect_garbage(false).await.unwrap();
        for member in [&laptop, &newcomer] {
            assert_eq!(member.removed_pins().await.len(), 1);
        }
        b.node.cluster().leave(|_| ()).await.unwrap();
        b.node.shutdown().await.unwrap();
        for member in [&laptop, &newcomer] {
            assert_eq!(member.removed_pins().await, []);
        }
    });
}

#[test]
fn after_a_second_theft_a_new_member_gets_the_same_pins_without_the_entries_of_the_thieves() {
    testing::run(1, async |network| {
        let [a, b, laptop] = family(&network, ["a", "b", LAPTOP]).await;
        let kept = laptop.put("kept", &content(0)).await;
        let removed = laptop.put("removed", &content(1)).await;
        let authority = authority();
        let steal = async |stolen: &Machine| {
            pass(&network, HOUR).await;
            let before = network.now();
            network.sleep(MINUTE).await;
            for number in 0..50 {
                stolen.put(&format!("junk {number}"), b"junk").await;
            }
            let name = &stolen.name;
            a.node
                .members()
                .revoke_now(&authority, &name.clone().into())
                .await
                .unwrap();

            let used = b.used_bytes().await;
            let pins = a.node.pins().authority(&authority).unwrap();
            pins.recover(name, before, true).await.unwrap();
            wait_until_healthy(&[a.clone(), b.clone()]).await;
            assert!(b.used_bytes().await < used - 40 * kad_store::MIN_COUNTED_BYTES);
        };
        steal(&laptop).await;
        let heir = a.add_heir(&network, &laptop.name).await;
        heir.node.pins().remove(removed, None).await.unwrap();
        steal(&heir).await;

        let newcomer = Machine::start(&network, "c", 0).await;
        pass(&network, 9 * DAY).await;
        for member in [a, b, newcomer] {
            assert_eq!(
                Vec::from_iter(pins(&member.node).await.iter().map(|pin| pin.key)),
                [kept]
            );
            assert!(read(&member.node, kept).await.unwrap() == content(0));
        }
    });
}
