use proptest::prelude::*;

use super::*;

const CHANGED: Change = Change {
    family: Family::V4,
    is_new_host: false,
};
const MOVED: Change = Change {
    is_new_host: true,
    ..CHANGED
};

fn at(secs: u64) -> Instant {
    Instant::from_micros(secs * 1_000_000)
}

/// Casts votes within one second and returns the resulting changes.
fn cast(observations: &mut Observations, secs: u64, votes: &[(&str, &str)]) -> Vec<Change> {
    let vote = |(observer, observed): &(&str, &str)| {
        observations.vote(
            at(secs),
            observer.parse().unwrap(),
            observed.parse().unwrap(),
        )
    };
    votes.iter().filter_map(vote).collect()
}

fn observed(observations: &Observations) -> Vec<String> {
    observations
        .candidates()
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn an_address_counts_when_three_prefixes_agree() {
    let mut observations = Observations::new(Scope::Global);
    let same = "198.51.100.7:4001";
    let out = cast(
        &mut observations,
        0,
        &[("8.8.8.1", same), ("8.8.8.1", same), ("8.8.8.2", same)],
    );
    assert_eq!((out, observed(&observations)), (vec![], vec![]));
    let out = cast(&mut observations, 0, &[("8.8.8.3", same)]);
    assert_eq!(
        (out, observed(&observations)),
        (vec![CHANGED], vec![same.to_owned()])
    );
    assert_eq!(observations.mapping(Family::V4), NatMapping::Unknown);
    cast(&mut observations, 0, &[("8.8.8.4", "198.51.100.7:9999")]);
    assert_eq!(
        observations.mapping(Family::V4),
        NatMapping::EndpointIndependent
    );
}

#[test]
fn a_customer_prefix_has_one_vote() {
    let mut observations = Observations::new(Scope::Global);
    let same = "[2001:db8:9::1]:4001";
    let sybils = [
        "2001:db8:1::1",
        "2001:db8:1:1::1",
        "2001:db8:1:ff::1",
        "2001:db8:1:7f:1::",
    ];
    let votes = sybils.map(|observer| (observer, same));
    assert_eq!(cast(&mut observations, 0, &votes), []);
    assert_eq!(observations.candidates(), []);
}

#[test]
fn a_different_port_for_each_observer_means_endpoint_dependent_mapping() {
    let mut observations = Observations::new(Scope::Global);
    let ports = [
        "198.51.100.7:1",
        "198.51.100.7:2",
        "198.51.100.7:3",
        "198.51.100.7:4",
    ];
    let observers = ["8.8.8.1", "8.8.8.2", "8.8.8.3", "8.8.8.4"];
    for (i, both) in observers.into_iter().zip(ports).enumerate() {
        assert_eq!(
            observations.mapping(Family::V4),
            NatMapping::Unknown,
            "after {i}"
        );
        cast(&mut observations, 0, &[both]);
    }
    assert_eq!(
        observations.mapping(Family::V4),
        NatMapping::EndpointDependent
    );
    assert_eq!(observed(&observations), [""; 0]);
}

#[test]
fn a_majority_of_latest_votes_for_another_host_reports_a_move() {
    let mut observations = Observations::new(Scope::Global);
    let observers = ["8.8.8.1", "8.8.8.2", "8.8.8.3", "8.8.8.4"];
    let old = "198.51.100.7:4001";
    let new = "203.0.113.9:4001";
    cast(
        &mut observations,
        0,
        &observers.map(|observer| (observer, old)),
    );
    let mut out = Vec::new();
    for observer in observers {
        out.extend(cast(&mut observations, 9, &[(observer, new)]));
    }
    assert!(out.contains(&CHANGED));
    assert_eq!(observed(&observations), [new]);
    // Although the old address lost its quorum before the new one gained one.
    assert!(out.contains(&MOVED));

    let many: Vec<String> = (1..=7).map(|n| format!("9.9.{n}.1")).collect();
    let mut out = Vec::new();
    for (i, observer) in many.iter().enumerate() {
        let observed = if i < 3 { old } else { "192.0.2.1:5" };
        out.extend(cast(&mut observations, 10, &[(observer, observed)]));
    }
    assert!(
        !out.contains(&MOVED),
        "four still see the new address, and it is tied"
    );
    out.extend(cast(&mut observations, 11, &[("9.9.9.9", "192.0.2.1:5")]));
    assert!(out.contains(&MOVED));
}

#[test]
fn votes_expire_after_half_an_hour() {
    let mut observations = Observations::new(Scope::Global);
    let same = "198.51.100.7:4001";
    for (secs, observer) in (0..).zip(["8.8.8.1", "8.8.8.2", "8.8.8.3", "8.8.8.4"]) {
        cast(&mut observations, secs, &[(observer, same)]);
    }
    let mut expiries = Vec::new();
    while let Some(due) = observations.poll_timeout() {
        let changes = observations.expire(due);
        expiries.push((due, observed(&observations).len(), changes.len()));
    }
    assert_eq!(
        expiries,
        [
            (at(1800), 1, 1),
            (at(1801), 0, 1),
            (at(1802), 0, 0),
            (at(1803), 0, 0)
        ]
    );
}

#[test]
fn a_network_change_removes_all_votes() {
    let mut observations = Observations::new(Scope::Global);
    let same = "198.51.100.7:4001";
    cast(
        &mut observations,
        0,
        &[("8.8.8.1", same), ("8.8.8.2", same), ("8.8.8.3", same)],
    );
    assert_eq!(observed(&observations), [same]);
    observations.on_network_change(None);
    assert_eq!(
        (observed(&observations).len(), observations.poll_timeout()),
        (0, None)
    );
}

#[test]
fn a_change_of_one_family_keeps_the_votes_of_the_other() {
    let mut observations = Observations::new(Scope::Global);
    let v4 = "198.51.100.7:4001";
    let v6 = "[2001:db8::7]:4001";
    for n in 1..=4 {
        let observers = [format!("8.8.8.{n}"), format!("2001:db8:{n}::1")];
        cast(
            &mut observations,
            0,
            &[(&observers[0], v4), (&observers[1], v6)],
        );
    }
    assert_eq!(observed(&observations), [v4, v6]);
    observations.on_network_change(Some(Family::V6));
    assert_eq!(observations.mapping(Family::V6), NatMapping::Unknown);
    assert_eq!(observed(&observations), [v4]);
    assert_eq!(
        observations.mapping(Family::V4),
        NatMapping::EndpointIndependent
    );
}

#[test]
fn votes_of_private_observers_count_in_private_networks_only() {
    let votes = [
        ("192.168.1.1", "198.51.100.7:1"),
        ("10.0.0.1", "198.51.100.7:1"),
        ("100.64.0.9", "198.51.100.7:1"),
        ("8.8.8.8", "10.0.0.7:1"),
        ("8.8.8.8", "198.51.100.7:0"),
        ("8.8.8.8", "[2001:db8::1]:1"),
        ("::1", "[2001:db8::1]:1"),
    ];
    let mut observations = Observations::new(Scope::Global);
    assert_eq!(cast(&mut observations, 0, &votes), []);
    assert_eq!(
        (observations.votes().count(), observations.poll_timeout()),
        (0, None)
    );
    let mut observations = Observations::new(Scope::Any);
    cast(&mut observations, 0, &votes);
    assert_eq!(
        (observations.votes().count(), observed(&observations).len()),
        (5, 1)
    );
}

#[test]
fn votes_are_bounded() {
    let mut observations = Observations::new(Scope::Global);
    for n in 0..100u8 {
        observations.vote(
            at(n.into()),
            [9, 9, n, 9].into(),
            ([198, 51, 100, 7], 4001).into(),
        );
    }
    assert_eq!(observations.votes().count(), MAX_VOTES);
}

proptest! {
    /// The oracle keeps every vote and counts at the end.
    #[test]
    fn candidates_and_mapping_are_those_of_the_last_votes(
        reports in prop::collection::vec((0u64..300, 0u8..12, 0u8..4, any::<bool>()), 0..60),
    ) {
        let mut observations = Observations::new(Scope::Global);
        let mut secs = 0;
        let mut history = Vec::new();
        for (wait, observer, port, own_port) in reports {
            secs += wait;
            // A port for each observer, as a symmetric NAT maps, or a few shared ones.
            let port = if own_port { 100 + u16::from(observer) } else { u16::from(port) + 1 };
            let observed = SocketAddr::from(([198, 51, 100, 7], port));
            while let Some(due) = observations.poll_timeout().filter(|due| *due <= at(secs)) {
                observations.expire(due);
            }
            observations.vote(at(secs), [9, 9, 9, observer].into(), observed);
            history.push((secs, observer, observed));
        }
        let mut last = BTreeMap::new();
        for &(when, observer, observed) in &history {
            last.insert(observer, (when, observed));
        }
        let valid: Vec<_> = last.values().filter(|(when, _)| secs - when < 1800).map(|(_, observed)| *observed).collect();
        let votes = |observed: &SocketAddr| valid.iter().filter(|other| *other == observed).count();
        let mut agreed: Vec<_> = valid.iter().copied().filter(|observed| votes(observed) >= 3).collect();
        agreed.sort_unstable();
        agreed.dedup();
        let candidates = observations.candidates();
        prop_assert_eq!(candidates.len(), agreed.len().min(MAX_CANDIDATES));
        prop_assert!(candidates.iter().all(|observed| agreed.contains(observed)));
        prop_assert!(candidates.windows(2).all(|two| votes(&two[0]) >= votes(&two[1])));
        let most = valid.iter().map(votes).max().unwrap_or(0);
        let mapping = match valid.len() {
            0..4 => NatMapping::Unknown,
            all if 4 * most >= 3 * all => NatMapping::EndpointIndependent,
            _ if most == 1 => NatMapping::EndpointDependent,
            _ => NatMapping::Unknown,
        };
        prop_assert_eq!(observations.mapping(Family::V4), mapping);
    }
}

#[test]
fn votes_are_counted_by_family_age_and_customer_prefix() {
    let mut observations = Observations::new(Scope::Global);
    cast(&mut observations, 0, &[("8.8.8.1", "198.51.100.7:4001")]);
    cast(
        &mut observations,
        100,
        &[
            ("8.8.8.2", "198.51.100.7:4001"),
            ("2001:db8:1::1", "[2001:db8:9::1]:4001"),
        ],
    );
    let minute = Duration::from_secs(60);
    let within = |family, window| observations.votes_within(at(120), family, window);
    assert_eq!(within(Family::V4, minute), 1);
    assert_eq!(within(Family::V4, minute * 10), 2);
    assert_eq!(within(Family::V6, minute), 1);
    let has_voted = |ip: &str| observations.has_vote_of(at(120), ip.parse().unwrap(), minute);
    assert!(has_voted("8.8.8.2") && has_voted("2001:db8:1:ff::9"));
    assert!(!has_voted("8.8.8.1") && !has_voted("8.8.8.3") && !has_voted("2001:db8:1:100::1"));
    assert_eq!(observations.tallies.len(), 2);
}
