//! Finds the subnets that delay a lookup in an open network.
//!
//! Each request has a deadline, but ids cost nothing. One subnet could offer id after id that
//! answers just in time, or name contact after contact that does not exist. So a lookup measures
//! for how long each subnet has kept it waiting, and stops using a subnet that has taken much
//! longer than the median subnet.
//!
//! A subnet has two times:
//!
//! - its *response time*, in which requests to its nodes were in flight, or waited for a dial limit;
//! - its *referral time*, which also includes unanswered requests to contacts that no other subnet
//!   has named.
//!
//! A peer can name made-up ids in the subnet of a victim. So the unanswered contacts of a single
//! referrer never count for the response time of another subnet.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Range;

use super::Referrers;
use crate::slab::Handle;
use crate::{Address, Duration, Instant};

/// The time that each subnet may take, however fast the other subnets are: a handshake and a
/// request across the world.
pub(crate) const MIN_ALLOWANCE: Duration = Duration::from_millis(600);

/// How often a query looks for slow subnets.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A subnet may take 3 times as long as the median of the other subnets.
const ALLOWANCE_FACTOR: u32 = 3;

/// The most requests that are measured, 5 times the candidates of a lookup. Further requests
/// count for no subnet.
const MAX_REQUESTS: usize = 1024;

/// The subnets that have exceeded their allowance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SlowSubnets {
    /// By their response time: no further node in these subnets is asked.
    responders: Vec<u64>,
    /// By either time: a contact that only these subnets have named is not asked.
    referrers: Vec<u64>,
}

impl SlowSubnets {
    pub(crate) const NONE: Self = Self {
        responders: Vec::new(),
        referrers: Vec::new(),
    };

    pub(crate) const fn is_empty(&self) -> bool {
        self.referrers.is_empty()
    }

    /// Whether an address is in a subnet that responds slowly.
    pub(crate) fn contains<A: Address>(&self, address: &A) -> bool {
        address
            .subnets()
            .is_some_and(|subnets| self.responders.contains(&subnets.narrow))
    }

    pub(crate) fn add_responder(&mut self, subnet: u64) {
        self.responders.push(subnet);
        self.referrers.push(subnet);
    }

    pub(crate) fn add_referrer(&mut self, subnet: u64) {
        self.referrers.push(subnet);
    }

    /// Whether all of these referrers are slow.
    pub(crate) fn contains_all(&self, referrers: Referrers) -> bool {
        referrers
            .each()
            .all(|referrer| referrer.is_some_and(|subnet| self.referrers.contains(&subnet.get())))
    }
}

/// The wait for one response.
#[derive(Debug, Clone, Copy)]
struct Wait {
    /// `None` for the wait for a dial limit.
    request: Option<Handle>,
    subnet: u64,
    /// The other subnet that alone has named the contact; `None` once the contact has answered.
    referrer: Option<u64>,
    start: Instant,
    end: Option<Instant>,
}

impl Wait {
    /// `None` if the address is in no subnet.
    fn new<A: Address>(
        request: Option<Handle>,
        address: &A,
        referrers: Referrers,
        start: Instant,
    ) -> Option<Self> {
        let subnet = address.subnets()?.narrow;
        let referrer = referrers.sole().filter(|&sole| sole != subnet);
        Some(Self {
            request,
            subnet,
            referrer,
            start,
            end: None,
        })
    }
}

/// The requests of one lookup, in the order in which they were sent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Delays(Vec<Wait>);

impl Delays {
    pub(crate) fn on_sent<A: Address>(
        &mut self,
        request: Handle,
        address: &A,
        referrers: Referrers,
        now: Instant,
    ) {
        if self.0.len() < MAX_REQUESTS {
            self.0
                .extend(Wait::new(Some(request), address, referrers, now));
        }
    }

    /// A contact may not be dialled during this time, because other dials to its subnet have not ended.
    pub(crate) fn on_deferred<A: Address>(
        &mut self,
        address: &A,
        referrers: Referrers,
        time: Range<Instant>,
    ) {
        let Some(wait) = Wait::new(None, address, referrers, time.start) else {
            return;
        };

        let end = Some(time.end);
        let running = self.0.iter_mut().rfind(|other| {
            other.request.is_none()
                && other.end >= Some(time.start)
                && (other.subnet, other.referrer) == (wait.subnet, wait.referrer)
        });
        if let Some(running) = running {
            running.end = end;
        } else if self.0.len() < MAX_REQUESTS {
            self.0.push(Wait { end, ..wait });
        }
    }

