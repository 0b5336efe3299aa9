//! The watches of a gateway: one watch of the node for each key, shared by all clients.
//!
//! The gateway keeps the current records of each watched key, and numbers them as they arrive. A
//! cursor is such a number. Unlike a log of changes, this state cannot overflow, so a busy key never
//! makes the clients of other keys miss a change.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered, StreamExt as _};
use kad_core::limits::{Quotas, Source};
use kad_core::protocol::MAX_RECORDS;
use kad_core::{Key, Kind, Listing, Record};
use kad_net::wire::watch::{Changes, KeyWatch, MAX_WAIT};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::lists::page_length;
use crate::api::types::{Code, Problem};
use crate::unstable::{Internals, TaskGuard, gateway};
use crate::{Node, NodeError};

/// The total [`cost`] of the watched keys.
const CAPACITY: u64 = 4096;

/// How long a key stays watched after the start of a request for it.
const LINGER: Duration = Duration::from_secs(30);

type Target = (Kind, Key);

pub(super) struct Watches(Arc<Mutex<State>>);

struct State {
    keys: BTreeMap<Target, Watched>,
    quotas: Quotas,
    /// The first cursor. It is random, so that the cursors of an earlier process are recognised.
    first: u64,
    /// The number of the latest change.
    latest: u64,
}

struct Watched {
    /// The current records, in the order of their numbers.
    records: Vec<(u64, Record)>,
    /// The number of the change since which the records are unconfirmed or incomplete, if they are.
    partial_since: Option<u64>,
    /// The subnet that is charged for the key.
    payer: Source,
    /// When the watch ends. Only the payer extends it, so a stranger cannot tie up its quota.
    until: Instant,
    changed: watch::Sender<()>,
    _task: TaskGuard,
}

/// The most memory that the records of a key take, in units of 64 KiB.
const fn cost(kind: Kind) -> u64 {
    if kind.has_subkeys() { 4 } else { 1 }
}

impl Watches {
    pub(super) fn new(node: &Node) -> Self {
        let first = u64::from_le_bytes(Internals::of(node).environment().random()) / 2;
        Self(Arc::new(Mutex::new(State {
            keys: BTreeMap::new(),
            quotas: Quotas::default(),
            first,
            latest: first,
        })))
    }

    pub(super) fn len(&self) -> usize {
        self.0.lock().keys.len()
    }

    /// Keeps distinct keys watched for at least one request. Returns the number of new watches.
    pub(super) fn subscribe(
        &self,
        node: &Node,
        keys: &[Target],
        client: Source,
    ) -> Result<usize, Problem> {
        let now = Instant::now();
        let state = &mut *self.0.lock();

        // A key is free while another subnet pays for it beyond the end of this request.
        let mut unpaid = Vec::new();
        for target in keys {
            match state.keys.get_mut(target) {
                Some(watched) if watched.payer == client => watched.until = now + LINGER,
                Some(watched) if watched.until > now + MAX_WAIT => {}
                _ => unpaid.push(*target),
            }
        }
        let total = unpaid.iter().map(|&(kind, _)| cost(kind)).sum();
        if total > 0 && total > state.quotas.available(client, CAPACITY) {
            return Err(Problem::new(
                Code::RateLimited,
                "this subnet has reached its quota of watched keys",
            ));
        }
        state.quotas.add(client, total);

        let mut started = 0;
        for target @ (kind, key) in unpaid {
            if let Some(watched) = state.keys.get_mut(&target) {
                state.quotas.subtract(watched.payer, cost(kind));
                watched.payer = client;
                watched.until = now + LINGER;
                continue;
            }

            let updates = gateway::watch(node, key, kind, client);
            let watched = Watched {
                records: Vec::new(),
                partial_since: None,
                payer: client,
                until: now + LINGER,
                changed: watch::Sender::default(),
                _task: TaskGuard::spawn(follow(Arc::downgrade(&self.0), target, updates)),
            };
            state.keys.insert(target, watched);
            started += 1;
        }
        Ok(started)
    }

