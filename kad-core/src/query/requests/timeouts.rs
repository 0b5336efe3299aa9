//! Adaptive request timeouts, estimated from recent response times.

use super::percentile::Percentile;
use super::{OFFER_TIMEOUT, RequestKind};
use crate::config::RequestTimeouts;
use crate::record::MAX_VALUE;
use crate::routing::table::Entry;
use crate::{Address, Duration, Instant};

/// The deadlines of a request, counted from when it was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deadlines {
    /// The query asks another peer as well.
    pub(crate) hedge: Duration,
    /// The query continues without the response.
    pub(crate) abandon: Duration,
    /// The peer has failed. Later than `abandon`: a query must not wait for slow peers, and slow
    /// peers must not count as dead.
    pub(crate) fail: Duration,
}

impl Deadlines {
    /// Extends the deadlines for a request that may wait in the queue of this node's uplink. That
    /// wait says nothing about the peer.
    pub(crate) fn with_queue_delay(self) -> Self {
        Self {
            hedge: self.hedge + UPLINK_QUEUE_DELAY,
            abandon: self.abandon + UPLINK_QUEUE_DELAY,
            fail: self.fail + UPLINK_QUEUE_DELAY,
        }
    }

    /// Extends the last deadline to at least `fail`, for a request that no query waits for.
    pub(crate) fn failing_after(self, fail: Duration) -> Self {
        let fail = self.fail.max(fail);
        Self {
            hedge: self.hedge,
            abandon: fail,
            fail,
        }
    }

    /// Shortens the deadlines for an unresponsive peer: another peer is asked immediately, and the
    /// request is abandoned when a request to a healthy peer would be hedged.
    pub(crate) fn for_unresponsive(self) -> Self {
        Self {
            hedge: MIN_DELAY,
            abandon: self.hedge.max(MIN_DELAY),
            fail: self.fail,
        }
    }
}

/// How long a packet waits in the buffer of a home router at most, if the sender keeps its queue
/// short: four packets at 500 kbit/s take 80 ms.
const UPLINK_QUEUE_DELAY: Duration = Duration::from_millis(100);

/// The shortest deadline: a timer never fires at the instant at which it is set.
const MIN_DELAY: Duration = Duration::from_micros(1);

/// After this time without a response, a contact may have to be dialled again, so its round-trip
/// time no longer predicts the response time. QUIC closes idle connections after five minutes by
/// default, but a full connection pool closes them sooner.
const RTT_LIFETIME: Duration = Duration::from_secs(60);

/// A peer that fetches offered values answers within this time: its own limit, and two seconds for
/// the network.
const OFFER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(OFFER_TIMEOUT.as_secs() + 2);

/// Responses of unknown peers that are needed to predict further ones: by then the 95th percentile
/// has settled.
const MIN_SAMPLES: u32 = 32;

/// A request to an unknown peer is hedged after 8 times the median, even if the slowest took longer
/// before: joining, with its many handshakes, does not predict later response times.
const HEDGE_FACTOR: u32 = 8;

/// A large value that is still arriving is requested from another peer as well after 4 times the
/// usual duration.
const LARGE_READ_FACTOR: u32 = 4;

/// How long the largest excess extends the timeout of PINGs.
const PEAK_LIFETIME: Duration = Duration::from_secs(10);

/// A peer counts as failed no sooner than after 3 times the smoothed response time of queries. A
/// request that needs a handshake takes about twice that time.
const FAILURE_FACTOR: u32 = 3;

/// The usual duration of a large read before the first has ended: a chunk at 500 kbit/s.
const INITIAL_LARGE_READ: Duration = Duration::from_secs(4);

