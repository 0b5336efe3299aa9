mod matrix;
mod model;

use proptest::prelude::*;

use super::*;

const X: &str = "8.8.8.8:4001";

fn at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1000)
}

fn socket(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn config(lower: bool, is_initiator: bool) -> PunchConfig {
    let id = |n| NodeId::from_limbs([n, 0, 0, 0]);
    PunchConfig {
        local: id(if lower { 1 } else { 3 }),
        peer: id(2),
        is_initiator,
        own_mapping: NatMapping::EndpointIndependent,
        peer_mapping: NatMapping::Unknown,
        targets: vec![socket(X), socket("8.8.8.8:9000")],
    }
}

struct Attempt(HolePunch);

impl Attempt {
    fn new(lower: bool, is_initiator: bool) -> Self {
        Self(HolePunch::new(config(lower, is_initiator), at(0)).unwrap())
    }

    fn feed(&mut self, millis: u64, event: Event) -> Vec<Action> {
        let mut out = Vec::new();
        self.0.handle(at(millis), event, &mut out);
        out
    }

    /// Actions of all timers until then, with their times in milliseconds.
    fn run(&mut self, millis: u64) -> Vec<(u64, Action)> {
        let mut actions = Vec::new();
        while let Some(due) = self.0.poll_timeout().filter(|due| *due <= at(millis)) {
            let when = due.as_micros() / 1000;
            actions.extend(
                self.feed(when, Event::Timeout)
                    .into_iter()
                    .map(|action| (when, action)),
            );
        }
        actions
    }
}

const fn sync(millis: u64) -> Event {
    Event::Sync {
        wait: Duration::from_millis(millis),
    }
}

fn received(from: &str) -> Event {
    Event::PunchReceived { from: socket(from) }
}

#[test]
fn a_round_follows_the_schedule() {
    let mut attempt = Attempt::new(true, false);
    assert_eq!(attempt.0.poll_timeout(), None);
    attempt.feed(0, sync(20));
    let actions = attempt.run(10_000);
    let first: Vec<_> = actions
        .iter()
        .filter(|(_, action)| *action == Action::Punch { to: socket(X) })
        .collect();
    let times: Vec<u64> = first.iter().map(|(when, _)| when - 20).collect();
    assert_eq!(times[..7], [0, 30, 60, 90, 120, 270, 420]);
    assert_eq!(times.last(), Some(&2370));
    assert_eq!(actions.len(), 2 * first.len() + 1, "both targets each time");
    assert_eq!(actions.last(), Some(&(2520, Action::RoundFailed)));
}

#[test]
fn the_source_of_the_first_punch_becomes_the_target() {
    let mut attempt = Attempt::new(true, false);
    attempt.feed(0, sync(0));
    attempt.run(100);
    let from = "8.8.8.8:31337";
    let to = socket(from);
    let answer = Action::Punch { to };
    assert_eq!(
        attempt.feed(110, received(from)),
        [answer, answer, answer, Action::Dial { to }]
    );
    assert_eq!(attempt.feed(111, received(X)), []);
    assert!(
        attempt
            .run(3000)
            .iter()
            .all(|(_, action)| *action == answer)
    );
}

#[test]
fn a_punch_from_another_host_is_ignored() {
    let mut attempt = Attempt::new(true, false);
    for event in [sync(0), Event::Timeout] {
        attempt.feed(0, event);
    }
    assert_eq!(attempt.feed(1, received("6.6.6.6:4001")), []);
    assert!(matches!(
        attempt.0.state,
        State::Punching(Round { received: None, .. })
    ));
    assert!(
        !attempt
            .run(60_000)
            .iter()
            .any(|(_, action)| matches!(action, Action::Dial { .. }))
    );
}

#[test]
fn the_higher_id_dials_after_half_a_second_without_a_handshake() {
    for arrives in [false, true] {
        let mut attempt = Attempt::new(false, false);
        attempt.feed(0, sync(0));
        attempt.run(50);
        assert_eq!(attempt.feed(60, received(X)).len(), REPLY_PUNCHES);
        if arrives {
            attempt.feed(300, Event::HandshakeReceived);
        }
        let dials: Vec<_> = attempt
            .run(10_000)
            .into_iter()
            .filter(|(_, action)| matches!(action, Action::Dial { .. }))
            .collect();
        let expected = [(560, Action::Dial { to: socket(X) })];
        assert_eq!(dials, if arrives { &[][..] } else { &expected[..] });
    }
}

#[test]
fn the_connection_dialled_by_the_lower_id_survives() {
    use Dialler::{Local, Remote};
    for (lower, kept, other) in [(true, Local, Remote), (false, Remote, Local)] {
        for (first, second) in [(Local, Remote), (Remote, Local)] {
            let mut attempt = Attempt::new(lower, false);
            attempt.feed(0, Event::Connected { by: first });
            assert_eq!(attempt.0.direct(), Some(first));
            attempt.feed(1, Event::Connected { by: second });
            assert_eq!(attempt.0.direct(), Some(kept));
            attempt.feed(2, Event::Closed { by: other });
            assert_eq!(attempt.0.direct(), Some(kept));
            attempt.feed(3, Event::Closed { by: kept });
            assert_eq!(attempt.0.direct(), None);
        }
    }
}

#[test]
fn the_initiator_starts_three_rounds_and_then_pauses() {
    let mut attempt = Attempt::new(true, true);
    let mut asked = vec![0];
    while asked.len() < 6 {
        attempt.feed(asked[asked.len() - 1], sync(0));
        let due = loop {
            let due = attempt.0.poll_timeout().unwrap().as_micros() / 1000;
            if attempt
                .feed(due, Event::Timeout)
                .contains(&Action::RequestSync)
            {
                break due;
            }
        };
        asked.push(due);
    }
    let pauses: Vec<_> = asked.windows(2).map(|two| two[1] - two[0]).collect();
    assert_eq!(pauses, [37_500, 37_500, 602_500, 37_500, 37_500]);
}

#[test]
fn a_coordinator_cannot_cause_endless_punching() {
    let mut attempt = Attempt::new(true, false);
    let mut punches = Vec::new();
    let mut ignored = 0;
    for millis in (0..600_000).step_by(100) {
        let before = attempt.0.state;
        attempt.feed(millis, sync(3_600_000));
        ignored += usize::from(attempt.0.state == before);
        let last_sent = attempt.run(millis + 99);
        punches.extend(
            last_sent
                .into_iter()
                .filter(|(_, action)| matches!(action, Action::Punch { .. })),
        );
    }
    assert!(
        punches.len() <= MAX_ROUNDS as usize * MAX_PUNCHES,
        "{}",
        punches.len()
    );
    assert!(ignored > 5000);
}

#[test]
fn the_longest_round_respects_the_punch_limit() {
    let targets = (0..9)
        .map(|n| SocketAddr::from(([8, 8, 8, 8], 4001 + n)))
        .collect();
    let config = PunchConfig {
        targets,
        ..config(true, false)
    };
    let mut attempt = Attempt(HolePunch::new(config, at(0)).unwrap());
    attempt.feed(0, sync(0));
    let mut actions = attempt.run(2499);
    actions.extend(
        attempt
            .feed(2499, received(X))
            .into_iter()
            .map(|action| (2499, action)),
    );
    actions.extend(attempt.run(60_000));
    let punches = actions
        .iter()
        .filter(|(_, action)| matches!(action, Action::Punch { .. }));
    let count = punches.count();
    assert!(count > 100 && count <= MAX_PUNCHES, "{count}");
    assert!(actions.last().is_some_and(|(when, _)| *when == 5499));
}

#[test]
fn a_requested_delay_is_limited_to_two_seconds() {
    let mut attempt = Attempt::new(true, false);
    attempt.feed(0, sync(3_600_000));
    assert_eq!(attempt.0.poll_timeout(), Some(at(2000)));
}

#[test]
fn a_failed_round_aborts_its_dial() {
    let mut attempt = Attempt::new(true, false);
    attempt.feed(0, sync(0));
    attempt.feed(10, received(X));
    let actions = attempt.run(60_000);
    assert_eq!(
        actions[actions.len() - 2..],
        [(3010, Action::StopDial), (3010, Action::RoundFailed)]
    );
    assert_eq!(attempt.feed(20_000, received(X)), [], "between rounds");
}

#[test]
fn an_early_punch_starts_the_round() {
    let mut attempt = Attempt::new(true, false);
    attempt.feed(0, sync(500));
    assert_eq!(attempt.feed(10, received(X)).len(), REPLY_PUNCHES + 1);
    assert_eq!(attempt.0.poll_timeout(), Some(at(10)));
}

#[test]
fn a_lost_connection_starts_a_new_round() {
    let mut attempt = Attempt::new(true, true);
    attempt.feed(0, sync(0));
    attempt.feed(40, received(X));
    attempt.feed(90, Event::Connected { by: Dialler::Local });
    assert_eq!(attempt.0.poll_timeout(), None);
    attempt.feed(500_000, Event::Closed { by: Dialler::Local });
    assert!(!attempt.0.is_direct());
    assert_eq!(attempt.run(500_000), [(500_000, Action::RequestSync)]);
}

#[test]
fn a_network_change_starts_a_new_round_immediately() {
    let mut attempt = Attempt::new(true, true);
    attempt.feed(0, sync(0));
    attempt.run(3000);
    attempt.feed(4000, Event::NetworkChanged);
    assert_eq!(attempt.run(4000), [(4000, Action::RequestSync)]);
}

#[test]
fn an_attempt_needs_a_target() {
    let empty = PunchConfig {
        targets: vec![],
        ..config(true, true)
    };
    assert_eq!(
        HolePunch::new(empty, at(0)).err(),
        Some(PunchImpossible::NoTarget)
    );
    let many = PunchConfig {
        targets: vec![socket(X); 50],
        ..config(true, true)
    };
    assert_eq!(
        HolePunch::new(many, at(0)).unwrap().config.targets.len(),
        MAX_TARGETS
    );
}

fn event() -> impl Strategy<Value = Event> {
    let by = prop_oneof![Just(Dialler::Local), Just(Dialler::Remote)];
    let from = prop_oneof![Just(X), Just("8.8.8.8:7"), Just("6.6.6.6:4001")];
    prop_oneof![
        (0u64..5000).prop_map(sync),
        from.prop_map(received),
        Just(Event::HandshakeReceived),
        by.clone().prop_map(|by| Event::Connected { by }),
        by.prop_map(|by| Event::Closed { by }),
        Just(Event::NetworkChanged),
        Just(Event::Timeout),
    ]
}

proptest! {
    /// For any events in any order: packets go only to the host of the peer, the connection in use
    /// is open, and rounds are bounded.
    #[test]
    fn punches_are_bounded_and_go_to_the_peer_for_any_events(
        events in prop::collection::vec((0u64..40_000, event()), 0..60), lower: bool, is_initiator: bool,
    ) {
        let mut attempt = Attempt::new(lower, is_initiator);
        let mut millis = 0;
        let mut open = Vec::new();
        let mut punches = Vec::new();
        for (wait, event) in events {
            millis += wait;
            let mut actions = attempt.run(millis);
            match event {
                Event::Connected { by } if !open.contains(&by) => open.push(by),
                Event::Closed { by } => open.retain(|other| *other != by),
                _ => {}
            }
            actions.extend(attempt.feed(millis, event).into_iter().map(|action| (millis, action)));
            for (when, action) in actions {
                match action {
                    Action::Punch { to } | Action::Dial { to } => {
                        prop_assert_eq!(to.ip(), socket(X).ip());
                        punches.push(when);
                    }
                    Action::RequestSync => prop_assert!(is_initiator),
                    Action::StopDial | Action::RoundFailed => {}
                }
            }
            prop_assert_eq!(attempt.0.is_direct(), !open.is_empty());
            prop_assert!(attempt.0.direct().is_none_or(|by| open.contains(&by)));
            // The driver closes the connection that is not in use.
            open.retain(|by| attempt.0.direct() == Some(*by));
        }
        for window in punches.windows(2 * MAX_PUNCHES + 1) {
            prop_assert!(window[2 * MAX_PUNCHES] - window[0] > 5_500);
        }
    }
}

#[test]
fn a_busy_coordinator_is_asked_again_without_a_failed_round() {
    let mut attempt = Attempt::new(true, true);
    let mut now = 10;
    for _ in 0..MAX_REFUSED {
        assert_eq!(attempt.feed(now, Event::Busy), []);
        now += 5000;
        assert_eq!(attempt.run(now), [(now, Action::RequestSync)]);
    }
    // The coordinator accepts, and its round counts as the first.
    attempt.feed(now, sync(0));
    let actions = attempt.run(now + 3000);
    assert_eq!(actions.last(), Some(&(now + 2500, Action::RoundFailed)));
    assert_eq!(attempt.0.failed_rounds, 1);

    // Endless refusals end like a missing answer.
    let mut attempt = Attempt::new(true, true);
    let mut now = 0;
    for _ in 0..=MAX_REFUSED {
        attempt.feed(now, Event::Busy);
        now += 5000;
        attempt.run(now);
    }
    assert_eq!(attempt.0.failed_rounds, 0);
    assert_eq!(attempt.run(now + 5000), [(now + 5000, Action::RoundFailed)]);
}

#[test]
fn a_busy_answer_does_not_affect_the_other_side() {
    let mut attempt = Attempt::new(true, false);
    attempt.feed(0, Event::Busy);
    attempt.feed(10, sync(0));
    assert!(matches!(
        attempt.run(10)[..],
        [(10, Action::Punch { .. }), ..]
    ));
    // A refusal does not end a round either.
    attempt.feed(20, Event::Busy);
    assert_eq!(attempt.run(3000).last(), Some(&(2510, Action::RoundFailed)));
}
