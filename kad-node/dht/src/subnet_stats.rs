//! Statistics by subnet, which show an operator where an attack comes from.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use kad_core::limits::Source;
use kad_core::protocol::Response;
use kad_core::{Subnet, Verdict};
use kad_store::Store;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The length of each list of [`TopSubnets`].
const LISTED: usize = 3;

/// The subnets of one counter. A further subnet replaces the subnet with the smallest total.
const MAX_SUBNETS: usize = 256;

/// An event counts for between half of this time and this time.
const RETENTION: Duration = Duration::from_secs(3600);

/// The time for which events are added to one [`Sum`].
const PERIOD: Duration = Duration::from_secs(RETENTION.as_secs() / 2);

/// The subnets (IPv4 /24, IPv6 /48) that cost this node most. Each list has at most three subnets,
/// with the greatest figure first. Peers without a public address are not listed.
///
/// A busy or distant subnet leads these lists too, so compare the figures before a
/// [ban](crate::peers::Peers::ban). The last three lists cover the last 30 to 60 minutes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopSubnets {
    /// The counted bytes of the records that a subnet has written.
    pub stored_bytes: Vec<(Subnet, u64)>,
    /// The counted bytes of the records that a subnet has passed on in repairs. Honest neighbours pass
    /// on the records of an attacker, so this list alone does not justify a ban.
    pub passed_on_bytes: Vec<(Subnet, u64)>,
    /// The records of a subnet that were invalid, or that the validator has not accepted.
    pub invalid_records: Vec<(Subnet, u64)>,
    /// The requests of this node that a subnet has rejected, has answered with an invalid response, or
    /// whose records it has refused.
    pub objections: Vec<(Subnet, u64)>,
    /// The mean time for which this node has waited for the answers of a subnet.
    pub response_time: Vec<(Subnet, Duration)>,
}

/// The counters behind [`TopSubnets`].
#[derive(Debug, Default)]
pub(crate) struct SubnetStats {
    pub(crate) invalid_records: Counter,
    pub(crate) objections: Counter,
    waited_micros: Counter,
}

impl SubnetStats {
    /// Adds the lists of these counters to the lists of the store.
    pub(crate) fn top(&self, of_store: TopSubnets) -> TopSubnets {
        let mean = |sum: &Sum| Duration::from_micros(sum.total / sum.events);
        TopSubnets {
            invalid_records: self.invalid_records.top(|sum| sum.total),
            objections: self.objections.top(|sum| sum.total),
            response_time: self.waited_micros.top(mean),
            ..of_store
        }
    }
}

/// A sum for each subnet.
#[derive(Debug, Default)]
pub(crate) struct Counter(Mutex<BTreeMap<Subnet, Periods>>);

/// The sums of the latest two periods of a subnet.
type Periods = [Option<(Instant, Sum)>; 2];

#[derive(Debug, Clone, Copy, Default)]
struct Sum {
    total: u64,
    events: u64,
}

impl Sum {
    /// The events of the periods that began within the [`RETENTION`].
    fn of(periods: &Periods, now: Instant) -> Self {
        let recent = periods
            .iter()
            .flatten()
            .filter(|(began, _)| now < *began + RETENTION);
        recent.fold(Self::default(), |all, (_, sum)| Self {
            total: all.total.saturating_add(sum.total),
            events: all.events + sum.events,
        })
    }
}

impl Counter {
    pub(crate) fn add(&self, source: Source, amount: u64) {
        let Some(subnet) = source.to_subnet().filter(|_| amount > 0) else {
            return;
        };
        let now = Instant::now();
        let mut sums = self.0.lock();
        let [mut previous, mut latest] = sums.remove(&subnet).unwrap_or_default();

        if sums.len() >= MAX_SUBNETS
            && let Some((&smallest, _)) = sums
                .iter()
                .min_by_key(|(_, periods)| Sum::of(periods, now).total)
        {
            sums.remove(&smallest);
        }

        if latest.is_some_and(|(began, _)| now >= began + PERIOD) {
            previous = latest.take();
        }
        let (_, sum) = latest.get_or_insert_with(|| (now, Sum::default()));
        sum.total = sum.total.saturating_add(amount);
        sum.events += 1;
        sums.insert(subnet, [previous, latest]);
    }

