//! `member`: a network that admits only its members.

pub(crate) mod files;
mod network;

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use indicatif::DecimalBytes;
use kad_core::ErrorChain;
use serde_json::json;
use tokio::time::sleep;

use crate::api::types::{
    AddMemberQuery, Code, Member, MemberState, Members, RecoverQuery, Recovered, RevokeQuery,
    Revoked, Timestamp,
};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::Client;
use crate::cli::failure::{EXIT_USAGE, Failure};
use crate::cli::file::pin::list as pin_list;
use crate::cli::format::{Columns, counted, date};
use crate::cli::key::read_secret;
use crate::cli::member::files::authority_path;
use crate::cli::output::{CommandResult, Output, notice, warn};
use crate::cli::parse::parse_time;
use crate::cli::progress::{NOTICE_INTERVAL, alongside};
use crate::cli::session::running_node;
use crate::members::{JoinFile, MemberName, NameOrId};
use crate::{Keypair, Peer};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Network(network::Command),
    /// Add a member, and print the file with which its machine joins
    #[command(after_help = "\
Examples:
  kad-node member add home > home.join
  kad-node member add laptop --no-store --out laptop.join
  kad-node member add home --inherit > home.join
  kad-node member add server2 --address 192.0.2.8:4000 --authority authority.key > server2.join

Copy the file to the new machine, and run 'kad-node member join FILE' there. It contains the member's private key.")]
    Add(AddArgs),
    /// List the members: which are online, with path, round trip, version and free space
    #[command(after_help = "Example:\n  kad-node member ls")]
    Ls(NodeArgs),
    /// Remove a member for good, and close its connections
    #[command(after_help = "\
Examples:
  kad-node member revoke office
  kad-node member revoke laptop --force

Its pins and names remain, and its name can be given again. To retire a working machine, run 'kad-node admin leave' \
on it first.

Before a member that holds replicas is revoked, the other members read their replicas of all pinned files. The command \
fails if they lack a chunk.")]
    Revoke {
        /// Name or id of the member
        #[arg(value_name = "NAME")]
        member: NameOrId,
        /// Revoke immediately and ask no member first, as for a stolen machine
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        authority: AuthorityArgs,
    },
    /// Pin again all that a revoked member had before its theft
    #[command(after_help = "\
Examples:
  kad-node member restore laptop --at '2026-12-24 18:00:00'
  kad-node member restore laptop --at 2d --remove-later

Revoke the member first. Changes count from their arrival at this node, so run the command on a member that is always \
online. It undoes the removals of the last 7 days by default, and lists the pins that were added after the given time. \
To correct the time, repeat the command.")]
    Restore {
        /// Name of the member
        #[arg(value_name = "NAME")]
        member: MemberName,
        /// A time before the theft in UTC, or a duration such as 36h for that long ago
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        at: Timestamp,
        /// Also remove the pins that the revoked key has added since
        #[arg(long)]
        remove_later: bool,
        #[command(flatten)]
        authority: AuthorityArgs,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Name of the new member
    name: MemberName,
    /// The member holds no replicas for others, as for a laptop
    #[arg(long)]
    no_store: bool,
    /// The member replaces the revoked member with this name, and owns its pins and names
    #[arg(long)]
    inherit: bool,
    /// Address at which the members dial the new member; needed if it can reach none of them
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<Peer>,
    /// Write the join file to this new file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    authority: AuthorityArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct AuthorityArgs {
    /// Key file that 'kad-node member init' wrote [default: authority.key in the data directory;
    /// with the system service, in ~/.local/share/kad-node]
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    let result = match command {
        Command::Network(command) => network::execute(command).await,
        Command::Add(args) => match &args.out {
            Some(path) => args.add_to_file(path).await,
            None => args.add_to_stdout().await,
        },
        Command::Ls(node) => list(&node).await,
        Command::Revoke {
            member,
            force,
            authority,
        } => revoke(&member, force, &authority).await,
        Command::Restore {
            member,
            at,
            remove_later,
            authority,
        } => restore(&member, RecoverQuery { at, remove_later }, &authority).await,
    };
    result.map_err(|failure| match failure.code() {
        Some(Code::Conflict) => failure.with_status(EXIT_USAGE),
        _ => failure,
    })
}

impl AuthorityArgs {
    /// The client of the running node, and the authority's private key.
    async fn open(&self) -> Result<(Client, Keypair), Failure> {
        let data = self.node.required_directory()?;
        let authority = read_secret(&authority_path(self.authority.as_deref(), &data));
        let client = Client::Daemon(data);
        match authority {
            Ok(authority) => Ok((client, authority)),
            Err(error) => {
                // A node that is not a member has the better explanation.
                client.get("/v1/members").send().await?;
                Err(Failure::new(Code::LocalFile, ErrorChain(&error)).with_hint(
                    "give the key file that 'kad-node member init' wrote with --authority FILE",
                ))
            }
        }
    }
}

impl AddArgs {
    async fn add(&self) -> Result<JoinFile, Failure> {
        let (client, authority) = self.authority.open().await?;
        let query = AddMemberQuery {
            no_store: self.no_store,
            inherit: self.inherit,
            address: self.address.as_ref().map(Peer::to_string),
        };
        let request = client
            .post(format!("/v1/members/{}", self.name))
            .query(&query);
        request.authority(&authority).json().await
    }

