//! One table of cases, which runs for each kind of record through `Node` and through `Endpoint`.

pub(super) mod drivers;

use std::time::Duration;

use kad_node::{Kind, testing};

use self::drivers::{Driver, Endpoints, KINDS, Nodes, Read, Role, Write};
use crate::support::{HOUR, MINUTE};

/// Makes two tests of each case.
macro_rules! cases {
    ($($case:ident,)*) => {$(
        mod $case {
            use super::*;

            #[test]
            fn node() {
                for kind in KINDS {
                    testing::run(1, async |network| $case(Nodes::new(network), kind).await);
                }
            }

            #[test]
            fn endpoint() {
                for kind in KINDS {
                    testing::run(1, async |_| $case(Endpoints::default(), kind).await);
                }
            }
        }
    )*};
}

cases! {
    the_first_node_of_a_network_reads_and_writes_alone,
    operations_that_begin_during_the_join_wait_for_it,
    a_node_whose_bootstrap_node_is_down_fails_for_good,
    a_node_that_is_cut_off_claims_nothing,
    a_minority_of_dead_nodes_fails_nothing,
    a_write_that_most_peers_refuse_fails_with_the_cause,
    invalid_arguments_change_nothing,
    concurrent_writes_succeed_and_converge,
}

async fn start(driver: &mut impl Driver, roles: &[Role]) {
    for &role in roles {
        driver.start(role).await;
        driver.sleep(Duration::from_secs(5)).await;
    }
}

#[track_caller]
pub(super) fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, cause: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(cause), "'{error}' lacks '{cause}'");
}

async fn the_first_node_of_a_network_reads_and_writes_alone(mut driver: impl Driver, kind: Kind) {
    driver.start(Role::Server).await;
    assert_eq!(driver.get(0, kind, "a").await, Ok(Read::Absent), "{kind}");
    driver.put(0, Write::new(kind, "a")).await.unwrap();
    assert_eq!(driver.get(0, kind, "a").await, Ok(Read::confirmed("a")));
}

async fn operations_that_begin_during_the_join_wait_for_it(mut driver: impl Driver, kind: Kind) {
    start(&mut driver, &[Role::Server; 3]).await;
    driver.start(Role::Server).await;
    let replicas = driver.put(3, Write::new(kind, "a")).await.unwrap();
    assert!(replicas >= 3, "{kind}: {replicas}");

    driver.start(Role::Server).await;
    assert_eq!(driver.get(4, kind, "a").await, Ok(Read::confirmed("a")));
}

async fn a_node_whose_bootstrap_node_is_down_fails_for_good(mut driver: impl Driver, kind: Kind) {
    driver.start(Role::Server).await;
    driver.disconnect(0);
    driver.start(Role::Server).await;

    for pause in [Duration::ZERO, 2 * HOUR] {
        driver.sleep(pause).await;
        let cause = "this node has not reached its bootstrap nodes";
        assert_fails(driver.put(1, Write::new(kind, "a")).await, cause);
        assert_fails(driver.get(1, kind, "b").await, cause);
    }
}

async fn a_node_that_is_cut_off_claims_nothing(mut driver: impl Driver, kind: Kind) {
    start(&mut driver, &[Role::Server; 5]).await;
    driver.put(0, Write::new(kind, "a")).await.unwrap();
    driver.disconnect(0);

    for cause in ["4 nodes are unreachable", "has lost all its storing peers"] {
        assert_fails(driver.put(0, Write::new(kind, "b")).await, cause);
        assert_fails(driver.get(0, kind, "c").await, "quorum not met: 1 of");
        let held = driver.get(0, kind, "a").await;
        match kind {
            Kind::Immutable => assert_eq!(held, Ok(Read::confirmed("a"))),
            _ => assert_fails(held, "quorum not met: 1 of"),
        }
        driver.sleep(15 * MINUTE).await;
    }

    let local = Write {
        quorum: Some(1),
        ..Write::new(kind, "d")
    };
    assert_eq!(driver.put(0, local).await, Ok(1), "{kind}");
}

async fn a_minority_of_dead_nodes_fails_nothing(mut driver: impl Driver, kind: Kind) {
    start(&mut driver, &[Role::Server; 5]).await;
    driver.disconnect(0);
    driver.disconnect(1);

    assert_eq!(driver.put(2, Write::new(kind, "a")).await, Ok(3), "{kind}");
    assert_eq!(driver.get(3, kind, "a").await, Ok(Read::confirmed("a")));
    assert_eq!(driver.get(4, kind, "b").await, Ok(Read::Absent), "{kind}");
}

async fn a_write_that_most_peers_refuse_fails_with_the_cause(mut driver: impl Driver, kind: Kind) {
    start(&mut driver, &[Role::Server; 2]).await;
    start(&mut driver, &[Role::Full; 3]).await;
    assert_fails(
        driver.put(0, Write::new(kind, "a")).await,
        "quorum not met: 2 of 3 acknowledgements (3 nodes are full)",
    );
}

async fn invalid_arguments_change_nothing(mut driver: impl Driver, kind: Kind) {
    start(&mut driver, &[Role::Server; 2]).await;
    let valid = Write::new(kind, "a");
    driver.put(0, valid.clone()).await.unwrap();

    let large = Write {
        value: "x".repeat(300_000),
        ..valid.clone()
    };
    assert_fails(driver.put(0, large).await, "larger than the network allows");

    // The type of a typed record sets its TTL.
    if !matches!(kind, Kind::Application(_)) {
        let with_ttl = |ttl| Write {
            ttl: Some(ttl),
            ..valid.clone()
        };
        assert_fails(
            driver.put(0, with_ttl(Duration::from_millis(500))).await,
            "at least 1 s",
        );
        assert_fails(
            driver.put(0, with_ttl(Duration::MAX)).await,
            "does not allow this TTL",
        );
    }
    assert_eq!(driver.get(1, kind, "a").await, Ok(Read::confirmed("a")));
}

async fn concurrent_writes_succeed_and_converge(mut driver: impl Driver, kind: Kind) {
    start(&mut driver, &[Role::Server; 5]).await;
    // Only a pair has several writers. The writes of one node take turns.
    let writers = if kind == Kind::KeyValue {
        [0, 1, 1]
    } else {
        [0; 3]
    };

    for round in 0..20 {
        let writes = writers.iter().enumerate().map(|(index, &node)| {
            let mut write = Write::new(kind, "a");
            if kind != Kind::Immutable {
                write.value = format!("{round:02} {index}");
            }
            (node, write)
        });
        let writes = Vec::from_iter(writes);
        for result in driver.put_concurrently(&writes).await {
            assert!(result.is_ok(), "{kind}, round {round}: {result:?}");
        }

        let read = driver.get(3, kind, "a").await.unwrap();
        assert!(
            writes
                .iter()
                .any(|(_, write)| read == Read::confirmed(&write.value)),
            "{read:?}"
        );
        assert_eq!(driver.get(4, kind, "a").await, Ok(read), "{kind}");
        driver.sleep(Duration::from_secs(4)).await;
    }
}
