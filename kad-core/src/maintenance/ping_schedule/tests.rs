//! The schedule against a model: a list of contacts with random events, checked at every step.

use alloc::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::rng::Rng;

const REFRESH: Duration = Duration::from_secs(3600);

/// What a contact does when it is asked.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Behaviour {
    /// It answers.
    Alive,
    /// It is dead, and its PING fails.
    Dead,
    /// Its state stays unknown: the request never leaves this node.
    Mute,
}

#[derive(Debug, Clone, Copy)]
struct Known {
    last_seen: Instant,
    asked: bool,
    behaviour: Behaviour,
}

/// A list of contacts, and what became of it.
struct Model {
    rng: Rng,
    now: Instant,
    schedule: PingSchedule,
    contacts: Vec<Known>,
    /// The longest time that any contact was silent without being pinged.
    longest: Duration,
    pings: usize,
    last_round: Option<Instant>,
}

impl Model {
    fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed),
            now: Instant::ZERO,
            schedule: PingSchedule::new(REFRESH, Instant::ZERO),
            contacts: Vec::new(),
            longest: Duration::ZERO,
            pings: 0,
            last_round: None,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.rng.next_u64() % bound.max(1) as u64) as usize
    }

    fn add(&mut self, behaviour: Behaviour) {
        // Or one that is mute would be asked again, instead of those that answered at the same moment.
        let alone = Duration::from_micros(u64::from(behaviour == Behaviour::Mute));
        self.run(alone);
        self.contacts.push(Known {
            last_seen: self.now,
            asked: false,
            behaviour,
        });
        self.run(alone);
    }

    /// Whatever happens for a while: rounds where they are due.
    fn run(&mut self, span: Duration) {
        let until = self.now + span;
        while self.schedule.next() <= until {
            assert!(self.schedule.next() > self.now, "time stands still");
            self.now = self.schedule.next();
            self.round();
        }
        self.now = until;
        self.look();
    }

    fn look(&mut self) {
        let pinged_before = self.contacts.iter().filter(|known| !known.asked);
        let silent = pinged_before.map(|known| self.now.since(known.last_seen)).max();
        self.longest = self.longest.max(silent.unwrap_or_default());
    }

    fn round(&mut self) {
        self.look();
        let pinged_before = self.schedule.pinged_before();
        let mut order: Vec<usize> = (0..self.contacts.len())
            .filter(|&n| self.contacts[n].last_seen >= pinged_before)
            .collect();
        order.sort_by_key(|&n| self.contacts[n].last_seen);
        let last_seen: Vec<Instant> = order.iter().map(|&n| self.contacts[n].last_seen).collect();
        let count = self
            .schedule
            .plan(REFRESH, self.now, self.contacts.len(), &last_seen);
        assert!(count <= PINGS_PER_ROUND && count <= last_seen.len());
        if count == 0 {
            return;
        }
        if let Some(before) = self.last_round.replace(self.now) {
            assert!(self.now.since(before) >= self.schedule.pause(REFRESH), "a burst");
        }
        self.pings += count;
        for &n in &order[..count] {
            match self.contacts[n].behaviour {
                Behaviour::Alive => self.contacts[n].last_seen = self.now,
                Behaviour::Dead | Behaviour::Mute => self.contacts[n].asked = true,
            }
        }
        self.contacts
            .retain(|known| !known.asked || known.behaviour == Behaviour::Mute);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn no_contact_is_silent_for_an_interval_without_being_pinged(
        seed: u64,
        first in 0usize..1500,
        traffic in 0usize..40,
        churn in 0usize..30,
    ) {
        let mut model = Model::new(seed);
        // All at once, like the contacts found by a join.
        (0..first).for_each(|_| model.add(Behaviour::Alive));
        for _ in 0..300 {
            for _ in 0..model.below(churn + 1) {
                let behaviour = [Behaviour::Alive, Behaviour::Alive, Behaviour::Dead, Behaviour::Mute][model.below(4)];
                model.add(behaviour);
            }
            for _ in 0..model.below(churn + 1) {
                let n = model.below(model.contacts.len() + 1);
                if n < model.contacts.len() {
                    model.contacts.swap_remove(n);
                }
            }
            for _ in 0..model.below(traffic + 1) {
                let n = model.below(model.contacts.len() + 1);
                if let Some(known) = model.contacts.get_mut(n).filter(|known| known.behaviour == Behaviour::Alive) {
                    known.last_seen = model.now;
                }
            }
            // Occasionally all contacts fail at once.
            if model.below(100) == 0 {
                model.contacts.iter_mut().for_each(|known| known.behaviour = Behaviour::Dead);
            }
            let pause = Duration::from_micros(1 + model.rng.next_u64() % 90_000_000);
            model.run(pause);
        }
        prop_assert!(model.longest <= max_idle(REFRESH), "{:?}", model.longest);
    }

    #[test]
    fn idle_contacts_are_pinged_once_in_an_interval(seed: u64, contacts in 1usize..600) {
        let mut model = Model::new(seed);
        (0..contacts).for_each(|_| model.add(Behaviour::Alive));
        model.run(2 * REFRESH);
        let before = model.pings;
        model.run(10 * REFRESH);
        let each = (model.pings - before) as f64 / contacts as f64 / 10.0;
        prop_assert!((0.9..1.1).contains(&each), "{each} times");
        prop_assert!(model.longest <= max_idle(REFRESH));
    }
}

#[test]
fn an_active_contact_is_never_pinged() {
    let mut model = Model::new(1);
    (0..300).for_each(|_| model.add(Behaviour::Alive));
    for _ in 0..100 {
        model.run(REFRESH / 3);
        for known in &mut model.contacts {
            known.last_seen = model.now;
        }
    }
    assert_eq!(model.pings, 0);
}

#[test]
fn contacts_that_were_seen_at_the_same_moment_are_pinged_in_rounds() {
    let mut schedule = PingSchedule::new(REFRESH, Instant::ZERO);
    let mut last_seen = [Instant::from_micros(7); 20].to_vec();
    let mut rounds = Vec::new();
    while !last_seen.is_empty() {
        let now = schedule.next();
        let count = schedule.plan(REFRESH, now, 20, &last_seen);
        last_seen.drain(..count);
        assert!(
            last_seen
                .iter()
                .all(|&last_seen| last_seen >= schedule.pinged_before())
        );
        if count > 0 {
            rounds.push(count);
        }
    }
    assert_eq!(rounds, [4, 8, 8]);
}

#[test]
fn any_interval_that_can_be_configured_leaves_time_to_go_on() {
    for refresh in [Duration::ZERO, Duration::from_micros(1), Duration::MAX] {
        for now in [Instant::ZERO, Instant::from_micros(9), Instant::MAX] {
            let mut schedule = PingSchedule::new(refresh, now);
            for last_seen in [&[][..], &[Instant::ZERO; 9], &[now; 3]] {
                let count = schedule.plan(refresh, now, 70_000, last_seen);
                assert!(count <= last_seen.len());
                assert!(schedule.next() > now || now == Instant::MAX);
            }
        }
    }
}
