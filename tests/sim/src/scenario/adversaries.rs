//! Sets up the adversaries of a scenario.

use kad_core::{Duration, Key, NodeId};

use super::{Group, Kind, Members, Near, Scenario};
use crate::adversary::{Adversary, Flooding, Lying, Silent};
use crate::{Site, World};

/// The interval between joins of Sybils.
const SYBIL_PAUSE: Duration = Duration::from_millis(100);

/// Turns existing nodes and newly joined Sybils into adversaries.
pub(super) fn corrupt(world: &mut World, scenario: &Scenario, first_value: Option<Key>) {
    let honest: Vec<usize> = (0..world.len())
        .filter(|&node| world.kademlia(node).is_some())
        .collect();
    let mut shuffled = honest.clone();
    world.rng().shuffle(&mut shuffled);
    let mut groups: Vec<(&Group, Vec<usize>)> = Vec::new();
    for group in &scenario.adversaries {
        let members = match group.members {
            Members::Share(share) => {
                let turned = (share * honest.len() as f64).round() as usize;
                // Leaves one honest node to issue queries.
                let turned = turned.min(shuffled.len().saturating_sub(1));
                shuffled.split_off(shuffled.len() - turned)
            }
            Members::Sybils { count, near, sites } => {
                sybils(world, scenario, first_value, (count, near, sites))
            }
        };
        groups.push((group, members));
    }
    let has_sybils = |group: &Group| matches!(group.members, Members::Sybils { .. });
    if scenario.adversaries.iter().any(has_sybils) {
        world.run_for(scenario.settle);
    }
    for (group, members) in groups {
        let adversary = adversary(world, group, &members, &shuffled);
        world.corrupt(&members, adversary);
    }
}

/// Adds Sybil nodes, with ids that are random or closer to a key than any honest node.
fn sybils(
    world: &mut World,
    scenario: &Scenario,
    first_value: Option<Key>,
    (count, near, sites): (usize, Near, u8),
) -> Vec<usize> {
    let key = match near {
        Near::Anywhere => None,
        Near::Key(key) => Some(key),
        Near::FirstValue => first_value,
    };
    let closest = key.and_then(|key| {
        let closest = world.serving().closest(key, 1);
        closest
            .first()
            .map(|closest| closest.id.distance(key).leading_zeros())
    });
    let mut members = Vec::new();
    for nth in 0..count {
        let id = match (key, closest) {
            // The first bit that the closest honest node does not share with the key, and those
            // before it, are the key's.
            (Some(key), Some(shared)) => id_with_prefix(world, key, shared + 1),
            _ => world.rng().key().to_node_id(),
        };
        let site = match sites {
            0 => scenario.site,
            sites => Site::Shared((nth % usize::from(sites)) as u8),
        };
        let number = world.add(id, site, &scenario.config);
        world.join(number);
        world.run_for(SYBIL_PAUSE);
        members.push(number);
    }
    members
}

/// A random id that shares at least `shared` leading bits with a key.
fn id_with_prefix(world: &mut World, key: Key, shared: u32) -> NodeId {
    let mut limbs = key.to_limbs();
    let random = world.rng().key().to_limbs();
    for (index, (limb, random)) in limbs.iter_mut().zip(random).enumerate() {
        let kept = shared.saturating_sub(64 * index as u32).min(64);
        let free = u64::MAX.checked_shr(kept).unwrap_or(0);
        *limb = *limb & !free | random & free;
    }
    NodeId::from_limbs(limbs)
}

fn adversary(
    world: &mut World,
    group: &Group,
    members: &[usize],
    honest: &[usize],
) -> Box<dyn Adversary> {
    match group.kind {
        Kind::Silent => Box::new(Silent),
        Kind::Lying => Box::new(Lying {
            contacts_per_response: group.contacts_per_response,
        }),
        Kind::Flooding => {
            let mut victims = honest.to_vec();
            world.rng().shuffle(&mut victims);
            victims.truncate(group.victims);
            let contacts = |numbers: &[usize]| {
                numbers
                    .iter()
                    .map(|&number| world.contact(number))
                    .collect()
            };
            Box::new(Flooding::new(
                contacts(&victims),
                contacts(members),
                group.rate,
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::{Growth, Links};

    #[test]
    fn sybils_are_closer_to_the_first_value_than_any_honest_node() {
        let text = "[network]\nnodes = 100\nsettle = \"1m\"\n[[adversaries]]\nkind = \
                    \"silent\"\ncount = 30\nnear = \"first-value\"\n[load]\nvalues = 1\ngets = \
                    0.01\nduration = \"2m\"\n";
        let scenario = Scenario::parse(Path::new("x.toml"), text).expect("it is a scenario");
        let mut world = World::new(1, scenario.links);
        let key = world.rng().key();
        world.grow(
            100,
            Site::Private,
            &Arc::clone(&scenario.config),
            Growth::default(),
        );
        corrupt(&mut world, &scenario, Some(key));
        assert_eq!((world.serving().len(), world.colluders().len()), (100, 30));
        let closest = world.serving().closest(key, 1)[0].id.distance(key);
        assert!(
            world
                .colluders()
                .iter()
                .all(|sybil| sybil.id.distance(key) < closest)
        );
        // They joined normally, so they are in routing tables.
        let known = |node: usize| {
            let table = world.kademlia(node).expect("no node leaves").table();
            table
                .contacts()
                .filter(|entry| world.colluders().contains(entry.contact.id))
                .count()
        };
        assert!((0..100).map(known).sum::<usize>() > 100);
    }

    #[test]
    fn generated_ids_share_the_requested_prefix() {
        let mut world = World::new(7, Links::quick());
        for shared in [0, 1, 13, 63, 64, 65, 128, 255] {
            let key = world.rng().key();
            let ids: Vec<_> = (0..200)
                .map(|_| id_with_prefix(&mut world, key, shared))
                .collect();
            let zeros = ids.iter().map(|id| id.distance(key).leading_zeros());
            // Among 200 ids, one almost certainly shares only the required bits.
            assert_eq!(zeros.min(), Some(shared));
        }
    }
}
