//! Asks a running node, over a Unix socket in its data directory that only its owner can open: one line of JSON each
//! way.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::reply::{Answer, Failure};

/// Name of the socket in the data directory.
pub(crate) const SOCKET: &str = "control";

/// The socket is made under this name, which the kernel lists, and renamed once only the owner can open it.
pub(crate) const NEW_SOCKET: &str = "control.new";

/// Limit on an answer in bytes: three times the longest list of pinned files.
const MAX_ANSWER: u64 = 64 << 20;

/// A list reads all of the node's own records. That takes seconds with a full store of the default size, and minutes on
/// a slow disk.
const ANSWER_WITHIN: Duration = Duration::from_secs(300);

/// A request to a running node. Keys are hexadecimal.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Request {
    Status,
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
    /// Data directory of the node [default: KAD_DATA, or that of the only node that this user runs here]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

impl NodeArgs {
    /// The data directory. `configured`: that of the config file.
    pub(crate) fn directory(&self, configured: Option<&PathBuf>) -> Result<PathBuf, Failure> {
        if let Some(data) = named(self.data.as_ref()).or_else(|| configured.cloned()) {
            return Ok(data);
        }
        let mut running = running();
        match running.len() {
            1 => Ok(running.remove(0)),
            0 => Err(Failure::usage(
                "no running node with a data directory was found; give the directory of a node with --data DIR",
            )),
            _ => {
                let all: Vec<_> = running.iter().map(|data| data.display().to_string()).collect();
                let all = all.join(", ");
                Err(Failure::usage(format!(
                    "this user runs several nodes; choose one with --data: {all}"
                )))
            }
        }
    }
}

/// The data directory of the flag or of KAD_DATA.
pub(crate) fn named(flag: Option<&PathBuf>) -> Option<PathBuf> {
    let variable = || std::env::var_os("KAD_DATA").filter(|data| !data.is_empty());
    flag.cloned().or_else(|| variable().map(PathBuf::from))
}

/// The data directories of the running nodes of this user: a node of another one could lead commands into its own
/// network. None on other systems than Linux, or if KAD_DATA is set.
pub(crate) fn running() -> Vec<PathBuf> {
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

/// Sends a request, and returns the answer of the node. `None` if no node runs with this directory.
pub(crate) async fn ask(data: &Path, request: &Request) -> Option<Result<Answer, Failure>> {
    Some(converse(data, request).await?.map(|(answer, _)| answer))
}

/// [`ask`], which also returns the connection.
async fn converse(data: &Path, request: &Request) -> Option<Result<(Answer, UnixStream), Failure>> {
    let mut stream = UnixStream::connect(data.join(SOCKET)).await.ok()?;
    let answer = tokio::time::timeout(ANSWER_WITHIN, exchange(&mut stream, request)).await;
    let why = match answer {
        Ok(Ok(answer)) => return Some(answer.map(|answer| (answer, stream))),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("{} s have passed", ANSWER_WITHIN.as_secs()),
    };
    let data = data.display();
    Some(Err(Failure::usage(format!(
        "the node that runs with {data} does not answer ({why}); restart it"
    ))))
}

/// [`ask`], where the node has to run.
pub(crate) async fn ask_running(data: &Path, request: &Request) -> Result<Answer, Failure> {
    Ok(open(data, request).await?.0)
}

/// [`ask_running`], which also returns the connection.
pub(crate) async fn open(data: &Path, request: &Request) -> Result<(Answer, UnixStream), Failure> {
    converse(data, request).await.unwrap_or_else(|| {
        if data.is_file() {
            return Err(not_a_directory(data));
        }
        let data = data.display();
        Err(Failure::negative(format!(
            "no node runs with {data}; start it with 'kad-node run --data {data}'"
        )))
    })
}

/// The error for a file in place of a data directory.
pub(crate) fn not_a_directory(data: &Path) -> Failure {
    let data = data.display();
    Failure::usage(format!(
        "{data} is a file; give the data directory of a node with --data"
    ))
}

/// Fields of an answer that a command reads.
pub(crate) fn read<T: DeserializeOwned>(answer: Answer) -> Result<T, Failure> {
    serde_json::from_value(answer.into_json()).map_err(|error| {
        Failure::usage(format!(
            "the running node has another version ({error}); restart it"
        ))
    })
}

async fn exchange(stream: &mut UnixStream, request: &Request) -> io::Result<Result<Answer, Failure>> {
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    let mut answer = Vec::new();
    BufReader::new(stream.take(MAX_ANSWER))
        .read_until(b'\n', &mut answer)
        .await?;
    Ok(serde_json::from_slice(&answer)?)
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
