//! `connect` and `listen`: exchange standard input and output with a peer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use futures::FutureExt as _;
use kad_core::NodeId;
use kad_net::quic::{self, Connection, ConnectionError, Protocol};
use kad_node::{ConnectError, Node};
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::arguments::PeerArgs;
use super::client::{named_instead, with_calling_node, with_reachable_node};
use super::forward::{request, serve::ForwardArgs, spec::Target};
use super::invitation::{self, Given};
use super::parse::{parse_listen, parse_protocol};
use super::paths::PathLog;
use super::pipe::{Pipe, confirmed};
use super::progress::Progress;
use super::reply::{self, Answer, Failure, aside, aside_json, notice};
use super::signals::Stop;

/// The default protocol, with acknowledgements of both outputs (`pipe/confirmed.rs`). Other protocols transfer only the
/// data, so that the peer may be any application.
const PIPE: &str = "nautilus-kad/pipe/2";

/// Limit on the search for an unknown peer. A node publishes its addresses some seconds after it has joined, and both
/// ends may be started at the same time.
const FOUND_WITHIN: Duration = Duration::from_secs(10);

/// Between two lookups of an unknown peer.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Limit on the time until a connected peer opens its streams. Other peers wait meanwhile.
const STREAM_WITHIN: Duration = Duration::from_secs(10);

/// The most refused peers being sent the reason at a time. Connections of further ones are closed without it.
const MAX_REFUSED: usize = 16;

/// How long `listen` waits for the publication of its peer record before it prints the invitation. It takes two seconds
/// after the node has joined.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node connect INVITATION --bootstrap 192.0.2.7:4000\n  \
                  tar c photos | kad-node connect INVITATION\n  \
                  ssh -o ProxyCommand='kad-node connect ID --to 22' user@home\n\n\
                  Run 'kad-node listen' at the peer first, or for --to 'kad-node run --allow-forward'. The command ends when \
                  both inputs have ended; a terminal ends with the input of the peer. Exit status 0 means that both outputs \
                  have taken all data. Standard error shows which path is in use, and with --json a report at the end."
)]
pub(crate) struct ConnectArgs {
    /// The invitation that the peer prints, or its id
    #[arg(value_name = "INVITATION|ID", value_parser = invitation::parse)]
    peer: Given,
    /// Protocol that the peer listens for, at most 64 bytes; for other applications than 'kad-node listen'
    #[arg(default_value = PIPE, value_parser = parse_protocol)]
    protocol: Protocol,
    /// Connect to a TCP port of the peer's machine or network, if the peer allows that
    #[arg(long, value_name = "[HOST:]PORT", conflicts_with = "protocol")]
    to: Option<Target>,
    #[command(flatten)]
    own: PeerArgs,
}

/// Connects to a peer. Also returns the time that it took to find its addresses.
pub(super) async fn reach(
    node: &Node,
    id: NodeId,
    protocol: Protocol,
) -> Result<(Connection, Duration), Failure> {
    notice(&format!("this is {}, looking for {id}", node.id()));
    let _progress = Progress::waiting("connecting");
    let began = Instant::now();
    let mut unknown_since = None;
    loop {
        let attempt = async {
            node.peer_record(id).await?;
            let found = began.elapsed();
            // This reads the peer record again if the last one does not help.
            Ok::<_, ConnectError>((node.connect(id, protocol.clone()).await?, found))
        };
        match attempt.await {
            // A new node has not published its addresses yet.
            Err(ConnectError::NotFound { .. } | ConnectError::Stopped { .. })
                if unknown_since.get_or_insert_with(Instant::now).elapsed() + AGAIN_AFTER < FOUND_WITHIN =>
            {
                tokio::time::sleep(AGAIN_AFTER).await;
            }
            Err(error @ ConnectError::NotFound { .. }) => {
                return Err(Failure::from(error).and_if_any(named_instead(node, id.to_bytes()).await));
            }
            Err(error @ ConnectError::Transport(quic::ConnectError::Lost(ConnectionError::ClosedByPeer))) => {
                return Err(Failure::from(error).and(&must_name(node.id())));
            }
            reached => return Ok(reached?),
        }
    }
}

