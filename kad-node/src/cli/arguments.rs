//! Arguments that several commands share, and the order in which flags, environment and config file apply.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kad_core::{Contact, Keypair, NodeId};
use kad_net::WireAddress as _;
use kad_net::quic::{NetworkSecret, QuicAddress};
use kad_node::{Builder, DEFAULT_NETWORK, Mdns, Node, NodeError, Peer, PutOptions, Scope, identity};
use serde::{Deserialize, Serialize};

use super::bootstrap::Bootstrap;
use super::config::ConfigFile;
use super::control::{self, Request};
use super::parse::parse_duration;
use super::reply::{Answer, Failure, aside, notice};

/// Contacts of a running node through which a command joins, besides that node.
const MAX_CONTACTS: usize = 8;

/// Selects a network.
#[derive(Debug, Clone, Default, PartialEq, Args, Serialize, Deserialize)]
#[command(next_help_heading = "Network")]
pub(crate) struct NetworkArgs {
    /// Name of the network [default: that of the config file, or nautilus]
    #[arg(long, value_name = "NAME", env = "KAD_NETWORK", hide_env_values = true)]
    network: Option<String>,
    /// Secret of a closed network, which only nodes with the same file can join; make one with 'kad-node key new'
    #[arg(long, value_name = "FILE")]
    network_secret_file: Option<PathBuf>,
    /// Config file (TOML); flags and environment variables override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Selects a network, and the nodes through which to join it.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Network")]
pub(crate) struct JoinArgs {
    /// Bootstrap node, or mainline:PUBLIC_KEY of a node that runs with --mainline; repeat the flag for more than one
    /// [default: KAD_BOOTSTRAP, or those of the config file]
    #[arg(long, value_name = "[ID@]HOST:PORT", value_delimiter = ',')]
    bootstrap: Vec<Bootstrap>,
    /// Find members through BitTorrent's Mainline DHT, without bootstrap nodes. Office firewalls take this for file
    /// sharing, and the name of a network without a secret is enough to find and join it
    #[arg(long)]
    mainline: bool,
    /// Node of the Mainline DHT to ask first; repeat the flag for more than one [default: those of the config file, or
    /// dht.libtorrent.org and other public ones]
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
    join: JoinArgs,
    /// Use the node that runs with this data directory [default: KAD_DATA, or the only node that this user
    /// runs here, unless bootstrap nodes are given]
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
    #[arg(long, alias = "key", value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

/// Selects the key that signs a record.
#[derive(Debug, Clone, Args)]
pub(crate) struct SignerArgs {
    /// Key file of the owner, which signs the record; make one with 'kad-node key new'
    #[arg(long, alias = "key", value_name = "FILE")]
    sign_with: Option<PathBuf>,
}

impl SignerArgs {
    pub(crate) fn keypair(&self) -> Result<Keypair, Failure> {
        let missing = "the record must be signed; give a key file with --sign-with FILE (make one with 'kad-node key new')";
        read_key(self.sign_with.as_ref().ok_or_else(|| Failure::usage(missing))?)
    }
}

/// How to join the network of a running node: the options with which it was started, and peers to begin with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) network: NetworkArgs,
    /// Whether the node accepts only public addresses from peers.
    pub(crate) is_global: bool,
    /// Whether the first of the contacts is the node itself. A node in client mode answers no requests.
    pub(crate) is_server: bool,
    contacts: Vec<([u8; 32], SocketAddr)>,
}

impl Membership {
    /// The same with peers to begin with.
    pub(crate) async fn through(&self, node: &Node) -> Result<Self, NodeError> {
        let is_server = !node.is_client();
        let own = is_server.then(|| node.local().clone());
        let contacts = node.contacts().await?.into_iter().take(MAX_CONTACTS);
        let peers = own.into_iter().chain(contacts.map(|(_, contact)| contact));
        Ok(Self {
            network: self.network.clone(),
            is_global: node.scope() == Scope::Global,
            is_server,
            contacts: peers
                .map(|peer| (peer.id.to_bytes(), peer.address.sockets()[0]))
                .collect(),
        })
    }

