//! Arguments that several commands share. Flags override the environment, which overrides the config file.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kad_core::{Contact, Keypair, NodeId};
use kad_net::WireAddress as _;
use kad_net::quic::QuicAddress;
use kad_node::{Node, NodeError, Peer, PutOptions};
use serde::{Deserialize, Serialize};

use super::bootstrap::Bootstrap;
use super::config::{KindSetting, Settings, given_or};
use super::control::{self, ControlClient, Request};
use super::key::read_key;
use super::output::{Failure, notice};
use super::parse::{parse_count, parse_duration, parse_parity};

/// Contacts of a running node through which a command joins, besides that node.
const MAX_CONTACTS: usize = 8;

/// Selects a network.
#[derive(Debug, Clone, Default, PartialEq, Args, Serialize, Deserialize)]
#[command(next_help_heading = "Network")]
pub(crate) struct NetworkArgs {
    /// Name of the network [default: nautilus]
    #[arg(long, value_name = "NAME", env = "KAD_NETWORK", hide_env_values = true)]
    network: Option<String>,
    /// Secret of a closed network, which only nodes with the same file can join; make one with 'kad-node key new'
    #[arg(long, value_name = "FILE")]
    network_secret_file: Option<PathBuf>,
    /// Whose machines the peers are; a data directory records it [default: own with a secret, or in a private network
    /// that has a name, a bootstrap node or a listening address; else open]
    #[arg(long, value_enum, value_name = "KIND")]
    network_kind: Option<KindSetting>,
    /// Copies of each chunk of a file, or one on each node of a smaller network; give all nodes the same number
    /// [default: 5]
    #[arg(long, value_name = "N", value_parser = parse_count)]
    copies: Option<usize>,
    /// Parity of new files: 20+5 adds 5 parity chunks to every 20, and any 20 of the 25 restore the data; or none
    /// [default: 20+5, or that of the running node]
    #[arg(long, value_name = "DATA+PARITY", value_parser = |text: &str| parse_parity(text).map(|_| text.to_owned()))]
    pub(crate) parity: Option<String>,
    /// Use private addresses that peers at public addresses return; such peers can then direct packets at your local
    /// network
    #[arg(long)]
    allow_private_addresses: bool,
    /// The secret with which a standalone node admits its commands.
    #[arg(skip)]
    standalone_secret: Option<[u8; 32]>,
    /// Config file (TOML); flags and environment variables override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Selects a network, and the nodes through which to join it.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Network")]
pub(crate) struct JoinArgs {
    /// Bootstrap node, or mainline:PUBLIC_KEY of a node started with --mainline; repeat the flag for more than one
    /// [default: KAD_BOOTSTRAP]
    #[arg(long, value_name = "[ID@]HOST:PORT", value_delimiter = ',')]
    bootstrap: Vec<Bootstrap>,
    /// Find members through BitTorrent's Mainline DHT, without bootstrap nodes. Corporate firewalls may flag this as
    /// BitTorrent traffic, and the name of a network without a secret is enough to find and join it
    #[arg(long)]
    mainline: bool,
    /// Node of the Mainline DHT to ask first; repeat the flag for more than one [default: dht.libtorrent.org and other
    /// public nodes]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    mainline_entry: Vec<Peer>,
    /// Disable mDNS discovery on the local network
    #[arg(long)]
    no_mdns: bool,
    #[command(flatten)]
    pub(crate) network: NetworkArgs,
}

/// Selects a network for a client.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Network")]
pub(crate) struct ClientArgs {
    #[command(flatten)]
    pub(crate) join: JoinArgs,
    /// Use the node running in this data directory [default: KAD_DATA, or this user's only running node,
    /// unless bootstrap nodes are given]
    #[arg(long, value_name = "DIR", conflicts_with = "bootstrap")]
    data: Option<PathBuf>,
}

/// Selects a network, and the identity of a client that exchanges data with peers.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Network")]
pub(crate) struct PeerArgs {
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// Key file to use as this node's identity; no other running node may use it [default: a new key]
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

/// Selects the key that signs a record.
#[derive(Debug, Clone, Args)]
pub(crate) struct SignerArgs {
    /// Key file of the owner, which signs the record; make one with 'kad-node key new'
    #[arg(long, value_name = "FILE")]
    sign_with: Option<PathBuf>,
}

impl SignerArgs {
    pub(crate) fn keypair(&self) -> Result<Keypair, Failure> {
        let missing = "the record must be signed; give a key file with --sign-with FILE (make one with 'kad-node key new')";
        read_key(self.sign_with.as_ref().ok_or_else(|| Failure::usage(missing))?)
    }
}

/// What a command needs to join the network of a running node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Membership {
    /// The options with which the node was started.
    pub(crate) network: NetworkArgs,
    /// Whether the first of the contacts is the node itself. A node in client mode answers no requests.
    pub(crate) is_server: bool,
    contacts: Vec<([u8; 32], SocketAddr)>,
}

impl Membership {
    pub(crate) async fn of(node: &Node, network: NetworkArgs) -> Result<Self, NodeError> {
        let is_server = !node.is_client();
        let own = is_server.then(|| node.local().clone());
        let contacts = node.contacts().await?.into_iter().take(MAX_CONTACTS);
        let peers = own.into_iter().chain(contacts.map(|(_, contact)| contact));
        let contacts = peers.map(|peer| (peer.id.to_bytes(), peer.address.sockets()[0]));
        Ok(Self {
            network,
            is_server,
            contacts: contacts.collect(),
        })
    }

