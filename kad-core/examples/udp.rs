//! A transport of your own: nodes that join, store, read and serve over UDP, without an async runtime.
//!
//! The core decides what to do, and its codec turns messages into signed datagrams. A driver has a socket, a clock and
//! a store. On the public internet it also needs encryption, congestion control, and proof of source addresses.
#![allow(clippy::print_stdout, clippy::disallowed_methods)] // An example has output, clocks and threads.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use kad_core::wire::{Codec, Datagrams, Scope};
use kad_core::*;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

struct Node {
    core: Kademlia<SocketAddr>,
    outbox: Outbox<SocketAddr>,
    datagrams: Datagrams<SocketAddr>,
    socket: UdpSocket,
    start: Instant,
    deadline: kad_core::Instant,
    records: BTreeMap<Slot, Record>,
}

impl Node {
    fn new(secret: u8, rules: Rules) -> Result<Self> {
        let keypair = Keypair::from_secret(&[secret; 32]); // A real node reads a random secret from a file.
        let (start, random) = (Instant::now(), RandomState::new().hash_one(secret));
        let (id, now) = (keypair.node_id(), Now::system(start));
        Ok(Self {
            core: Kademlia::new(id, Config::default().into(), random, now),
            outbox: Outbox::new(),
            datagrams: Datagrams::new(keypair, Codec::new(rules, Scope::Any), random),
            socket: UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?,
            start,
            deadline: now.monotonic,
            records: BTreeMap::new(),
        })
    }

    fn ask(&mut self, command: Command<SocketAddr>) -> Result<Event<SocketAddr>> {
        self.core
            .query(Now::system(self.start), command, &mut self.outbox);
        self.run()
    }

    /// Serves other nodes until a query has ended.
    fn run(&mut self) -> Result<Event<SocketAddr>> {
        loop {
            while let Some(output) = self.outbox.pop() {
                match output {
                    Output::Event(event) if event.ended().is_some() => return Ok(event),
                    Output::Deadline(at) => self.deadline = at,
                    Output::Store { id, op } => {
                        let reply = self.store(op);
                        let input = Input::Store { id, reply };
                        self.core.handle(Now::system(self.start), input, &mut self.outbox);
                    }
                    output => {
                        if let Some((to, datagram)) = self.datagrams.encode(Now::system(self.start), output) {
                            // The core has a timeout for each request.
                            let _ = self.socket.send_to(&datagram, to);
                        }
                    }
                }
            }
            let input = self.receive()?;
            self.core.handle(Now::system(self.start), input, &mut self.outbox);
        }
    }

    /// The next valid message, or the timeout of the core.
    fn receive(&mut self) -> Result<Input<SocketAddr>> {
        let mut datagram = [0; 1 << 16];
        loop {
            let pause = self.deadline.since(Now::system(self.start).monotonic);
            if pause.is_zero() {
                return Ok(Input::Timeout);
            }
            self.socket.set_read_timeout(Some(pause))?;
            if let Ok((length, from)) = self.socket.recv_from(&mut datagram) {
                match self
                    .datagrams
                    .decode(Now::system(self.start), &datagram[..length], from)
                {
                    Ok(input) => return Ok(input),
                    Err(Some(refusal)) => drop(self.socket.send_to(&refusal, from)),
                    Err(None) => {}
                }
            }
        }
    }

    /// The least that a store has to do; `kad-store` has complete ones.
    fn store(&mut self, op: StoreOp) -> StoreReply {
        match op {
            StoreOp::Put { entries, .. } => {
                let mut verdicts = Vec::new();
                for record in entries.into_iter().flat_map(|entry| entry.record) {
                    let held = self.records.get(&record.slot()).map(Record::as_raw);
                    verdicts.push(record::put_status(held, &record, None));
                    if verdicts.ends_with(&[Verdict::Stored]) {
                        self.records.insert(record.slot(), record);
                    }
                }
                StoreReply::Put(verdicts)
            }
            StoreOp::Get { query } => {
                let (key, kind, provider) = (query.key, query.kind, NodeId::default());
                let record = self.records.get(&Slot { key, kind, provider });
                let found = record.cloned().map(Found::Record).into_iter().collect();
                StoreReply::Found { found, next: None }
            }
            _ => StoreReply::Failed,
        }
    }
}

pub(crate) fn main() -> Result<()> {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("example", &parameters), &parameters);
    let mut contacts = Vec::new();
    for secret in 0..8 {
        let (mut node, known) = (Node::new(secret, rules)?, contacts.clone());
        contacts.push(Contact::new(node.core.local_id(), node.socket.local_addr()?));
        std::thread::spawn(move || {
            node.ask(Command::Bootstrap { contacts: known })?;
            node.run()
        });
    }
    let (mut writer, mut reader) = (Node::new(8, rules)?, Node::new(9, rules)?);
    for node in [&mut writer, &mut reader] {
        let contacts = contacts.clone();
        println!("{:?}", node.ask(Command::Bootstrap { contacts })?);
    }
    let now = Now::system(writer.start).unix;
    let record = Record::immutable(b"hello", now + Duration::from_secs(3600), &rules, now)?;
    let key = record.key();
    println!("{:?}", writer.ask(Command::put(record))?);
    let read = reader.ask(Command::get(key))?;
    let found: outcome::Found<_> = read.finished().ok_or("another event")?.result?;
    println!("{:?}", found.records.first().ok_or("not found")?.value());
    Ok(())
}
