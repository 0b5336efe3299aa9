//! One state machine, two networks: `Kademlia` as a client of BitTorrent's Mainline DHT.
//!
//! ```sh
//! cargo run -p kad-core --features std,mainline --example mainline -- dht.libtorrent.org:25401
//! ```
//!
//! The argument is any node of the DHT. Each line of standard input is a command:
//! `announce TOPIC PORT`, `peers TOPIC`, `put SALT VALUE` or `get PUBLIC_KEY SALT`. The info hash
//! of a topic is its SHA-1 hash. `put` signs with a new key and prints it.
#![allow(clippy::print_stdout, clippy::disallowed_methods)] // An example has output and clocks.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::time::{Duration, Instant};

use kad_core::mainline::{Answer, Client, Id, Item, OperationId, Output};
use kad_core::wire::Scope;
use kad_core::{Keypair, Now};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Driver {
    client: Client,
    socket: UdpSocket,
    start: Instant,
}

impl Driver {
    fn new(entry: SocketAddr) -> Result<Self> {
        let scope = if Scope::Global.admits(entry) {
            Scope::Global
        } else {
            Scope::Any
        };
        let start = Instant::now();
        Ok(Self {
            client: Client::new(scope, random()?, Now::system(start)),
            socket: UdpSocket::bind(if entry.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            })?,
            start,
        })
    }

    /// Starts an operation, and drives the client until it has finished.
    fn run(&mut self, start: impl FnOnce(&mut Client, Now) -> OperationId) -> Result<Vec<Answer>> {
        let operation = start(&mut self.client, Now::system(self.start));
        let mut buffer = [0; 2048];
        loop {
            while let Some(output) = self.client.poll_output() {
                match output {
                    // The client has a timeout for each query.
                    Output::Send { to, datagram } => drop(self.socket.send_to(&datagram, to)),
                    Output::Finished { id, .. } if id != operation => {}
                    Output::Finished { answers, .. } if answers.is_empty() => {
                        return Err("no node answered".into());
                    }
                    Output::Finished { answers, .. } => return Ok(answers),
                }
            }
            let pause = self
                .client
                .poll_timeout()
                .since(Now::system(self.start).monotonic);
            self.socket
                .set_read_timeout(Some(pause.max(Duration::from_micros(1))))?;
            match self.socket.recv_from(&mut buffer) {
                Ok((length, from)) => {
                    self.client
                        .handle_datagram(Now::system(self.start), from, &buffer[..length]);
                }
                Err(_) => self.client.handle_timeout(Now::system(self.start)),
            }
        }
    }

    fn peers(&mut self, topic: &str) -> Result<String> {
        let answers =
            self.run(|client, now| client.get_peers(now, Id::sha1(&[topic.as_bytes()])))?;
        let peers: BTreeSet<_> = answers.iter().flat_map(|answer| &answer.peers).collect();
        Ok(format!(
            "{} nodes answered with the peers {peers:?}",
            answers.len()
        ))
    }

    fn announce(&mut self, topic: &str, port: &str) -> Result<String> {
        let info_hash = Id::sha1(&[topic.as_bytes()]);
        let port = port.parse()?;
        let closest = self.run(|client, now| client.get_peers(now, info_hash))?;
        let holders =
            self.run(|client, now| client.announce(now, info_hash, Some(port), &closest))?;
        Ok(format!(
            "{} nodes took the announcement of {info_hash}",
            holders.len()
        ))
    }

    fn put(&mut self, salt: &str, value: &str) -> Result<String> {
        let owner = Keypair::from_secret(&random()?);
        let item = Item::signed(&owner, salt.as_bytes(), 1, value.as_bytes())?;
        let closest = self.run(|client, now| client.get(now, item.target(), salt.as_bytes()))?;
        let holders = self.run(|client, now| client.put(now, &item, &closest))?;
        Ok(format!(
            "{} nodes took the item of the key {}",
            holders.len(),
            owner.public()
        ))
    }

    fn get(&mut self, key: &str, salt: &str) -> Result<String> {
        let target = Item::target_of(&key.parse()?, salt.as_bytes());
        let answers = self.run(|client, now| client.get(now, target, salt.as_bytes()))?;
        let newest = answers
            .into_iter()
            .filter_map(|answer| answer.item)
            .max_by_key(Item::seq);
        let item = newest.ok_or("no node has the item")?;
        Ok(format!(
            "the item is {}",
            item.value()
                .unwrap_or_else(|| item.encoded())
                .escape_ascii()
        ))
    }
}

fn random() -> Result<[u8; 32]> {
    let mut bytes = [0; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn main() -> Result<()> {
    let entry = std::env::args()
        .nth(1)
        .ok_or("give a node of the DHT as HOST:PORT")?;
    let entry = entry
        .to_socket_addrs()?
        .min()
        .ok_or("the host has no address")?;
    let mut driver = Driver::new(entry)?;
    driver.run(|client, now| client.bootstrap(now, &[entry]))?;
    for line in std::io::stdin().lines() {
        let line = line?;
        let began = Instant::now();
        let result = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["announce", topic, port] => driver.announce(topic, port),
            ["peers", topic] => driver.peers(topic),
            ["put", salt, value] => driver.put(salt, value),
            ["get", key, salt] => driver.get(key, salt),
            _ => Err(
                "give announce TOPIC PORT, peers TOPIC, put SALT VALUE or get PUBLIC_KEY SALT"
                    .into(),
            ),
        };
        let result = result.unwrap_or_else(|error| format!("failed: {error}"));
        println!("{:.1} ms: {result}", began.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(())
}
