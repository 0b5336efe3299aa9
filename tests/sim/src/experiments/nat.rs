//! Experiment 13: a network most of whose nodes are behind NATs.
//!
//! All but a few bootstrap nodes start in client mode, without a known public address. They join
//! through servers, learn their observed addresses and have them checked by dial-back. Nodes that
//! have been publicly reachable for a minute switch to server mode; the others make reservations at
//! relays. The state machines of `kad_net::nat` make every decision, as in the daemon, and each
//! node is behind one of the laboratory's NAT types.
//!
//! Clients then look up keys and read values, and pairs of nodes connect. Finally some servers
//! become unreachable, half of them without notification. After the joins, all tables are scanned
//! once a minute for unreachable contacts.

mod modes;
mod pairs;
mod relays;
mod tables;

use std::sync::Arc;

use kad_core::raw::{Command, Config, Read};
use kad_core::{Duration, Kind as RecordKind, outcome};
use kad_net::nat::model::Kind;

use self::tables::TableScans;
use super::{Experiment, Setup, node_bytes};
use crate::load::{drive, random_put};
use crate::nat::{Front, Mix, Mode, ModePolicy};
use crate::report::{Report, Row, Samples, Target};
use crate::{Links, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "nat",
    number: 13,
    question: "Do nodes behind NATs detect their reachability and reach each other, and how much \
               do relays carry?",
    source: "Trautwein et al. 2025 (arXiv 2510.27500): 70 % of hole punches succeed in IPFS, 97.6 \
             % of these at the first try",
    nodes: 10_000,
    small: 300,
    memory: |nodes| nodes as u64 * (node_bytes(nodes, 20) + HOME_BYTES),
    run,
};

/// A twentieth of the nodes are configured as servers, but at least 250 or a quarter, whichever is
/// less. With few servers a joining node contacts all of them, and none is left to prove its
/// reachability.
const MIN_SERVERS: usize = 250;
/// From this number of nodes on, a joining node leaves most servers uncontacted.
const LARGE: usize = 1_000;
/// Connections of a node: those of the QUIC transport.
const CONNECTIONS: usize = 128;
/// Bytes of the simulator for a node's NAT, state machines and connections.
const HOME_BYTES: u64 = 60_000;
/// Joins per second as a share of the servers, low enough for them to check every new node.
const JOINS: f64 = 0.03;
/// From the last join to the first sample of modes: reachable nodes have been reachable for a
/// minute.
const SETTLE_TIME: Duration = Duration::from_secs(600);
/// Lookups, and values that are read, by clients; fewer in networks of fewer nodes.
const LOOKUPS: usize = 5_000;
const PER_SECOND: f64 = 50.0;
/// Nodes of the network that loses servers, at most: it is watched for much longer than anything
/// else takes.
const WATCHED_NODES: usize = 2_000;
/// From the loss of servers to the end: longer than a refresh.
const WATCH_DURATION: Duration = Duration::from_secs(85 * 60);

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let mut config = Config::default();
    config.client_mode = true;
    let config = Arc::new(config);
    let mut world = join(
        setup,
        setup.nodes,
        configured_servers(setup.nodes),
        None,
        &config,
    );
    let mut watch = TableScans::default();
    watch.run(&mut world, SETTLE_TIME);
    modes::add_rows(&mut report, &world);

    setup.progress.stage("lookups", 2);
    look_up(setup, &mut world, &mut report, config.k);
    setup.progress.done(1);
    read(setup, &mut world, &mut report);
    setup.progress.done(2);
    watch.scan(&world);

    setup.progress.stage("connecting", 1);
    pairs::connect(&mut world, &mut report);
    relays::add_rows(&mut report, &world);
    watch.scan(&world);
    let bad = Row::new("tables: unreachable contacts", "%", watch.share());
    report.push(bad.target(Target::AtMost(0.0)));

    if setup.nodes > WATCHED_NODES {
        report.close(&world);
        drop(world);
        world = join(
            setup,
            WATCHED_NODES,
            configured_servers(WATCHED_NODES),
            None,
            &config,
        );
        world.run_for(SETTLE_TIME);
        watch = TableScans::default();
    }
    setup.progress.stage("losing servers", 1);
    let lost = modes::lose(&mut world);
    watch.run(&mut world, WATCH_DURATION);
    modes::add_lost_rows(&mut report, &world, &lost);
    watch.add_rows(&mut report, &world, config.refresh_interval);
    report.notes.push(format!(
        "{:.0} % of all nodes are behind a NAT or firewall: {}; of these {:.0} % have a port \
         forwarded. Peer records are taken from their nodes directly, not read from the network.",
        100.0 * Mix::default().behind,
        shares(&Mix::default()),
        100.0 * Mix::default().forwarded,
    ));
    report.close(&world);
    drop(world);
    if setup.nodes >= EXPERIMENT.nodes {
        few_servers(setup, &mut report, &config);
    }
    report
}

