//! A chat without a server: the latest message of each participant is a signed record, signed with
//! their key.
//!
//! `cargo run -p kad-node --example chat`
//!
//! Each participant knows the public keys of the others; a real application would exchange them
//! first. A participant sends a message by writing the next version of its record under the salt
//! "chat", and receives messages by polling the records of the others. Messages cannot be forged:
//! holders and readers verify each signature.

#![allow(clippy::print_stdout)] // Examples print their results.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use kad_node::net::WireAddress;
use kad_node::{Node, NodeId, Peer, PublicKey};

/// The salt of each participant's record.
const SALT: &[u8] = b"chat";

/// Interval and timeout of polling for new messages.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(30);

/// A participant: a name, a node, and the state of the conversation.
struct Participant {
    name: &'static str,
    node: Node,
    friends: HashMap<PublicKey, &'static str>,
    /// The newest version of each friend's record that has been printed.
    seen: HashMap<PublicKey, u64>,
}

impl Participant {
    async fn join(name: &'static str, first: Option<Peer>) -> Result<Self, Box<dyn Error>> {
        let mut builder = Node::builder()
            .network("chat example")
            .listen("127.0.0.1:0".parse()?);
        if let Some(first) = &first {
            builder = builder.bootstrap(first.clone());
        }
        let node = builder.spawn().await?;
        if first.is_some() {
            node.joined().await?;
        }
        Ok(Self {
            name,
            node,
            friends: HashMap::new(),
            seen: HashMap::new(),
        })
    }

    async fn say(&self, line: &str) -> Result<(), Box<dyn Error>> {
        self.node.signed().put(SALT, line).await?;
        Ok(())
    }

    /// Prints new messages, and returns their number.
    async fn listen(&mut self) -> Result<usize, Box<dyn Error>> {
        let mut lines = 0;
        for (key, friend) in &self.friends {
            let owner = NodeId::from_public_key(key);
            let Some(newest) = self.node.signed().get(owner, SALT).await? else {
                continue;
            };
            if self.seen.insert(*key, newest.version) == Some(newest.version) {
                continue;
            }
            let line = String::from_utf8_lossy(&newest.value);
            println!("[{}'s screen] {friend}: {line}", self.name);
            lines += 1;
        }
        Ok(lines)
    }

    /// Polls until another participant has said something.
    async fn wait_for_message(&mut self) -> Result<(), Box<dyn Error>> {
        let polling = async {
            while self.listen().await? == 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        tokio::time::timeout(TIMEOUT, polling).await?
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let ada = Participant::join("Ada", None).await?;
    let first = Peer::from(ada.node.local().address.sockets()[0]);
    let ben = Participant::join("Ben", Some(first.clone())).await?;
    let eve = Participant::join("Eve", Some(first)).await?;

    let mut all = [ada, ben, eve];
    let names: Vec<_> = all
        .iter()
        .map(|one| (one.node.keypair().public(), one.name))
        .collect();
    for one in &mut all {
        let others = names.iter().filter(|(_, name)| *name != one.name);
        one.friends = others.copied().collect();
    }

    let conversation = [
        (0, "Is this thing on?"),
        (1, "Loud and clear."),
        (2, "No server anywhere!"),
        (0, "And nobody can put words into my mouth."),
    ];
    for (speaker, line) in conversation {
        all[speaker].say(line).await?;
        for (listener, participant) in all.iter_mut().enumerate() {
            if listener != speaker {
                participant.wait_for_message().await?;
            }
        }
    }

    for one in &all {
        one.node.shutdown().await?;
    }
    Ok(())
}

#[test]
fn three_nodes_chat() {
    main().unwrap();
}
