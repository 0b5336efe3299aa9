//! Each pair of simulated NATs behaves like the same pair of Linux routers.

use proptest::prelude::*;

use super::model::Pair;
use crate::nat::model::KINDS;
use crate::nat::model::Kind::{self, Addr, Block, Cone, Full, Fw, Leaky, Open, Sym};
use crate::nat::punch::*;

const SECOND: Duration = Duration::from_secs(1);

/// Results measured with Linux routers of these types.
fn works(one: Kind, other: Kind) -> bool {
    let blocked = [one, other].contains(&Block);
    // One side maps a new port for each destination, and the other admits only the advertised one.
    let strict = |kind| [Sym, Cone, Fw, Leaky].contains(&kind);
    let hidden = one == Sym && strict(other) || other == Sym && strict(one);
    !(blocked || hidden)
}

#[test]
fn each_pair_of_nats_behaves_like_linux_routers() {
    for one in KINDS {
        for other in KINDS {
            for swap in [false, true] {
                let elapsed = Pair::new([one, other], swap, 1)
                    .ok()
                    .and_then(|mut pair| pair.run(200 * SECOND));
                assert_eq!(
                    elapsed.is_some(),
                    works(one, other),
                    "{one:?} {other:?} {swap}"
                );
                assert!(
                    elapsed.is_none_or(|elapsed| elapsed < SECOND),
                    "{one:?} {other:?}: {elapsed:?}"
                );
            }
        }
    }
}

#[test]
fn two_symmetric_nats_make_no_attempt() {
    assert_eq!(
        Pair::new([Sym, Sym], false, 1).err(),
        Some(PunchImpossible::BothEndpointDependent)
    );
}

#[test]
fn ports_occupied_by_a_late_start_are_free_after_a_silence() {
    let mut pair = Pair::new([Leaky, Leaky], false, 1).unwrap();
    pair.late = SECOND / 2;
    let elapsed = pair.run(200 * SECOND).expect("the second round is in step");
    assert_eq!(pair.failed_rounds, 1);
    assert!(
        elapsed > 35 * SECOND && elapsed < 45 * SECOND,
        "{elapsed:?}"
    );
}

#[test]
fn without_delay_two_leaky_routers_never_connect_and_attempts_become_rare() {
    let mut pair = Pair::new([Leaky, Leaky], false, 1).unwrap();
    // One side always starts first, and its packet arrives before the other side sends.
    pair.delay = Duration::ZERO;
    pair.late = Duration::from_millis(1);
    pair.late_rounds = usize::MAX;
    assert_eq!(pair.run(3600 * SECOND), None);
    // Three rounds, ten minutes of pause, repeated.
    assert!(
        (14..=18).contains(&pair.failed_rounds),
        "{}",
        pair.failed_rounds
    );
}

#[test]
fn a_late_start_matters_only_for_leaky_routers() {
    for pair in [
        [Cone, Cone],
        [Fw, Cone],
        [Full, Sym],
        [Open, Leaky],
        [Addr, Sym],
    ] {
        let mut pair = Pair::new(pair, false, 1).unwrap();
        pair.late = SECOND;
        assert!(pair.run(4 * SECOND).is_some());
    }
}

#[test]
fn no_packets_are_sent_between_rounds() {
    let mut pair = Pair::new([Cone, Sym], false, 1).unwrap();
    assert_eq!(pair.run(130 * SECOND), None);
    for end in 0..2 {
        let of_end: Vec<_> = pair
            .punches
            .iter()
            .filter(|(_, by)| *by == end)
            .map(|(at, _)| *at)
            .collect();
        let gaps: Vec<_> = of_end
            .windows(2)
            .map(|two| two[1].since(two[0]))
            .filter(|gap| *gap > SECOND)
            .collect();
        assert_eq!(gaps.len(), 2, "three rounds: {gaps:?}");
        assert!(gaps.iter().all(|gap| *gap >= 35 * SECOND), "{gaps:?}");
    }
}

#[test]
fn both_peers_keep_the_same_connection() {
    for swap in [false, true] {
        let mut pair = Pair::new([Cone, Cone], swap, 1).unwrap();
        pair.run(SECOND).unwrap();
        let expected = if swap {
            [Dialler::Remote, Dialler::Local]
        } else {
            [Dialler::Local, Dialler::Remote]
        };
        assert_eq!(pair.settle(), expected.map(Some));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// With 5 % packet loss and a skewed start, the same pairs connect within three seconds and one
    /// more round, agree on the connection, and respect the packet limit.
    #[test]
    fn packet_loss_and_skew_do_not_change_the_outcome(
        one in 0usize..8, other in 0usize..8, swap: bool, seed: u8, late in 0u64..35, loss in 0usize..6,
    ) {
        let one = KINDS[one];
        let other = KINDS[other];
        let Ok(mut pair) = Pair::new([one, other], swap, seed) else {
            return Ok(());
        };
        pair.loss = loss;
        pair.late = Duration::from_millis(late);
        let elapsed = pair.run(120 * SECOND);
        prop_assert_eq!(elapsed.is_some(), works(one, other), "{:?} {:?}", one, other);
        // If a leaky pair loses its first punches, the next round succeeds.
        if let Some(elapsed) = elapsed && ![one, other].contains(&Leaky) {
            prop_assert!(elapsed < 3 * SECOND, "{:?} {:?}: {:?}", one, other, elapsed);
        }
        for end in 0..2 {
            let of_end = pair.punches.iter().filter(|(_, by)| *by == end).count();
            prop_assert!(of_end <= MAX_PUNCHES * (pair.failed_rounds + 1));
        }
        if elapsed.is_some() {
            let used = pair.settle();
            let agreed = matches!(
                used[..],
                [Some(Dialler::Local), Some(Dialler::Remote)] | [Some(Dialler::Remote), Some(Dialler::Local)]
            );
            prop_assert!(agreed, "{:?}", used);
        }
    }
}