    pub(crate) fn contacts(&self) -> impl Iterator<Item = Contact<QuicAddress>> {
        let contacts = self.contacts.iter();
        contacts.map(|&(id, address)| Contact::new(NodeId::from_bytes(id), address.into()))
    }
}

impl ClientArgs {
    /// The data directory of the running node to use; `None` if there is none, or bootstrap nodes are given.
    pub(crate) fn running_node(&self) -> Result<Option<PathBuf>, Failure> {
        if self.data.is_none() && (self.join.mainline || self.join.has_bootstrap()?) {
            return Ok(None);
        }
        let named = control::given_directory(self.data.as_ref());
        let network = NetworkArgs {
            copies: None,
            parity: None,
            ..self.join.network.clone()
        };
        Ok(match (named, &control::running_nodes()[..]) {
            (None, [data]) if network == NetworkArgs::default() => Some(data.clone()),
            (named, _) => named,
        })
    }

    /// Sends a `Join` or `Proxy` request to a running node, which must belong to the network that the command names.
    pub(crate) async fn membership(
        &self,
        node: &mut ControlClient<'_>,
        request: Request,
    ) -> Result<Membership, Failure> {
        let mut membership: Membership = node.query(request).await?;
        let (named, joined) = (&self.join.network.network, &membership.network.network);
        if named.is_some() && named != joined {
            return Err(Failure::usage(format!(
                "the node running in {} belongs to the network {}; leave out --network, or give --bootstrap",
                node.data.display(),
                joined.as_deref().unwrap_or_default()
            )));
        }
        let (given, running) = (&self.join.network, &mut membership.network);
        if given.copies.is_some() && given.copies != running.copies {
            return Err(Failure::usage(format!(
                "the node running in {} keeps {} copies; leave out --copies, or give it to 'kad-node run' on all nodes",
                node.data.display(),
                running.copies.unwrap_or_default()
            )));
        }
        running.parity = given.parity.clone().or_else(|| running.parity.take());
        Ok(membership)
    }

    /// The settings of the command's own node. It joins through the given bootstrap nodes, or else through a running
    /// node, or else through mDNS.
    pub(crate) async fn settings(&self) -> Result<Settings, Failure> {
        let Some(data) = self.running_node()? else {
            return self.join.settings();
        };
        let mut node = ControlClient::connect(&data).await?;
        let membership = self.membership(&mut node, Request::Join).await?;
        let data = data.display();
        notice(&format!("joining through the node running in {data}"));
        let peers = membership
            .contacts()
            .map(|peer| format!("{}@{}", peer.id, peer.address).parse());
        let join = JoinArgs {
            bootstrap: peers.collect::<Result<_, _>>().map_err(Failure::usage)?,
            no_mdns: self.join.no_mdns,
            network: membership.network,
            ..JoinArgs::default()
        };
        join.settings()
    }
}

impl NetworkArgs {
    /// The config file, or the defaults, overridden by these flags.
    pub(crate) fn settings(&self) -> Result<Settings, Failure> {
        let file = self.config.as_deref().map(Settings::read).transpose()?;
        let mut settings = file.unwrap_or_default();
        settings.network = self.network.clone().unwrap_or(settings.network);
        settings.network_secret_file = self.network_secret_file.clone().or(settings.network_secret_file);
        settings.network_kind = self.network_kind.or(settings.network_kind);
        settings.allow_private_addresses |= self.allow_private_addresses;
        settings.standalone_secret = self.standalone_secret;
        settings.copies = self.copies.or(settings.copies);
        let k = usize::from(settings.parameters.k);
        if let Some(copies) = settings.copies.filter(|copies| !(1..=k).contains(copies)) {
            return Err(Failure::usage(format!(
                "a chunk cannot have {copies} copies; give 1 to {k} with --copies"
            )));
        }
        if let Some(parity) = &self.parity {
            settings.parity = parse_parity(parity).map_err(Failure::usage)?;
        }
        Ok(settings)
    }