    fn top<T: Ord + Copy>(&self, figure: impl Fn(&Sum) -> T) -> Vec<(Subnet, T)> {
        let now = Instant::now();
        let sums = self.0.lock();
        let current = sums
            .iter()
            .map(|(&subnet, periods)| (subnet, Sum::of(periods, now)))
            .filter(|(_, sum)| sum.events > 0);
        greatest(current.map(|(subnet, sum)| (subnet, figure(&sum))))
    }
}

/// Measures the wait for one answer until it is dropped, so a cancelled request counts too.
pub(crate) struct ResponseTimer<'a> {
    stats: &'a SubnetStats,
    /// Unknown until the address is proven, or a peer could blame any subnet with made-up contacts.
    pub(crate) source: Source,
    /// `None` while the request waits for the uplink of this node.
    sent: Mutex<Option<Instant>>,
}

impl<'a> ResponseTimer<'a> {
    pub(crate) fn start(stats: &'a SubnetStats, source: Source) -> Self {
        let sent = Mutex::new(Some(Instant::now()));
        Self {
            stats,
            source,
            sent,
        }
    }

    /// Takes a report of [`Transport::request_with_progress`](kad_net::Transport::request_with_progress).
    pub(crate) fn on_progress(&self, is_sent: bool) {
        let mut sent = self.sent.lock();
        if is_sent {
            sent.get_or_insert_with(Instant::now);
        } else {
            *sent = None;
        }
    }
}

impl Drop for ResponseTimer<'_> {
    fn drop(&mut self) {
        if let Some(sent) = self.sent.get_mut() {
            let micros = sent.elapsed().as_micros() as u64;
            self.stats.waited_micros.add(self.source, micros);
        }
    }
}

/// Whether a response rejects its request, or refuses a record.
pub(crate) fn is_objection<A>(response: &Response<A>) -> bool {
    match response {
        Response::Rejected(_) => true,
        Response::Stored { verdicts, .. } => verdicts
            .iter()
            .any(|verdict| !verdict.is_acknowledgement() && *verdict != Verdict::Wanted),
        _ => false,
    }
}

/// The two lists of bytes.
pub(crate) fn largest_senders(store: &Store) -> TopSubnets {
    let list = |is_passed_on| {
        let senders = store
            .senders()
            .filter(|(source, _)| source.is_passed_on() == is_passed_on);
        greatest(senders.filter_map(|(source, bytes)| Some((source.to_subnet()?, bytes))))
    };
    TopSubnets {
        stored_bytes: list(false),
        passed_on_bytes: list(true),
        ..TopSubnets::default()
    }
}

fn greatest<T: Ord + Copy>(figures: impl Iterator<Item = (Subnet, T)>) -> Vec<(Subnet, T)> {
    let mut figures = Vec::from_iter(figures);
    figures.sort_by_key(|&(_, figure)| Reverse(figure));
    figures.truncate(LISTED);
    figures
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use kad_core::{Contact, NodeId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_greatest_total_outlasts_any_number_of_subnets_but_not_a_quiet_hour() {
        let counter = Counter::default();
        for number in 0..2000_u16 {
            let [high, low] = number.to_be_bytes();
            let address = SocketAddr::from(([11, high, low, 1], 4000));
            let amount = if number == 7 { 9 } else { 1 };
            counter.add(
                Source::of(&Contact::new(NodeId::default(), address)),
                amount,
            );
        }
        assert_eq!(counter.0.lock().len(), MAX_SUBNETS);
        assert_eq!(
            counter.top(|sum| sum.total)[0],
            ("11.0.7.0/24".parse().unwrap(), 9)
        );

        tokio::time::sleep(RETENTION).await;
        assert_eq!(counter.top(|sum| sum.total), []);
    }

    #[tokio::test(start_paused = true)]
    async fn the_figures_of_an_active_subnet_forget_what_is_older_than_an_hour() {
        let counter = Counter::default();
        let address = SocketAddr::from(([11, 0, 0, 1], 4000));
        let source = Source::of(&Contact::new(NodeId::default(), address));
        counter.add(source, 1000);
        for minute in 1..=60 {
            assert!(counter.top(|sum| sum.total)[0].1 >= 1000, "{minute}");
            tokio::time::sleep(RETENTION / 60).await;
            counter.add(source, 1);
        }
        assert_eq!(counter.top(|sum| sum.total)[0].1, 31);
    }
}