pub(crate) async fn connect(args: ConnectArgs) -> Result<Answer, Failure> {
    let ConnectArgs {
        peer,
        protocol,
        to,
        own,
    } = args;
    let invitation = peer.map_err(Failure::usage)?;
    let (id, keypair) = (invitation.peer, invitation.keypair(own.identity.as_deref())?);
    let protocol = if to.is_some() {
        request::protocol()
    } else {
        protocol
    };
    // In the other protocols, the peer sends the reason why it refuses a connection.
    let is_named = to.is_none() && protocol.as_str() != PIPE;
    // Signals are caught from here on.
    let mut stop = Stop::new()?;
    with_calling_node(&own.client, keypair, async move |node| {
        let mut stdin = tokio::io::stdin();
        let began = Instant::now();
        let connecting = async {
            let (connection, found) = reach(node, id, protocol).await?;
            let path_log = PathLog::follow(&connection, began, Some(found));
            let piping = async {
                let pipe = open(&connection, to.as_ref()).await?;
                pipe.run(connection.clone(), &mut stdin, &path_log).await
            };
            match piping.await {
                Ok(()) => Ok(path_log.json()),
                Err(failure) if is_named && !path_log.has_received() && was_turned_away(&connection) => {
                    Err(failure.and(&must_name(node.id())))
                }
                Err(failure) => Err(failure),
            }
        };
        // After a signal, the node still shuts down, which notifies the peer at once.
        let fields = tokio::select! {
            done = connecting => done?,
            signal = stop.signal() => return Err(Failure::ended_by(signal)),
        };
        Ok(with_peer(fields, id))
    })
    .await
}

/// Advice if a peer closes a connection without a reason.
fn must_name(own: NodeId) -> String {
    format!("connect with the invitation that the peer prints, or add this id to its --from: {own}")
}

/// Whether the peer has refused a connection.
fn was_turned_away(connection: &Connection) -> bool {
    matches!(
        connection.closed().now_or_never(),
        Some(ConnectionError::ClosedByPeer | ConnectionError::Forgotten)
    )
}

/// Opens a pipe, to a port at the peer if one is given.
async fn open(connection: &Connection, to: Option<&Target>) -> Result<Pipe, Failure> {
    let failed = |error: io::Error| Failure::negative(error.to_string());
    if connection.protocol().as_str() == PIPE {
        let streams = confirmed::Streams::open(connection).await.map_err(failed)?;
        return Ok(Pipe::Confirmed(streams));
    }
    let stream = connection.open().await;
    let mut stream = stream.map_err(|error| failed(error.into()))?;
    if let Some(target) = to {
        let asked = request::ask(&mut stream, target).await.map_err(failed)?;
        asked.map_err(Failure::negative)?;
    }
    Ok(Pipe::Plain(stream))
}

