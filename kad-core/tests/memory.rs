//! What a machine costs in memory and in allocations, counted by the allocator itself.
#![allow(unsafe_code)] // An allocator can be written in no other way; this test is the only place that has one.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::Arc;

use kad_core::protocol::{Request, Response};
use kad_core::routing::table::ClosestScratch;
use kad_core::{
    Command, Config, Contact, Input, Instant, Kademlia, Key, NodeId, Now, Outbox, Output, ReplyId,
    RequestId, UnixTime,
};

/// Counts the allocated bytes and the allocations of this thread.
struct Counting;

thread_local! {
    static HELD: Cell<usize> = const { Cell::new(0) };
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

// SAFETY: every call goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        HELD.set(HELD.get().wrapping_add(layout.size()));
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller upholds the contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        HELD.set(HELD.get().wrapping_sub(layout.size()));
        // SAFETY: the caller upholds the contract.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The most that a machine without contacts may take, in bytes.
const EMPTY: usize = 2 * 1024 + 512;

/// The most that a machine in a network of 100,000 nodes may take, in bytes.
const FULL: usize = 22 * 1024;

fn now(micros: u64) -> Now {
    Now {
        monotonic: Instant::from_micros(micros),
        unix: UnixTime::from_secs(1_800_000_000),
    }
}

fn random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
}

/// A state machine that received requests from 100,000 nodes, each of which answered the resulting
/// PING.
fn full(outbox: &mut Outbox<u32>, config: &Arc<Config>) -> Kademlia<u32> {
    let mut state = 1;
    let mut id = || NodeId::from_limbs([0; 4].map(|_: u64| random(&mut state)));
    let mut machine = Kademlia::new(id(), Arc::clone(config), 1, now(0));
    for n in 0..100_000 {
        let from = Contact::new(id(), n);
        let request = Input::Request {
            from,
            client_mode: false,
            reply_to: ReplyId(n.into()),
            request: Request::Ping,
        };
        machine.handle(now(n.into()), request, outbox);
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
                    outbox,
                );
            }
        }
    }
    machine
}

#[test]
fn a_machine_without_contacts_takes_two_and_a_half_kibibytes() {
    let config = Arc::new(Config::default());
    let before = HELD.get();
    let machine = Kademlia::<u32>::new(NodeId::default(), Arc::clone(&config), 1, now(0));
    let heap = HELD.get().wrapping_sub(before);
    let whole = heap + size_of_val(&machine);
    eprintln!("without contacts: {whole} bytes, {heap} of them on the heap");
    assert!(whole <= EMPTY, "{whole} bytes");
}

#[test]
fn a_machine_in_a_network_of_100_000_nodes_takes_22_kibibytes() {
    let config = Arc::new(Config::default());
    let mut outbox = Outbox::new();
    let mut after_a_lookup = || {
        let mut machine = full(&mut outbox, &config);
        // The lookup allocates all scratch memory.
        let command = Command::FindNode {
            target: Key::default(),
        };
        let query = machine.query(now(1_000_000), command, &mut outbox);
        machine.handle(now(1_000_000), Input::Cancel { query }, &mut outbox);
        while outbox.pop().is_some() {}
        machine
    };
    drop(after_a_lookup()); // The outbox has grown; it is the driver's, for any number of machines.
    let before = HELD.get();
    let machine = after_a_lookup();
    let heap = HELD.get().wrapping_sub(before);
    let whole = heap + size_of_val(&machine);
    eprintln!(
        "{} contacts: {whole} bytes, {heap} of them on the heap",
        machine.table().len()
    );
    assert!(
        (250..290).contains(&machine.table().len()),
        "{} contacts",
        machine.table().len()
    );
    assert!(whole <= FULL, "{whole} bytes");
}

#[test]
fn closest_allocates_nothing_and_a_response_allocates_once() {
    let mut outbox = Outbox::new();
    let mut machine = full(&mut outbox, &Arc::new(Config::default()));
    let mut state = 2;
    let mut scratch = ClosestScratch::default();
    let mut key = || Key::from_limbs([0; 4].map(|_: u64| random(&mut state)));
    let mut sum = 0;
    for _ in 0..1000 {
        sum += machine.table().closest(key(), 20, &mut scratch).count();
    }
    let before = ALLOCATIONS.get();
    for _ in 0..1000 {
        sum += machine.table().closest(key(), 20, &mut scratch).count();
    }
    assert_eq!((ALLOCATIONS.get() - before, sum), (0, 40_000));
    let from = machine
        .table()
        .contacts()
        .next()
        .map(|entry| *entry.contact)
        .expect("a full table");
    let mut ask = |n| {
        let request = Request::FindNode {
            target: key(),
            peer_record: false,
        };
        let client_mode = false;
        let reply_to = ReplyId(n);
        machine.handle(
            now(2_000_000),
            Input::Request {
                from,
                client_mode,
                reply_to,
                request,
            },
            &mut outbox,
        );
        while outbox.pop().is_some() {}
    };
    (0..1000).for_each(&mut ask);
    let before = ALLOCATIONS.get();
    (1000..2000).for_each(&mut ask);
    let allocations = ALLOCATIONS.get() - before;
    eprintln!("closest: 0 allocations; 1000 FIND_NODE served: {allocations}");
    assert_eq!(allocations, 1000);
}

#[test]
fn unexpected_responses_allocate_nothing() {
    let mut outbox = Outbox::new();
    let mut machine = full(&mut outbox, &Arc::new(Config::default()));
    let before = HELD.get();
    for id in 0..10_000 {
        let response = Response::Nodes {
            closer: Vec::new(),
            peer_record: None,
            stores: true,
        };
        let id = RequestId(id << 20);
        machine.handle(
            now(3_000_000),
            Input::Response {
                id,
                response,
                rtt: None,
            },
            &mut outbox,
        );
    }
    assert!(outbox.is_empty());
    assert_eq!(HELD.get(), before);
}
