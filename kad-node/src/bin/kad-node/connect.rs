//! `connect` and `listen`: exchange standard input and output with a peer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use futures::FutureExt as _;
use kad_core::{Keypair, NodeId, PublicKey};
use kad_net::quic::{self, Connection, ConnectionError, Protocol};
use kad_node::api::types::Code;
use kad_node::{Builder, ConnectError, Mdns, ModePolicy, Node, NodeError};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::arguments::PeerArgs;
use crate::config::Settings;
use crate::failure::Failure;
use crate::forward::serve::{ForwardPolicy, refusal_reason};
use crate::forward::{request, spec::Target};
use crate::invitation;
use crate::key::client_key;
use crate::output::{self, CommandResult, Output, eprint_line, notice};
use crate::own_node::{client, with_own_node};
use crate::parse::{parse_listen, parse_protocol};
use crate::path_log::PathLog;
use crate::pipe::{Pipe, confirmed};
use crate::progress::Progress;
use crate::session::join_settings;
use crate::signals::Signals;

/// The default protocol, with acknowledgements of both outputs (`pipe/confirmed.rs`). Other protocols transfer only the
/// data, so that the peer may be any application.
const PIPE_PROTOCOL: &str = "nautilus-kad/pipe/2";

/// Limit on the search for an unknown peer. A node publishes its addresses some seconds after it has joined, and both
/// ends may be started at the same time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between two lookups of an unknown peer.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Limit on the time until a connected peer opens its streams. Other peers wait meanwhile.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// Refused peers that are sent the reason at a time. Connections of further ones are closed without it.
const MAX_REFUSED: usize = 16;

/// How long `listen` waits for the publication of its peer record before it prints the invitation. It takes two seconds
/// after the node has joined.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node connect INVITATION --bootstrap 192.0.2.7:4000\n  \
                  tar c photos | kad-node connect INVITATION\n  \
                  ssh -o ProxyCommand='kad-node connect ID --to 22' user@home\n\n\
                  Run 'kad-node listen' at the peer first, or for --to 'kad-node run --allow-forward'. The command ends when \
                  both sides have closed their input; on a terminal, it ends when the peer closes. Exit status 0: all data \
                  was delivered. Standard error shows which path is in use, and with --json a report at the end."
)]
pub(crate) struct ConnectArgs {
    /// The invitation that the peer prints, or its id
    #[arg(value_name = "INVITATION|ID")]
    peer: String,
    /// Protocol that the peer listens for, at most 64 bytes; for other applications than 'kad-node listen'
    #[arg(default_value = PIPE_PROTOCOL, value_parser = parse_protocol)]
    protocol: Protocol,
    /// Connect to a TCP port of the peer's machine or network, if the peer allows that
    #[arg(long, value_name = "[HOST:]PORT", conflicts_with = "protocol")]
    to: Option<Target>,
    #[command(flatten)]
    own: PeerArgs,
}

/// A node that connects to peers, also through NATs.
pub(super) fn dialer(settings: &Settings, keypair: Keypair) -> Result<Builder, Failure> {
    Ok(client(settings.builder(Mdns::ListenOnly)?, keypair).nat(true))
}

/// Connects to a peer. Also returns the time that it took to find its addresses.
pub(super) async fn dial(
    node: &Node,
    id: NodeId,
    protocol: Protocol,
) -> Result<(Connection, Duration), Failure> {
    notice(&format!("this is {}, looking for {id}", node.id()));
    let _progress = Progress::waiting("connecting");
    let started_at = Instant::now();
    let mut unknown_since = None;
    loop {
        let attempt = async {
            node.peer_record(id).await?;
            let found = started_at.elapsed();
            // `connect` reads the peer record again if its addresses fail.
            Ok::<_, ConnectError>((node.connect(id, protocol.clone()).await?, found))
        };
        match attempt.await {
            // A new node has not published its addresses yet.
            Err(ConnectError::NotFound { .. } | ConnectError::Stopped { .. })
                if unknown_since.get_or_insert_with(Instant::now).elapsed() + RETRY_DELAY
                    < LOOKUP_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error @ ConnectError::NotFound { .. }) => {
                return Err(with_kind_hint(node, id, error.into()).await);
            }
            Err(error @ ConnectError::Transport(quic::ConnectError::Lost(ConnectionError::ClosedByPeer))) => {
                return Err(Failure::from(error).with_hint(admission_hint(node.id())));
            }
            reached => return Ok(reached?),
        }
    }
}

