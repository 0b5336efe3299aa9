//! Unreachable contacts in routing tables.

use std::collections::BTreeMap;

use kad_core::{Duration, Instant};
use kad_net::nat::model::Kind;

use super::at_scale;
use crate::World;
use crate::report::{Report, Row, Samples, Target};

/// The interval between scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);

/// Periodic scans of all routing tables.
#[derive(Default)]
pub(super) struct TableScans {
    /// When each unreachable contact was first seen, by table owner and contact, regardless of the
    /// contact's mode.
    bad: BTreeMap<(u32, u32), Instant>,
    /// Minutes that removed contacts spent in tables while unreachable.
    durations: Samples,
    /// The longest time that one remained in a table after its last message.
    silent: Duration,
    /// Contacts in the last scan.
    contacts: usize,
}

impl TableScans {
    /// Runs the world, with one scan per minute.
    pub(super) fn run(&mut self, world: &mut World, duration: Duration) {
        let until = world.now().monotonic + duration;
        while world.now().monotonic < until {
            world.run_for(SCAN_INTERVAL.min(until.since(world.now().monotonic)));
            self.scan(world);
        }
    }

    pub(super) fn scan(&mut self, world: &World) {
        let now = world.now().monotonic;
        let before = std::mem::take(&mut self.bad);
        self.contacts = 0;
        for owner in 0..world.len() {
            let Some(kademlia) = world
                .kademlia(owner)
                .filter(|_| world.front(owner).kind != Kind::Block)
            else {
                continue;
            };
            for entry in kademlia.table().contacts() {
                self.contacts += 1;
                let contact = entry.contact.address.number();
                if world.front(contact).admits_unsolicited() {
                    continue;
                }
                let pair = (owner as u32, contact as u32);
                self.silent = self.silent.max(now.since(entry.last_seen));
                self.bad
                    .insert(pair, before.get(&pair).copied().unwrap_or(now));
            }
        }
        for (pair, since) in before {
            if !self.bad.contains_key(&pair) {
                self.durations.push(now.since(since).as_secs_f64() / 60.0);
            }
        }
    }

    /// The percentage of unreachable contacts in the last scan.
    pub(super) fn share(&self) -> f64 {
        100.0 * self.bad.len() as f64 / self.contacts as f64
    }

    pub(super) fn add_rows(mut self, report: &mut Report, world: &World, refresh: Duration) {
        let row = |what: &str, unit, result| {
            Row::new(format!("tables, servers lost: {what}"), unit, result)
        };
        for (what, share) in [("p50", 0.5), ("p99", 0.99), ("the longest", 1.0)] {
            let what = format!("{what} of the time that one stayed");
            report.push(row(&what, "min", self.durations.quantile(share)));
        }
        // A contact that is silent for nearly a refresh interval is probed, and fails twice before
        // the interval ends.
        let most = refresh.as_secs_f64() / 60.0;
        let silent = self.silent.as_secs_f64() / 60.0;
        let longest = row("the longest after it was last heard of", "min", silent);
        report.push(at_scale(world, longest, Target::AtMost(most)));
        let end = row("unreachable contacts, in the end", "%", self.share());
        report.push(at_scale(world, end, Target::AtMost(0.0)));
    }
}