    /// The peer has answered at this address, which may be any of the hosts that it was named with.
    pub(crate) fn on_answered<A: Address>(&mut self, request: Handle, address: &A) {
        if let Some(wait) = self.find(request)
            && let Some(subnets) = address.subnets()
        {
            wait.subnet = subnets.narrow;
            wait.referrer = None;
        }
    }

    /// These peers have named the contact by now. If they are in several subnets, none is to blame.
    pub(crate) fn on_named(&mut self, request: Handle, referrers: Referrers) {
        if referrers.sole().is_none()
            && let Some(wait) = self.find(request)
        {
            wait.referrer = None;
        }
    }

    pub(crate) fn on_ended(&mut self, request: Handle, now: Instant) {
        if let Some(wait) = self.find(request) {
            wait.end = Some(now);
        }
    }

    fn find(&mut self, request: Handle) -> Option<&mut Wait> {
        self.0
            .iter_mut()
            .rfind(|wait| wait.request == Some(request))
    }

    /// When a subnet may first be slow; `None` if no measured request is in flight.
    pub(crate) fn first_deadline(&self) -> Option<Instant> {
        let first = self.0.first()?;
        let is_waiting = self.0.iter().rev().any(|wait| wait.end.is_none());
        is_waiting.then(|| first.start + MIN_ALLOWANCE)
    }

    /// The requests in flight, if all of them depend on the same slow subnet.
    pub(crate) fn stragglers(&self, now: Instant) -> Vec<Handle> {
        let slow = self.slow_subnets(now);
        let pending = || self.0.iter().filter(|wait| wait.end.is_none());
        let is_only_cause = |&subnet: &u64| {
            pending().all(|wait| {
                wait.referrer == Some(subnet)
                    || wait.subnet == subnet && slow.responders.contains(&subnet)
            })
        };

        if slow.referrers.iter().any(is_only_cause) {
            pending().filter_map(|wait| wait.request).collect()
        } else {
            Vec::new()
        }
    }

    /// The subnets that are slow now. A subnet recovers if its contacts answer after all, or if the
    /// other subnets turn out to be as slow.
    pub(crate) fn slow_subnets(&self, now: Instant) -> SlowSubnets {
        let age = self.0.first().map(|first| now.since(first.start));
        if age < Some(MIN_ALLOWANCE) {
            return SlowSubnets::NONE;
        }

        let main_referrers = self.main_referrers(now);
        let responders = outliers(&self.times(now, |wait| {
            let may_be_made_up = wait.referrer.is_some()
                && wait.referrer == main_referrers.get(&wait.subnet).copied();
            (!may_be_made_up).then_some(wait.subnet)
        }));

        let suspects = self.referrers_of_unknown_subnets(now);

        // Honest peers name the ids of a slow subnet too.
        let mut referrers = outliers(&self.times(now, |wait| {
            let is_explained = responders.contains(&wait.subnet)
                || wait.referrer.is_some() && suspects.contains(&wait.subnet);
            (!is_explained).then(|| wait.referrer.unwrap_or(wait.subnet))
        }));
        referrers.extend(&responders);

        SlowSubnets {
            responders,
            referrers,
        }
    }

    /// The subnets that are slow even without the silent contacts in subnets that have answered. Such
    /// a contact may be the fault of either subnet.
    fn referrers_of_unknown_subnets(&self, now: Instant) -> Vec<u64> {
        let proven = self.0.iter().filter(|wait| wait.referrer.is_none());
        let known = BTreeSet::from_iter(proven.map(|wait| wait.subnet));

        outliers(&self.times(now, |wait| match wait.referrer {
            Some(_) if known.contains(&wait.subnet) => None,
            referrer => referrer.or(Some(wait.subnet)),
        }))
    }

    /// For each subnet, the referrer whose unanswered contacts in that subnet have taken longest.
    fn main_referrers(&self, now: Instant) -> BTreeMap<u64, u64> {
        let mut times = self.times(now, |wait| Some((wait.subnet, wait.referrer?)));
        times.reverse();

        let mut referrers = BTreeMap::new();
        for (_, (subnet, referrer)) in times {
            referrers.entry(subnet).or_insert(referrer);
        }
        referrers
    }

