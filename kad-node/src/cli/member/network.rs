//! `member init` and `member join`: make the node of a data directory a member, whether it is
//! running or stopped.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, process};

use clap::Subcommand;
use kad_core::ErrorChain;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::api::MEMBER_FILE;
use crate::api::types::{Alive, Code, JoinQuery, NewNetworkQuery, Problem};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::Client;
use crate::cli::data_directory::{DataDirectory, SocketGuard};
use crate::cli::failure::Failure;
use crate::cli::format::Columns;
use crate::cli::key::{client_key, read_key};
use crate::cli::member::files;
use crate::cli::output::{CommandResult, Output};
use crate::cli::saved_settings::{Changes, SavedSettings};
use crate::members::{JoinFile, MemberError, MemberName};
use crate::{Keypair, Peer, SpawnError, identity};

/// The wait for a running node to stop and to open its socket again, and the interval at which that
/// is checked.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The wait for a new member to contact its network, and for a refused member to stop.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a network with this node as its first member, and write the key of its authority to a
    /// file
    #[command(after_help = "\
Examples:
  kad-node member init family
  kad-node member init family --member server --address example.org:4000

Run it on a machine that the other machines can reach. The node keeps its id and its data. If it is running, it \
restarts.")]
    Init(Args),
    /// Make this node a member, with the file from 'kad-node member add'
    #[command(after_help = "\
Example:
  kad-node member join home.join

The node keeps its pairs and files, which then belong to the network, and gets the id of the join file. Where the network has the \
same key, the later write or deletion wins. If the node is running, it \
restarts. It keeps a copy of the join file.")]
    Join {
        /// The join file
        file: PathBuf,
        #[command(flatten)]
        node: NodeArgs,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the network
    name: MemberName,
    /// Name of this member [default: the host name]
    #[arg(long, value_name = "NAME")]
    member: Option<MemberName>,
    /// Address at which the other members reach this member [default: the addresses of this
    /// machine]
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<Peer>,
    /// File for the key of the authority; it is never overwritten [default: authority.key in the
    /// data directory; with the system service, in ~/.local/share/kad-node]
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(super) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Init(args) => create(args).await,
        Command::Join { file, node } => join(&file, &node.required_directory()?).await,
    }
}

/// Keeps a stopped node from starting. `None` if the change has to go through the running node.
fn lock(data: &DataDirectory) -> Result<Option<SocketGuard>, Failure> {
    if data.is_reserved() {
        return if data.is_system() {
            Ok(None)
        } else {
            Err(data.refuse_foreign())
        };
    }
    match data.listen() {
        Err(SpawnError::InUse { .. }) => Ok(None),
        listening => Ok(Some(listening?.1)),
    }
}

async fn join(path: &Path, data: &DataDirectory) -> CommandResult {
    let file = JoinFile::read(path).map_err(|error| {
        Failure::unreadable(path.display(), error)
            .with_hint("give the file that 'kad-node member add NAME' prints on a member")
    })?;
    let next = if let Some(_lock) = lock(data)? {
        if let Some(current) = files::read(None, Some(data))?
            && !file.can_replace(&current)
        {
            return Err(Problem::from(MemberError::AlreadyAMember(current.network)).into());
        }
        files::check_not_superseded(&file, data)?;
        files::save(&file, data)?;
        format!("Start the node with '{}'.", data.run_command())
    } else {
        let client = Client::Daemon(data.clone());
        let query = JoinQuery {
            confirm: client.get("/v1/alive").json::<Alive>().await?.node.id,
        };
        let id = file.certificate().id().to_string();
        if query.confirm != id {
            let body = serde_json::to_vec(&file).expect("a join file consists of numbers and text");
            client
                .put("/v1/network")
                .query(&query)
                .body(body)
                .send()
                .await?;
            wait_for_member(data, &id).await?;
            check_admitted(&client).await?;
        }
        "The node is running as a member. 'kad-node member ls' shows which members it reaches."
            .to_owned()
    };
    let mut text = Columns::new();
    let member = file.certificate().name();
    text.field("network", &file.network);
    text.field("member", member);
    Ok(Output::with_commands(
        json!({ "network": file.network.as_str(), "member": member.as_str() }),
        &format!("{text}\n\n{next}"),
    ))
}

/// Fails if the node stops at its first contact, as it does if another process has its key.
async fn check_admitted(client: &Client) -> Result<(), Failure> {
    // The request ends after the first attempt to join. Its verdict does not matter here.
    let _ = timeout(CONTACT_TIMEOUT, client.get("/v1/status").send()).await;
    sleep(STOP_DELAY).await;
    client.get("/v1/alive").send().await.map(drop).map_err(|_| {
        Failure::new(
            Code::NotRunning,
            "the node has stopped after joining, and its log says why",
        )
        .with_hint(
            "a join file is for one machine only; if another machine uses this file, see \
             docs/apps/members.md",
        )
    })
}