    /// The arguments that select the network of `node` in another process on this machine.
    pub(crate) fn resolved(&self, settings: &Settings, node: &Node, standalone_secret: [u8; 32]) -> Self {
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        Self {
            network: Some(settings.network.clone()),
            network_secret_file: settings.network_secret_file.as_ref().map(absolute),
            network_kind: Some(node.network_kind().into()),
            copies: Some(settings.core().chunk_replicas),
            parity: Some(settings.parity.to_string()),
            allow_private_addresses: settings.allow_private_addresses,
            standalone_secret: node.is_standalone().then_some(standalone_secret),
            config: self.config.as_ref().map(absolute),
        }
    }
}

impl JoinArgs {
    /// Whether the flag, the environment or the config file names a bootstrap node.
    pub(crate) fn has_bootstrap(&self) -> Result<bool, Failure> {
        let configured = self.network.settings()?.bootstrap;
        Ok(!self.bootstrap()?.is_empty() || !configured.is_empty())
    }

    /// The bootstrap nodes of the flag, or else of `KAD_BOOTSTRAP`.
    fn bootstrap(&self) -> Result<Vec<Bootstrap>, Failure> {
        if !self.bootstrap.is_empty() {
            return Ok(self.bootstrap.clone());
        }
        let peers = std::env::var("KAD_BOOTSTRAP").unwrap_or_default();
        parse_peers(&peers).map_err(|error| Failure::usage(format!("KAD_BOOTSTRAP: {error}")))
    }

    /// The config file, or the defaults, overridden by these flags.
    pub(crate) fn settings(&self) -> Result<Settings, Failure> {
        let mut settings = self.network.settings()?;
        settings.bootstrap = given_or(&self.bootstrap()?, &settings.bootstrap);
        settings.mainline |= self.mainline;
        settings.mainline_entry = given_or(&self.mainline_entry, &settings.mainline_entry);
        settings.mdns &= !self.no_mdns;
        let is_key = |peer: &Bootstrap| matches!(peer, Bootstrap::Mainline(_));
        if !self.mainline_entry.is_empty() && !settings.mainline && !settings.bootstrap.iter().any(is_key) {
            return Err(Failure::usage(
                "--mainline-entry has no effect alone; add --mainline, or --bootstrap mainline:PUBLIC_KEY",
            ));
        }
        Ok(settings)
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct StoreArgs {
    /// Lifetime, such as 90s, 10m, 24h or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "24h")]
    ttl: Duration,
    /// Nodes that must acknowledge [default: more than half of the wanted copies]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=32))]
    min_copies: Option<u16>,
}

impl StoreArgs {
    pub(crate) fn options(&self) -> PutOptions {
        // The node stops with the command, so nothing can be left to do in the background.
        let options = PutOptions::default().wait_for_all(true);
        options.ttl(self.ttl).min_copies(self.min_copies.map(usize::from))
    }
}

fn parse_peers(text: &str) -> Result<Vec<Bootstrap>, String> {
    let peers = text.split(',').map(str::trim).filter(|peer| !peer.is_empty());
    peers.map(str::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_peers_may_be_empty() {
        assert_eq!(parse_peers(" , "), Ok(Vec::new()));
        assert_eq!(parse_peers("a:1, b:2,").unwrap().len(), 2);
        assert!(parse_peers("a:1,b").is_err());
    }
}