    async fn add_to_stdout(&self) -> CommandResult {
        let file = self.add().await?;
        // A shell creates files that other users can read. A file system without modes is not an
        // error.
        if let Ok(stdout) = io::stdout().as_fd().try_clone_to_owned().map(File::from)
            && stdout.metadata().is_ok_and(|metadata| metadata.is_file())
        {
            let _ = stdout.set_permissions(Permissions::from_mode(0o600));
        }
        notice(&instructions(&file));
        Ok(Output::new(&file, to_text(&file)))
    }

    async fn add_to_file(&self, path: &Path) -> CommandResult {
        // The file is created first, so that a wrong path takes no name.
        let unwritable = |error| {
            Failure::unwritable(path.display(), error).with_hint("give a new file with --out")
        };
        let mut out = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(unwritable)?;
        let file = self
            .add()
            .await
            .inspect_err(|_| drop(fs::remove_file(path)))?;
        writeln!(out, "{}", to_text(&file))
            .and_then(|()| out.sync_all())
            .map_err(unwritable)?;
        let id = file.certificate().id().to_string();
        Ok(Output::with_commands(
            json!({ "member": self.name.as_str(), "id": id, "file": path.display().to_string() }),
            &instructions(&file),
        ))
    }
}

fn to_text(file: &JoinFile) -> String {
    serde_json::to_string_pretty(file).expect("a join file consists of numbers and text")
}

fn instructions(file: &JoinFile) -> String {
    let addresses: Vec<_> = file.bootstrap.iter().map(Peer::to_string).collect();
    let contact = match &file.address {
        Some(address) => format!("the members will dial it at {address}"),
        None => format!("it will dial {}", addresses.join(", ")),
    };
    format!(
        "added {}; {contact}; copy its join file, which is secret, to that machine, and run \
         'kad-node member join FILE' there",
        file.certificate().name()
    )
}

async fn list(node: &NodeArgs) -> CommandResult {
    let found: Members = running_node(node)?.get("/v1/members").json().await?;
    Ok(Output::new(&found, table(&found.members)))
}

async fn revoke(member: &NameOrId, force: bool, args: &AuthorityArgs) -> CommandResult {
    let (client, authority) = args.open().await?;
    let request = client.delete(format!("/v1/members/{member}"));
    let request = request.query(&RevokeQuery { force }).authority(&authority);
    let explanation = async {
        sleep(NOTICE_INTERVAL).await;
        if !force {
            notice(
                "the other members are reading their replicas first; --force revokes immediately",
            );
        }
    };
    let revoked: Revoked = alongside(request.json(), explanation).await?;
    if let Some(warning) = &revoked.warning {
        warn(warning);
    }
    let text = format!(
        "revoked {}, and notified {}",
        revoked.revoked,
        counted(revoked.notified as u64, "other storing member")
    );
    Ok(Output::new(revoked, text))
}

async fn restore(member: &MemberName, query: RecoverQuery, args: &AuthorityArgs) -> CommandResult {
    let (client, authority) = args.open().await?;
    let request = client.post(format!("/v1/members/{member}/restorations"));
    let request = request.query(&query).authority(&authority);
    let mut recovered: Recovered = request.json().await?;
    pin_list::sort(&mut recovered.later);
    pin_list::sort(&mut recovered.later_removed);
    if let Some(warning) = &recovered.warning {
        warn(warning);
    }
    if recovered.later.iter().any(|pin| pin.since.0 < query.at.0) {
        warn(
            "some later pins have an earlier date; if this node was offline at that date, repeat the \
             command on a member that was online, before any 'kad-node file gc'",
        );
    }
    let mut text = format!(
        "{member} had {} at {}; restored {}",
        counted(recovered.pins, "pin"),
        date(query.at),
        counted(recovered.restored, "removed pin")
    );
    if !recovered.later.is_empty() {
        let later = counted(recovered.later.len() as u64, "later pin");
        if query.remove_later {
            text += &format!("\nremoved {later}:\n");
        } else {
            text += &format!("\nkept {later}, which --remove-later removes:\n");
        }
        text += &pin_list::table(&recovered.later);
    }
    if !recovered.later_removed.is_empty() {
        text += &format!(
            "\ndid not restore {} added and removed since; check them before 'kad-node file gc', and repeat \
             the command with a later time if need be:\n{}",
            counted(recovered.later_removed.len() as u64, "pin"),
            pin_list::table(&recovered.later_removed)
        );
    }
    Ok(Output::with_commands(recovered, &text))
}

/// The table of `member ls`, `peers` and `ping`.
pub(crate) fn table(members: &[Member]) -> String {
    let mut table = Columns::with_head(&[
        "member",
        "state",
        "path",
        "round trip",
        "version",
        "free space",
    ]);
    for member in members {
        let state = match member.state {
            MemberState::Online => "online",
            MemberState::Offline => "offline",
            MemberState::Revoked => "revoked",
        };
        let path = match &member.relay {
            _ if member.this_node => Some("this node".to_owned()),
            Some(relay) => Some(format!("relayed by {relay}")),
            None => member.path.clone(),
        };
        let free = if member.stores {
            member
                .storage_free_bytes
                .map(|bytes| DecimalBytes(bytes).to_string())
        } else {
            Some("holds no replicas".to_owned())
        };
        let round_trip = member.round_trip_ms.map(|time| format!("{time:.1} ms"));
        let details =
            [&path, &round_trip, &member.version, &free].map(|cell| cell.as_deref().unwrap_or("-"));
        table.row([member.name.as_str(), state].into_iter().chain(details));
    }
    table.to_string()
}
