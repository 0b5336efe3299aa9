//! A custom transport: nodes that join, store, read and serve over UDP, without an async
//! runtime.
#![allow(clippy::print_stdout, clippy::disallowed_methods)] // An example has output, clocks and threads.

use std::hash::{BuildHasher as _, RandomState};
use std::io::ErrorKind::{ConnectionReset, Interrupted, TimedOut, WouldBlock};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use kad_core::endpoint::{Config, Endpoint, Event, Output, PutOptions};
use kad_core::wire::Scope;
use kad_core::{Contact, Keypair, Kind, Now, Record};
use kad_store::{Limits, Store};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Node {
    dht: Endpoint<SocketAddr, Store>,
    socket: UdpSocket,
    start: Instant,
}

impl Node {
    /// Starts a node, which joins the network of `peers` if there are any.
    fn start(secret: u8, peers: &[Contact<SocketAddr>]) -> Result<Self> {
        let keypair = Keypair::from_secret(&[secret; 32]); // A real node reads a random secret from a file.
        let config = Config::builder("example").max_frame(1200).scope(Scope::Any);
        let store = Store::in_memory(Limits::default());
        let start = Instant::now();
        let seed = RandomState::new().hash_one(secret);
        let dht = Endpoint::new(keypair, config.build()?, store, seed, Now::system(start));
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        let mut node = Self { dht, socket, start };
        if !peers.is_empty() {
            node.dht.bootstrap(node.now(), peers);
            match node.next_event()? {
                Event::Bootstrapped(_, contacts) => println!("joined; contacts: {}", contacts?),
                event => return Err(format!("not joined: {event:?}").into()),
            }
        }
        Ok(node)
    }

    fn now(&self) -> Now {
        Now::system(self.start)
    }

    /// Drives the endpoint, and so serves its peers, until it has an event.
    fn next_event(&mut self) -> Result<Event<SocketAddr>> {
        loop {
            match self.dht.poll_output() {
                Output::Transmit { to, bytes } => {
                    // One unreachable peer must not stop the node.
                    if let Err(error) = self.socket.send_to(&bytes, to) {
                        eprintln!("cannot send to {to}: {error}");
                    }
                }
                Output::Event(event) => return Ok(event),
                Output::Timeout(at) => match at.since(self.now().monotonic) {
                    Duration::ZERO => self.dht.handle_timeout(self.now()),
                    timeout => self.receive(timeout)?,
                },
            }
        }
    }

    fn receive(&mut self, timeout: Duration) -> Result<()> {
        let mut buffer = [0; 1 << 16]; // On Windows, a datagram that exceeds the buffer is an error.
        self.socket.set_read_timeout(Some(timeout))?;
        match self.socket.recv_from(&mut buffer) {
            Ok((length, from)) => self
                .dht
                .handle_datagram(self.now(), from, &buffer[..length]),
            Err(error)
                if matches!(
                    error.kind(),
                    WouldBlock | TimedOut | Interrupted | ConnectionReset
                ) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn serve(mut self) {
        while self
            .next_event()
            .inspect_err(|error| eprintln!("{error}"))
            .is_ok()
        {}
    }
}

fn main() -> Result<()> {
    let mut peers = Vec::new();
    for secret in 0..8 {
        let node = Node::start(secret, &peers)?;
        peers.push(Contact::new(node.dht.id(), node.socket.local_addr()?));
        std::thread::spawn(|| node.serve());
    }

    let mut writer = Node::start(8, &peers)?;
    let now = writer.now().unix;
    let record = Record::immutable(
        b"hello",
        now + Duration::from_secs(3600),
        writer.dht.rules(),
        now,
    )?;
    let key = record.key();
    writer
        .dht
        .put(writer.now(), record, PutOptions::default())?;
    match writer.next_event()? {
        Event::Put(_, stored) => println!("stored on {} peers", stored?.holders.len()),
        event => return Err(format!("not stored: {event:?}").into()),
    }
    std::thread::spawn(|| writer.serve());

    let mut reader = Node::start(9, &peers)?;
    reader.dht.get(reader.now(), key, Kind::Immutable);
    match reader.next_event()? {
        Event::Got(_, records) => {
            println!("read {:?}", records?.first().ok_or("not found")?.value());
        }
        event => return Err(format!("not read: {event:?}").into()),
    }
    Ok(())
}

#[test]
fn nodes_over_udp_join_store_and_read() {
    main().unwrap();
}
