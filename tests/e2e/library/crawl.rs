//! Crawls of in-memory networks whose members are known.

use std::net::SocketAddr;
use std::time::Duration;

use kad_core::QueryError;
use kad_node::crawl::CrawlOptions;
use kad_node::{NodeError, testing};

use crate::support::with_k;

/// Small buckets, so that no node knows all others.
const K: u16 = 8;

#[test]
fn a_crawl_finds_live_nodes_and_counts_dead_ones() {
    testing::run(1, async |network| {
        let private = |number| SocketAddr::from(([10, 0, 0, number], 4000));
        let mut nodes = vec![network.spawn_at(private(1), with_k(K)).await.unwrap()];
        for number in 2..=40 {
            let builder = with_k(K).bootstrap(private(1));
            let node = network.spawn_at(private(number), builder).await.unwrap();
            node.joined().await.unwrap();
            nodes.push(node);
        }
        let before = nodes[0]
            .diagnostics()
            .crawl(CrawlOptions::default())
            .await
            .unwrap();
        assert_eq!((before.size, before.discovered, before.dead), (40, 39, 0));
        assert!(before.is_complete());
        assert_eq!((before.subnets.private, before.latency.nodes()), (39, 39));

        // Disconnected nodes stay in the routing tables of the others until requests to them fail.
        for node in &nodes[30..] {
            network.disconnect(node);
        }
        let after = nodes[0]
            .diagnostics()
            .crawl(CrawlOptions::default().parallel(4))
            .await
            .unwrap();
        assert_eq!((after.size, after.reachable), (30, 29), "{after:?}");
        assert!(
            (1..=10).contains(&after.dead) && after.unknown == 0,
            "{after:?}"
        );
        let dead: u64 = after.buckets.iter().map(|bucket| bucket.dead).sum();
        assert!(dead >= after.dead as u64, "{after:?}");
        assert!(
            after
                .buckets
                .iter()
                .all(|bucket| bucket.dead <= bucket.known)
        );
    });
}

#[test]
fn a_crawl_reports_round_trip_times_without_handshakes() {
    testing::run(2, async |network| {
        network.set_latency(Duration::from_millis(20)..=Duration::from_millis(20));
        let nodes = network.start_many(12, with_k(K)).await.unwrap();
        let crawler = network.start(with_k(K)).await.unwrap();
        let crawl = crawler
            .diagnostics()
            .crawl(CrawlOptions::default())
            .await
            .unwrap();
        assert_eq!(crawl.reachable, nodes.len());
        let fastest = crawl.latency.quantile(0.0).unwrap();
        // With a handshake it would be 80 at least.
        let ms = Duration::from_millis;
        assert!((ms(40)..ms(80)).contains(&fastest), "{fastest:?}");
    });
}

#[test]
fn a_dropped_or_stopped_crawl_cancels_its_requests() {
    testing::run(3, async |network| {
        network.set_latency(Duration::from_millis(5)..=Duration::from_millis(5));
        let nodes = network.start_many(20, with_k(K)).await.unwrap();
        let crawler = &nodes[7];
        let settled = |crawl: &kad_node::crawl::CrawlReport| crawl.reachable + crawl.dead;

        // Stopped when the first has answered.
        let (answered, stop) = tokio::sync::oneshot::channel();
        let mut answered = Some(answered);
        let stopped = crawler.diagnostics().crawl_until(
            CrawlOptions::default().parallel(1),
            async { stop.await.unwrap() },
            |_| {
                if let Some(answered) = answered.take() {
                    answered.send(()).unwrap();
                }
            },
        );
        let stopped = stopped.await.unwrap();
        assert!(stopped.stopped && !stopped.is_complete());
        assert!(
            (1..19).contains(&settled(&stopped)) && stopped.unknown > 0,
            "{stopped:?}"
        );

        let dropped = crawler.diagnostics().crawl(CrawlOptions::default());
        assert!(
            tokio::time::timeout(Duration::from_millis(7), dropped)
                .await
                .is_err()
        );
        // The driver handles the cancellations before this command. A refresh and the end of the
        // join may still run.
        let stats = crawler.diagnostics().stats().await.unwrap();
        assert!(stats.core.queries <= 2, "{stats:?}");
        assert_eq!(
            crawler
                .diagnostics()
                .crawl(CrawlOptions::default())
                .await
                .unwrap()
                .size,
            20
        );
    });
}

#[test]
fn a_crawl_without_contacts_fails() {
    testing::run(4, async |network| {
        let alone = network.start(with_k(K)).await.unwrap();
        let error = alone
            .diagnostics()
            .crawl(CrawlOptions::default())
            .await
            .unwrap_err();
        assert!(
            matches!(error, NodeError::Query(QueryError::NoContacts)),
            "{error}"
        );
    });
}
