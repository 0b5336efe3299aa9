//! Key files: `key new`, `key show`, and reading them for other commands. The secret is never
//! printed.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use kad_core::Keypair;
use serde_json::json;

use crate::cli::failure::Failure;
use crate::cli::output::{CommandResult, Output, eprint_line};
use crate::identity;

const DEFAULT_FILE: &str = "kad.key";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make a key file (Ed25519); existing files are never overwritten
    #[command(after_help = "Examples:\n  kad-node key new\n  kad-node key new --out owner.key")]
    New {
        /// File to write; only its owner can read it
        #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
        out: PathBuf,
    },
    /// Show the node id and the public key of a key file
    #[command(after_help = "Example:\n  kad-node key show owner.key")]
    Show {
        /// The key file
        #[arg(value_name = "FILE", default_value = DEFAULT_FILE)]
        file: PathBuf,
    },
}

pub(crate) fn execute(command: Command) -> CommandResult {
    match command {
        Command::New { out } => {
            let keypair = identity::generate().map_err(write_failure)?;
            identity::write_new(&out, &keypair).map_err(write_failure)?;
            Ok(describe(&out, &keypair))
        }
        Command::Show { file } => Ok(describe(&file, &read_key(&file)?)),
    }
}

fn write_failure(error: identity::KeyFileError) -> Failure {
    Failure::usage(error).with_hint("give another name with --out")
}

fn describe(file: &Path, keypair: &Keypair) -> Output {
    let id = keypair.node_id();
    let public = keypair.public();
    let file = file.display().to_string();
    Output::new(
        json!({
            "file": file,
            "id": id.to_string(),
            "public_key": public.to_string(),
        }),
        format!("file        {file}\nnode id     {id}\npublic key  {public}"),
    )
}

/// The identity of a client: the given key, or a new one.
pub(crate) fn client_key(file: Option<&Path>) -> Result<Keypair, Failure> {
    match file {
        Some(path) => read_key(path),
        None => identity::generate().map_err(Failure::usage),
    }
}

pub(crate) fn random_secret() -> Result<[u8; 32], Failure> {
    Ok(client_key(None)?.secret())
}

pub(crate) fn read_key(path: &Path) -> Result<Keypair, Failure> {
    if path.join("key").is_file() {
        let path = path.display();
        return Err(Failure::usage(format!(
            "{path} is a data directory; its key file is {path}/key"
        )));
    }
    read_secret(path).map_err(|error| {
        Failure::usage(error).with_hint("make a key file with 'kad-node key new --out FILE'")
    })
}

/// Reads a key file, and warns if other users can read it.
pub(crate) fn read_secret(path: &Path) -> Result<Keypair, identity::KeyFileError> {
    let keypair = identity::read(path)?;
    // `identity::read` logs the warning, but most commands have no log.
    if !tracing::enabled!(tracing::Level::WARN)
        && let Some(warning) = identity::exposure(path)
    {
        eprint_line(&format!("warning: {warning}"));
    }
    Ok(keypair)
}