/// Measures whether reachable nodes become servers in a network that starts with 12, with and
/// without an address check before the join.
fn few_servers(setup: &Setup<'_>, report: &mut Report, config: &Arc<Config>) {
    for (name, first) in [
        ("at once", None),
        (
            "after a minute of checks",
            Some((4, Duration::from_secs(60))),
        ),
    ] {
        let mut world = join(setup, 300, 12, first, config);
        world.run_for(SETTLE_TIME);
        let name = format!("300 nodes and 12 servers, joining {name}: reachable nodes that serve");
        report.push(Row::new(name, "%", modes::serving(&world).mean()));
        report.close(&world);
    }
}

/// The number of nodes configured as servers.
fn configured_servers(nodes: usize) -> usize {
    (nodes / 20).max(MIN_SERVERS.min(nodes / 4))
}

fn shares(mix: &Mix) -> String {
    let share =
        |(kind, share): &(Kind, f64)| format!("{} {:.0} %", modes::name(*kind), 100.0 * share);
    mix.kinds.iter().map(share).collect::<Vec<_>>().join(", ")
}

/// A network that has joined. `first`: how many servers are asked for help before a node joins, and
/// how long before.
fn join(
    setup: &Setup<'_>,
    nodes: usize,
    configured_servers: usize,
    first: Option<(usize, Duration)>,
    config: &Arc<Config>,
) -> World {
    let links = Links {
        connections: Some(CONNECTIONS),
        ..Links::default()
    };
    let mut world = setup.world(links);
    let mix = Mix::default();
    setup.progress.stage("joining", nodes as u64);
    for added in 0..nodes {
        let is_bootstrap_node = added < configured_servers;
        let (front, choice) = if is_bootstrap_node {
            (Front::OPEN, ModePolicy::Server)
        } else {
            (mix.sample(world.rng()), ModePolicy::Auto)
        };
        let id = world.rng().key().to_node_id();
        let number = world.add(id, Site::Scattered, config);
        world.settle(number, front, choice);
        if is_bootstrap_node {
            world.add_bootstrap_node(number);
        }
        match first {
            Some((asked, duration)) if !is_bootstrap_node => {
                world.join_after(number, asked, duration);
            }
            _ => world.join(number),
        }
        let rate = (world.serving().len() as f64 * JOINS).clamp(1.0, 100.0);
        world.run_for(Duration::from_secs_f64(1.0 / rate));
        if added % 64 == 0 {
            setup.progress.done(added as u64);
        }
    }
    world
}

/// Sets a target only in large networks. In small ones a joining node contacts every server and
/// leaves none to test its reachability, so it switches mode late in both directions.
fn at_scale(world: &World, row: Row, target: Target) -> Row {
    if world.len() >= LARGE {
        row.target(target)
    } else {
        row
    }
}

/// A random client whose UDP is not blocked.
fn random_client(world: &mut World) -> usize {
    loop {
        let nodes = world.len();
        let number = world.rng().below(nodes);
        if world.mode(number) == Mode::Client && world.front(number).kind != Kind::Block {
            return number;
        }
    }
}

fn lookups(nodes: usize) -> usize {
    LOOKUPS.min(2 * nodes)
}

fn look_up(setup: &Setup<'_>, world: &mut World, report: &mut Report, k: usize) {
    let mut exact = Samples::default();
    let mut requests = Samples::default();
    let begin = |world: &mut World| {
        let node = random_client(world);
        let target = world.rng().key();
        (node, Command::FindNode { target }, target)
    };
    drive(
        world,
        lookups(setup.nodes),
        PER_SECOND,
        begin,
        |world, done| {
            let truth = world.closest_to_others(done.node, done.note, k);
            let right =
                matches!(done.outcome(), Some(outcome::Closest(closest)) if closest == truth);
            exact.push(if right { 100.0 } else { 0.0 });
            requests.push(f64::from(done.query_stats.requests));
        },
    );
    let row = |what: &str, unit, result| Row::new(format!("read-only nodes: {what}"), unit, result);
    let exact = row("exact lookups", "%", exact.mean());
    report.push(at_scale(world, exact, Target::AtLeast(99.9)));
    report.push(row("requests of a lookup", "RPCs", requests.mean()));
}

/// Clients put values, and others read them.
fn read(setup: &Setup<'_>, world: &mut World, report: &mut Report) {
    let count = lookups(setup.nodes) / 5;
    let expiry = world.now().unix + Duration::from_secs(86_400);
    let mut slots = Vec::new();
    let put = |world: &mut World| {
        let (_, command, slot) = random_put(world, expiry, usize::MAX);
        (random_client(world), command, slot)
    };
    drive(world, count, PER_SECOND, put, |_, done| {
        slots.push(done.note);
    });
    let mut found = Samples::default();
    let mut next = 0;
    let get = |world: &mut World| {
        let slot = slots[next % slots.len()];
        next += 1;
        let key = slot.key;
        let kind = RecordKind::Immutable;
        let read = Read::First;
        (
            random_client(world),
            Command::FindValue { key, kind, read },
            (),
        )
    };
    drive(world, count, PER_SECOND, get, |_, done| {
        let is_there =
            matches!(done.outcome(), Some(outcome::Found { records, .. }) if !records.is_empty());
        found.push(if is_there { 100.0 } else { 0.0 });
    });
    report.push(
        Row::new("read-only nodes: values found", "%", found.mean()).target(Target::AtLeast(99.9)),
    );
}
