//! Full routing tables, which hold the whole network, so that lookups take one hop.
//!
//! A full table can hold the whole network ([`TableConfig::full`](kad_core::table::TableConfig::full)), and
//! repeated slow crawls fill it. All else is as in an ordinary table: a contact enters when it has answered, and leaves
//! after two failed requests. A lookup starts at the nearest contacts of the table, and ends when these have answered,
//! unless they know nearer ones.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use kad_core::table::{DEFAULT_FULL_CONTACTS, MAX_FULL_CONTACTS};
use kad_core::{Command, NodeId};
use kad_net::WireAddress;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::crawl::{Crawler, run_crawler};
use crate::engine::handle::WeakDriverHandle;
use crate::engine::membership::{JoinState, TableState};
use crate::error::SpawnError;
use crate::node::PeerContacts;

/// The default interval between the starts of two crawls: that of bucket refreshes.
const DEFAULT_CRAWL_INTERVAL: Duration = Duration::from_secs(3600);

/// The default number of parallel requests of a crawl: few, as these crawls are not urgent.
const DEFAULT_PARALLEL: usize = 4;

/// The highest number of parallel requests: more would compete with queries of the application.
const MAX_PARALLEL: usize = 32;

/// The shortest interval between the starts of two crawls.
const MIN_CRAWL_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest pause between two requests of a crawl, and the pause in the first one, whose length is unknown. 200
/// requests a second cause about 2 Mbit/s of answers, and find a network of 10,000 nodes within ten minutes.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// Nodes that a crawl tracks for each contact that the table can hold: half of them may be dead.
const TRACKED_PER_CONTACT: usize = 2;

/// The kind of routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum TableMode {
    /// The table of the Kademlia paper, with many near contacts and few distant ones: lookups take about log(nodes)
    /// hops, and maintenance is cheap.
    #[default]
    Kademlia,
    /// All nodes of the network, up to a limit: lookups take one hop, and maintenance takes repeated crawls.
    Full(FullTable),
}

impl TableMode {
    /// A full table with the defaults.
    #[must_use]
    pub fn full() -> Self {
        Self::Full(FullTable::default())
    }
}

/// Reads `kademlia` or `full`.
impl FromStr for TableMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "kademlia" => Ok(Self::Kademlia),
            "full" => Ok(Self::full()),
            _ => Err(format!(
                "the table must be \"kademlia\" or \"full\", not {text:?}"
            )),
        }
    }
}

impl fmt::Display for TableMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kademlia => "kademlia",
            Self::Full(_) => "full",
        })
    }
}

/// The settings of a full table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FullTable {
    /// Capacity in contacts, 1 to [`MAX_FULL_CONTACTS`]. In a larger network the table holds all near contacts and a
    /// sample of the others, and lookups take a hop or two more. Default [`DEFAULT_FULL_CONTACTS`].
    pub contacts: usize,
    /// The interval between the starts of two crawls, at least a second. A crawl sends about log2(nodes / k) + 2
    /// requests to each node, spread over nine tenths of this time; only the first sends 200 a second. Shorter
    /// intervals cost more traffic: with 10,000 nodes, an hour means 30 requests a second. Default 1 h.
    pub crawl_interval: Duration,
    /// Parallel requests of a crawl, 1 to 32; other numbers are clamped. Default 4.
    pub parallel: usize,
}

impl Default for FullTable {
    fn default() -> Self {
        Self {
            contacts: DEFAULT_FULL_CONTACTS,
            crawl_interval: DEFAULT_CRAWL_INTERVAL,
            parallel: DEFAULT_PARALLEL,
        }
    }
}

impl FullTable {
    /// Sets `contacts`.
    #[must_use]
    pub fn contacts(self, contacts: usize) -> Self {
        Self { contacts, ..self }
    }

    /// Sets `crawl_interval`.
    #[must_use]
    pub fn crawl_interval(self, crawl_interval: Duration) -> Self {
        Self {
            crawl_interval,
            ..self
        }
    }

    /// Sets `parallel`.
    #[must_use]
    pub fn parallel(self, parallel: usize) -> Self {
        Self { parallel, ..self }
    }

    pub(crate) fn check(&self) -> Result<(), SpawnError> {
        if !(1..=MAX_FULL_CONTACTS).contains(&self.contacts) {
            return Err(SpawnError::Table(format!(
                "the capacity must be 1 to {MAX_FULL_CONTACTS} contacts, not {}",
                self.contacts
            )));
        }
        if self.crawl_interval < MIN_CRAWL_INTERVAL {
            return Err(SpawnError::Table(format!(
                "the interval between crawls must be at least a second, not {:?}",
                self.crawl_interval
            )));
        }
        Ok(())
    }
}