    pub(crate) fn contacts(&self) -> impl Iterator<Item = Contact<QuicAddress>> {
        let contact =
            |(id, address): &(_, SocketAddr)| Contact::new(NodeId::from_bytes(*id), (*address).into());
        self.contacts.iter().map(contact)
    }
}

impl ClientArgs {
    /// The data directory of the running node to use; `None` if there is none, or bootstrap nodes are given.
    pub(crate) fn running_node(&self) -> Result<Option<PathBuf>, Failure> {
        let network = &self.join.network;
        if self.data.is_none() && (self.join.mainline || !self.join.bootstrap(&network.config()?)?.is_empty())
        {
            return Ok(None);
        }
        Ok(
            match (control::named(self.data.as_ref()), &control::running()[..]) {
                (None, [data]) if *network == NetworkArgs::default() => Some(data.clone()),
                (named, _) => named,
            },
        )
    }

    /// Reads the answer of a running node, which must belong to the network that the command names.
    pub(crate) fn membership(&self, data: &Path, answer: Answer) -> Result<Membership, Failure> {
        let membership: Membership = control::read(answer)?;
        let (named, joined) = (&self.join.network.network, &membership.network.network);
        if named.is_some() && named != joined {
            return Err(Failure::usage(format!(
                "the node that runs with {} belongs to the network {}; leave out --network, or give --bootstrap",
                data.display(),
                joined.as_deref().unwrap_or_default()
            )));
        }
        Ok(membership)
    }

    /// How a node of the command joins: through the given bootstrap nodes, or else through a running node, or else
    /// through neighbours.
    pub(crate) async fn join(&self) -> Result<JoinArgs, Failure> {
        let Some(data) = self.running_node()? else {
            return Ok(self.join.clone());
        };
        let membership = self.membership(&data, control::ask_running(&data, &Request::Join).await?)?;
        notice(&format!(
            "joining through the node that runs with {}",
            data.display()
        ));
        // The addresses of the contacts also show whether the network is private.
        let peers = membership
            .contacts()
            .map(|peer| format!("{}@{}", peer.id, peer.address).parse());
        Ok(JoinArgs {
            bootstrap: peers.collect::<Result<_, _>>().map_err(Failure::usage)?,
            no_mdns: self.join.no_mdns,
            network: membership.network,
            ..JoinArgs::default()
        })
    }

    /// The config file, or the defaults.
    pub(crate) fn config(&self) -> Result<ConfigFile, Failure> {
        self.join.network.config()
    }
}

impl NetworkArgs {
    /// The config file, or the defaults.
    pub(crate) fn config(&self) -> Result<ConfigFile, Failure> {
        let path = self.config.as_deref();
        path.map_or_else(|| Ok(ConfigFile::default()), ConfigFile::read)
    }

    /// What a command on this machine needs to join the same network.
    pub(crate) fn membership(&self, file: &ConfigFile) -> Membership {
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        let secret = self
            .network_secret_file
            .as_ref()
            .or(file.network_secret_file.as_ref());
        Membership {
            network: Self {
                network: Some(self.name(file)),
                network_secret_file: secret.map(absolute),
                config: self.config.as_ref().map(absolute),
            },
            is_global: false,
            is_server: false,
            contacts: Vec::new(),
        }
    }

    pub(crate) fn name(&self, file: &ConfigFile) -> String {
        let named = self.network.clone().or_else(|| file.network.clone());
        named.unwrap_or_else(|| DEFAULT_NETWORK.to_owned())
    }

