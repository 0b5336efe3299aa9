//! `network new`: creates a network of members, with the node of a data directory as its first member.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, process};

use clap::Subcommand;
use kad_node::api::types::{AUTHORITY_HEADER, Alive, Code, NewNetworkQuery};
use kad_node::members::{JoinFile, MemberError, MemberName};
use kad_node::{Key, Keypair, Peer, SpawnError, identity};
use serde_json::json;
use tokio::time::sleep;

use crate::arguments::NodeArgs;
use crate::client::Client;
use crate::data_directory::DataDirectory;
use crate::failure::Failure;
use crate::format::Columns;
use crate::key::{client_key, read_key};
use crate::member_files;
use crate::output::{CommandResult, Output};
use crate::saved_network::SavedNetwork;

/// The wait for a running node to stop and to open its socket again, and the interval at which that is checked.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a network with this node as its first member, and write the key of its authority to a file
    #[command(after_help = "\
Examples:
  kad-node network new family
  kad-node network new family --member server --address example.org:4000

Run it on a machine that the other machines can reach. The node keeps its id and its data. If it is running, it restarts.")]
    New(Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the network
    name: MemberName,
    /// Name of this member [default: the host name]
    #[arg(long, value_name = "NAME")]
    member: Option<MemberName>,
    /// Address at which the other members reach this member [default: the addresses of this machine]
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<Peer>,
    /// File for the key of the authority; it is never overwritten [default: authority.key in the data directory]
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn execute(Command::New(args): Command) -> CommandResult {
    let data = args.node.required_directory()?;
    // The lock keeps a stopped node from starting meanwhile.
    let lock = match data.listen() {
        Err(SpawnError::InUse { .. }) => None,
        lock => Some(lock?),
    };
    if let Some(file) = member_files::read(None, Some(&data))? {
        return Err(Failure::usage(MemberError::AlreadyAMember(file.network))
            .with_hint("for another network, give another directory with --data"));
    }
    let member = args.member.clone().or_else(host_name).ok_or_else(|| {
        Failure::usage("the host name cannot be the name of a member").with_hint("give a name with --member")
    })?;
    let (authority, path) = (
        client_key(None)?,
        member_files::authority_path(args.authority.as_deref(), &data),
    );
    identity::write_new(&path, &authority)
        .map_err(|error| Failure::usage(error).with_hint("give another file with --authority"))?;
    let created = match lock {
        Some(_) => args.create_in_directory(&data, &authority, &member),
        None => args.create_in_daemon(&data, &authority, &member).await,
    };
    if created.is_err() && matches!(member_files::read(None, Some(&data)), Ok(None)) {
        // The key has certified nothing, and would block the next attempt.
        let _ = fs::remove_file(&path);
    }
    created?;

    let (mut text, path) = (Columns::new(), path.display().to_string());
    text.field("network", &args.name);
    text.field("member", &member);
    text.field("authority", &path);
    let next = match lock {
        Some(_) => format!("Start the node with '{}'.", data.run_command()),
        None => "The node has restarted as a member.".to_owned(),
    };
    Ok(Output::new(
        json!({ "network": args.name.as_str(), "member": member.as_str(), "authority": path }),
        format!(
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
        let mut settings = self.node.settings()?;
        if let Some(saved) = SavedNetwork::read(data)? {
            saved.fill(&mut settings);
        }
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
        (file.parameters, file.address) = (settings.parameters, self.address.clone());
        member_files::save(&file, data)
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
        let secret = Key::from_bytes(authority.secret());
        client
            .post("/v1/network")
            .query(&query)
            .header(AUTHORITY_HEADER, Some(secret))
            .send()
            .await?;
        let deadline = Instant::now() + RESTART_TIMEOUT;
        while client.get("/v1/members").send().await.is_err() {
            if Instant::now() > deadline {
                return Err(Failure::new(
                    Code::NotRunning,
                    "the network was created, but the node has not restarted",
                )
                .with_hint(format!("see its log, and start it with '{}'", data.run_command())));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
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
