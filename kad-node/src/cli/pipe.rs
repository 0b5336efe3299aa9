//! Copies data between a stream of a peer and a local stream. Each direction ends by itself.

pub(crate) mod confirmed;

use std::cell::Cell;
use std::future::pending;
use std::io::{self, IsTerminal as _};
use std::pin::pin;

use kad_net::quic::{Connection, Stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Stdin};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

use self::confirmed::{REASON_WITHIN, Streams};
use super::paths::PathLog;
use super::reply::Failure;

/// Size of a read in bytes.
const BUFFER: usize = 64 * 1024;

/// Which end of a copy failed.
#[derive(Debug)]
enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

/// Copies until the end of the input, or until `enough` resolves while no input is ready. Calls `count` with the length of
/// each write.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    enough: impl Future<Output = ()>,
    count: impl Fn(usize),
) -> Result<(), CopyError> {
    let mut buffer = vec![0; BUFFER];
    let mut enough = pin!(enough);
    loop {
        let length = tokio::select! {
            biased;
            length = from.read(&mut buffer) => length.map_err(CopyError::Read)?,
            () = &mut enough => 0,
        };
        if length == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..length]).await.map_err(CopyError::Write)?;
        // Typed characters must not wait in a buffer.
        to.flush().await.map_err(CopyError::Write)?;
        count(length);
    }
}

/// The local input and output of a pipe.
struct Ends<I, O> {
    input: I,
    output: O,
    /// Whether the input is a terminal, which has no end of file.
    is_terminal: bool,
}

/// Why not all data was copied.
enum Broken {
    /// The local input or output failed. `there` is the reason for the peer.
    Here { failure: Failure, there: String },
    /// The peer failed, or was lost.
    There(Failure),
}

/// Copies in both directions until both have ended. An input that is a terminal ends with the input of the peer. `gone`
/// resolves when the peer accepts no more data.
async fn copy_both(
    stream: impl AsyncRead + AsyncWrite,
    mut ends: Ends<impl AsyncRead + Unpin, impl AsyncWrite + Unpin>,
    gone: impl Future<Output = io::Error>,
    path_log: &PathLog,
) -> Result<(), Broken> {
    let (mut from_peer, mut to_peer) = tokio::io::split(stream);
    let peer_ended = Notify::new();
    let has_sent = Cell::new(false);
    let mut inward = pin!(copy(&mut from_peer, &mut ends.output, pending(), |length| {
        path_log.received(length);
    }));
    let mut outward = pin!(async {
        let enough = async {
            match ends.is_terminal {
                true => peer_ended.notified().await,
                false => pending().await,
            }
        };
        let count = |length| {
            has_sent.set(true);
            path_log.sent(length);
        };
        copy(&mut ends.input, &mut to_peer, enough, count).await?;
        to_peer.shutdown().await.map_err(CopyError::Write)
    });
    let mut gone = pin!(gone);
    let (mut received, mut sent) = (false, None);
    while !received || sent.is_none() {
        tokio::select! {
            ended = &mut inward, if !received => match ended {
                Ok(()) => {
                    received = true;
                    peer_ended.notify_one();
                }
                Err(CopyError::Write(error)) => return Err(Broken::Here {
                    failure: Failure::negative(format!("standard output cannot be written: {error}")),
                    there: format!("the peer cannot write its output: {error}"),
                }),
                Err(CopyError::Read(error)) => {
                    return Err(Broken::There(Failure::negative(format!("the connection ended early: {error}"))));
                }
            },
            ended = &mut outward, if sent.is_none() => match ended {
                Ok(()) => sent = Some(Ok(())),
                Err(CopyError::Read(error)) => return Err(Broken::Here {
                    failure: Failure::usage(format!("standard input cannot be read: {error}")),
                    there: format!("the peer cannot read its input: {error}"),
                }),
                // The peer may still send.
                Err(CopyError::Write(error)) => sent = Some(Err(error)),
            },
            // All data of the peer has arrived. Its loss is an error only if data was sent to it.
            error = &mut gone, if received => sent = Some(if has_sent.get() { Err(error) } else { Ok(()) }),
        }
    }
    match sent {
        Some(Err(error)) => Err(Broken::There(incomplete(&error))),
        _ => Ok(()),
    }
}

fn incomplete(why: &dyn std::fmt::Display) -> Failure {
    Failure::negative(format!("the peer has not received all data: {why}"))
}

/// A pipe to a peer, in one of two protocols.
#[derive(Debug)]
pub(crate) enum Pipe {
    /// Only the data: for other applications.
    Plain(Stream),
    /// With acknowledgements (`pipe/confirmed.rs`).
    Confirmed(Streams),
}

impl Pipe {
    /// Copies between standard input and output and the peer until both directions have ended, and closes the
    /// connection.
    ///
    /// # Errors
    /// If one end has not received all data, or this is unknown.
    pub(crate) async fn run(
        self,
        connection: Connection,
        stdin: &mut Stdin,
        path_log: &PathLog,
    ) -> Result<(), Failure> {
        let ends = Ends {
            input: stdin,
            output: tokio::io::stdout(),
            is_terminal: io::stdin().is_terminal(),
        };
        match self {
            Self::Plain(stream) => {
                let gone = async { connection.closed().await.into() };
                let copied = copy_both(stream, ends, gone, path_log).await;
                copied.map_err(|broken| match broken {
                    Broken::Here { failure, .. } | Broken::There(failure) => failure,
                })?;
                match connection.close().await {
                    true => Ok(()),
                    false => Err(incomplete(&"it was lost, or stopped reading")),
                }
            }
            Self::Confirmed(streams) => {
                let exchanged = confirmed::exchange(streams, ends, connection.is_dialled(), path_log).await;
                // Only the last acknowledgement to the peer may still be in flight.
                let _ = timeout(REASON_WITHIN, connection.close()).await;
                exchanged
            }
        }
    }
}

/// The local end of a forwarded connection. If it is dropped before both directions have ended, the connection is
/// reset. With a regular end, a program would take half a file for a complete one.
#[derive(Debug)]
pub(crate) struct Local {
    socket: TcpStream,
    is_complete: bool,
}

impl Local {
    pub(crate) fn new(socket: TcpStream) -> Self {
        // Typed characters must not wait for more.
        let _ = socket.set_nodelay(true);
        Self {
            socket,
            is_complete: false,
        }
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        if !self.is_complete {
            // This fails if the connection was reset before.
            let _ = self.socket.set_zero_linger();
        }
    }
}

/// Copies between a stream and a TCP connection until both directions have ended.
///
/// # Errors
/// If one of the two fails. The other one is reset then.
pub(crate) async fn splice(
    stream: Stream,
    mut local: Local,
    sent: impl Fn(usize),
    received: impl Fn(usize),
) -> io::Result<()> {
    let (mut from_peer, mut to_peer) = tokio::io::split(stream);
    let (mut from_local, mut to_local) = local.socket.split();
    let inward = async {
        copy(&mut from_peer, &mut to_local, pending(), received).await?;
        to_local.shutdown().await.map_err(CopyError::Write)
    };
    let outward = async {
        copy(&mut from_local, &mut to_peer, pending(), sent).await?;
        to_peer.shutdown().await.map_err(CopyError::Write)
    };
    tokio::try_join!(inward, outward).map_err(|(CopyError::Read(error) | CopyError::Write(error))| error)?;
    local.is_complete = true;
    Ok(())
}
