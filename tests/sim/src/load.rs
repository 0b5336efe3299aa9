//! Load generation: starts operations at a fixed rate and collects their outcomes.

use std::collections::BTreeMap;

use kad_core::driver::{MAX_BULK, Outcome};
use kad_core::operation::{Draft, PutError, PutOptions};
use kad_core::outcome::{self, QueryStats};
use kad_core::record::Slot;
use kad_core::{Command, Duration, Event, Instant, QueryId, Record, UnixTime};

use crate::{Notification, SimAddress, World};

/// One operation that has ended.
#[derive(Debug)]
pub struct Done<T> {
    /// The node that started it.
    pub node: usize,
    /// Data that the experiment attached at the start.
    pub note: T,
    /// The event that ended it; `None` if the node went down first.
    pub event: Option<Event<SimAddress>>,
    /// The cost of the query.
    pub query_stats: QueryStats,
}

impl<T> Done<T> {
    /// The outcome, if the query has succeeded.
    #[must_use]
    pub fn outcome<O: Outcome<SimAddress>>(&self) -> Option<O> {
        self.event.clone()?.finished()?.result.ok()
    }
}

/// A node looks up a random point.
pub(crate) fn random_lookup(world: &mut World) -> (usize, Command<SimAddress>, ()) {
    let node = world.random_server();
    let target = world.rng().key();
    (node, Command::FindNode { target }, ())
}

/// Builds a put of a random value from a random node. Also returns its slot.
pub(crate) fn random_put(
    world: &mut World,
    expiry: UnixTime,
    options: PutOptions,
) -> (usize, Command<SimAddress>, Slot) {
    let value = world.rng().key().to_bytes();
    let record =
        Record::immutable(&value, expiry, world.rules(), world.now().unix).expect("a small value");
    let slot = record.slot();
    let command = Command::Put {
        draft: record.into(),
        options,
        writer: world.writer(),
    };
    (world.random_server(), command, slot)
}

/// Puts `count` random values with a TTL of six days, `per_second` a second, from the nodes
/// that `by` selects. Each put contacts all holders and then reports progress. Returns the slots.
pub(crate) fn publish(
    world: &mut World,
    count: usize,
    per_second: f64,
    republish: bool,
    mut by: impl FnMut(&mut World) -> usize,
    mut done: impl FnMut(u64),
) -> Vec<Slot> {
    let expiry = world.now().unix + Duration::from_secs(6 * 86_400);
    let mut slots = Vec::with_capacity(count);
    let mut put = 0;
    drive(
        world,
        count,
        per_second,
        |world| {
            let value = world.rng().key().to_bytes();
            let record = Record::immutable(&value, expiry, world.rules(), world.now().unix)
                .expect("a small value");
            slots.push(record.slot());
            let command = world.put(record, republish);
            (by(world), command, ())
        },
        |_, _| {
            put += 1;
            done(put);
        },
    );
    slots
}

/// Stores records as a node stores the chunks of a file: in bulk, and singly those that need a
/// lookup of their own. Returns the outcome for each record.
pub fn store_in_bulk(
    world: &mut World,
    node: usize,
    records: &[Record],
    republish: bool,
) -> Vec<Result<outcome::Written<SimAddress>, PutError>> {
    let mut outcomes = Vec::new();
    for batch in records.chunks(MAX_BULK) {
        let command = Command::PutMany {
            drafts: batch.iter().cloned().map(Draft::Record).collect(),
            options: PutOptions::default()
                .republish(republish)
                .wait_for_all(true),
            writer: world.writer(),
        };
        match world.ask(node, command).0 {
            Ok(outcome::WrittenMany { results, .. }) => outcomes.extend(results),
            Err(error) => outcomes.extend(batch.iter().map(|_| Err(error.into()))),
        }
    }
    outcomes
}

/// Starts `count` operations, `per_second` a second, and runs the world until all have finished,
/// reporting each in order of completion. `begin` returns the node and command of the next
/// operation.
///
/// Other notifications are ignored; churn may continue meanwhile.
pub fn drive<T>(
    world: &mut World,
    count: usize,
    per_second: f64,
    mut begin: impl FnMut(&mut World) -> (usize, Command<SimAddress>, T),
    mut end: impl FnMut(&World, Done<T>),
) {
    let pause = Duration::from_secs_f64(1.0 / per_second);
    let mut pending: BTreeMap<QueryId, (usize, T)> = BTreeMap::new();
    let mut begun = 0;
    while begun < count || !pending.is_empty() {
        let until = if begun < count {
            let (node, command, note) = begin(world);
            begun += 1;
            let query = world.command(node, command);
            pending.insert(query, (node, note));
            world.now().monotonic + pause
        } else {
            Instant::MAX
        };
        while let Some(notification) = world.next(until) {
            match notification {
                Notification::Finished {
                    query,
                    event,
                    query_stats,
                    ..
                } => {
                    if let Some((node, note)) = pending.remove(&query) {
                        let event = Some(*event);
                        end(
                            world,
                            Done {
                                node,
                                note,
                                event,
                                query_stats,
                            },
                        );
                    }
                }
                Notification::Down { node: down } => {
                    let lost: Vec<_> = pending
                        .iter()
                        .filter(|(_, (node, _))| *node == down)
                        .map(|(&id, _)| id)
                        .collect();
                    for query in lost {
                        if let Some((node, note)) = pending.remove(&query) {
                            let query_stats = QueryStats::default();
                            end(
                                world,
                                Done {
                                    node,
                                    note,
                                    event: None,
                                    query_stats,
                                },
                            );
                        }
                    }
                }
                Notification::Up { .. } => {}
            }
            if begun == count && pending.is_empty() {
                break;
            }
        }
    }
}