/// Waits until the node has restarted as the member with this id.
async fn wait_for_member(data: &DataDirectory, id: &str) -> Result<(), Failure> {
    let client = Client::Daemon(data.clone());
    let deadline = Instant::now() + RESTART_TIMEOUT;
    let is_member = |alive: Alive| alive.node.id == id && alive.node.name.is_some();
    loop {
        let alive = client.get("/v1/alive").json().await;
        if alive.is_ok_and(is_member) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Failure::new(
                Code::NotRunning,
                "the membership was saved, but the node has not restarted with it",
            )
            .with_hint(format!(
                "see its log, and start it with '{}'",
                data.run_command()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn create(args: Args) -> CommandResult {
    let data = args.node.required_directory()?;
    // Without the lock, the directory belongs to a daemon. Check that the daemon answers before
    // writing anything.
    let lock = lock(&data)?;
    if lock.is_none() {
        data.connect().await?;
    }

    let has_membership = || data.path.join(MEMBER_FILE).exists();
    if has_membership() {
        // The users of the system service cannot read its join file.
        let failure = match files::read(None, Some(&data)) {
            Ok(Some(file)) => Failure::usage(MemberError::AlreadyAMember(file.network)),
            _ => Failure::usage("this node is already a member of a network"),
        };
        return Err(failure.with_hint("for another network, give another directory with --data"));
    }

    let member = args.member.clone().or_else(host_name).ok_or_else(|| {
        Failure::usage("the host name cannot be the name of a member")
            .with_hint("give a name with --member")
    })?;

    // Save the authority's key first, so that the network never exists without it.
    let authority = client_key(None)?;
    let path = files::authority_path(args.authority.as_deref(), &data);
    if let (None, Some(directory)) = (&args.authority, path.parent()) {
        let created = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory);
        created.map_err(|error| Failure::unwritable(directory.display(), error))?;
    }
    identity::write_new(&path, &authority).map_err(|error| {
        Failure::usage(ErrorChain(&error)).with_hint("give another file with --authority")
    })?;

    let created = match lock {
        Some(_) => args.create_in_directory(&data, &authority, &member),
        None => args.create_in_daemon(&data, &authority, &member).await,
    };
    if created.is_err() && !has_membership() {
        // Remove the unused key, because an existing key file would make the next attempt fail.
        let _ = fs::remove_file(&path);
    }
    created?;

    let mut text = Columns::new();
    let path = path.display().to_string();
    text.field("network", &args.name);
    text.field("member", &member);
    text.field("authority", &path);
    let next = match lock {
        Some(_) => format!("Start the node with '{}'.", data.run_command()),
        None => "The node has restarted as a member.".to_owned(),
    };
    Ok(Output::with_commands(
        json!({ "network": args.name.as_str(), "member": member.as_str(), "authority": path }),
        &format!(
            "{text}\n\nKeep a copy of the authority's key away from this machine: members can be added and revoked only with it.\n\
             {next} Add a machine with 'kad-node member add NAME > NAME.join'."
        ),
    ))
}

impl Args {
    fn create_in_directory(
        &self,
        data: &DataDirectory,
        authority: &Keypair,
        member: &MemberName,
    ) -> Result<(), Failure> {
        let changes = Changes {
            config: self.node.config()?,
            reset: Vec::new(),
        };
        let saved = SavedSettings::read(data)?;
        let inherited = saved.map(|saved| saved.inherited(&changes, None));
        let settings = changes.apply(inherited.unwrap_or_default());
        let keypair = match &settings.identity {
            Some(path) => read_key(path)?,
            None => identity::read_or_create(&data.path.join("key")).map_err(SpawnError::from)?,
        };
        let mut file = JoinFile::new(
            authority,
            self.name.clone(),
            member.clone(),
            keypair,
            settings.store,
        );
        file.parameters = settings.parameters;
        file.address = self.address.clone();
        files::save(&file, data)
    }

    async fn create_in_daemon(
        &self,
        data: &DataDirectory,
        authority: &Keypair,
        member: &MemberName,
    ) -> Result<(), Failure> {
        let client = Client::Daemon(data.clone());
        let query = NewNetworkQuery {
            confirm: client.get("/v1/alive").json::<Alive>().await?.node.id,
            network: self.name.to_string(),
            member: member.to_string(),
            address: self.address.as_ref().map(Peer::to_string),
        };
        client
            .post("/v1/network")
            .query(&query)
            .authority(authority)
            .send()
            .await?;
        wait_for_member(data, &query.confirm).await
    }
}

/// The first label of the host name.
fn host_name() -> Option<MemberName> {
    let name = fs::read("/proc/sys/kernel/hostname").or_else(|_| {
        process::Command::new("hostname")
            .output()
            .map(|output| output.stdout)
    });
    String::from_utf8(name.ok()?)
        .ok()?
        .trim()
        .split('.')
        .next()?
        .to_lowercase()
        .parse()
        .ok()
}
