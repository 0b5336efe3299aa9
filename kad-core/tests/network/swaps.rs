//! Compare-and-swap beside the reads of the same node.

use std::sync::Arc;

use kad_core::operation::{Draft, PutOptions, Writer};
use kad_core::outcome::Written;
use kad_core::{Command, Config, Duration, Keypair, Kind, NetworkKind};

use crate::network::records::rules;
use crate::network::simulation::Simulation;

#[test]
fn the_reads_of_a_node_do_not_make_its_own_swap_fail() {
    let mut config = Config::default();
    config.network_kind = NetworkKind::Cluster;
    let mut world = Simulation::joined(1, 3, &config);
    // A swap waits for all holders, and a read only for a majority.
    world.nodes[2].remote = Duration::from_millis(150);
    let owner = Keypair::from_secret(&[1; 32]);
    let mut version = 0;

    for round in 0..30_u8 {
        world.run_for(Duration::from_secs(2));
        let draft = Draft::Signed {
            owner: Arc::new(owner.clone()),
            salt: "counter".into(),
            value: Some(vec![round].into()),
            version: None,
        };
        let key = draft.slot().key;
        let put = Command::Put {
            draft,
            options: PutOptions::default().republish(true).expected(version),
            writer: Writer::new(rules(), [owner.clone()]),
        };
        let swap = world.command(0, put);

        // Some of these reads find the new version at only one holder.
        for _ in 0..80 {
            world.command(0, Command::get(key, Kind::Signed));
            world.run_for(Duration::from_millis(5));
        }
        let (written, _) = world.wait::<Written<u32>>(swap);
        version = written
            .unwrap_or_else(|error| panic!("round {round}: {error:?}"))
            .version;
    }
}
