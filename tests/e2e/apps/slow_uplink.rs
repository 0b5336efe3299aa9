//! A node behind a slow uplink stores as reliably as any other.

use std::time::Duration;

use kad_net::access_link::AccessLink;
use kad_node::files::PutFileOptions;
use kad_node::{ModePolicy, Node, testing};

use crate::support::apps::{StartApp as _, app, with_apps};

/// Nodes on fast links.
const HOLDERS: usize = 9;

#[test]
fn a_file_reaches_all_holders_over_a_slow_uplink_without_timeouts() {
    testing::run(1, async |network| {
        let builder = with_apps(Node::builder()).chunk_replicas(HOLDERS);
        network.start_apps(HOLDERS, builder.clone()).await.unwrap();
        let client = network
            .start_behind(builder.mode(ModePolicy::Client), AccessLink::ADSL)
            .await
            .map(app)
            .unwrap();
        let before = client.diagnostics().stats().await.unwrap().core;

        // Sent once to nine holders: 4.8 seconds at 1 Mbit/s, and no STORE may take longer than
        // four once it has left.
        let file: Vec<u8> = (0..600_000u32).map(|n| (n ^ n >> 8) as u8).collect();
        let options = PutFileOptions::default()
            .wait_for_all(true)
            .parity(kad_node::files::Parity::None);
        let began = network.elapsed();
        let stored = client
            .files()
            .put(&file[..], options, |_| ())
            .await
            .unwrap();
        assert_eq!(stored.fewest_replicas, HOLDERS);
        assert!(
            network.elapsed() - began > Duration::from_secs(4),
            "the link is not slow"
        );

        let after = client.diagnostics().stats().await.unwrap().core;
        assert_eq!(after.contacts_removed, before.contacts_removed);
        assert_eq!(after.timeouts, before.timeouts);
    });
}