/// Crawls the network repeatedly until the node stops.
pub(crate) struct TableCrawler<A> {
    pub(crate) own: NodeId,
    pub(crate) full: FullTable,
    pub(crate) engine: WeakDriverHandle<A>,
    pub(crate) table_state: watch::Receiver<TableState>,
    pub(crate) join: watch::Receiver<JoinState>,
}

impl<A: WireAddress> TableCrawler<A> {
    /// Ends with the driver, also in the middle of a crawl.
    pub(crate) async fn run(self) {
        let mut table_state = self.table_state.clone();
        tokio::select! {
            biased;
            // Never true, so this returns when the driver drops the sender.
            _ = table_state.wait_for(|_| false) => {}
            () = self.crawl_repeatedly() => {}
        }
    }

    async fn crawl_repeatedly(mut self) {
        let mut requests = 0;
        loop {
            // A crawl must not compete with joining. The first node of a network waits for others.
            let has_contacts = |table_state: &TableState| *table_state > TableState::Empty;
            let is_joined = |state: &JoinState| *state == JoinState::Joined;
            if self.table_state.wait_for(has_contacts).await.is_err()
                || self.join.wait_for(is_joined).await.is_err()
            {
                return;
            }
            let Some(contacts) = self.engine.contacts().await else {
                return;
            };
            if contacts.is_empty() {
                continue; // All contacts were lost in the meantime.
            }
            let started = Instant::now();
            let pause = pause(self.full.crawl_interval, requests);
            let (engine, mut next) = (&self.engine, started);
            let ask = |contact, target| {
                // Each request starts one pause after the one before.
                let start = next.max(Instant::now());
                next = start + pause;
                async move {
                    sleep_until(start).await;
                    let answer = engine.ask(Command::QueryPeer { contact, target }).await?;
                    Ok(PeerContacts::of(answer))
                }
            };
            let bound = self.full.contacts.saturating_mul(TRACKED_PER_CONTACT);
            let mut crawler = Crawler::new(self.own, bound, contacts);
            let parallel = self.full.parallel.clamp(1, MAX_PARALLEL);
            if run_crawler(&mut crawler, parallel, ask, |_| {}).await.is_err() {
                return;
            }
            let found = crawler.report(true, false, started.elapsed());
            tracing::debug!(
                reachable = found.reachable,
                dead = found.dead,
                requests = found.requests,
                skipped = found.skipped,
                elapsed = ?found.elapsed,
                "crawled the network"
            );
            requests = found.requests;
            sleep_until(started + self.full.crawl_interval).await;
        }
    }
}

/// The pause between two requests, so that a crawl as long as the last one takes nine tenths of the interval.
fn pause(crawl_interval: Duration, last: u64) -> Duration {
    let even = match u32::try_from(last) {
        Ok(0) | Err(_) => Duration::ZERO,
        Ok(requests) => crawl_interval * 9 / 10 / requests,
    };
    even.max(MIN_REQUEST_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_spread_over_the_interval_with_a_minimum_pause() {
        let hour = Duration::from_secs(3600);
        assert_eq!(pause(hour, 0), MIN_REQUEST_INTERVAL);
        assert_eq!(pause(hour, 3240), Duration::from_secs(1));
        assert_eq!(pause(hour, 100_000_000), MIN_REQUEST_INTERVAL);
        assert_eq!(pause(hour, u64::MAX), MIN_REQUEST_INTERVAL);
        assert_eq!(pause(MIN_CRAWL_INTERVAL, 1), Duration::from_millis(900));
    }

    #[test]
    fn table_modes_are_parsed_as_printed() {
        for mode in [TableMode::Kademlia, TableMode::full()] {
            assert_eq!(mode.to_string().parse(), Ok(mode));
        }
        let error = "one-hop".parse::<TableMode>().unwrap_err();
        assert!(error.contains("kademlia") && error.contains("full"), "{error}");
    }

    #[test]
    fn invalid_tables_are_refused() {
        let full = FullTable::default();
        assert!(full.check().is_ok());
        for wrong in [
            full.contacts(0),
            full.contacts(MAX_FULL_CONTACTS + 1),
            full.crawl_interval(Duration::from_millis(999)),
        ] {
            assert!(matches!(wrong.check(), Err(SpawnError::Table(_))), "{wrong:?}");
        }
        assert!(
            full.contacts(MAX_FULL_CONTACTS)
                .crawl_interval(MIN_CRAWL_INTERVAL)
                .check()
                .is_ok()
        );
    }
}
