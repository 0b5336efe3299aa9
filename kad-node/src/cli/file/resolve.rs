//! Finds the file that an argument names, and explains why there is none.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kad_core::Key;
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::api::types::{Code, Lookup, NameVersion, Pins, PinsQuery};
use crate::cli::arguments::JoinArgs;
use crate::cli::client::file::RemoteFile;
use crate::cli::client::{Client, invalid_response, segment};
use crate::cli::failure::Failure;
use crate::cli::file::secret_file;
use crate::cli::input::Input;
use crate::cli::location::{Location, Target};
use crate::cli::output::CommandResult;
use crate::cli::session::Session;
use crate::files::Reference;
use crate::files::directory::MAX_PATH;

/// Limit on a location from standard input, in bytes: a name, its owner, a secret and a path.
const MAX_LOCATION: usize = 256 + MAX_PATH;

/// Limit on a lookup that only improves an error message.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);

/// Selects stored content.
#[derive(Debug, clap::Args)]
pub(crate) struct LocationArgs {
    /// Key or name as 'kad-node file put' prints it, and a path within a directory; - reads them from
    /// standard input
    #[arg(value_name = "KEY|NAME[#SECRET][/PATH]")]
    location: OsString,
    /// Decrypt with the secret in this file, which 'kad-node file put --secret-file' has created
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    join: JoinArgs,
}

impl LocationArgs {
    /// Runs `work` with the selected file. A name is resolved once, so all requests read the same
    /// version.
    pub(crate) async fn with_file(
        &self,
        work: impl AsyncFnOnce(RemoteFile) -> CommandResult,
    ) -> CommandResult {
        let Location {
            target,
            secret,
            path,
        } = self.read().await?;
        let secret = match (secret, &self.secret_file) {
            (Some(_), Some(_)) => {
                return Err(Failure::usage("two secrets were given")
                    .with_hint("give either #SECRET or --secret-file"));
            }
            (None, Some(file)) => Some(secret_file::read(file)?),
            (secret, None) => secret,
        };
        let session = Session::open(&self.join).await?;
        session
            .run(async |client| {
                let key = key_of(client, &target).await?;
                let has_secret = secret.is_some();
                let mut reference = Reference::from(key);
                reference.secret = secret;
                match work(RemoteFile {
                    client: client.clone(),
                    reference,
                    path,
                })
                .await
                {
                    Err(failure) if failure.code() == Some(Code::WrongSecret) && !has_secret => {
                        Err(failure.with_hint(
                            "give KEY#SECRET as 'kad-node file put' has printed it, or --secret-file \
                             FILE",
                        ))
                    }
                    Err(failure) => Err(explain(client, key, failure).await),
                    done => done,
                }
            })
            .await
    }

    async fn read(&self) -> Result<Location, Failure> {
        if self.location != "-" {
            return Location::parse(self.location.as_bytes()).map_err(Failure::usage);
        }
        let text = Zeroizing::new(
            Input::open(Path::new("-"))
                .await?
                .read_all(MAX_LOCATION)
                .await?,
        );
        // Some editors begin a file with a byte order mark.
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
        Location::parse(text.trim_ascii()).map_err(Failure::usage)
    }
}

/// A key, or the key of the current version of a name.
pub(crate) async fn key_of(client: &Client, target: &Target) -> Result<Key, Failure> {
    check_owner(client, target)?;
    match target {
        Target::Key(key) => Ok(*key),
        Target::Name(name) => {
            match client
                .get(format!("/v1/names/{name}"))
                .json::<NameVersion>()
                .await
            {
                Ok(version) => version.key.parse().map_err(invalid_response),
                Err(failure) => {
                    let failure = explain_label(client, name.to_string(), failure).await;
                    Err(explain_pair(client, &name.to_string(), failure).await)
                }
            }
        }
    }
}

/// Labels and names look alike. If no name was found, this gives the keys with that label.
async fn explain_label(client: &Client, label: String, failure: Failure) -> Failure {
    let query = PinsQuery {
        label: Some(label),
        limit: Some(3),
        ..PinsQuery::default()
    };
    let page = client.get("/v1/pins").query(&query).json::<Pins>().await;
    (page.into_iter().flat_map(|page| page.pins))
        .map(|pin| {
            format!(
                "{} is a label, not a name; its key is {}",
                pin.label, pin.key
            )
        })
        .fold(failure, Failure::with_hint)
}

/// Names and the keys of pairs look alike. If no name was found, this says that the pair exists.
async fn explain_pair(client: &Client, key: &str, failure: Failure) -> Failure {
    if !matches!(failure.code(), Some(Code::NotFound | Code::NoPeers)) {
        return failure;
    }
    let request = client.get(format!("/v1/kv/{}", segment(key)));
    match timeout(HINT_TIMEOUT, request.send()).await {
        Ok(Ok(_)) => failure.with_hint(format!(
            "{key} is the key of a pair, which 'kad-node get {key}' reads"
        )),
        _ => failure,
    }
}

/// A name without an owner belongs to the node, and a temporary node has no names.
pub(crate) fn check_owner(client: &Client, target: &Target) -> Result<(), Failure> {
    match target {
        Target::Name(name) if name.owner().is_none() && client.is_temporary() => {
            Err(Failure::usage(format!(
                "the name {name} needs its owner, as no running node is used"
            ))
            .with_hint(format!(
                "give {name}@OWNER_ID, or a key of 64 hexadecimal digits"
            )))
        }
        _ => Ok(()),
    }
}

/// Fails if a key belongs to a signed record.
pub(crate) async fn check_not_a_record(client: &Client, key: Key) -> Result<(), Failure> {
    match timeout(
        HINT_TIMEOUT,
        client.get(format!("/v1/records/{key}")).send(),
    )
    .await
    {
        Ok(Ok(_)) => Err(Failure::new(
            Code::WrongKind,
            format!("{key} is the key of a signed record, not of a file"),
        )
        .with_hint("'kad-node record get' reads it")
        .with_hint(
            "only its owner can keep it alive, with 'kad-node record put' on a running node",
        )),
        _ => Ok(()),
    }
}

/// Keys of files, keys of records and node ids look alike. If no file was found, this says what the
/// key is.
pub(crate) async fn explain(client: &Client, key: Key, failure: Failure) -> Failure {
    if !matches!(failure.code(), Some(Code::NotFound | Code::NoPeers)) {
        return failure;
    }
    let lookup = timeout(
        HINT_TIMEOUT,
        client.get(format!("/v1/lookups/{key}")).json(),
    );
    match tokio::join!(check_not_a_record(client, key), lookup) {
        (_, Ok(Ok(Lookup { node: Some(_), .. }))) => {
            failure.with_hint("this is the id of a node, which 'kad-node lookup' takes")
        }
        (Err(record), _) => record,
        _ => failure,
    }
}
