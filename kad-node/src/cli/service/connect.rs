//! `service connect` and `service listen`: exchange standard input and output with a service or a peer.

use std::net::SocketAddr;

use clap::Args;
use kad_core::{Key, NodeId};
use serde_json::json;

use crate::api::types::{Alive, Code, ListenQuery, SECRET_HEADER};
use crate::cli::arguments::PeerArgs;
use crate::cli::client::Client;
use crate::cli::failure::Failure;
use crate::cli::key::random_secret;
use crate::cli::output::{self, CommandResult, Output, eprint_line, notice};
use crate::cli::parse::parse_listen;
use crate::cli::progress::Progress;
use crate::cli::service::allow_list;
use crate::cli::service::pipe::Pipe;
use crate::cli::session::{Role, with_peer_node};
use crate::services::{Allowed, Invitation, ServiceAddress};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ssh -o ProxyCommand='kad-node service connect ssh@%h' home
  tar c photos | kad-node service connect INVITATION
  kad-node service connect INVITATION --bootstrap 192.0.2.7:4000

The peer runs 'kad-node service add' or 'kad-node service listen' first. The command ends when both sides have \
closed their input; on a terminal, it ends when the peer closes. Exit status 0: all data was delivered. Standard \
error shows the path in use (for a service with --verbose), and with --json a report at the end.")]
pub(crate) struct ConnectArgs {
    /// A service, the invitation that 'kad-node service listen' prints, or the member or id that runs
    /// 'kad-node service listen --from'
    // clap repeats invalid arguments in its errors, and this argument may contain a secret.
    #[arg(value_name = "SERVICE[@MEMBER]|INVITATION")]
    destination: String,
    #[command(flatten)]
    own: PeerArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kad-node service listen > photos.tar
  kad-node service listen --from laptop --keep
  kad-node service listen --bootstrap 192.0.2.7:4000

The command prints an invitation on standard error; run 'kad-node service connect INVITATION' at the peer. With \
--from, these peers need no invitation, and no others are admitted. The command ends when both sides have closed \
their input; on a terminal, it ends when the peer closes. Exit status 0: all data was delivered. With --json, \
standard error has an object with id and invitation, and an object for each peer.")]
pub(crate) struct ListenArgs {
    /// Admit this member or node id, or 'anyone', without an invitation; repeat the flag for more
    /// than one
    #[arg(long, value_name = "MEMBER|ID", value_delimiter = ',')]
    from: Vec<Allowed>,
    /// Accept the next peer after one disconnects
    #[arg(long)]
    keep: bool,
    /// Start a temporary node at this address, at most one IPv4 and one IPv6; port 0 is any free
    /// port
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,
    #[command(flatten)]
    own: PeerArgs,
}

enum Destination {
    Service(ServiceAddress),
    Listener(Invitation),
}

pub(crate) async fn connect(args: ConnectArgs) -> CommandResult {
    let text = &args.destination;
    let destination = if text.contains('#') || text.parse::<NodeId>().is_ok() {
        text.parse().map(Destination::Listener)
    } else {
        text.parse().map(Destination::Service)
    };
    let destination = destination.map_err(|error| {
        Failure::usage(error).with_hint(
            "give SERVICE, SERVICE@MEMBER, SERVICE@ID, or the invitation that 'kad-node service listen' \
             prints",
        )
    })?;
    with_peer_node(&args.own, Role::Caller, async |client, signals| {
        signals.interruptible(exchange(client, destination)).await
    })
    .await
}

async fn exchange(client: &Client, destination: Destination) -> CommandResult {
    let pipe = match destination {
        Destination::Listener(invitation) => open_pipe(client, &invitation).await?,
        Destination::Service(address) => {
            match Pipe::open(
                client,
                client.post(format!("/v1/services/{address}/tunnel")),
            )
            .await
            {
                // ssh shows the standard error of its ProxyCommand.
                Ok(pipe) => {
                    return pipe
                        .run_plain(client.is_temporary() || output::flags().verbose > 0)
                        .await;
                }
                // A name that no service has may be the name of a member.
                Err(failure) => match address.to_string().parse() {
                    Ok(member) if failure.code() == Some(Code::NotFound) => {
                        match open_pipe(client, &member).await {
                            Err(unknown) if unknown.code() == Some(Code::UnknownMember) => {
                                return Err(failure);
                            }
                            opened => opened?,
                        }
                    }
                    _ => return Err(failure),
                },
            }
        }
    };
    pipe.run_confirmed(&mut tokio::io::stdin()).await
}

async fn open_pipe(
    client: &Client,
    Invitation { node, secret }: &Invitation,
) -> Result<Pipe, Failure> {
    let _progress = Progress::waiting("connecting");
    Pipe::open(
        client,
        client
            .post(format!("/v1/pipes/{node}"))
            .header(SECRET_HEADER, *secret),
    )
    .await
}

pub(crate) async fn listen(args: ListenArgs) -> CommandResult {
    let role = Role::Listener {
        addresses: &args.listen,
        invites: args.from.is_empty(),
    };
    with_peer_node(&args.own, role, async |client, signals| {
        signals.interruptible(serve(client, &args)).await
    })
    .await
}

/// Prints the invitation, and exchanges data with one peer, or with one after another.
async fn serve(client: &Client, args: &ListenArgs) -> CommandResult {
    let query = ListenQuery {
        allow: allow_list(&args.from),
    };
    let secret = args
        .from
        .is_empty()
        .then(random_secret)
        .transpose()?
        .map(Key::from_bytes);

    let listen = || {
        Pipe::open(
            client,
            client
                .post("/v1/pipes")
                .query(&query)
                .header(SECRET_HEADER, secret),
        )
    };
    let mut pipe = listen().await?;

    let node = client.get("/v1/alive").json::<Alive>().await?.node;
    let own = node.name.as_ref().unwrap_or(&node.id);
    let invitation = secret.map(|secret| format!("{}#{secret}", node.id));
    notice(&format!("listening as {own}"));
    if output::is_json() {
        Output::json_only(json!({ "id": node.id, "invitation": invitation })).eprint();
    } else {
        eprint_line(&format!(
            "at the peer: kad-node service connect {}",
            invitation.as_ref().unwrap_or(own)
        ));
    }

    let mut stdin = tokio::io::stdin();
    loop {
        let peer = pipe.accept().await?;
        notice(&format!("{peer} has connected"));
        if !args.keep {
            return pipe.run_confirmed(&mut stdin).await;
        }

        // Listen again before serving this peer, so that the next peer can connect and wait.
        match std::mem::replace(&mut pipe, listen().await?)
            .run_confirmed(&mut stdin)
            .await
        {
            Ok(report) => report.eprint(),
            Err(failure) => eprint_line(&format!("{peer}: {failure}")),
        }
    }
}