    /// The time for which each group has had any request in flight, in ascending order.
    fn times<G: Ord>(
        &self,
        now: Instant,
        group_of: impl Fn(&Wait) -> Option<G>,
    ) -> Vec<(Duration, G)> {
        let mut groups = BTreeMap::new();
        for wait in &self.0 {
            let Some(group) = group_of(wait) else {
                continue;
            };
            let (total, counted_until) =
                groups.entry(group).or_insert((Duration::ZERO, wait.start));
            let end = wait.end.unwrap_or(now).max(*counted_until);
            *total += end.since(wait.start.max(*counted_until));
            *counted_until = end;
        }

        let mut times =
            Vec::from_iter(groups.into_iter().map(|(group, (total, _))| (total, group)));
        times.sort_unstable();
        times
    }
}

/// The subnets whose times have reached the allowance. The times are in ascending order.
fn outliers(times: &[(Duration, u64)]) -> Vec<u64> {
    let median = match times {
        [] | [_] => Duration::ZERO,
        _ => times[(times.len() - 1) / 2].0,
    };
    let allowance = MIN_ALLOWANCE.max(ALLOWANCE_FACTOR * median);

    let slow = times.iter().filter(|&&(time, _)| time >= allowance);
    slow.map(|&(_, subnet)| subnet).collect()
}

#[cfg(test)]
mod tests {
    use core::net::SocketAddr;

    use super::*;

    fn host(subnet: u8) -> SocketAddr {
        SocketAddr::from(([11, subnet, 0, 1], 4000))
    }

    /// The slow responders and the slow referrers after requests that have ended. Each request has
    /// a subnet, the referrer of a silent contact, a start and an end in milliseconds.
    fn slow(requests: &[(u8, Option<u8>, u64, u64)]) -> (Vec<u8>, Vec<u8>) {
        let at = |millis| Instant::ZERO + Duration::from_millis(millis);
        let named_by = |subnet| Referrers::peer(&host(subnet));

        let mut delays = Delays::default();
        for (number, &(subnet, referrer, start, end)) in (0..).zip(requests) {
            let request = Handle::from_u64(number);
            let referrers = referrer.map(named_by).unwrap_or_default();
            delays.on_sent(request, &host(subnet), referrers, at(start));
            delays.on_ended(request, at(end));
        }

        let slow = delays.slow_subnets(at(10_000));
        let responders = (0..10).filter(|&subnet| slow.contains(&host(subnet)));
        let referrers = (0..10).filter(|&subnet| slow.contains_all(named_by(subnet)));
        (responders.collect(), referrers.collect())
    }

    const FAST: [(u8, Option<u8>, u64, u64); 3] =
        [(1, None, 0, 100), (2, None, 0, 100), (3, None, 0, 100)];

    #[test]
    fn consecutive_requests_add_up_and_concurrent_requests_do_not() {
        let concurrent = [(9, None, 0, 400), (9, None, 100, 500), (9, None, 200, 300)];
        assert_eq!(slow(&[FAST, concurrent].concat()).0, [0; 0]);

        let consecutive = [(9, None, 0, 400), (9, None, 400, 800), (9, None, 900, 1300)];
        assert_eq!(slow(&[FAST, consecutive].concat()).0, [9]);
    }

    #[test]
    fn no_subnet_is_slow_on_a_slow_link() {
        let requests = [(1, None, 0, 900), (2, None, 0, 1500), (3, None, 0, 4000)];
        assert_eq!(slow(&requests), (Vec::new(), Vec::new()));
    }

    #[test]
    fn made_up_contacts_count_for_their_referrer_and_not_for_its_victims() {
        let made_up = [1, 2, 3].map(|victim| (victim, Some(9), 100, 2000));
        assert_eq!(slow(&[FAST, made_up].concat()), (Vec::new(), [9].into()));
    }

    #[test]
    fn a_subnet_cannot_hide_its_made_up_contacts_behind_the_referrer_of_its_silent_id() {
        let requests = [
            (1, None, 0, 100),
            (9, None, 100, 200),
            (9, Some(1), 100, 2000),
            (5, Some(9), 200, 2000),
        ];
        assert_eq!(slow(&requests), (Vec::new(), [9].into()));
    }

    #[test]
    fn silent_contacts_of_several_referrers_count_for_their_own_subnet() {
        let silent = [1, 2, 3].map(|referrer| (9, Some(referrer), 100, 2000));
        assert_eq!(slow(&[FAST, silent].concat()), ([9].into(), [9].into()));
    }
}
