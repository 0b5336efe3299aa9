//! What the core costs without any IO, in a table of a network of 100,000 nodes.
#![allow(missing_docs)] // The macros of criterion make public items.

use std::hint::black_box;
use std::sync::Arc;

use criterion::{Criterion, criterion_group, criterion_main};
use kad_core::protocol::{Request, Response};
use kad_core::routing::table::{ClosestScratch, RoutingTable, TableConfig};
use kad_core::{
    Command, Config, Contact, Input, Instant, Kademlia, Key, NodeId, Now, Outbox, Output, ReplyId,
    UnixTime,
};

/// SplitMix64: the same ids in every run.
struct Rng(u64);

impl Rng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn key(&mut self) -> Key {
        Key::from_limbs([
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
        ])
    }
}

fn now(micros: u64) -> Now {
    Now {
        monotonic: Instant::from_micros(micros),
        unix: UnixTime::from_secs(1_800_000_000),
    }
}

/// A state machine that received requests from 100,000 nodes, each of which answered the resulting
/// PING.
fn full(rng: &mut Rng) -> Kademlia<u32> {
    let mut machine = Kademlia::new(
        rng.key().to_node_id(),
        Arc::new(Config::default()),
        1,
        now(0),
    );
    let mut outbox = Outbox::new();
    for n in 0..100_000 {
        let from = Contact::new(rng.key().to_node_id(), n);
        let reply_to = ReplyId(n.into());
        let request = Request::Ping;
        let asked = Input::Request {
            from,
            client_mode: false,
            reply_to,
            request,
        };
        machine.handle(now(n.into()), asked, &mut outbox);
        while let Some(output) = outbox.pop() {
            if let Output::Request { id, .. } = output {
                let response = Response::Pong {
                    unix: UnixTime::from_secs(0),
                    observed: 0,
                    version: None,
                    network_kind: kad_core::NetworkKind::Open,
                    is_kind_guessed: false,
                    stores: true,
                };
                machine.handle(
                    now(n.into()),
                    Input::Response {
                        id,
                        response,
                        rtt: None,
                    },
                    &mut outbox,
                );
            }
        }
    }
    machine
}

fn closest(c: &mut Criterion) {
    let mut rng = Rng(1);
    let mut table = RoutingTable::new(NodeId::default(), TableConfig::new(20));
    while table.len() < 266 {
        let _ = table.on_response(
            Instant::ZERO,
            &Contact::new(rng.key().to_node_id(), 0u32),
            None,
        );
    }
    let targets: Vec<Key> = (0..1024).map(|_| rng.key()).collect();
    let mut scratch = ClosestScratch::default();
    let mut turn = 0;
    c.bench_function("closest 20 of 266", |b| {
        b.iter(|| {
            turn = (turn + 1) % targets.len();
            table
                .closest(targets[turn], 20, &mut scratch)
                .for_each(|entry| {
                    black_box(entry);
                });
        });
    });
}

fn lookup(c: &mut Criterion) {
    let mut rng = Rng(2);
    let mut machine = full(&mut rng);
    let mut outbox = Outbox::new();
    // Each lookup is cancelled again, which costs its part of the time.
    c.bench_function("lookup started and drained", |b| {
        b.iter(|| {
            let command = Command::FindNode { target: rng.key() };
            let query = machine.query(now(1_000_000), command, &mut outbox);
            while let Some(output) = outbox.pop() {
                black_box(output);
            }
            machine.handle(now(1_000_000), Input::Cancel { query }, &mut outbox);
            while outbox.pop().is_some() {}
        });
    });
}

fn serve(c: &mut Criterion) {
    let mut rng = Rng(3);
    let mut machine = full(&mut rng);
    let mut outbox = Outbox::new();
    let from = machine
        .table()
        .contacts()
        .next()
        .map(|entry| *entry.contact)
        .expect("a full table");
    let mut reply = 0;
    c.bench_function("FIND_NODE served", |b| {
        b.iter(|| {
            reply += 1;
            let reply_to = ReplyId(reply);
            let request = Request::FindNode {
                target: rng.key(),
                peer_record: false,
            };
            let asked = Input::Request {
                from,
                client_mode: false,
                reply_to,
                request,
            };
            machine.handle(now(1_000_000), asked, &mut outbox);
            black_box(outbox.pop());
        });
    });
}

criterion_group!(core, closest, lookup, serve);
criterion_main!(core);
