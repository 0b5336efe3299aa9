//! Copies between standard input and output and a tunnel of the node.

mod confirmed;

use std::fs::File;
use std::future::pending;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use futures::TryFutureExt as _;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Stdin, split};
use tokio::sync::SetOnce;
use tokio::time::sleep;

use crate::api::types::{Code, TUNNEL_HEADER, Tunnel};
use crate::cli::client::events::Events;
use crate::cli::client::{Client, Request, disconnected, read_header};
use crate::cli::failure::{EXIT_FAILURE, Failure};
use crate::cli::output::{self, CommandResult, Output};
use crate::cli::service::path_log::PathLog;

/// The largest read in bytes. Each read and write of standard input and output goes through another
/// thread.
const BUFFER_SIZE: usize = 256 * 1024;

/// Limit on the time to deliver a last message: several round trips and retransmissions.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A tunnel, and the events about its state.
pub(crate) struct Pipe {
    stream: TokioIo<Upgraded>,
    events: Events,
    log: PathLog,
}

impl Pipe {
    /// Sends a request for a tunnel.
    pub(crate) async fn open(client: &Client, request: Request<'_>) -> Result<Self, Failure> {
        let log = PathLog::new();
        let response = request.upgrade().send().await?;
        log.connected();
        let number: u64 = read_header(&response, TUNNEL_HEADER, |number| number.parse().ok())?;
        let stream = TokioIo::new(hyper::upgrade::on(response).await.map_err(disconnected)?);
        let events = Events::open(client, &format!("/v1/tunnels/{number}")).await?;
        Ok(Self {
            stream,
            events,
            log,
        })
    }

    /// Waits until a peer has connected to a listener. Returns its name or id.
    pub(crate) async fn accept(&mut self) -> Result<String, Failure> {
        loop {
            let state = next_state(&mut self.events).await?;
            if let Some(peer) = state.member.as_ref().or(state.peer.as_ref()).cloned() {
                self.log = PathLog::new();
                self.log.connected();
                self.log.update(state, true);
                return Ok(peer);
            }
        }
    }

    /// Exchanges the bytes as they are, with a service. The node reports whether they were
    /// complete.
    pub(crate) async fn run_plain(mut self, shows_paths: bool) -> CommandResult {
        let (mut from_peer, mut to_peer) = split(self.stream);
        let peer_ended = SetOnce::new();
        let log = &self.log;
        let inbound = async {
            let mut stdout = output::stdout()?;
            let mut buffer = vec![0; BUFFER_SIZE];
            while let Ok(length @ 1..) = from_peer.read(&mut buffer).await {
                log.received(length);
                stdout.write_all(&buffer[..length]).await?;
                stdout.flush().await?;
            }
            let _ = peer_ended.set(());
            // This closes standard output. Its reader may wait for that before it closes the input,
            // as ssh does.
            nix::unistd::dup2_stdout(File::create("/dev/null")?).map_err(io::Error::from)
        };
        let outbound = async {
            let mut stdin = tokio::io::stdin();
            let mut buffer = vec![0; BUFFER_SIZE];
            let is_terminal = io::stdin().is_terminal();
            loop {
                let length = tokio::select! {
                    biased;
                    read = stdin.read(&mut buffer) => read?,
                    _ = peer_ended.wait(), if is_terminal => 0,
                };
                let written = to_peer.write_all(&buffer[..length]).await;
                if length == 0 || written.is_err() {
                    let _ = to_peer.shutdown().await;
                    return Ok::<_, io::Error>(());
                }
                log.sent(length);
            }
        };
        // Data that has arrived before a failure is still written.
        let ended = async { Ok(follow(&mut self.events, log, shows_paths).await) };
        tokio::select! {
            Err(error) = outbound => return Err(Failure::unreadable("standard input", error)),
            both = async { tokio::try_join!(inbound.map_err(output::stdout_failure), ended) } => both?.1?,
        }
        if let Some(error) = log.error() {
            return Err(ended_early(&error));
        }
        Ok(Output::json_only(log.json()))
    }

    /// Pipes standard input and output to a peer that runs `listen` or `connect`, and waits for the
    /// peer to confirm that it has written the data.
    pub(crate) async fn run_confirmed(mut self, stdin: &mut Stdin) -> CommandResult {
        let log = &self.log;
        let mut exchanged = None;
        let has_exchanged = SetOnce::new();
        let is_terminal = io::stdin().is_terminal();

        let exchange = async {
            exchanged = Some(
                confirmed::exchange(
                    &mut self.stream,
                    stdin,
                    tokio::io::stdout(),
                    is_terminal,
                    log,
                )
                .await,
            );
            let _ = has_exchanged.set(());

            // Close the sending side and drain the stream, so that the last frame is delivered. The
            // tunnel ends once the peer has closed its side too.
            let _ = self.stream.shutdown().await;
            let _ = tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await;
            pending::<()>().await;
        };

        // `exchange` never completes. Once it has stored its result, wait for the tunnel to end,
        // but no longer than `CLOSE_TIMEOUT`.
        let followed = tokio::select! {
            () = exchange => Ok(()),
            (followed, _) = async { tokio::join!(follow(&mut self.events, log, true), has_exchanged.wait()) } => followed,
            () = async { has_exchanged.wait().await; sleep(CLOSE_TIMEOUT).await } => Ok(()),
        };

        match exchanged.expect("each branch waits for the exchange") {
            Ok(()) => Ok(Output::json_only(log.json())),
            Err(confirmed::Error::Input(error)) => {
                Err(Failure::unreadable("standard input", error))
            }
            Err(confirmed::Error::Output(error)) => {
                Err(Failure::unwritable("standard output", error).with_status(EXIT_FAILURE))
            }
            Err(confirmed::Error::Peer(reason)) => {
                Err(Failure::new(Code::ConnectionFailed, reason))
            }
            Err(confirmed::Error::Unconfirmed) => {
                followed?;
                Err(ended_early(log.error().as_deref().unwrap_or(
                    "the peer has not confirmed that all data arrived",
                )))
            }
        }
    }
}

async fn next_state(events: &mut Events) -> Result<Tunnel, Failure> {
    events
        .next("tunnel")
        .await?
        .ok_or_else(|| disconnected("the events of a tunnel have ended"))
}

/// Logs the states of a tunnel until it has ended.
async fn follow(events: &mut Events, log: &PathLog, shows_paths: bool) -> Result<(), Failure> {
    while !log.has_ended() {
        log.update(next_state(events).await?, shows_paths);
    }
    Ok(())
}

fn ended_early(reason: &str) -> Failure {
    Failure::new(
        Code::ConnectionFailed,
        format!("the connection ended early: {reason}"),
    )
}
