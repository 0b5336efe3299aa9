//! `forward`: forwards local TCP ports to a peer, as `ssh -L` does.

pub(super) mod request;
pub(super) mod serve;
mod shared_connection;
pub(super) mod spec;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use futures::FutureExt as _;
use futures::future::join_all;
use kad_core::NodeId;
use kad_net::quic::{Connection, Stream};
use kad_node::Node;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::shared_connection::SharedConnection;
use self::spec::{ForwardSpec, Target};
use crate::arguments::PeerArgs;
use crate::connect::{dial, dialer};
use crate::failure::Failure;
use crate::invitation;
use crate::output::{CommandResult, Output, eprint_line};
use crate::own_node::with_own_node;
use crate::path_log::PathLog;
use crate::pipe::{LocalSocket, splice};
use crate::session::join_settings;
use crate::signals::Signals;

/// TCP connections that are forwarded at a time: the limit on streams of a connection. The next one waits.
const MAX_FORWARDED: usize = 64;

/// Attempts to open a stream. If the peer was restarted, only the second connection reaches the new process.
const ATTEMPTS: u32 = 2;

/// Limit on the wait for a free stream. The peer allows another one some round trips after the last one was closed.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a failed accept, which means that the process has too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node forward ID 2222:22 --bootstrap 192.0.2.7:4000\n  ssh -p 2222 localhost\n\n  \
                  kad-node forward ID 8080:80 127.0.0.1:5432:db.internal:5432\n\n\
                  The peer decides which ports may be used, and by which nodes: run 'kad-node run --allow-forward 22 --from ID' \
                  there, or 'kad-node listen --allow-forward 22', which prints an invitation. Ctrl-C ends the command. With \
                  --json, the first line of output has the local addresses, and the last line has statistics."
)]
pub(crate) struct ForwardArgs {
    /// Id of the peer, or the invitation that it prints
    #[arg(value_name = "ID|INVITATION")]
    peer: String,
    /// Local port and the target port at the peer, as in `ssh -L`; port 0 is any free port
    #[arg(value_name = "[ADDRESS:]PORT:[HOST:]PORT", required = true)]
    forwards: Vec<ForwardSpec>,
    #[command(flatten)]
    own: PeerArgs,
}

pub(crate) async fn forward(args: ForwardArgs) -> CommandResult {
    let (id, keypair) = invitation::peer_and_key(&args.peer, args.own.identity.as_deref())?;
    let mut signals = Signals::new()?;
    // A port in use is reported before the first request.
    let mut listening = Vec::new();
    for mut spec in args.forwards {
        let failed = |error: io::Error| {
            let hint = match error.kind() {
                io::ErrorKind::AddrNotAvailable => "give an address of this machine, or leave it out",
                _ => "give another local port (0 is any free port)",
            };
            Failure::usage(format!("{} cannot be used: {error}; {hint}", spec.local))
        };
        let listener = TcpListener::bind(spec.local).await.map_err(failed)?;
        spec.local = listener.local_addr().map_err(failed)?;
        listening.push((listener, spec));
    }
    let settings = signals.interruptible(join_settings(&args.own.join)).await?;
    let builder = dialer(&settings, keypair)?;
    with_own_node(builder, async move |node| {
        let started_at = Instant::now();
        let (connection, found) = signals.interruptible(dial(node, id, request::protocol())).await?;
        signals
            .interruptible(announce(id, listening.iter().map(|(_, spec)| spec)).print())
            .await?;
        let forwarder = Arc::new(Forwarder {
            node: node.clone(),
            id,
            path_log: PathLog::follow(&connection, started_at, Some(found)),
            shared: SharedConnection::new(connection),
            permits: Arc::new(Semaphore::new(MAX_FORWARDED)),
            done: AtomicU64::default(),
            failed: AtomicU64::default(),
        });
        let mut forwarded: Vec<_> = listening.iter().map(|_| JoinSet::new()).collect();
        let accepting = (listening.into_iter().zip(&mut forwarded))
            .map(|((listener, spec), tasks)| forwarder.clone().accept(listener, spec.target, tasks));
        tokio::select! {
            _ = join_all(accepting) => {}
            _ = signals.recv() => {}
        }
        // Connections that have just ended are still counted.
        for forwarded in &mut forwarded {
            forwarded.shutdown().await;
        }
        let mut fields = forwarder.path_log.json(id);
        let done = forwarder.done.load(Ordering::Relaxed);
        let failed = forwarder.failed.load(Ordering::Relaxed);
        fields["connections"] = done.into();
        fields["failed"] = failed.into();
        let text = format!("{done} connections were forwarded, {failed} failed");
        Ok(Output::new(fields, text))
    })
    .await
}

