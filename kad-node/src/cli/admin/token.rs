//! `admin token`, and the files with the tokens of the API over TCP.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use serde_json::json;

use crate::api::types::Code;
use crate::cli::arguments::NodeArgs;
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::cli::key::random_secret;
use crate::cli::output::{CommandResult, Output};
use crate::cli::{daemon, system_service};
use crate::unstable::secrets;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  curl -H \"Authorization: Bearer $(kad-node admin token)\" http://127.0.0.1:4080/v1/status

'kad-node run --api ADDR' makes the tokens. To replace a token, delete token, token.read or token.gateway in the data \
directory, and restart the node.")]
pub(crate) struct Args {
    /// Print the token that allows only reading
    #[arg(long)]
    read_only: bool,
    /// Print the token that web pages need for the gateway of a closed network
    #[arg(long, conflicts_with = "read_only")]
    gateway: bool,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Clone, Copy)]
pub(crate) enum Token {
    Full,
    ReadOnly,
    Gateway,
}

pub(crate) fn execute(args: &Args) -> CommandResult {
    let data = args.node.required_directory()?;
    let kind = if args.read_only {
        Token::ReadOnly
    } else if args.gateway {
        Token::Gateway
    } else {
        Token::Full
    };
    let token = kind.read(&data)?.ok_or_else(|| {
        Failure::new(Code::NotFound, format!("{data} has no token")).with_hint(if args.gateway {
            "only a node of a closed network that runs with --gateway-dht has this token".to_owned()
        } else if data.is_system() {
            format!(
                "set 'api' in {}, and run 'sudo systemctl restart {}'",
                system_service::config_file(),
                daemon::name()
            )
        } else {
            format!(
                "start the node with '{} --api 127.0.0.1:4080'",
                data.run_command()
            )
        })
    })?;
    Ok(Output::new(json!({ "token": token }), token))
}

impl Token {
    /// A token outlasts restarts, so that applications need to be configured only once.
    pub(crate) fn read_or_create(self, data: &DataDirectory) -> Result<String, Failure> {
        if let Some(token) = self.read(data)? {
            return Ok(token);
        }
        let path = self.path(data);
        let token = secrets::encode(&random_secret()?).to_string();
        data.write_for_commands(&path, &format!("{token}\n"))
            .map_err(|error| Failure::unwritable(path.display(), error))?;
        Ok(token)
    }

    /// A token has the form of a secret, so a truncated file never becomes a weak token.
    fn read(self, data: &DataDirectory) -> Result<Option<String>, Failure> {
        let path = self.path(data);
        match fs::read_to_string(&path) {
            Ok(text) if secrets::decode(&text).is_some() => Ok(Some(text.trim().to_owned())),
            Ok(_) => {
                let error =
                    io::Error::other("it is not a token; delete the file, and restart the node");
                Err(data.unreadable(&path, error))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(data.unreadable(&path, error)),
        }
    }

    fn path(self, data: &DataDirectory) -> PathBuf {
        data.path.join(match self {
            Self::Full => "token",
            Self::ReadOnly => "token.read",
            Self::Gateway => "token.gateway",
        })
    }
}
