//! The client side of the control socket: a Unix socket in the data directory of a running node, which only its owner
//! can open. A request and its response are one line of JSON each.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::output::{CommandResult, Failure};

/// Name of the socket in the data directory.
pub(crate) const SOCKET: &str = "control";

/// The socket is made under this name, which the kernel lists, and renamed once only the owner can open it.
pub(crate) const NEW_SOCKET: &str = "control.new";

/// Limit on a response in bytes: three times the longest list of pinned files.
const MAX_RESPONSE: u64 = 64 << 20;

/// Listing the pins reads all of the node's own records. That takes seconds with a full store of the default size, and
/// minutes on a slow disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// A request to a running node. Keys are hexadecimal.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Request {
    Status,
    /// Whether the node runs and its store works.
    Alive,
    /// The response has several lines (`leave.rs`).
    Leave,
    Forget([u8; 32]),
    Peers,
    /// How to join its network.
    Join,
    /// Like `Join`; the connection then carries the DHT requests of the command with this id (`proxy.rs`).
    Proxy([u8; 32]),
    /// The pinned files.
    Pinned,
    Pin(Vec<String>),
    Unpin(String),
}

/// Selects a running node.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct NodeArgs {
    /// Data directory of the node [default: KAD_DATA, or this user's only running node]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

impl NodeArgs {
    /// Sends a request to the node, and returns its response.
    pub(crate) async fn request(self, request: Request) -> CommandResult {
        let data = self.directory(None)?;
        ControlClient::connect(&data).await?.request(request).await
    }

    /// The data directory. `configured` is the directory in the config file.
    pub(crate) fn directory(&self, configured: Option<&PathBuf>) -> Result<PathBuf, Failure> {
        match configured {
            Some(configured) => Ok(given_directory(self.data.as_ref()).unwrap_or_else(|| configured.clone())),
            None => self.find_directory()?.ok_or_else(Self::none_running),
        }
    }

    pub(crate) fn none_running() -> Failure {
        Failure::usage(
            "no running node with a data directory was found; give the directory of a node with --data DIR",
        )
    }

    /// The given data directory, or that of this user's only running node. `None` if there is neither.
    pub(crate) fn find_directory(&self) -> Result<Option<PathBuf>, Failure> {
        if let Some(data) = given_directory(self.data.as_ref()) {
            return Ok(Some(data));
        }
        match &running_nodes()[..] {
            [data] => Ok(Some(data.clone())),
            [] => Ok(None),
            several => {
                let names: Vec<_> = several.iter().map(|data| data.to_string_lossy()).collect();
                let hint = format!("choose one with --data: {}", names.join(", "));
                Err(Failure::usage("this user runs several nodes").with_hint(&hint))
            }
        }
    }
}

/// The data directory of the flag or of KAD_DATA.
pub(crate) fn given_directory(flag: Option<&PathBuf>) -> Option<PathBuf> {
    let variable = || std::env::var_os("KAD_DATA").filter(|data| !data.is_empty());
    flag.cloned().or_else(|| variable().map(PathBuf::from))
}

/// The data directories of this user's running nodes. Nodes of other users are ignored, because they could lead
/// commands into their own network. Empty on systems other than Linux, or if `KAD_DATA` is set.
pub(crate) fn running_nodes() -> Vec<PathBuf> {
    if std::env::var_os("KAD_DATA").is_some() {
        return Vec::new();
    }
    let owner = |path: &Path| std::fs::metadata(path).map(|found| found.uid()).ok();
    let user = owner(Path::new("/proc/self"));
    let listed = std::fs::read_to_string("/proc/net/unix").unwrap_or_default();
    let mut found = directories(&listed);
    found.retain(|data| user.is_some() && owner(&data.join(SOCKET)) == user);
    found
}

/// The data directories in the kernel's list of Unix sockets. The path is the last of eight columns (proc_net_unix(5)),
/// and connections of a socket have the same one.
fn directories(listed: &str) -> Vec<PathBuf> {
    let paths = listed.lines().filter_map(|line| Some(line.split_once('/')?.1));
    let mut found: Vec<PathBuf> = paths
        .map(|path| Path::new("/").join(path))
        .filter(|path| path.file_name().is_some_and(|name| name == NEW_SOCKET))
        .filter_map(|path| path.parent().map(Path::to_owned))
        .collect();
    found.sort_unstable();
    found.dedup();
    found
}

/// A connection to the control socket of a running node. It carries one request.
pub(crate) struct ControlClient<'a> {
    pub(crate) data: &'a Path,
    pub(crate) stream: UnixStream,
}

impl<'a> ControlClient<'a> {
    /// Fails if no node is running in this data directory.
    pub(crate) async fn connect(data: &'a Path) -> Result<Self, Failure> {
        if let Ok(stream) = UnixStream::connect(data.join(SOCKET)).await {
            return Ok(Self { data, stream });
        }
        let name = data.display();
        Err(if data.is_file() {
            Failure::usage(format!(
                "{name} is a file; give the data directory of a node with --data"
            ))
        } else {
            Failure::new(format!(
                "no node is running in {name}; start it with 'kad-node run --data {name}'"
            ))
        })
    }

    pub(crate) async fn request(&mut self, request: Request) -> CommandResult {
        // A command waits for its turn while many others use the node.
        let patience = match request {
            Request::Proxy(_) => Duration::MAX,
            _ => RESPONSE_TIMEOUT,
        };
        let exchange = async {
            write_line(&mut self.stream, &request).await?;
            let response = read_line(&mut self.stream, MAX_RESPONSE).await?;
            io::Result::Ok(serde_json::from_slice(&response)?)
        };
        let reason = match tokio::time::timeout(patience, exchange).await {
            Ok(Ok(response)) => return response,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("{} s have passed", RESPONSE_TIMEOUT.as_secs()),
        };
        let data = self.data.display();
        Err(Failure::usage(format!(
            "the node running in {data} does not answer ({reason}); restart it"
        )))
    }

    /// Sends a request, and deserialises the JSON of the response.
    pub(crate) async fn query<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, Failure> {
        let parsed = serde_json::from_value(self.request(request).await?.json);
        let outdated = |error| format!("the running node has another version ({error}); restart it");
        parsed.map_err(|error| Failure::usage(outdated(error)))
    }
}

pub(crate) async fn write_line(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

/// Reads a line of at most `limit` bytes.
pub(crate) async fn read_line(stream: &mut UnixStream, limit: u64) -> io::Result<Vec<u8>> {
    let (mut reader, mut line) = (BufReader::new(stream.take(limit)), Vec::new());
    reader.read_until(b'\n', &mut line).await?;
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_nodes_are_found_in_the_list_of_unix_sockets() {
        let listed = "Num       RefCount Protocol Flags    Type St Inode Path\n\
                      0000000000000000: 00000002 00000000 00010000 0001 01 21 /var/lib/my node/control.new\n\
                      0000000000000000: 00000003 00000000 00000000 0001 03 22 /var/lib/my node/control.new\n\
                      0000000000000000: 00000002 00000000 00010000 0001 01 23 @/tmp/abstract\n\
                      0000000000000000: 00000003 00000000 00000000 0001 03 24\n";
        assert_eq!(directories(listed), [PathBuf::from("/var/lib/my node")]);
    }
}