fn announce<'a>(id: NodeId, specs: impl Iterator<Item = &'a ForwardSpec>) -> Output {
    let (mut forwards, mut lines) = (Vec::new(), Vec::new());
    for ForwardSpec { local, target } in specs {
        forwards.push(json!({ "listen": local.to_string(), "target": target.to_string() }));
        lines.push(format!("{local} is forwarded to {target} at {id}"));
    }
    let fields = json!({ "peer": id.to_string(), "forwards": forwards });
    Output::new(fields, lines.join("\n"))
}

struct Forwarder {
    node: Node,
    id: NodeId,
    path_log: PathLog,
    shared: SharedConnection<Connection>,
    permits: Arc<Semaphore>,
    done: AtomicU64,
    failed: AtomicU64,
}

impl Forwarder {
    async fn accept(self: Arc<Self>, listener: TcpListener, target: Target, forwarded: &mut JoinSet<()>) {
        while let Ok(permit) = self.permits.clone().acquire_owned().await {
            let (socket, from) = tokio::select! {
                Some(_) = forwarded.join_next() => continue,
                accepted = listener.accept() => match accepted {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        eprint_line(&format!("a connection could not be accepted: {error}"));
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                        continue;
                    }
                },
            };
            let (forwarder, target) = (self.clone(), target.clone());
            forwarded.spawn(async move {
                let outcome = forwarder.forward(socket, &target).await;
                drop(permit);
                let counter = match outcome {
                    Ok(()) => &forwarder.done,
                    Err(reason) => {
                        eprint_line(&format!("{from} was not forwarded to {target}: {reason}"));
                        &forwarder.failed
                    }
                };
                counter.fetch_add(1, Ordering::Relaxed);
            });
        }
    }

    async fn forward(&self, socket: TcpStream, target: &Target) -> Result<(), String> {
        // If no stream can be opened, the connection is reset: a regular end would look like an empty answer.
        let local = LocalSocket::new(socket);
        let stream = self.stream(target).await?;
        let sent = |length| self.path_log.sent(length);
        let received = |length| self.path_log.received(length);
        let spliced = splice(stream, local, sent, received).await;
        spliced.map_err(|error| format!("the connection failed: {error}"))
    }

    /// A stream that the peer has connected to the target. A lost or restarted peer may be detected only by the
    /// request, which is then repeated over a new connection.
    async fn stream(&self, target: &Target) -> Result<Stream, String> {
        let mut lost = None;
        for _ in 0..ATTEMPTS {
            let (connection, generation) = self.connection(lost.take()).await?;
            match open_stream(&connection, target).await {
                Ok(response) => return response,
                Err(error) => lost = Some((generation, error.to_string())),
            }
        }
        Err(lost.map(|(_, reason)| reason).unwrap_or_default())
    }

    /// The connection to the peer. It is replaced if it has ended, or if `lost`, the generation and error of a
    /// connection on which a request has failed, refers to it.
    async fn connection(&self, lost: Option<(u64, String)>) -> Result<(Connection, u64), String> {
        let ended = |connection: &Connection, generation| {
            let error = connection.closed().now_or_never().map(|error| error.to_string());
            // Open streams wait for another path. New ones get a new connection at once.
            let is_lost = connection.path().borrow().kind.is_none();
            let error = error.or_else(|| is_lost.then(|| "the path to the peer is lost".to_owned()));
            let failed = lost.filter(|(lost, _)| *lost == generation);
            error.or_else(|| failed.map(|(_, reason)| reason))
        };
        let reconnect = async |reason: String| {
            eprint_line(&format!("{reason}; connecting again"));
            let reached = dial(&self.node, self.id, request::protocol()).await;
            let (connection, _) = reached.map_err(|failure| failure.to_string())?;
            self.path_log.switch_to(&connection);
            Ok(connection)
        };
        self.shared.get(ended, reconnect).await
    }
}

/// Opens a stream to the target. The inner error is the reason of the peer.
async fn open_stream(connection: &Connection, target: &Target) -> io::Result<Result<Stream, String>> {
    let Ok(opened) = timeout(OPEN_TIMEOUT, connection.open()).await else {
        let secs = OPEN_TIMEOUT.as_secs();
        return Err(io::Error::other(format!("no stream became free within {secs} s")));
    };
    let mut stream = opened.map_err(io::Error::other)?;
    let response = request::send(&mut stream, target).await?;
    Ok(response.map(|()| stream))
}
