//! `admin key`: makes, imports and shows key files. The secret is never printed.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use kad_core::{ErrorChain, Keypair};
use serde_json::json;

use crate::cli::failure::Failure;
use crate::cli::key::read_key;
use crate::cli::output::{CommandResult, Output};
use crate::identity;

const DEFAULT_FILE: &str = "kad.key";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make a key file (Ed25519); existing files are never overwritten
    #[command(
        after_help = "Examples:\n  kad-node admin key new\n  kad-node admin key new --out owner.key"
    )]
    New {
        /// File to write; only its owner can read it
        #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
        out: PathBuf,
    },
    /// Make a key file from an Ed25519 key in PEM, DER or libp2p's format
    #[command(after_help = "Example:\n  kad-node admin key import node.pem --out node.key")]
    Import {
        /// The key of the other program; it is not changed
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// File to write; only its owner can read it
        #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
        out: PathBuf,
    },
    /// Show the node id and the public key of a key file
    #[command(after_help = "Example:\n  kad-node admin key show owner.key")]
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
        Command::Import { file, out } => {
            let keypair =
                identity::import(&file).map_err(|error| Failure::usage(ErrorChain(&error)))?;
            identity::write_new(&out, &keypair).map_err(write_failure)?;
            Ok(describe(&out, &keypair))
        }
        Command::Show { file } => Ok(describe(&file, &read_key(&file)?)),
    }
}

fn write_failure(error: identity::KeyFileError) -> Failure {
    Failure::usage(ErrorChain(&error)).with_hint("give another name with --out")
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