/// Estimates from recent response times when a response is late, and when it will not come.
///
/// Contacts with a known round trip are measured against it. Unknown peers are measured against
/// each other, dialling included.
#[derive(Debug, Default)]
pub(crate) struct TimeoutEstimator {
    /// The time by which responses of known contacts exceeded their smoothed round trip.
    excess: Percentile<95>,
    /// The largest recent excess, and when it expires. A percentile takes a hundred responses to
    /// notice an overload.
    peak: (Duration, Instant),
    /// Response times of known contacts.
    known: Percentile<95>,
    /// Response times of unknown peers.
    unknown: Percentile<95>,
    unknown_median: Percentile<50>,
    /// Responses of unknown peers, up to [`MIN_SAMPLES`].
    samples: u32,
    /// The smoothed response time of queries in microseconds; 0 before the first response.
    smoothed_micros: u32,
    /// The smoothed time in which large values have arrived.
    large_read: Option<Duration>,
    /// The longest time for which a large value was arriving. It stands in until the first has
    /// arrived.
    longest_wait_micros: u64,
}

impl TimeoutEstimator {
    /// Adds a response time; `expected` is the round trip of the contact if it is known.
    pub(crate) fn sample(&mut self, elapsed: Duration, expected: Option<Duration>) {
        match expected {
            Some(expected) => {
                // Falls slowly, to remember how busy the network can get.
                self.excess
                    .sample_steadily(elapsed.saturating_sub(expected));
                self.known.sample(elapsed);
            }
            None => {
                self.unknown.sample(elapsed);
                // Lookups estimate the cost of candidates from it: it must not jump.
                self.unknown_median.sample_steadily(elapsed);
                self.samples = (self.samples + 1).min(MIN_SAMPLES);
            }
        }
    }

