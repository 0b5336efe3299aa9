//! `settings.toml`: the settings of the last start in a data directory, in the format of the config
//! file. Later starts begin with these settings, and commands take their network from them.

use std::path::PathBuf;
use std::{fs, io};

use kad_core::Keypair;
use serde::{Deserialize, Serialize};

use crate::AppNode;
use crate::api::MEMBER_FILE;
use crate::api::types::Code;
use crate::cli::config::Settings;
use crate::cli::config::keys::{Keys, is_part_of};
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::cli::hints;
use crate::cli::secret;
use crate::members::JoinFile;
use crate::unstable::secrets;

const FILE_NAME: &str = "settings.toml";

/// The key with which a standalone node admits its commands. It is secret, unlike the settings.
const STANDALONE_KEY_FILE: &str = "standalone.key";

const HEADER: &str = "\
# The settings of the last 'kad-node run' that differ from the defaults. The next start uses them,
# unless its flags or its config file override them. 'kad-node run --reset KEY' removes a key.
";

/// The keys that say whose data the directory has, and where. Removing them from the config file
/// does not reset them.
const IDENTIFYING_KEYS: [&str; 6] = [
    "network",
    "network_kind",
    "parameters",
    "identity",
    "store_url",
    "object_store",
];

/// The keys that do not apply any more once the node becomes a member of another network.
const NETWORK_KEYS: [&str; 7] = [
    "network",
    "network_kind",
    "parameters",
    "identity",
    "replication_factor",
    "parity",
    "bootstrap",
];

#[derive(Debug, PartialEq)]
pub(crate) struct SavedSettings {
    keys: Keys,
    state: State,
}

/// The table `[state]`: facts about the last start that are not settings.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct State {
    /// The public key of the authority, if the node is a member.
    authority: Option<String>,
    standalone: bool,
    /// The keys of the latest config file.
    configured: Vec<String>,
}

/// What a start of the daemon changes in the saved settings, besides its flags.
pub(crate) struct Changes {
    pub(crate) config: Option<Keys>,
    /// The keys and tables that return to their defaults.
    pub(crate) reset: Vec<String>,
}

impl Changes {
    /// The inherited keys, overridden by the config file.
    pub(crate) fn apply(&self, mut inherited: Keys) -> Settings {
        if let Some(config) = &self.config {
            inherited.override_with(config);
        }
        inherited.settings()
    }

    fn resets(&self, key: &str) -> bool {
        self.reset.iter().any(|name| is_part_of(key, name))
    }
}

pub(crate) fn path(data: &DataDirectory) -> PathBuf {
    data.path.join(FILE_NAME)
}