fn with_peer(mut fields: Map<String, Value>, peer: NodeId) -> Answer {
    fields.insert("peer".to_owned(), peer.to_string().into());
    Answer::new(Value::Object(fields), String::new())
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kad-node listen --bootstrap 192.0.2.7:4000\n  \
                  kad-node listen --identity me.key --from ID > photos.tar\n  \
                  kad-node listen --identity me.key --keep --allow-forward 22 --from ID\n\n\
                  The command prints an invitation on standard error. It admits one peer until the command ends; run \
                  'kad-node connect INVITATION' or 'kad-node forward INVITATION' there. With --from, only these ids are \
                  admitted; give --identity too, so that the id of this node stays the same. The command ends when both inputs have \
                  ended; a terminal ends with the input of the peer. Exit status 0 means that both outputs have taken all data. \
                  With --json, standard error has an object with id, protocol and invitation, and one for each peer.")]
pub(crate) struct ListenArgs {
    /// Protocol to listen for, at most 64 bytes
    #[arg(default_value = PIPE, value_parser = parse_protocol)]
    protocol: Protocol,
    /// Accept the next peer after one disconnects
    #[arg(long)]
    keep: bool,
    /// Address to listen on, at most one IPv4 and one IPv6; port 0 is any free port [default: any free port]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,
    #[command(flatten)]
    forward: ForwardArgs,
    #[command(flatten)]
    own: PeerArgs,
}

pub(crate) async fn listen(args: ListenArgs) -> Result<Answer, Failure> {
    let ListenArgs {
        protocol,
        keep,
        listen,
        forward,
        own,
    } = args;
    let mut forward = forward.or(&own.client.config()?);
    // Signals are caught from here on.
    let mut stop = Stop::new()?;
    with_reachable_node(&own, &listen, async move |node| {
        let listener = node.listen(protocol.clone())?;
        let invitation = forward
            .invite(node.id())?
            .map(|invitation| invitation.to_string());
        forward.clone().serve(node)?;
        notice(&format!("listening as {}", node.id()));
        if invitation.is_some() {
            // A peer that connects earlier does not find this node, and has to retry.
            tokio::select! {
                _ = timeout(PUBLISHED_WITHIN, node.published()) => {}
                signal = stop.signal() => return Err(Failure::ended_by(signal)),
            }
        }
        if reply::is_json() {
            let fields = json!({
                "id": node.id().to_string(),
                "protocol": protocol.as_str(),
                "invitation": invitation,
            });
            aside_json(&fields);
        } else if let Some(invitation) = invitation {
            let protocol = match protocol.as_str() {
                PIPE => String::new(),
                other => format!(" {other}"),
            };
            aside(&format!("at the peer: kad-node connect {invitation}{protocol}"));
        }
        let mut stdin = tokio::io::stdin();
        let refused = Arc::new(Semaphore::new(MAX_REFUSED));
        loop {
            let connection = tokio::select! {
                accepted = listener.accept() => accepted,
                signal = stop.signal() => return Err(Failure::ended_by(signal)),
            };
            let connection = connection.ok_or(kad_node::NodeError::Stopped)?;
            let peer = connection.peer();
            if let Err(why) = forward.admits(peer) {
                aside(&why.here());
                if protocol.as_str() == PIPE
                    && let Ok(permit) = refused.clone().try_acquire_owned()
                {
                    tokio::spawn(async move {
                        confirmed::refuse(connection, &why.there()).await;
                        drop(permit);
                    });
                }
                continue;
            }
            notice(&format!("{peer} has connected"));
            let serving = async {
                let path_log = PathLog::follow(&connection, Instant::now(), None);
                // A peer that opens no stream does not end the command, with or without --keep.
                let pipe = accept(&connection).await.map_err(NotServed::NoStream)?;
                let served = pipe.run(connection, &mut stdin, &path_log).await;
                served.map_err(NotServed::Failed)?;
                Ok(with_peer(path_log.json(), peer))
            };
            let served = tokio::select! {
                served = serving => served,
                signal = stop.signal() => return Err(Failure::ended_by(signal)),
            };
            match served {
                Ok(answer) if !keep => return Ok(answer),
                Err(NotServed::Failed(failure)) if !keep => return Err(failure),
                Ok(answer) if reply::is_json() => answer.print_aside(),
                Ok(_) => {}
                Err(NotServed::Failed(failure)) => aside(&format!("{peer}: {}", failure.sentence())),
                Err(NotServed::NoStream(why)) => aside(&format!("{peer} opened no stream: {why}")),
            }
        }
    })
    .await
}

/// Why no data was exchanged with a connected peer, or not all of it.
enum NotServed {
    /// It opened no stream.
    NoStream(String),
    Failed(Failure),
}

/// Accepts the streams of a peer.
async fn accept(connection: &Connection) -> Result<Pipe, String> {
    let opening = async {
        if connection.protocol().as_str() == PIPE {
            return confirmed::Streams::accept(connection).await.map(Pipe::Confirmed);
        }
        Ok(Pipe::Plain(connection.accept().await?))
    };
    match timeout(STREAM_WITHIN, opening).await {
        Ok(opened) => opened.map_err(|error| error.to_string()),
        Err(_) => Err(format!("{} s have passed", STREAM_WITHIN.as_secs())),
    }
}
