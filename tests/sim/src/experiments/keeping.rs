//! Experiment 15: the cost of pinning 1 GiB on a home connection.
//!
//! The node is on a cable link and stays up. All others have the session lengths measured in IPFS.
//! It publishes the chunks of its files once and then maintains them for three days.

use std::sync::Arc;

use kad_core::record::{Content, Slot};
use kad_core::{Config, Duration, Record, outcome};
use kad_net::access_link::AccessLink;

use super::{Experiment, Setup, node_bytes};
use crate::report::{Report, Row, Target};
use crate::{AccessLinks, Growth, Links, Sessions, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "keeping",
    number: 15,
    question: "How much upload does it take to keep 1 GiB available from a node on a cable link?",
    source: "storing every chunk again at 20 nodes twice a day takes 43 GB of upload a day",
    nodes: 300,
    small: 200,
    memory: |nodes| nodes as u64 * node_bytes(nodes, 20) + 10 * bytes(nodes),
    run,
};

const CHUNK: usize = 60 * 1024;
const DAY: Duration = Duration::from_secs(86_400);

/// Bytes of data and parity chunks: a store's capacity for the node's leased records. The small run
/// only exercises the code.
const fn bytes(nodes: usize) -> u64 {
    if nodes < EXPERIMENT.nodes {
        1 << 22
    } else {
        1 << 30
    }
}

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let hours = if setup.nodes < EXPERIMENT.nodes {
        3
    } else {
        72
    };
    let mut world = World::new(
        setup.seed,
        Links {
            access: AccessLinks::Same(AccessLink::CABLE),
            ..Links::quick()
        },
    );
    let config = Arc::new(Config::default());
    world.grow(setup.nodes, Site::Private, &config, Growth::default());
    world.run_for(Duration::from_secs(300));
    // Nodes added after this call stay up.
    world.churn(Sessions::ipfs());
    let id = world.rng().key().to_node_id();
    let publisher = world.add(id, Site::Private, &config);
    world.join(publisher);
    world.run_for(Duration::from_secs(300));

    // A record is three bytes longer than its value.
    let chunks = bytes(setup.nodes) / (CHUNK as u64 + 3);
    setup.progress.stage("publishing", chunks);
    let slots: Vec<Slot> = (0..chunks)
        .map(|done| {
            setup.progress.done(done);
            publish(&mut world, publisher)
        })
        .collect();
    let published = world.uploaded(publisher);
    setup.progress.stage("keeping", hours);
    for hour in 1..=hours {
        world.run_for(Duration::from_secs(3_600));
        setup.progress.done(hour);
    }
    let a_day = (world.uploaded(publisher) - published) as f64 / hours as f64 * 24.0;
    let holders = |slot: &Slot| {
        let others = (0..publisher).filter(|&node| world.holds(node, slot));
        others.count()
    };
    let counts: Vec<usize> = slots.iter().map(holders).collect();
    let lost = counts.iter().filter(|&&count| count == 0).count();
    let size = bytes(setup.nodes) as f64;
    report.push(Row::new(
        "published: upload",
        "times the size",
        published as f64 / size,
    ));
    report.push(Row::new("upload a day", "MB", a_day / 1e6).target(Target::AtMost(100.0)));
    report.push(
        Row::new("chunks that only the node itself has", "", lost as f64)
            .target(Target::AtMost(0.0)),
    );
    let mean = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
    report.push(Row::new(
        "other nodes that hold a chunk, up or not",
        "",
        mean,
    ));
    report.notes.push(format!(
        "{} MiB in {chunks} chunks and parity chunks of 60 KiB, {hours} h, {} other nodes with \
         sessions as in IPFS. The upload includes what the node sends as a holder of other nodes' \
         records.",
        bytes(setup.nodes) >> 20,
        setup.nodes
    ));
    report.close(&world);
    report
}

/// Publishes a pinned chunk, as `kad_node::files` stores it.
fn publish(world: &mut World, publisher: usize) -> Slot {
    let mut value = vec![0; CHUNK];
    value[..32].copy_from_slice(&world.rng().key().to_bytes());
    let now = world.now().unix;
    let content = Content::CHUNK;
    let record =
        Record::with_content(content, &value, now + DAY, world.rules(), now).expect("a chunk");
    let slot = record.slot();
    let command = world.put(record, true);
    let _ = world.ask::<outcome::Written<_>>(publisher, command);
    slot
}
