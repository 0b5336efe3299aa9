//! The socket behind a service.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::address::ParseError;
use super::splice::Socket;

/// Limit on the time to connect to a target: three retransmissions of a SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest host name (RFC 1035), and the longest path of a Unix socket on macOS, in bytes.
const MAX_HOST: usize = 253;
const MAX_PATH: usize = 103;

/// Where a node connects the tunnels of a service: `PORT`, `HOST:PORT` or `/PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A TCP port at 127.0.0.1, or else at ::1.
    Port(u16),
    /// A host name or an IP address without brackets, and a TCP port.
    Host(String, u16),
    /// The absolute path of a Unix socket.
    Unix(PathBuf),
}

impl Target {
    /// Whether the target is a Unix socket or on loopback.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Host(host, _) => {
                host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
            }
            Self::Port(_) | Self::Unix(_) => true,
        }
    }

    pub(super) async fn connect(&self) -> io::Result<Socket> {
        let connecting = async {
            match self {
                Self::Port(port) => {
                    match TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, *port))).await {
                        Err(error) => {
                            TcpStream::connect(SocketAddr::from((Ipv6Addr::LOCALHOST, *port)))
                                .await
                                .or(Err(error))
                        }
                        connected => connected,
                    }
                    .map(Socket::Tcp)
                }
                Self::Host(host, port) => TcpStream::connect((host.as_str(), *port))
                    .await
                    .map(Socket::Tcp),
                #[cfg(unix)]
                Self::Unix(path) => tokio::net::UnixStream::connect(path)
                    .await
                    .map(Socket::Unix),
                #[cfg(not(unix))]
                Self::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
            }
        };
        timeout(CONNECT_TIMEOUT, connecting).await?
    }

    /// Whether the target accepts connections. A test connection is the last resort, as sshd logs
    /// and penalises each.
    pub(super) async fn is_up(&self) -> bool {
        if let Self::Port(port) = *self
            && matches!(
                tokio::task::spawn_blocking(move || is_listed(port)).await,
                Ok(true)
            )
        {
            return true;
        }
        self.connect().await.is_ok()
    }
}

/// Whether Linux lists a socket that listens on this port at loopback or at all addresses; see
/// proc_net(5).
fn is_listed(port: u16) -> bool {
    const LISTEN: &str = "0A";
    let word = u32::from_ne_bytes;
    let tables = [
        ("tcp", 8, word([127, 0, 0, 1])),
        ("tcp6", 32, word([0, 0, 0, 1])),
    ];
    tables.into_iter().any(|(table, digits, loopback)| {
        let wanted = [0, loopback].map(|host| format!("{host:0digits$X}:{port:04X}"));
        File::open(format!("/proc/net/{table}")).is_ok_and(|file| {
            let rows = BufReader::new(file).lines().map_while(Result::ok).skip(1);
            // Listening sockets come first.
            rows.take_while(|row| row.split_whitespace().nth(3) == Some(LISTEN))
                .any(|row| {
                    wanted
                        .iter()
                        .any(|local| row.split_whitespace().nth(1) == Some(local))
                })
        })
    })
}

impl FromStr for Target {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text.starts_with('/') {
            return if text.len() <= MAX_PATH && !text.contains(char::is_control) {
                Ok(Self::Unix(text.into()))
            } else {
                Err(ParseError(
                    "the path of a Unix socket has at most 103 bytes, without control characters",
                ))
            };
        }
        // Docker's notation.
        if text.ends_with("/udp") {
            return Err(ParseError("UDP is not supported, only TCP"));
        }
        let mut parts = text.rsplitn(2, ':');
        let port = parts
            .next()
            .and_then(|port| port.parse().ok())
            .filter(|&port| port != 0);
        let port = port.ok_or(ParseError(
            "expected a port from 1 to 65535, HOST:PORT, or the absolute path of a Unix socket",
        ))?;
        let Some(host) = parts.next() else {
            return Ok(Self::Port(port));
        };
        let is_name = (1..=MAX_HOST).contains(&host.len())
            && host
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        match host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            Some(address) if address.parse::<Ipv6Addr>().is_ok() => {
                Ok(Self::Host(address.to_owned(), port))
            }
            None if is_name => Ok(Self::Host(host.to_owned(), port)),
            _ => Err(ParseError(
                "the host must be a name, an IPv4 address, or an IPv6 address in brackets",
            )),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(port) => write!(f, "{port}"),
            Self::Host(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Host(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}
