//! A gossipsub chat that finds the peers of its topic in the DHT.
//!
//! ```text
//! chat TOPIC LISTEN [PEER]
//! ```

use anyhow::{Result, bail};
use futures::{FutureExt as _, StreamExt as _};
use kad_node::{NetworkKind, Node, topic_key};
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::{SwarmBuilder, gossipsub, identity, noise, tcp, yamux};
use tokio::sync::mpsc;

#[derive(NetworkBehaviour)]
struct App {
    gossip: gossipsub::Behaviour,
    dht: kad_libp2p::Behaviour,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [topic, listen, peer @ ..] = &arguments[..] else {
        bail!("usage: chat TOPIC LISTEN [PEER]");
    };
    let key = identity::Keypair::generate_ed25519();

    // The first node founds the network, and further nodes join it.
    let builder = Node::builder().network("chat-example");
    let builder = match peer.first() {
        Some(peer) => builder.bootstrap(kad_libp2p::peer(&peer.parse()?)?),
        None => builder.network_kind(NetworkKind::Open),
    };
    let (node, dht) = kad_libp2p::spawn(&key, builder).await?;

    // Your application has all of this already, except for the field `dht`.
    let signed = gossipsub::MessageAuthenticity::Signed(key.clone());
    let gossip = gossipsub::Behaviour::new(signed, gossipsub::Config::default())
        .map_err(anyhow::Error::msg)?;
    let mut swarm = SwarmBuilder::with_existing_identity(key)
        .with_tokio()
        .with_tcp(
            tcp::Config::default(),
            noise::Config::new,
            yamux::Config::default,
        )?
        .with_behaviour(|_| App { gossip, dht })?
        .build();
    swarm.listen_on(listen.parse()?)?;
    let gossip_topic = gossipsub::IdentTopic::new(topic);
    swarm.behaviour_mut().gossip.subscribe(&gossip_topic)?;

    // The node needs the swarm, so its operations run beside the swarm, never inside of an arm.
    let announcing = async {
        if !peer.is_empty() {
            node.joined().await?;
        }
        let announcement = node.providers().announce(topic_key(topic));
        anyhow::Ok(announcement.republish().await?)
    };
    let mut announcing = Box::pin(announcing.fuse());
    let mut members = node.providers().watch(topic_key(topic));

    // A read of tokio's `stdin` would keep the program from ending.
    let (typed, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .try_for_each(|line| typed.blocking_send(line))
    });
    loop {
        tokio::select! {
            announced = &mut announcing => drop(announced?),
            Some(members) = members.next() => {
                // After a failed read, the watch goes on.
                let Ok(members) = members else { continue };
                let others = members.iter().filter(|member| member.id != node.id());
                for options in others.filter_map(kad_libp2p::dial_opts) {
                    // The swarm refuses to dial a peer to which it is connected.
                    let _ = swarm.dial(options);
                }
            }
            line = lines.recv() => {
                let Some(line) = line.transpose()? else { return Ok(()) };
                if let Err(error) = swarm.behaviour_mut().gossip.publish(gossip_topic.clone(), line) {
                    eprintln!("not sent: {error}");
                }
            }
            event = swarm.select_next_some() => match event {
                SwarmEvent::NewListenAddr { address, .. } => println!("{address}/p2p/{}", swarm.local_peer_id()),
                SwarmEvent::Behaviour(AppEvent::Gossip(gossipsub::Event::Message { message, .. })) => {
                    println!("> {}", String::from_utf8_lossy(&message.data));
                }
                _ => {}
            },
        }
    }
}