    /// Waits for changes after the cursor. Without a known cursor, returns the current records.
    pub(super) async fn changes(&self, KeyWatch { cursor, keys }: &KeyWatch) -> Changes {
        let (cursor, mut receivers) = {
            let state = self.0.lock();
            let known = cursor.filter(|cursor| (state.first..=state.latest).contains(cursor));
            let Some(cursor) = known else {
                return state.changes(keys, state.first);
            };
            if state
                .select(keys)
                .any(|watched| watched.has_changed(cursor))
            {
                return state.changes(keys, cursor);
            }
            let receivers = state
                .select(keys)
                .map(|watched| watched.changed.subscribe());
            (cursor, Vec::from_iter(receivers))
        };

        let mut changed: FuturesUnordered<_> =
            receivers.iter_mut().map(watch::Receiver::changed).collect();
        // After the timeout, the answer has no records.
        let _ = timeout(MAX_WAIT, changed.next()).await;
        self.0.lock().changes(keys, cursor)
    }
}

impl State {
    fn select(&self, keys: &[Target]) -> impl Iterator<Item = &Watched> {
        keys.iter().filter_map(|target| self.keys.get(target))
    }

    /// The oldest records after a cursor that fit into a frame.
    fn changes(&self, keys: &[Target], cursor: u64) -> Changes {
        let mut news = Vec::new();
        for watched in self.select(keys) {
            news.extend(watched.after(cursor).iter().take(MAX_RECORDS + 1));
        }
        news.sort_unstable_by_key(|(number, _)| *number);

        let (page, rest) = news.split_at(page_length(news.iter().map(|(_, record)| record)));
        Changes {
            cursor: rest.first().map_or(self.latest, |(number, _)| number - 1),
            depth: 0,
            records: page
                .iter()
                .map(|(_, record)| record.as_bytes().clone())
                .collect(),
            is_partial: self
                .select(keys)
                .any(|watched| watched.partial_since.is_some()),
            kinds: Vec::new(),
        }
    }
}

impl Watched {
    fn after(&self, cursor: u64) -> &[(u64, Record)] {
        &self.records[self
            .records
            .partition_point(|(number, _)| *number <= cursor)..]
    }

    fn has_changed(&self, cursor: u64) -> bool {
        !self.after(cursor).is_empty() || self.partial_since.is_some_and(|since| since > cursor)
    }

    /// Applies an item of the node's watch, and numbers its changes after `latest`.
    fn update(&mut self, update: Result<Listing<Record>, NodeError>, latest: &mut u64) {
        let before = *latest;
        let mut next_number = || {
            *latest += 1;
            *latest
        };

        if update
            .as_ref()
            .is_ok_and(|list| list.is_confirmed && list.is_complete)
        {
            self.partial_since = None;
        } else {
            self.partial_since.get_or_insert_with(&mut next_number);
        }

        if let Ok(list) = update {
            // An unchanged record keeps its number.
            let mut new: BTreeMap<_, _> = list
                .items
                .into_iter()
                .map(|record| (record.subkey(), record))
                .collect();
            self.records
                .retain(|(_, record)| new.get(&record.subkey()) == Some(record));
            for (_, record) in &self.records {
                new.remove(&record.subkey());
            }
            self.records
                .extend(new.into_values().map(|record| (next_number(), record)));
        }

        if *latest > before {
            self.changed.send_replace(());
        }
    }
}

/// The task of one key. It applies the node's updates until no client has asked for the key lately.
async fn follow(
    state: Weak<Mutex<State>>,
    target: Target,
    updates: BoxStream<'static, Result<Listing<Record>, NodeError>>,
) {
    let mut updates = updates.fuse();
    let mut until = Instant::now() + LINGER;
    loop {
        let update = tokio::select! {
            Some(update) = updates.next() => Some(update),
            () = sleep_until(until) => None,
        };

        let Some(state) = state.upgrade() else { return };
        let state = &mut *state.lock();
        let Some(watched) = state.keys.get_mut(&target) else {
            return;
        };
        until = watched.until;
        if until <= Instant::now() {
            state.quotas.subtract(watched.payer, cost(target.0));
            state.keys.remove(&target);
            return;
        }
        if let Some(update) = update {
            watched.update(update, &mut state.latest);
        }
    }
}
