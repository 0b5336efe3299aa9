//! The protocol of `connect` and `listen`: data in both directions, and an end-to-end acknowledgement of each output.
//!
//! The connecting end opens two streams, which differ in their first byte. The first one carries the data. On the
//! second one, each end sends an outcome in the format of the answer to a forwarding request: 0, or 1 and a reason.
//! The listening end sends its outcome first, then the connecting end, and the listening end closes the stream. So each
//! end knows that both outputs have received all data, or fails.
//!
//! ```text
//!   ─► 0  data in both directions
//!   ─► 1  ◄─ outcome   ─► outcome   ◄─ end of stream
//! ```

use std::io;
use std::pin::pin;
use std::time::Duration;

use kad_net::quic::{Connection, Stream};
use kad_node::api::types::Code;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{LocalIo, PipeError, copy_both};
use crate::failure::Failure;
use crate::forward::request::{self, read_response, respond};
use crate::path_log::PathLog;

/// First bytes of the two streams.
const DATA: u8 = 0;
const OUTCOMES: u8 = 1;

/// Limit on the time to send or receive the reason of a failure: several round trips and retransmissions.
pub(super) const REASON_TIMEOUT: Duration = Duration::from_secs(10);

/// The two streams of a pipe.
#[derive(Debug)]
pub(crate) struct Streams<S = Stream> {
    data: S,
    outcomes: S,
}

impl Streams {
    /// At the connecting end.
    pub(crate) async fn open(connection: &Connection) -> io::Result<Self> {
        let (mut data, mut outcomes) = (connection.open().await?, connection.open().await?);
        data.write_u8(DATA).await?;
        outcomes.write_u8(OUTCOMES).await?;
        Ok(Self { data, outcomes })
    }

    /// At the listening end.
    pub(crate) async fn accept(connection: &Connection) -> io::Result<Self> {
        let (mut data, mut outcomes) = (connection.accept().await?, connection.accept().await?);
        match (data.read_u8().await?, outcomes.read_u8().await?) {
            (DATA, OUTCOMES) => {}
            (OUTCOMES, DATA) => std::mem::swap(&mut data, &mut outcomes),
            _ => return Err(io::Error::other("the peer uses another protocol for pipes")),
        }
        Ok(Self { data, outcomes })
    }
}

/// Sends a connected peer the reason why it is refused, and closes the connection.
pub(crate) async fn refuse(connection: Connection, reason: &str) {
    let refusing = async {
        let mut streams = Streams::accept(&connection).await?;
        request::refuse(&mut streams.outcomes, reason).await?;
        connection.close().await;
        Ok::<_, io::Error>(())
    };
    // Without the reason, the peer only sees that the connection was closed.
    let _ = timeout(REASON_TIMEOUT, refusing).await;
}

/// Copies in both directions until both ends know that both outputs have received all data. `is_dialled`: this is the
/// connecting end.
///
/// # Errors
/// If one of the outputs has not received all data, or this is unknown. The other end fails too.
pub(super) async fn exchange<S: AsyncRead + AsyncWrite>(
    streams: Streams<S>,
    local_io: LocalIo<impl AsyncRead + Unpin, impl AsyncWrite + Unpin>,
    is_dialled: bool,
    path_log: &PathLog,
) -> Result<(), Failure> {
    let (mut receiver, mut sender) = split(streams.outcomes);
    {
        let mut outcome = pin!(read_response(&mut receiver));
        // Data that has arrived is still written after the end of the connection.
        let lost = Notify::new();
        let peer_closed = async {
            lost.notified().await;
            io::ErrorKind::ConnectionReset.into()
        };
        let mut copying = pin!(copy_both(streams.data, local_io, peer_closed, path_log));
        let mut received = None;
        let copied = loop {
            tokio::select! {
                copied = &mut copying => break copied,
                outcome = &mut outcome, if received.is_none() => {
                    if outcome.is_err() {
                        lost.notify_one();
                    }
                    received = Some(check_outcome(outcome)?);
                }
            }
        };
        match copied {
            Ok(()) => {}
            Err(PipeError::Local {
                failure,
                peer_message,
            }) => {
                // The connection is closed once the peer has received the reason.
                let _ = timeout(REASON_TIMEOUT, request::refuse(&mut sender, &peer_message)).await;
                return Err(failure);
            }
            Err(PipeError::Remote(failure)) => {
                if received.is_none()
                    && let Ok(outcome) = timeout(REASON_TIMEOUT, outcome).await
                {
                    let _ = check_outcome(outcome)?;
                }
                return Err(failure);
            }
        }
        if !is_dialled {
            respond(&mut sender, Ok(())).await.map_err(unconfirmed)?;
        }
        match received {
            Some(received) => received,
            None => check_outcome(outcome.await)?,
        }
        .map_err(unconfirmed)?;
    }
    let ending = async {
        if is_dialled {
            respond(&mut sender, Ok(())).await?;
            sender.shutdown().await?;
            // The peer closes the stream after that.
            receiver.read_u8().await.map(drop)
        } else {
            sender.shutdown().await
        }
    };
    // Both outputs have all data, so errors do not matter any more.
    let _ = ending.await;
    Ok(())
}

/// Checks the outcome that the peer has sent. The inner error means that none has arrived.
///
/// # Errors
/// With the reason of the peer.
fn check_outcome(outcome: io::Result<Result<(), String>>) -> Result<io::Result<()>, Failure> {
    match outcome {
        Ok(Ok(())) => Ok(Ok(())),
        Ok(Err(reason)) => Err(Failure::new(Code::ConnectionFailed, reason)),
        Err(error) => Ok(Err(error)),
    }
}

fn unconfirmed(error: io::Error) -> Failure {
    Failure::new(
        Code::ConnectionFailed,
        format!("the connection ended before the peer had confirmed that all data arrived: {error}"),
    )
}

#[cfg(test)]
mod tests;