/// Node ids, public keys and keys of files look alike. For an id that was not found, this says what it is.
async fn with_kind_hint(node: &Node, id: NodeId, failure: Failure) -> Failure {
    let hashed = NodeId::from_public_key(&PublicKey::from_bytes(id.to_bytes()));
    match tokio::join!(node.find_node(hashed), node.get(id.to_key())) {
        (Ok(Some(_)), _) => {
            failure.with_hint(format!("this is the public key of a node, whose id is {hashed}"))
        }
        (_, Ok(Some(_))) => failure.with_hint("this is the key of a file, which 'kad-node get' takes"),
        _ => failure,
    }
}

pub(crate) async fn connect(args: ConnectArgs) -> CommandResult {
    let (id, keypair) = invitation::peer_and_key(&args.peer, args.own.identity.as_deref())?;
    let mut signals = Signals::new()?;
    let settings = signals.interruptible(join_settings(&args.own.join)).await?;
    let builder = dialer(&settings, keypair)?;
    // After a signal, the node still shuts down, which notifies the peer at once.
    with_own_node(builder, async |node| {
        signals.interruptible(pipe_to(node, id, args)).await
    })
    .await
}

async fn pipe_to(node: &Node, id: NodeId, args: ConnectArgs) -> CommandResult {
    // In the protocols of this program, the peer sends the reason why it refuses a connection.
    let is_foreign = args.to.is_none() && args.protocol.as_str() != PIPE_PROTOCOL;
    let protocol = args.to.as_ref().map_or(args.protocol, |_| request::protocol());
    let started_at = Instant::now();
    let (connection, found) = dial(node, id, protocol).await?;
    let path_log = PathLog::follow(&connection, started_at, Some(found));
    let piping = async {
        let pipe = open(&connection, args.to.as_ref())
            .await
            .map_err(|error| Failure::new(Code::ConnectionFailed, error))?;
        pipe.run(connection.clone(), &mut tokio::io::stdin(), &path_log)
            .await
    };
    match piping.await {
        Ok(()) => Ok(Output::json_only(path_log.json(id))),
        Err(failure) if is_foreign && !path_log.has_received() && was_refused(&connection) => {
            Err(failure.with_hint(admission_hint(node.id())))
        }
        Err(failure) => Err(failure),
    }
}

/// The hint for a peer that closes a connection without a reason.
fn admission_hint(own: NodeId) -> String {
    format!("connect with the invitation that the peer prints, or add this id to its --from: {own}")
}

fn was_refused(connection: &Connection) -> bool {
    matches!(
        connection.closed().now_or_never(),
        Some(ConnectionError::ClosedByPeer | ConnectionError::Reset)
    )
}