impl SavedSettings {
    /// `None` if no node has run in the directory.
    pub(crate) fn read(data: &DataDirectory) -> Result<Option<Self>, Failure> {
        let path = path(data);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if is_missing(&error) => return Ok(None),
            Err(error) => return Err(data.unreadable(&path, error)),
        };
        Self::parse(&text).map(Some).map_err(|reason| {
            let message = format!("{} cannot be used: {reason}", path.display());
            let failure = Failure::new(Code::LocalFile, message).with_hint(
                "correct this file, or delete it and start the node with all its options",
            );
            other_release(data).unwrap_or(failure)
        })
    }

    fn parse(text: &str) -> Result<Self, String> {
        let describe = |error: toml::de::Error| hints::explain_setting(error.message());
        let mut table: toml::Table = text.parse().map_err(describe)?;
        let state = table
            .remove("state")
            .ok_or("the table [state] is missing")?;
        let state = state.try_into().map_err(describe)?;
        let settings: Settings = table.clone().try_into().map_err(describe)?;
        settings.check()?;
        Ok(Self {
            keys: Keys::of_table(table),
            state,
        })
    }

    /// Saves the settings of a node that has started, unless they equal `previous`. A failure is
    /// only logged, as a node has to start on a full disk.
    ///
    /// No URL with a password gets here: a store refuses to open with such a URL.
    pub(crate) fn save(
        node: &AppNode,
        settings: &Settings,
        changes: &Changes,
        previous: Option<&Self>,
        data: &DataDirectory,
    ) {
        let configured = match (&changes.config, previous) {
            (Some(config), _) => config.names().map(str::to_owned).collect(),
            (None, Some(previous)) => previous.state.configured.clone(),
            (None, None) => Vec::new(),
        };
        let membership = settings.membership.as_ref();
        let state = State {
            authority: membership.map(|file| file.authority().to_string()),
            standalone: node.diagnostics().is_standalone(),
            configured,
        };
        let write = || {
            let keys = Keys::of_settings(settings).map_err(io::Error::other)?;
            let saved = Self { keys, state };
            if previous == Some(&saved) {
                return Ok(());
            }
            let state = toml::to_string(&saved.state).map_err(io::Error::other)?;
            let text = format!("{HEADER}\n{}\n[state]\n{state}", saved.keys);
            data.write_for_commands(&path(data), &text)
        };
        let written = write();
        if let Err(error) = written {
            tracing::warn!(%error, "the settings could not be saved in {data}; give all options \
                again at the next start");
        }
    }

    /// The keys with which the next start begins.
    pub(crate) fn inherited(&self, changes: &Changes, membership: Option<&JoinFile>) -> Keys {
        let mut keys = self.keys.clone();
        for name in &changes.reset {
            keys.remove(name);
        }
        // A key that was deleted from the config file returns to its default.
        if changes.config.is_some() {
            for key in &self.state.configured {
                let is_identifying = IDENTIFYING_KEYS.iter().any(|name| is_part_of(key, name));
                if !is_identifying {
                    keys.remove(key);
                }
            }
        }
        let authority = membership.map(|file| file.authority().to_string());
        if authority.is_some() && authority != self.state.authority {
            for name in NETWORK_KEYS {
                keys.remove(name);
            }
        }
        keys
    }

    /// Fails if a daemon with these settings would be in another network by accident. A standalone
    /// node may join any network, and any node may become a member.
    pub(crate) fn check_daemon(
        &self,
        settings: &Settings,
        changes: &Changes,
        data: &DataDirectory,
    ) -> Result<(), Failure> {
        if settings.membership.is_some() || self.state.standalone {
            return Ok(());
        }
        let saved = self.keys.settings();
        if self.is_member() {
            return Err(Failure::usage(format!(
                "the data directory {data} belongs to a member of {}, but has no {MEMBER_FILE}",
                saved.network()
            ))
            .with_hint("give the member's join file with --join")
            .with_hint("or, for a node outside that network, give another directory with --data"));
        }
        let owner = format!("the data directory {data}");
        let checked = if settings.network() != saved.network() && !changes.resets("network") {
            Err(other_name(&owner, &saved, settings))
        } else if settings.parameters != saved.parameters && !changes.resets("parameters") {
            Err(other_parameters(&owner))
        } else {
            Ok(())
        };
        checked.map_err(|failure| {
            failure.with_hint(
                "to move this node to the other network, start it once with --reset \
                 network,parameters --reassign-store",
            )
        })
    }

    pub(crate) const fn is_standalone(&self) -> bool {
        self.state.standalone
    }

    pub(crate) const fn is_member(&self) -> bool {
        self.state.authority.is_some()
    }

    /// Whether the settings of a command name no other network, and no other way to join it.
    pub(crate) fn matches(&self, given: &Settings) -> bool {
        let saved = self.keys.settings();
        let is_saved = |peer| saved.bootstrap.contains(peer);
        check_command(&saved, given, "").is_ok()
            && given.bootstrap.iter().all(is_saved)
            && (saved.mainline || !given.mainline)
    }

    /// Completes the settings of a command that uses the running node.
    pub(crate) fn apply_to_command(
        &self,
        settings: &mut Settings,
        data: &DataDirectory,
    ) -> Result<(), Failure> {
        let saved = self.keys.settings();
        check_command(&saved, settings, &format!("the node in {data}"))?;
        settings.replication_factor = Some(saved.core().chunk_replicas);
        settings.network = saved.network;
        settings.parameters = saved.parameters;
        settings.parity = settings.parity.or(saved.parity);
        settings.network_kind = saved.network_kind;
        if settings.network_secret_file.is_none() && !secret::is_in_environment() {
            settings.network_secret_file = saved.network_secret_file;
        }
        settings.requires_network_secret = saved.requires_network_secret;
        settings.allow_private_addresses |= saved.allow_private_addresses;
        if self.state.standalone {
            settings.standalone_key = read_standalone_key(data)?;
        }
        Ok(())
    }
}

/// Fails if the settings of a command name another network. `owner` is the subject of the message.
fn check_command(saved: &Settings, given: &Settings, owner: &str) -> Result<(), Failure> {
    if given.network.is_some() && given.network() != saved.network() {
        return Err(other_name(owner, saved, given));
    }
    if given.has_parameters() && given.parameters != saved.parameters {
        return Err(other_parameters(owner));
    }
    Ok(())
}

fn other_name(owner: &str, saved: &Settings, given: &Settings) -> Failure {
    Failure::usage(format!(
        "{owner} belongs to the network {}, not to {}",
        saved.network(),
        given.network()
    ))
    .with_hint("leave out --network, or give another directory with --data")
}

fn other_parameters(owner: &str) -> Failure {
    Failure::usage(format!(
        "{owner} belongs to a network with other parameters"
    ))
    .with_hint("leave out [parameters] in the config file, or give another directory with --data")
}

/// The refusal of a store of an incompatible release, which also explains unreadable settings.
fn other_release(data: &DataDirectory) -> Option<Failure> {
    // The users of the system service cannot read its store.
    if data.is_reserved() {
        return None;
    }
    data.check_store().err().map(Failure::from)
}

/// A data directory that is a file gets a better message from the step that opens it.
fn is_missing(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

/// `None` if the file is missing or damaged. The next start then makes a new key.
pub(crate) fn read_standalone_key(data: &DataDirectory) -> Result<Option<Keypair>, Failure> {
    let path = data.path.join(STANDALONE_KEY_FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if is_missing(&error) => return Ok(None),
        Err(error) => return Err(data.unreadable(&path, error)),
    };
    let secret = secrets::decode(&String::from_utf8_lossy(&bytes));
    Ok(secret.map(|secret| Keypair::from_secret(&secret)))
}

/// A failure is only logged, as a node has to start on a full disk.
pub(crate) fn save_standalone_key(key: &Keypair, data: &DataDirectory) {
    let text = format!("{}\n", *secrets::encode(key.secret()));
    if let Err(error) = data.write_for_commands(&data.path.join(STANDALONE_KEY_FILE), &text) {
        tracing::warn!(%error, "{STANDALONE_KEY_FILE} could not be saved in {data}, so commands \
            with a temporary node cannot reach this node");
    }
}
