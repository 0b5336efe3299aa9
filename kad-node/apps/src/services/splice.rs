//! Copies between a tunnel and a local socket. Each direction ends by itself, and a failure is
//! passed on as a reset.

use std::future::pending;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::net::TcpStream;
use tokio::sync::SetOnce;
use tokio::time::sleep;

use super::tunnel::Tunnel;

/// The largest read in bytes.
const BUFFER_SIZE: usize = 64 * 1024;

/// The bytes that have passed through a tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transferred {
    /// Bytes to the peer.
    pub sent: u64,
    /// Bytes from the peer.
    pub received: u64,
}

pub(super) enum Socket {
    Tcp(TcpStream),
    #[cfg(unix)]
    Unix(tokio::net::UnixStream),
}

/// Resets a TCP connection when it is dropped, unless all data of the peer was written to it. After
/// a regular end, a program would take half a file for a complete file.
pub(super) struct ResetOnDrop {
    socket: TcpStream,
    is_complete: SetOnce<()>,
}

/// Which end of a copy has failed.
enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

impl ResetOnDrop {
    pub(super) fn new(socket: TcpStream) -> Self {
        // Typed characters must not wait for more. This fails only for a connection that has ended.
        let _ = socket.set_nodelay(true);
        // Set from the start, so that the kernel also resets the connection if this process is
        // killed.
        let _ = socket.set_zero_linger();
        Self {
            socket,
            is_complete: SetOnce::new(),
        }
    }

    pub(super) async fn splice(
        mut self,
        tunnel: Tunnel,
        half_close: Option<Duration>,
    ) -> io::Result<Transferred> {
        splice(tunnel, &mut self.socket, half_close, &self.is_complete).await
    }
}

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if self.is_complete.initialized() {
            // This fails if the connection was reset before.
            let _ = socket2::SockRef::from(&self.socket).set_linger(None);
        }
    }
}

impl Socket {
    pub(super) async fn splice(
        self,
        tunnel: Tunnel,
        half_close: Duration,
    ) -> io::Result<Transferred> {
        match self {
            Self::Tcp(socket) => {
                ResetOnDrop::new(socket)
                    .splice(tunnel, Some(half_close))
                    .await
            }
            #[cfg(unix)]
            Self::Unix(socket) => tunnel.splice(socket, Some(half_close)).await,
        }
    }
}

impl Tunnel {
    /// Copies in both directions until both have ended, and the peer's node has all data.
    ///
    /// # Errors
    /// If one side fails, or if one direction has ended and the other is silent for
    /// `half_close_timeout`. A tunnel to a service needs no timeout, as its provider has one.
    ///
    /// # Cancel safety
    /// Dropping the future resets the tunnel.
    pub async fn splice(
        self,
        local: impl AsyncRead + AsyncWrite,
        half_close_timeout: Option<Duration>,
    ) -> io::Result<Transferred> {
        splice(self, local, half_close_timeout, &SetOnce::new()).await
    }
}

async fn splice(
    tunnel: Tunnel,
    local: impl AsyncRead + AsyncWrite,
    half_close: Option<Duration>,
    inbound_ended: &SetOnce<()>,
) -> io::Result<Transferred> {
    let acknowledged = tunnel.acknowledged();
    let outbound_ended = SetOnce::new();
    let (from_peer, mut to_peer) = split(tunnel);
    let (from_local, to_local) = split(local);
    let inbound = async {
        let copied = copy(from_peer, to_local, &outbound_ended, half_close).await;
        let received =
            copied.map_err(|(CopyError::Read(error) | CopyError::Write(error))| error)?;
        let _ = inbound_ended.set(());
        // Nothing is read any more, so only this notices that the peer is gone.
        acknowledged.await?;
        Ok(received)
    };
    let outbound = async {
        let copied = copy(from_local, &mut to_peer, inbound_ended, half_close).await;
        let _ = outbound_ended.set(());
        match copied {
            Ok(sent) => Ok(sent),
            Err(CopyError::Read(error)) => Err(error),
            Err(CopyError::Write(error)) => {
                // The peer may have answered before it stopped reading.
                inbound_ended.wait().await;
                Err(error)
            }
        }
    };
    let (received, sent) = tokio::try_join!(inbound, outbound)?;
    Ok(Transferred { sent, received })
}

/// Copies one direction with its end. Once the other direction has ended, a read may take at most
/// `half_close`.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    other_ended: &SetOnce<()>,
    half_close: Option<Duration>,
) -> Result<u64, CopyError> {
    let mut buffer = Vec::with_capacity(BUFFER_SIZE);
    let mut total = 0;
    loop {
        let silence = async {
            let Some(limit) = half_close else {
                return pending().await;
            };
            other_ended.wait().await;
            sleep(limit).await;
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("half-closed and silent for {limit:?}"),
            )
        };
        buffer.clear();
        let length = tokio::select! {
            biased;
            read = from.read_buf(&mut buffer) => read.map_err(CopyError::Read)?,
            error = silence => return Err(CopyError::Read(error)),
        };
        if length == 0 {
            return to
                .shutdown()
                .await
                .map(|()| total)
                .map_err(CopyError::Write);
        }
        to.write_all(&buffer).await.map_err(CopyError::Write)?;
        to.flush().await.map_err(CopyError::Write)?;
        total += length as u64;
    }
}