/// Opens a pipe, to a port at the peer if one is given.
async fn open(connection: &Connection, to: Option<&Target>) -> io::Result<Pipe> {
    if connection.protocol().as_str() == PIPE_PROTOCOL {
        return confirmed::Streams::open(connection).await.map(Pipe::Confirmed);
    }
    let mut stream = connection.open().await?;
    if let Some(target) = to {
        let response = request::send(&mut stream, target).await?;
        response.map_err(io::Error::other)?;
    }
    Ok(Pipe::Plain(stream))
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kad-node listen --bootstrap 192.0.2.7:4000\n  \
                  kad-node listen --identity me.key --from ID > photos.tar\n  \
                  kad-node listen --identity me.key --keep --allow-forward 22 --from ID\n\n\
                  The command prints an invitation on standard error. It admits one peer until the command ends; run \
                  'kad-node connect INVITATION' or 'kad-node forward INVITATION' there. With --from, only these ids are \
                  admitted; give --identity too, so that the id of this node stays the same. The command ends when both sides \
                  have closed their input; on a terminal, it ends when the peer closes. Exit status 0: all data was delivered. \
                  With --json, standard error has an object with id, protocol and invitation, and one for each peer.")]
pub(crate) struct ListenArgs {
    /// Protocol to listen for, at most 64 bytes
    #[arg(default_value = PIPE_PROTOCOL, value_parser = parse_protocol)]
    protocol: Protocol,
    /// Accept the next peer after one disconnects
    #[arg(long)]
    keep: bool,
    /// Address to listen on, at most one IPv4 and one IPv6; port 0 is any free port [default: any free port]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,
    #[command(flatten)]
    forward: ForwardPolicy,
    #[command(flatten)]
    own: PeerArgs,
}

pub(crate) async fn listen(mut args: ListenArgs) -> CommandResult {
    let mut signals = Signals::new()?;
    let settings = signals.interruptible(join_settings(&args.own.join)).await?;
    args.forward = args.forward.or(&settings);
    let builder = settings.builder(Mdns::Auto)?;
    let mut builder = client(builder, client_key(args.own.identity.as_deref())?)
        .nat(true)
        .peer_record(true)
        .port_mapping(settings.port_mapping);
    if settings.mainline && settings.bootstrap.is_empty() {
        // This node may have to be the first server of its network.
        builder = builder.mode(ModePolicy::Auto);
    }
    let builder = args.listen.iter().copied().fold(builder, Builder::listen);
    with_own_node(builder, async |node| {
        signals.interruptible(serve(node, args)).await
    })
    .await
}

/// Prints the invitation, and exchanges data with one peer, or with one after another.
async fn serve(node: &Node, args: ListenArgs) -> CommandResult {
    let (protocol, mut policy) = (args.protocol.as_str(), args.forward);
    let listener = node.listen(args.protocol.clone())?;
    let invitation = policy.invite(node.id())?.as_ref().map(ToString::to_string);
    policy.clone().serve(node)?;
    notice(&format!("listening as {}", node.id()));
    if invitation.is_some() {
        // A peer that connects earlier does not find this node, and has to retry.
        let _ = timeout(PUBLISH_TIMEOUT, node.published()).await;
    }
    if output::is_json() {
        Output::json_only(
            json!({ "id": node.id().to_string(), "protocol": protocol, "invitation": invitation }),
        )
        .eprint();
    } else if let Some(invitation) = invitation {
        match protocol {
            PIPE_PROTOCOL => eprint_line(&format!("at the peer: kad-node connect {invitation}")),
            _ => eprint_line(&format!("at the peer: kad-node connect {invitation} {protocol}")),
        }
    }
    let mut stdin = tokio::io::stdin();
    let refused = Arc::new(Semaphore::new(MAX_REFUSED));
    loop {
        let connection = listener.accept().await.ok_or(NodeError::Stopped)?;
        let peer = connection.peer();
        if !policy.admits(peer) {
            eprint_line(&policy.refusal_warning(peer));
            if protocol == PIPE_PROTOCOL
                && let Ok(permit) = refused.clone().try_acquire_owned()
            {
                tokio::spawn(async move {
                    confirmed::refuse(connection, &refusal_reason(peer)).await;
                    drop(permit);
                });
            }
            continue;
        }
        notice(&format!("{peer} has connected"));
        let path_log = PathLog::follow(&connection, Instant::now(), None);
        let pipe = match accept(&connection).await {
            Ok(pipe) => pipe,
            // This does not end the command, with or without --keep.
            Err(reason) => {
                eprint_line(&format!("{peer} opened no stream: {reason}"));
                continue;
            }
        };
        let result = pipe.run(connection, &mut stdin, &path_log).await;
        match result.map(|()| path_log.json(peer)) {
            result if !args.keep => return result.map(Output::json_only),
            Ok(report) => Output::json_only(report).eprint(),
            Err(failure) => eprint_line(&format!("{peer}: {failure}")),
        }
    }
}

/// Accepts the streams of a peer.
async fn accept(connection: &Connection) -> Result<Pipe, String> {
    let opening = async {
        if connection.protocol().as_str() == PIPE_PROTOCOL {
            return confirmed::Streams::accept(connection).await.map(Pipe::Confirmed);
        }
        Ok(Pipe::Plain(connection.accept().await?))
    };
    match timeout(STREAM_TIMEOUT, opening).await {
        Ok(opened) => opened.map_err(|error| error.to_string()),
        Err(_) => Err(format!("{} s have passed", STREAM_TIMEOUT.as_secs())),
    }
}
