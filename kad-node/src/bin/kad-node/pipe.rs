//! Copies data between a stream of a peer and a local stream. Each direction ends by itself.

pub(crate) mod confirmed;

use std::cell::Cell;
use std::future::pending;
use std::io::{self, IsTerminal as _};
use std::pin::pin;

use kad_net::quic::{Connection, Stream};
use kad_node::api::types::Code;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Stdin};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

use self::confirmed::{REASON_TIMEOUT, Streams};
use crate::failure::{EXIT_FAILURE, Failure};
use crate::path_log::PathLog;

/// Size of a read in bytes.
const BUFFER_SIZE: usize = 64 * 1024;

/// Which end of a copy failed.
#[derive(Debug)]
enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

/// Copies until the end of the input, or until `cancel` resolves while no input is ready. Calls `count` with the length
/// of each write.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    cancel: impl Future<Output = ()>,
    count: impl Fn(usize),
) -> Result<(), CopyError> {
    let mut buffer = vec![0; BUFFER_SIZE];
    let mut cancel = pin!(cancel);
    loop {
        let length = tokio::select! {
            biased;
            length = from.read(&mut buffer) => length.map_err(CopyError::Read)?,
            () = &mut cancel => 0,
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
struct LocalIo<I, O> {
    input: I,
    output: O,
    /// Whether the input is a terminal, which has no end of file.
    is_terminal: bool,
}

/// Why not all data was copied.
enum PipeError {
    /// The local input or output failed. `peer_message` is the reason for the peer.
    Local { failure: Failure, peer_message: String },
    /// The peer failed, or was lost.
    Remote(Failure),
}

/// Copies in both directions until both have ended. If the input is a terminal, it ends when the peer closes.
/// `peer_closed` resolves when the peer accepts no more data.
async fn copy_both(
    stream: impl AsyncRead + AsyncWrite,
    mut local_io: LocalIo<impl AsyncRead + Unpin, impl AsyncWrite + Unpin>,
    peer_closed: impl Future<Output = io::Error>,
    path_log: &PathLog,
) -> Result<(), PipeError> {
    let (mut from_peer, mut to_peer) = tokio::io::split(stream);
    let peer_ended = Notify::new();
    let has_sent = Cell::new(false);
    let mut inbound = pin!(copy(&mut from_peer, &mut local_io.output, pending(), |length| {
        path_log.received(length);
    }));
    let mut outbound = pin!(async {
        let cancel = async {
            match local_io.is_terminal {
                true => peer_ended.notified().await,
                false => pending().await,
            }
        };
        let count = |length| {
            has_sent.set(true);
            path_log.sent(length);
        };
        copy(&mut local_io.input, &mut to_peer, cancel, count).await?;
        to_peer.shutdown().await.map_err(CopyError::Write)
    });
    let mut peer_closed = pin!(peer_closed);
    let (mut received, mut sent) = (false, None);
    while !received || sent.is_none() {
        tokio::select! {
            ended = &mut inbound, if !received => match ended {
                Ok(()) => {
                    received = true;
                    peer_ended.notify_one();
                }
                Err(CopyError::Write(error)) => return Err(PipeError::Local {
                    failure: Failure::unwritable("standard output", &error).with_status(EXIT_FAILURE),
                    peer_message: format!("the peer cannot write its output: {error}"),
                }),
                Err(CopyError::Read(error)) => {
                    let message = format!("the connection ended early: {error}");
                    return Err(PipeError::Remote(Failure::new(Code::ConnectionFailed, message)));
                }
            },
            ended = &mut outbound, if sent.is_none() => match ended {
                Ok(()) => sent = Some(Ok(())),
                Err(CopyError::Read(error)) => return Err(PipeError::Local {
                    failure: Failure::unreadable("standard input", &error),
                    peer_message: format!("the peer cannot read its input: {error}"),
                }),
                // The peer may still send.
                Err(CopyError::Write(error)) => sent = Some(Err(error)),
            },
            // All data of the peer has arrived. Its loss is an error only if data was sent to it.
            error = &mut peer_closed, if received => sent = Some(if has_sent.get() { Err(error) } else { Ok(()) }),
        }
    }
    match sent {
        Some(Err(error)) => Err(PipeError::Remote(incomplete(&error))),
        _ => Ok(()),
    }
}

fn incomplete(reason: &dyn std::fmt::Display) -> Failure {
    Failure::new(
        Code::ConnectionFailed,
        format!("the peer has not received all data: {reason}"),
    )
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
        let local_io = LocalIo {
            input: stdin,
            output: tokio::io::stdout(),
            is_terminal: io::stdin().is_terminal(),
        };
        match self {
            Self::Plain(stream) => {
                let peer_closed = async { connection.closed().await.into() };
                let copied = copy_both(stream, local_io, peer_closed, path_log).await;
                copied.map_err(|error| match error {
                    PipeError::Local { failure, .. } | PipeError::Remote(failure) => failure,
                })?;
                match connection.close().await {
                    true => Ok(()),
                    false => Err(incomplete(&"it was lost, or stopped reading")),
                }
            }
            Self::Confirmed(streams) => {
                let exchanged =
                    confirmed::exchange(streams, local_io, connection.is_dialled(), path_log).await;
                // Only the last acknowledgement to the peer may still be in flight.
                let _ = timeout(REASON_TIMEOUT, connection.close()).await;
                exchanged
            }
        }
    }
}

/// The local end of a forwarded connection. If it is dropped before both directions have ended, the connection is
/// reset. With a regular end, a program would take half a file for a complete one.
#[derive(Debug)]
pub(crate) struct LocalSocket {
    socket: TcpStream,
    is_complete: bool,
}

impl LocalSocket {
    pub(crate) fn new(socket: TcpStream) -> Self {
        // Typed characters must not wait for more.
        let _ = socket.set_nodelay(true);
        Self {
            socket,
            is_complete: false,
        }
    }
}

impl Drop for LocalSocket {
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
    mut local: LocalSocket,
    sent: impl Fn(usize),
    received: impl Fn(usize),
) -> io::Result<()> {
    let (mut from_peer, mut to_peer) = tokio::io::split(stream);
    let (mut from_local, mut to_local) = local.socket.split();
    let inbound = async {
        copy(&mut from_peer, &mut to_local, pending(), received).await?;
        to_local.shutdown().await.map_err(CopyError::Write)
    };
    let outbound = async {
        copy(&mut from_local, &mut to_peer, pending(), sent).await?;
        to_peer.shutdown().await.map_err(CopyError::Write)
    };
    tokio::try_join!(inbound, outbound)
        .map_err(|(CopyError::Read(error) | CopyError::Write(error))| error)?;
    local.is_complete = true;
    Ok(())
}