    /// Adds the response time of a query's request to the smoothed time, which follows an overload
    /// and its end within a few responses. PINGs do not count, as any peer can cause them.
    pub(crate) fn sample_smoothed(&mut self, elapsed: Duration) {
        let micros = u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX);
        self.smoothed_micros = match self.smoothed_micros {
            0 => micros,
            smoothed => smoothed - smoothed / 4 + micros / 4,
        };
    }

    fn smoothed(&self) -> Duration {
        Duration::from_micros(self.smoothed_micros.into())
    }

    /// The silence after which a peer counts as failed: [`RequestTimeouts::initial`], or longer
    /// while all responses are slow.
    ///
    /// With a fixed timeout, an overloaded node cancels the requests that are about to be answered,
    /// and replaces each by a request that needs a handshake. The overload then sustains itself.
    pub(crate) fn failure_timeout(&self, config: &RequestTimeouts) -> Duration {
        (FAILURE_FACTOR * self.smoothed())
            .min(config.cap)
            .max(config.initial)
    }

    /// Adds the time in which a large value has arrived. The estimate follows slower transfers
    /// faster than faster ones, because the values that are in flight together share the link, and
    /// the first of them arrives early.
    pub(crate) fn sample_large_read(&mut self, elapsed: Duration, bytes: usize) {
        // An index and the last chunk of an object may be small, and say nothing about the other
        // chunks.
        if bytes < MAX_VALUE / 8 {
            return;
        }
        self.large_read = Some(match self.large_read {
            None => elapsed,
            Some(usual) if elapsed > usual => (usual + elapsed) / 2,
            Some(usual) => usual / 16 * 15 + elapsed / 16,
        });
    }

    /// A large value is still arriving after this time.
    pub(crate) fn on_large_read_progress(&mut self, elapsed: Duration) {
        self.longest_wait_micros = self.longest_wait_micros.max(elapsed.as_micros() as u64);
    }

    /// How long a healthy peer may be silent while large values arrive. On a slow link they fill
    /// its queue, and a connection that loses several packets in a row stalls for seconds (RFC
    /// 9002, section 6.2.1).
    pub(crate) fn download_stall(&self, config: &RequestTimeouts) -> Duration {
        let longest_wait = Duration::from_micros(self.longest_wait_micros);
        (self.large_read.unwrap_or(longest_wait) / 2).min(config.cap)
    }

    /// Whether a large value that is still arriving after this time takes unusually long.
    pub(crate) fn is_large_read_slow(&self, elapsed: Duration) -> bool {
        elapsed > LARGE_READ_FACTOR * self.large_read.unwrap_or(INITIAL_LARGE_READ)
    }

    /// Adds the time by which the response of a known contact exceeded its round trip, for the
    /// timeout of PINGs.
    pub(crate) fn sample_peak(&mut self, excess: Duration, now: Instant) {
        if excess >= self.peak(now) {
            self.peak = (excess, now + PEAK_LIFETIME);
        }
    }

    /// How long a live peer may be silent because it is busy: half a second by default, and longer
    /// after slow responses.
    pub(crate) fn longest_pause(&self, config: &RequestTimeouts, now: Instant) -> Duration {
        let under_load = self
            .peak(now)
            .saturating_mul(8)
            .min(self.failure_timeout(config));
        under_load.max(config.store_floor / 8)
    }

    fn peak(&self, now: Instant) -> Duration {
        let (excess, until) = self.peak;
        if now < until { excess } else { Duration::ZERO }
    }

    /// Whether too few unknown peers have answered to predict how long one may take.
    pub(crate) const fn is_warming_up(&self) -> bool {
        self.samples < MIN_SAMPLES
    }

    /// The round trip of a contact, if it was measured lately.
    pub(crate) fn expected<A: Address>(
        known: Option<&Entry<'_, A>>,
        now: Instant,
    ) -> Option<Duration> {
        let entry = known.filter(|entry| now.since(entry.last_seen) < RTT_LIFETIME)?;
        entry.rtt
    }

    /// The median response time of unknown peers.
    pub(crate) fn median_rtt(&self, config: &RequestTimeouts) -> Duration {
        match self.samples {
            0 => config.initial / 8,
            _ => self.unknown_median.get(),
        }
    }

    /// Computes when a request is hedged, abandoned and failed. `known` is the peer's entry in the
    /// routing table.
    pub(crate) fn deadlines<A: Address>(
        &self,
        config: &RequestTimeouts,
        kind: RequestKind,
        known: Option<&Entry<'_, A>>,
        now: Instant,
    ) -> Deadlines {
        // Start from the peer's round-trip time if it is known.
        let slack = (4 * self.excess.get()).max(config.floor);
        let (hedge, ping_hedge, abandon) = match (Self::expected(known, now), known) {
            // Four round trips allow for one lost packet (RFC 9002, section 6.2).
            (Some(rtt), Some(entry)) => {
                let margin = (4 * entry.deviation).max(2 * self.excess.get());
                let hedge = rtt + margin.max(config.hedge_floor);
                let abandon = (rtt + 4 * entry.deviation).max(4 * rtt) + slack;
                let ping_hedge = rtt + self.excess.get().max(config.hedge_floor / 2);

                // The round-trip time may be a single inflated sample from the join, so cap the
                // deadlines based on the p95 response time of known contacts.
                let (max_hedge, max_abandon) = match self.known.get() {
                    Duration::ZERO => (Duration::MAX, Duration::MAX),
                    p95 => (2 * p95 + config.hedge_floor, 4 * p95 + slack),
                };
                (
                    hedge.min(max_hedge),
                    ping_hedge.min(max_hedge),
                    abandon.min(max_abandon),
                )
            }
            _ => {
                let (hedge, abandon) = self.deadlines_of_unknown(config, slack);
                (hedge, hedge, abandon)
            }
        };

        let abandon = abandon.min(config.cap);
        let failure_timeout = self.failure_timeout(config);
        let fail = abandon.max(failure_timeout);

        match kind {
            RequestKind::Offer { fetches: true, .. } => Deadlines {
                // The peer has to fetch the values before it answers, which can take long. At the
                // hedge deadline, a PING checks that the peer is still alive.
                hedge: config.store_floor.min(OFFER_RESPONSE_TIMEOUT),
                abandon: OFFER_RESPONSE_TIMEOUT,
                fail: OFFER_RESPONSE_TIMEOUT,
            },
            // No other peer can answer it, and it may wait for the peer's disk.
            RequestKind::Roster => {
                let fail = fail.max(config.store_floor);
                Deadlines {
                    hedge: fail,
                    abandon: fail,
                    fail,
                }
            }
            // These requests may wait for the peer's disk or application.
            RequestKind::Store { .. }
            | RequestKind::Offer { .. }
            | RequestKind::Compare { .. }
            | RequestKind::Fetch
            | RequestKind::Space
            | RequestKind::Call => {
                let abandon = abandon.max(config.store_floor);
                Deadlines {
                    hedge,
                    abandon,
                    fail: abandon,
                }
            }
            // A PING follows a response that is already late, so it is hedged with half the usual
            // margin. No query waits for it, so it is never abandoned before it fails.
            RequestKind::Ping => {
                let fail = abandon.max(self.longest_pause(config, now));
                Deadlines {
                    hedge: ping_hedge,
                    abandon: fail,
                    fail,
                }
            }
            // Hedge after at most two median round trips, because another peer may deliver the
            // value sooner. This only costs an extra request if the value has not arrived by then.
            RequestKind::FindValue => {
                let twice = (2 * self.median_rtt(config)).max(config.hedge_floor);
                Deadlines {
                    hedge: hedge.min(twice),
                    abandon,
                    fail,
                }
            }
            RequestKind::FindNode => Deadlines {
                hedge,
                abandon,
                fail,
            },
        }
    }

    /// When a request to a peer without a known round trip is hedged, and when it is abandoned.
    fn deadlines_of_unknown(
        &self,
        config: &RequestTimeouts,
        slack: Duration,
    ) -> (Duration, Duration) {
        let failure_timeout = self.failure_timeout(config);
        if self.is_warming_up() {
            // A hedge costs one request, so a few responses are enough to choose when; to continue
            // without the response takes more evidence.
            let median_rtt = match self.samples {
                0 => Duration::MAX,
                _ => HEDGE_FACTOR * self.unknown_median.get() + config.hedge_floor,
            };
            // If all responses are slow, a fixed limit would hedge every request.
            let limit = (2 * self.smoothed()).max(config.initial / 4);
            return (median_rtt.min(limit).min(failure_timeout), failure_timeout);
        }
        let p95 = self.unknown.get();
        (
            p95.min(HEDGE_FACTOR * self.unknown_median.get()) + config.hedge_floor,
            // With twice as much, one lookup in a hundred missed one of the closest that had to be
            // dialled across the world.
            (3 * p95 + slack).min(failure_timeout),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Contact, NodeId};

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn deadlines(
        timeouts: &TimeoutEstimator,
        kind: RequestKind,
        known: Option<(u64, u64)>,
    ) -> Deadlines {
        let contact = Contact::new(NodeId::default(), 1u32);
        let known = known.map(|(rtt, deviation)| Entry {
            stores: true,
            contact: &contact,
            last_seen: Instant::ZERO,
            rtt: Some(ms(rtt)),
            deviation: ms(deviation),
            failures: 0,
        });
        timeouts.deadlines(
            &RequestTimeouts::default(),
            kind,
            known.as_ref(),
            Instant::ZERO,
        )
    }

    #[test]
    fn a_few_fast_responses_do_not_shorten_the_deadlines_of_a_new_node() {
        let mut timeouts = TimeoutEstimator::default();
        let config = RequestTimeouts::default();
        for _ in 0..MIN_SAMPLES - 1 {
            timeouts.sample(ms(2), None);
        }
        let abandon = |timeouts: &TimeoutEstimator| {
            let deadlines = deadlines(timeouts, RequestKind::FindNode, None);
            assert_eq!(deadlines.fail, config.initial);
            deadlines.abandon
        };
        assert_eq!(abandon(&timeouts), config.initial);
        timeouts.sample(ms(2), None);
        assert!(abandon(&timeouts) < config.initial / 4);
    }

    #[test]
    fn slow_responses_while_joining_do_not_extend_later_deadlines() {
        let mut timeouts = TimeoutEstimator::default();
        let floor = RequestTimeouts::default().hedge_floor;
        for _ in 0..50 {
            timeouts.sample(ms(400), None);
            timeouts.sample(ms(400), Some(ms(300)));
        }
        for _ in 0..300 {
            timeouts.sample(ms(3), None);
            timeouts.sample(ms(3), Some(ms(2)));
        }
        let unknown = deadlines(&timeouts, RequestKind::FindNode, None);
        assert!(unknown.hedge < ms(30) + floor, "{unknown:?}");
        // Its only round trip was measured while joining.
        let slow = deadlines(&timeouts, RequestKind::FindNode, Some((200, 100)));
        assert!(slow.hedge < ms(60) + floor, "{slow:?}");
        assert!(slow.abandon < ms(250), "{slow:?}");
    }

    #[test]
    fn deadlines_grow_when_known_contacts_answer_slowly() {
        let mut timeouts = TimeoutEstimator::default();
        for _ in 0..200 {
            timeouts.sample(ms(3), None);
            timeouts.sample(ms(3), Some(ms(2)));
        }
        for _ in 0..100 {
            timeouts.sample(ms(200), Some(ms(2)));
        }
        for kind in [
            RequestKind::FindNode,
            RequestKind::Ping,
            RequestKind::Store { entries: 1 },
        ] {
            let deadlines = deadlines(&timeouts, kind, Some((2, 1)));
            assert!(deadlines.hedge > ms(100), "{kind:?} {deadlines:?}");
        }
    }

    #[test]
    fn one_slow_response_extends_the_timeout_of_pings_for_a_while() {
        let mut timeouts = TimeoutEstimator::default();
        let config = RequestTimeouts::default();
        (0..MIN_SAMPLES).for_each(|_| timeouts.sample(ms(2), None));
        for excess in [150, 1] {
            timeouts.sample_peak(ms(excess), Instant::ZERO);
        }
        let fail = |now| {
            timeouts
                .deadlines::<u32>(&config, RequestKind::Ping, None, now)
                .fail
        };
        assert_eq!(fail(Instant::ZERO), ms(1200));
        assert_eq!(fail(Instant::ZERO + PEAK_LIFETIME), ms(500));
    }

    /// The first and the last deadline of a request to an unknown peer after these responses.
    fn after_responses(millis: &[u64]) -> (Duration, Duration) {
        let mut timeouts = TimeoutEstimator::default();
        for &elapsed in millis {
            timeouts.sample(ms(elapsed), None);
            timeouts.sample_smoothed(ms(elapsed));
        }
        let deadlines = deadlines(&timeouts, RequestKind::FindNode, None);
        (deadlines.hedge, deadlines.fail)
    }

    #[test]
    fn deadlines_of_unknown_peers_grow_only_while_all_responses_are_slow() {
        let config = RequestTimeouts::default();
        assert_eq!(after_responses(&[1200; 4]), (ms(2400), ms(3600)));
        assert_eq!(after_responses(&[4000; 4]), (config.cap, config.cap));
        assert_eq!(after_responses(&[100, 100, 1900]).1, config.initial);
        assert_eq!(
            after_responses(&[1900, 100, 100, 100, 100, 100]).1,
            config.initial
        );
    }

    #[test]
    fn a_ping_is_hedged_early_and_fails_late() {
        let mut timeouts = TimeoutEstimator::default();
        for _ in 0..200 {
            timeouts.sample(ms(12), Some(ms(10)));
        }
        let config = RequestTimeouts::default();
        let ping = deadlines(&timeouts, RequestKind::Ping, Some((10, 2)));
        let store = deadlines(&timeouts, RequestKind::Store { entries: 1 }, Some((10, 2)));
        let late = ms(10) + config.hedge_floor;
        assert_eq!(ping.hedge, late - config.hedge_floor / 2);
        assert_eq!(ping.fail, config.store_floor / 8);
        assert_eq!((store.hedge, store.fail), (late, config.store_floor));
        let unresponsive = store.for_unresponsive();
        assert_eq!(
            (unresponsive.hedge, unresponsive.abandon, unresponsive.fail),
            (MIN_DELAY, late, store.fail)
        );
    }
}
