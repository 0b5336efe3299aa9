//! The network of a data directory. The daemon saves it at each start; later starts and commands
//! read it.

use std::net::SocketAddr;
use std::{fs, io};

use kad_core::{Keypair, Parameters};
use kad_node::api::MEMBER_FILE;
use kad_node::api::types::Code;
use kad_node::files::Parity;
use kad_node::{Node, Peer};
use serde::{Deserialize, Serialize};

use crate::bootstrap::Bootstrap;
use crate::config::{KindSetting, ParametersTable, Settings, given_or, values};
use crate::data_directory::DataDirectory;
use crate::failure::Failure;

const FILE_NAME: &str = "network.json";

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedNetwork {
    network: String,
    #[serde(with = "ParametersTable")]
    parameters: Parameters,
    /// The key with which a standalone node admits its commands; `None` for other nodes.
    standalone_key: Option<[u8; 32]>,
    /// The public key of the authority, if the node is a member.
    authority: Option<String>,
    network_kind: KindSetting,
    copies: usize,
    #[serde(
        serialize_with = "values::optional_text",
        deserialize_with = "values::parity"
    )]
    parity: Option<Parity>,
    listen: Vec<SocketAddr>,
    external_address: Option<SocketAddr>,
    allow_private_addresses: bool,
    #[serde(
        serialize_with = "values::texts",
        deserialize_with = "values::parsed_list"
    )]
    bootstrap: Vec<Bootstrap>,
    mainline: bool,
    #[serde(
        serialize_with = "values::texts",
        deserialize_with = "values::parsed_list"
    )]
    mainline_entry: Vec<Peer>,
}

impl SavedNetwork {
    pub(crate) fn of(node: &Node, settings: &Settings, standalone_key: &Keypair) -> Self {
        Self {
            network: settings.network().to_owned(),
            parameters: settings.parameters,
            standalone_key: node.is_standalone().then(|| standalone_key.secret()),
            authority: settings
                .membership
                .as_ref()
                .map(|file| file.authority().to_string()),
            network_kind: node.network_kind().into(),
            copies: settings.core().chunk_replicas,
            parity: Some(settings.parity.unwrap_or_default()),
            listen: settings.listen.clone(),
            external_address: settings.external_address,
            allow_private_addresses: settings.allow_private_addresses,
            bootstrap: settings.bootstrap.clone(),
            mainline: settings.mainline,
            mainline_entry: settings.mainline_entry.clone(),
        }
    }

    /// `None` if no node has run in the directory.
    pub(crate) fn read(data: &DataDirectory) -> Result<Option<Self>, Failure> {
        let path = data.path.join(FILE_NAME);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| {
                Failure::new(
                    Code::LocalFile,
                    format!("{} is damaged: {error}", path.display()),
                )
                .with_hint("delete this file, and start the node with all options of its network")
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(data.unreadable(&path, error)),
        }
    }

    /// A failure is only logged, as a node has to start on a full disk.
    pub(crate) fn write(&self, data: &DataDirectory) {
        let json = serde_json::to_string(self).expect("the fields have only text as keys") + "\n";
        if let Err(error) = data.write_for_commands(&data.path.join(FILE_NAME), &json) {
            tracing::warn!(%error, "the network could not be saved in {data}; give its options \
                again at the next start");
        }
    }

    pub(crate) fn standalone_key(&self) -> Option<Keypair> {
        self.standalone_key.as_ref().map(Keypair::from_secret)
    }

    pub(crate) const fn is_member(&self) -> bool {
        self.authority.is_some()
    }

    /// Whether the settings name no other network, and no other way to join it.
    pub(crate) fn matches(&self, given: &Settings) -> bool {
        self.check(given, "").is_ok()
            && given
                .bootstrap
                .iter()
                .all(|peer| self.bootstrap.contains(peer))
            && (self.mainline || !given.mainline)
    }

    /// Fails if the settings name another network. `owner` is the subject of the message.
    fn check(&self, given: &Settings, owner: &str) -> Result<(), Failure> {
        let (network, setting) = match &given.network {
            Some(name) if *name != self.network => (
                format!("the network {}, not to {name}", self.network),
                "--network",
            ),
            _ if given.has_parameters() && given.parameters != self.parameters => (
                "a network with other parameters".to_owned(),
                "[parameters] in the config file",
            ),
            _ => return Ok(()),
        };
        Err(
            Failure::usage(format!("{owner} belongs to {network}")).with_hint(format!(
                "leave out {setting}, or give another directory with --data"
            )),
        )
    }

    /// Completes the settings of a command that uses the running node.
    pub(crate) fn apply_to_command(
        &self,
        settings: &mut Settings,
        data: &DataDirectory,
    ) -> Result<(), Failure> {
        self.check(settings, &format!("the node in {data}"))?;
        if settings.copies.is_some_and(|copies| copies != self.copies) {
            return Err(Failure::usage(format!(
                "the node in {data} runs with --copies {}",
                self.copies
            ))
            .with_hint("leave out --copies, or give it to 'kad-node run' on all nodes"));
        }
        self.fill(settings);
        settings.standalone_key = self.standalone_key();
        settings.network_kind = Some(self.network_kind);
        settings.allow_private_addresses |= self.allow_private_addresses;
        Ok(())
    }

    /// Completes the settings of a daemon. A standalone node may join any network, and any node may
    /// become a member.
    pub(crate) fn apply_to_daemon(
        mut self,
        settings: &mut Settings,
        data: &DataDirectory,
    ) -> Result<(), Failure> {
        if let Some(file) = &settings.membership {
            if self.authority == Some(file.authority().to_string()) {
                settings.copies.get_or_insert(self.copies);
                settings.parity = settings.parity.or(self.parity);
            } else {
                self.bootstrap.clear();
            }
        } else if self.is_member() {
            return Err(Failure::usage(format!(
                "the data directory {data} belongs to a member of {}, but has no {MEMBER_FILE}",
                self.network
            ))
            .with_hint("give the member's join file with --join")
            .with_hint("or, for a node outside that network, give another directory with --data"));
        } else if self.standalone_key.is_none() {
            let hint = format!(
                "to move this node to the other network, delete {}, and start it once with \
                 --reassign-store",
                data.path.join(FILE_NAME).display()
            );
            self.check(settings, &format!("the data directory {data}"))
                .map_err(|failure| failure.with_hint(hint))?;
        }
        if settings.membership.is_none() {
            self.fill(settings);
        }
        // No flag turns these settings off, so a start with addresses replaces all of them.
        if settings.listen.is_empty() && !settings.has_bootstrap() {
            settings.bootstrap = self.bootstrap;
            settings.mainline = self.mainline;
            settings.mainline_entry = given_or(&settings.mainline_entry, &self.mainline_entry);
            settings.external_address = settings.external_address.or(self.external_address);
            settings.allow_private_addresses |= self.allow_private_addresses;
        }
        settings.listen = given_or(&settings.listen, &self.listen);
        Ok(())
    }

    /// Fills in the settings that all nodes of a network share.
    pub(crate) fn fill(&self, settings: &mut Settings) {
        settings.network.get_or_insert_with(|| self.network.clone());
        settings.parity = settings.parity.or(self.parity);
        if !settings.has_parameters() {
            settings.parameters = self.parameters;
        }
        if settings.parameters == self.parameters {
            settings.copies.get_or_insert(self.copies);
        }
    }
}
