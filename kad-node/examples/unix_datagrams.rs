//! A medium of your own: nodes that store a value and exchange a message over Unix datagram
//! sockets, without IP.
//!
//! The medium only moves datagrams. Identities, encryption and streams come from QUIC above it.
#![allow(clippy::print_stdout)] // An example has output.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::task::{Context, Poll, ready};

use kad_node::net::DatagramSocket;
use kad_node::{Node, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::UnixDatagram;

/// A socket in a directory. Its file is named after its address.
#[derive(Debug)]
struct UnixSocket {
    sender: std::os::unix::net::UnixDatagram,
    /// A clone of `sender` that is registered with the runtime.
    receiver: UnixDatagram,
    directory: PathBuf,
    address: SocketAddr,
}

impl UnixSocket {
    fn bind(directory: &Path, number: u16) -> io::Result<Self> {
        let address = SocketAddr::from((Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number), 1));
        let sender = std::os::unix::net::UnixDatagram::bind(directory.join(address.to_string()))?;
        sender.set_nonblocking(true)?;
        Ok(Self {
            receiver: UnixDatagram::from_std(sender.try_clone()?)?,
            sender,
            directory: directory.to_owned(),
            address,
        })
    }
}

impl DatagramSocket for UnixSocket {
    fn local_addr(&self) -> SocketAddr {
        self.address
    }

    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let file = self.directory.join(to.to_string());
        self.sender.send_to(datagram, file).map(drop)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let mut buffer = ReadBuf::new(buffer);
        let sender = ready!(self.receiver.poll_recv_from(cx, &mut buffer))?;
        let name = sender
            .as_pathname()
            .and_then(|path| path.file_name()?.to_str());
        let from = name.and_then(|name| name.parse().ok());
        Poll::Ready(Ok((
            buffer.filled().len(),
            from.ok_or(io::ErrorKind::InvalidData)?,
        )))
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let socket = UnixSocket::bind(directory.path(), 1)?;
    let address = socket.address;
    let first = Node::builder().socket(socket).spawn().await?;
    let second = Node::builder().socket(UnixSocket::bind(directory.path(), 2)?);
    let second = second.bootstrap(address).spawn().await?;
    second.joined().await?;

    let stored = second.immutable().put("hello").await?;
    let value = first
        .immutable()
        .get(stored.key)
        .await?
        .ok_or("the value was not found")?;
    println!("{address} has read {:?}", value.bytes);

    let protocol: Protocol = "example/greeting/1".parse()?;
    let listener = first.listen(protocol.clone())?;
    let connection = second.connect(first.id(), protocol).await?;
    let mut stream = connection.open().await?;
    stream.write_all(b"hello again").await?;
    stream.shutdown().await?;
    let accepted = listener.accept().await.ok_or("the node has stopped")?;
    let mut message = String::new();
    accepted
        .accept()
        .await?
        .read_to_string(&mut message)
        .await?;
    println!("{address} has received {message:?}");
    assert_eq!(
        (&value.bytes[..], &message[..]),
        (&b"hello"[..], "hello again")
    );

    second.shutdown().await?;
    first.shutdown().await?;
    Ok(())
}
