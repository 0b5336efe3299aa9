//! Arguments that several commands share. Flags override the environment, which overrides the
//! config file.

use std::path::PathBuf;

use clap::Args;

use crate::Peer;
use crate::api::types::Code;
use crate::api::types::{QuorumQuery, ReadQuery};
use crate::cli::bootstrap::Bootstrap;
use crate::cli::config::keys::Keys;
use crate::cli::config::{self, KindSetting, Settings, given_or};
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::{EXIT_USAGE, Failure};
use crate::cli::parse::{parse_count, parse_parity};
use crate::cli::secret;
use crate::files::Parity;

/// Selects a data directory.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Node")]
pub(crate) struct NodeArgs {
    /// Data directory of the node [default: KAD_DATA, or ~/.local/share/kad-node, or
    /// /var/lib/kad-node of the system service]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Config file (TOML); flags and environment variables override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Selects a network.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Network")]
pub(crate) struct NetworkArgs {
    /// Name of the network; needed beyond loopback
    #[arg(long, value_name = "NAME", env = "KAD_NETWORK", hide_env_values = true)]
    network: Option<String>,
    /// File with the secret that all nodes must prove [default: KAD_NETWORK_SECRET]
    #[arg(long, value_name = "FILE")]
    network_secret_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}

/// Selects a network, and the nodes through which to join it.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Network")]
pub(crate) struct JoinArgs {
    /// Bootstrap node, or mainline:PUBLIC_KEY of a node started with --mainline; repeatable
    /// [default: KAD_BOOTSTRAP]
    #[arg(long, value_name = "[ID@]HOST:PORT", value_delimiter = ',')]
    bootstrap: Vec<Bootstrap>,
    /// Find nodes through BitTorrent's DHT, which firewalls may flag. The name of a network without
    /// members then lets anybody join
    #[arg(long)]
    mainline: bool,
    /// Node of the Mainline DHT to ask first; repeatable [default: dht.libtorrent.org and
    /// other public nodes]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    mainline_entry: Vec<Peer>,
    /// Also join unknown nodes that mDNS finds, even on loopback
    #[arg(long, conflicts_with = "no_mdns")]
    mdns: bool,
    /// Do not use mDNS
    #[arg(long)]
    no_mdns: bool,
    /// Kind of network [default: that of the bootstrap nodes; a first node at private addresses founds a
    /// cluster]
    #[arg(long, value_enum, value_name = "KIND", hide_possible_values = true)]
    pub(crate) network_kind: Option<KindSetting>,
    /// Use private addresses that peers at public addresses return; such peers can then direct
    /// packets at your local network
    #[arg(long)]
    allow_private_addresses: bool,
    #[command(flatten)]
    pub(crate) network: NetworkArgs,
}

/// Selects a network, and the identity of a client that exchanges data with peers.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Network")]
pub(crate) struct PeerArgs {
    #[command(flatten)]
    pub(crate) join: JoinArgs,
    /// Start a temporary node with this key file, which only one process can use at a time
    /// [default: the running node, or a new key]
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

/// The redundancy of new files, for the commands that store chunks.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Redundancy of files")]
pub(crate) struct ChunkArgs {
    /// Replicas of each chunk of a file, or one on each node of a smaller network; give all nodes
    /// the same number. A file of a single chunk has k replicas [default: 5; 3 for members]
    #[arg(long, value_name = "N", value_parser = parse_count)]
    replication_factor: Option<usize>,
    /// Parity of new files: 20+5 adds 5 parity chunks to every 20, and any 20 of the 25 restore the
    /// data; or none [default: 20+5, none for members, or that of the running node]
    #[arg(long, value_name = "DATA+PARITY", value_parser = parse_parity)]
    pub(crate) parity: Option<Parity>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ReplicasArgs {
    /// Nodes that must acknowledge [default: a majority of the replica set]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=32))]
    pub(crate) quorum: Option<u8>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct WriteQuorumArgs {
    #[command(flatten)]
    replicas: ReplicasArgs,
    /// Wait for the answers of the whole replica set
    #[arg(long)]
    wait_for_all: bool,
}

impl WriteQuorumArgs {
    pub(crate) const fn query(&self) -> QuorumQuery {
        QuorumQuery {
            quorum: self.replicas.quorum,
            wait_for_all: self.wait_for_all,
        }
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ReadQuorumArgs {
    /// Answers that confirm the read [default: enough to overlap with a write]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=32))]
    pub(crate) quorum: Option<u8>,
    /// If too few nodes answer, print what they have, which may be outdated
    #[arg(long)]
    pub(crate) allow_stale: bool,
}

impl ReadQuorumArgs {
    pub(crate) const fn query(&self) -> ReadQuery {
        ReadQuery {
            quorum: self.quorum,
            allow_stale: self.allow_stale,
        }
    }
}

impl NodeArgs {
    pub(crate) fn config(&self) -> Result<Option<Keys>, Failure> {
        self.config.as_deref().map(config::read).transpose()
    }

    /// The config file, or the defaults.
    pub(crate) fn settings(&self) -> Result<Settings, Failure> {
        Ok(self.config()?.unwrap_or_default().settings())
    }

    pub(crate) fn directory(&self, settings: &Settings) -> Option<DataDirectory> {
        DataDirectory::choose(self.data.as_deref(), settings.data.as_deref())
    }

    pub(crate) fn required_directory(&self) -> Result<DataDirectory, Failure> {
        self.directory(&self.settings()?).ok_or_else(|| {
            Failure::new(Code::NotRunning, "this command needs a running node")
                .with_hint("give its data directory with --data DIR")
                .with_status(EXIT_USAGE)
        })
    }
}

impl NetworkArgs {
    /// The config file, or the defaults, overridden by these flags.
    pub(crate) fn settings(&self) -> Result<Settings, Failure> {
        let mut settings = self.node.settings()?;
        self.apply(&mut settings);
        Ok(settings)
    }

    fn apply(&self, settings: &mut Settings) {
        settings.network = self.network.clone().or_else(|| settings.network.take());
        if self.network_secret_file.is_some() || secret::is_in_environment() {
            settings
                .network_secret_file
                .clone_from(&self.network_secret_file);
        }
    }
}

impl ChunkArgs {
    pub(crate) fn apply(&self, settings: &mut Settings) {
        settings.replication_factor = self.replication_factor.or(settings.replication_factor);
        settings.parity = self.parity.or(settings.parity);
    }
}

impl JoinArgs {
    /// Whether the command line says how to find the first peer.
    pub(crate) fn has_bootstrap_flag(&self) -> bool {
        self.mainline || self.mdns || !self.bootstrap.is_empty()
    }

    /// The first given flag that only affects a node which the command itself starts.
    pub(crate) const fn startup_flag(&self) -> Option<&'static str> {
        if self.no_mdns {
            Some("--no-mdns")
        } else if self.network.network_secret_file.is_some() {
            Some("--network-secret-file")
        } else if self.network_kind.is_some() {
            Some("--network-kind")
        } else if self.allow_private_addresses {
            Some("--allow-private-addresses")
        } else {
            None
        }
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
        let mut settings = self.network.node.settings()?;
        self.apply(&mut settings)?;
        Ok(settings)
    }

    pub(crate) fn apply(&self, settings: &mut Settings) -> Result<(), Failure> {
        self.network.apply(settings);
        settings.bootstrap = given_or(&self.bootstrap()?, &settings.bootstrap);
        settings.mainline |= self.mainline;
        settings.mainline_entry = given_or(&self.mainline_entry, &settings.mainline_entry);
        settings.mdns &= !self.no_mdns;
        settings.mdns |= self.mdns;
        settings.mdns_discovery |= self.mdns;
        settings.network_kind = self.network_kind.or(settings.network_kind);
        settings.allow_private_addresses |= self.allow_private_addresses;

        let is_key = |peer: &Bootstrap| matches!(peer, Bootstrap::Mainline(_));
        if !self.mainline_entry.is_empty()
            && !settings.mainline
            && !settings.bootstrap.iter().any(is_key)
        {
            return Err(Failure::usage(
                "--mainline-entry has no effect alone; add --mainline, or --bootstrap \
                 mainline:PUBLIC_KEY",
            ));
        }
        Ok(())
    }
}

fn parse_peers(text: &str) -> Result<Vec<Bootstrap>, String> {
    let peers = text
        .split(',')
        .map(str::trim)
        .filter(|peer| !peer.is_empty());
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
