//! The load of a scenario and its results.

use std::collections::BTreeMap;

use kad_core::raw::{Command, Event, Finished, QueryStats, Read};
use kad_core::record::{Content, immutable_key};
use kad_core::{Duration, Instant, Key, Kind, QueryId, Record, outcome};

use super::Scenario;
use crate::report::{Chart, Curve, Report, Row, Samples};
use crate::{Notification, Traffic, World};

/// How long values live: the longest that a network with default parameters allows.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Starts queries and counts their outcomes.
pub(super) struct Driver {
    k: usize,
    write_quorum: usize,
    value_bytes: usize,
    first_values: Vec<Vec<u8>>,
    /// Stored keys and the times of their puts, oldest first.
    stored: Vec<(Key, Instant)>,
    /// Pending queries; bounded by the rate of the load and the lifetime of a query.
    asked: BTreeMap<QueryId, PendingQuery>,
    measuring: bool,
    lookups: Tally,
    exact: u64,
    overlap: Samples,
    puts: Tally,
    holders: Samples,
    gets: Tally,
    began: (Instant, Traffic),
    spent: (Duration, Traffic),
}

struct PendingQuery {
    node: usize,
    what: QueryKind,
    measured: bool,
}

enum QueryKind {
    Lookup(Key),
    Put(Key),
    Get,
}

/// How queries of one kind ended.
#[derive(Default)]
struct Tally {
    ended: u64,
    succeeded: u64,
    /// Queries whose node went down first.
    abandoned: u64,
    milliseconds: Samples,
    hops: Samples,
    requests: Samples,
    failures: Samples,
}

impl Tally {
    fn end(&mut self, succeeded: bool, query_stats: &QueryStats) {
        self.ended += 1;
        self.succeeded += u64::from(succeeded);
        self.hops.push(query_stats.hops.into());
        self.requests.push(query_stats.requests.into());
        self.failures.push(query_stats.failures.into());
        if succeeded {
            self.milliseconds
                .push(query_stats.elapsed.as_secs_f64() * 1000.0);
        }
    }

    fn report(&mut self, name: &str, report: &mut Report) {
        if self.ended + self.abandoned == 0 {
            return;
        }
        let mut row = |what: &str, unit, result| {
            report.push(Row::new(format!("{name}, {what}"), unit, result));
        };
        row("ended", "", self.ended as f64);
        row("asker went down", "", self.abandoned as f64);
        row(
            "succeeded",
            "%",
            100.0 * self.succeeded as f64 / self.ended as f64,
        );
        row("p50", "ms", self.milliseconds.quantile(0.5));
        row("p90", "ms", self.milliseconds.quantile(0.9));
        row("p99", "ms", self.milliseconds.quantile(0.99));
        row("hops", "", self.hops.mean());
        row("RPCs", "", self.requests.mean());
        row("RPCs that failed", "", self.failures.mean());
    }
}

impl Driver {
    pub(super) fn new(world: &mut World, scenario: &Scenario) -> Self {
        let value_bytes = scenario.load.value_bytes;
        Self {
            k: scenario.config.k,
            write_quorum: scenario.config.write_quorum(),
            value_bytes,
            first_values: (0..scenario.load.values)
                .map(|_| value(world, value_bytes))
                .collect(),
            stored: Vec::new(),
            asked: BTreeMap::new(),
            measuring: false,
            lookups: Tally::default(),
            exact: 0,
            overlap: Samples::default(),
            puts: Tally::default(),
            holders: Samples::default(),
            gets: Tally::default(),
            began: (Instant::ZERO, Traffic::default()),
            spent: (Duration::ZERO, Traffic::default()),
        }
    }

    /// The key of the first value that is stored before the load begins.
    pub(super) fn first_key(&self) -> Option<Key> {
        let value = self.first_values.first()?;
        Some(immutable_key(Content::PLAIN, value))
    }

    pub(super) fn first_values(&self) -> &[Vec<u8>] {
        &self.first_values
    }

    pub(super) fn is_stored(&mut self, key: Key, now: Instant) {
        self.stored.push((key, now));
    }

    /// Starts the measurement.
    pub(super) fn begin(&mut self, world: &World) {
        self.measuring = true;
        self.began = (world.now().monotonic, world.traffic());
    }

    /// Ends the measurement: later queries do not count.
    pub(super) fn end(&mut self, world: &World) {
        self.measuring = false;
        let (at, traffic) = self.began;
        self.spent = (world.now().monotonic.since(at), world.traffic() - traffic);
    }

    /// Whether a query that counts has not ended yet.
    pub(super) fn has_pending(&self) -> bool {
        self.asked.values().any(|asked| asked.measured)
    }

    /// The traffic during the measurement, and its duration in seconds.
    pub(super) const fn traffic(&self) -> (Traffic, f64) {
        (self.spent.1, self.spent.0.as_secs_f64())
    }

    pub(super) fn lookup(&mut self, world: &mut World) {
        let target = world.rng().key();
        self.ask(
            world,
            QueryKind::Lookup(target),
            Command::FindNode { target },
        );
    }

    pub(super) fn put(&mut self, world: &mut World) {
        let value = value(world, self.value_bytes);
        let Some(record) = record(world, &value) else {
            return;
        };
        let what = QueryKind::Put(record.key());
        let store = Command::Store {
            record,
            expected: None,
            pin: false,
            quorum: self.write_quorum,
        };
        self.ask(world, what, store);
    }