    /// A node of this network, with the limits of the config file.
    pub(crate) fn builder(&self, file: &ConfigFile) -> Result<Builder, Failure> {
        let builder = Node::builder()
            .network(self.name(file))
            .parameters(file.parameters)
            .config(file.core())
            .quic_limits(file.quic())
            .limits(file.limits());
        let secret = self
            .network_secret_file
            .as_ref()
            .or(file.network_secret_file.as_ref());
        let Some(path) = secret else {
            return Ok(builder);
        };
        let keypair = read_secret(path).map_err(|error| {
            Failure::usage(format!(
                "{error}; give the file that all nodes of the network have with --network-secret-file, or make the first one \
                 with 'kad-node key new --out FILE'"
            ))
        })?;
        Ok(builder.network_secret(NetworkSecret::new(keypair.secret())))
    }
}

impl JoinArgs {
    pub(crate) fn bootstrap(&self, file: &ConfigFile) -> Result<Vec<Bootstrap>, Failure> {
        if !self.bootstrap.is_empty() {
            return Ok(self.bootstrap.clone());
        }
        let named = std::env::var("KAD_BOOTSTRAP").unwrap_or_default();
        let named = parse_peers(&named).map_err(|e| Failure::usage(format!("KAD_BOOTSTRAP: {e}")))?;
        Ok(if named.is_empty() {
            file.bootstrap.clone()
        } else {
            named
        })
    }

    /// `wanted`, unless the flag or the config file disables mDNS.
    pub(crate) fn mdns(&self, file: &ConfigFile, wanted: Mdns) -> Mdns {
        match self.no_mdns || !file.mdns {
            true => Mdns::Off,
            false => wanted,
        }
    }

    /// A node that joins this network.
    pub(crate) fn builder(&self, file: &ConfigFile) -> Result<Builder, Failure> {
        let (peers, mainline) = (self.bootstrap(file)?, self.mainline(file));
        let has_key = peers.iter().any(|peer| matches!(peer, Bootstrap::Mainline(_)));
        let entry_points = match self.mainline_entry.is_empty() {
            true => &file.mainline_entry,
            false if mainline || has_key => &self.mainline_entry,
            false => {
                return Err(Failure::usage(
                    "--mainline-entry has no effect alone; add --mainline, or --bootstrap mainline:PUBLIC_KEY",
                ));
            }
        };
        let builder = self.network.builder(file)?.mainline(mainline);
        let builder = entry_points
            .iter()
            .cloned()
            .fold(builder, Builder::mainline_entry);
        Ok(peers.into_iter().fold(builder, Bootstrap::add_to))
    }

    /// Whether members find each other through the Mainline DHT.
    pub(crate) const fn mainline(&self, file: &ConfigFile) -> bool {
        self.mainline || file.mainline
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct StoreArgs {
    /// Lifetime, such as 90s, 10m, 24h or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "24h")]
    ttl: Duration,
    /// Number of nodes that must acknowledge
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=32))]
    quorum: u16,
}

impl StoreArgs {
    pub(crate) fn options(&self) -> PutOptions {
        // The node stops with the command, so nothing can be left to do in the background.
        let options = PutOptions::default().settle(true);
        options.ttl(self.ttl).quorum(usize::from(self.quorum))
    }
}

fn parse_peers(text: &str) -> Result<Vec<Bootstrap>, String> {
    let peers = text.split(',').map(str::trim).filter(|peer| !peer.is_empty());
    peers.map(str::parse).collect()
}

/// The identity of a client: the given key, or a new one. Only servers need to solve the puzzle of the network.
pub(crate) fn own_key(file: Option<&Path>) -> Result<Keypair, Failure> {
    match file {
        Some(path) => read_key(path),
        None => identity::generate(0).map_err(|error| Failure::usage(error.to_string())),
    }
}

pub(crate) fn read_key(path: &Path) -> Result<Keypair, Failure> {
    if path.join("key").is_file() {
        let path = path.display();
        return Err(Failure::usage(format!(
            "{path} is a data directory; its key file is {path}/key"
        )));
    }
    read_secret(path).map_err(|error| {
        Failure::usage(format!(
            "{error}; make a key file with 'kad-node key new --out FILE'"
        ))
    })
}

/// Reads a key file, and warns if other users can read it.
fn read_secret(path: &Path) -> Result<Keypair, identity::KeyFileError> {
    let keypair = identity::read(path)?;
    // `identity::read` logs the warning, but most commands have no log.
    if !tracing::enabled!(tracing::Level::WARN)
        && let Some(warning) = identity::exposure(path)
    {
        aside(&format!("warning: {warning}"));
    }
    Ok(keypair)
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