    /// Reads a stored value, if there is one.
    pub(super) fn get(&mut self, world: &mut World) {
        // Skips values that are about to expire; the oldest come first.
        let now = world.now().monotonic;
        let old = |&(_, stored): &(Key, Instant)| {
            now.since(stored) + Duration::from_secs(3600) > LIFETIME
        };
        let first = self.stored.partition_point(old);
        if first == self.stored.len() {
            return;
        }
        let (key, _) = self.stored[first + world.rng().below(self.stored.len() - first)];
        let find = Command::FindValue {
            key,
            kind: Kind::Immutable,
            read: Read::First,
        };
        self.ask(world, QueryKind::Get, find);
    }

    fn ask(&mut self, world: &mut World, what: QueryKind, command: Command<crate::SimAddress>) {
        if world.serving().is_empty() {
            return; // No node is running.
        }
        let node = world.random_server();
        let query = world.command(node, command);
        let measured = self.measuring;
        self.asked.insert(
            query,
            PendingQuery {
                node,
                what,
                measured,
            },
        );
    }

    pub(super) fn on(&mut self, world: &World, notification: Notification) {
        match notification {
            Notification::Finished {
                query,
                event,
                query_stats,
                ..
            } => {
                if let Some(asked) = self.asked.remove(&query) {
                    self.finished(world, &asked, *event, &query_stats);
                }
            }
            Notification::Down { node } => {
                let gone = self.asked.extract_if(.., |_, asked| asked.node == node);
                for (_, asked) in gone.filter(|(_, asked)| asked.measured) {
                    match asked.what {
                        QueryKind::Lookup(_) => self.lookups.abandoned += 1,
                        QueryKind::Put(_) => self.puts.abandoned += 1,
                        QueryKind::Get => self.gets.abandoned += 1,
                    }
                }
            }
            Notification::Up { .. } | Notification::Wakeup { .. } => {}
        }
    }

    fn finished(
        &mut self,
        world: &World,
        asked: &PendingQuery,
        event: Event<crate::SimAddress>,
        query_stats: &QueryStats,
    ) {
        match asked.what {
            QueryKind::Lookup(target) if asked.measured => {
                let Event::Closest(Finished {
                    result: Ok(outcome::Closest(found)),
                    ..
                }) = event
                else {
                    return self.lookups.end(false, query_stats);
                };
                self.lookups.end(!found.is_empty(), query_stats);
                let me = world.contact(asked.node).id;
                let mut truth = world.serving().closest(target, self.k + 1);
                truth.retain(|contact| contact.id != me);
                truth.truncate(self.k);
                self.exact += u64::from(found == truth);
                let hits = truth
                    .iter()
                    .filter(|contact| found.contains(contact))
                    .count();
                self.overlap.push(hits as f64 / truth.len().max(1) as f64);
            }
            QueryKind::Lookup(_) => {}
            QueryKind::Put(key) => {
                let holders = match event {
                    Event::Stored(Finished {
                        result: Ok(stored), ..
                    }) => stored.holders.len(),
                    _ => 0,
                };
                if holders > 0 {
                    self.is_stored(key, world.now().monotonic);
                }
                if asked.measured {
                    self.puts.end(holders > 0, query_stats);
                    self.holders.push(holders as f64);
                }
            }
            QueryKind::Get if asked.measured => {
                let found = matches!(event, Event::Found(Finished { result: Ok(found), .. }) if !found.records.is_empty());
                self.gets.end(found, query_stats);
            }
            QueryKind::Get => {}
        }
    }

    /// Adds the rows and curves of the queries.
    pub(super) fn queries(&mut self, report: &mut Report) {
        self.lookups.report("lookups", report);
        if self.lookups.ended > 0 {
            let exact = 100.0 * self.exact as f64 / self.lookups.ended as f64;
            report.push(Row::new("lookups, exactly the k closest", "%", exact));
            report.push(Row::new(
                "lookups, of the k closest",
                "%",
                100.0 * self.overlap.mean(),
            ));
        }
        self.puts.report("puts", report);
        if self.puts.ended > 0 {
            report.push(Row::new(
                "puts, acknowledgements on success",
                "",
                self.holders.mean(),
            ));
        }
        self.gets.report("gets", report);
        let curves = [
            ("lookups", &mut self.lookups),
            ("puts", &mut self.puts),
            ("gets", &mut self.gets),
        ]
        .into_iter()
        .filter(|(_, tally)| !tally.milliseconds.is_empty())
        .map(|(name, tally)| Curve {
            name: name.to_owned(),
            points: tally.milliseconds.distribution(),
        });
        let chart = Chart {
            title: "How long queries that succeed take".to_owned(),
            x: "ms".to_owned(),
            y: "% that take so long at most".to_owned(),
            log_x: true,
            curves: curves.collect(),
        };
        if !chart.curves.is_empty() {
            report.charts.push(chart);
        }
    }
}

/// Generates a new value.
fn value(world: &mut World, bytes: usize) -> Vec<u8> {
    let mut value = world.rng().next_u64().to_be_bytes().to_vec();
    value.resize(bytes, 0);
    value
}

/// The record of a value, with the longest lifetime from now on. `None` only if the rules of the
/// world forbade it.
pub(super) fn record(world: &World, value: &[u8]) -> Option<Record> {
    let now = world.now().unix;
    Record::immutable(value, now + LIFETIME, world.rules(), now).ok()
}
