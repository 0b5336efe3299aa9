//! The server side of the control socket, which answers the requests of other commands.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kad_core::{Key, NodeId};
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cli::arguments::{Membership, NetworkArgs};
use crate::cli::control::{NEW_SOCKET, Request, SOCKET, read_line, write_line};
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Failure, Output};
use crate::cli::parse::parse_key;
use crate::cli::pin::list::{PinReport, unpinned};
use crate::cli::pinner::Pinner;
use crate::cli::proxy;
use crate::cli::status::RunningNode;

/// Limit on a request in bytes: twice the longest list of keys.
const MAX_REQUEST: u64 = 512 << 10;

/// Limit on the time to read a request, and to write an answer. Other commands wait meanwhile.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Commands whose requests this node sends at a time. Further ones fail.
const MAX_PROXIES: usize = 128;

pub(super) struct Control {
    pub(super) running: RunningNode,
    pub(super) network: NetworkArgs,
    /// Number of replicas of a record.
    pub(super) k: usize,
    /// `None` if the list of pinned files is damaged.
    pub(super) pinner: Option<Arc<Pinner>>,
}

impl Control {
    /// Answers one command after another. Never returns, unless the socket cannot be opened.
    pub(super) async fn serve(self, data: PathBuf) {
        let listener = match listen(&data) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(%error, "'kad-node status' and other commands cannot reach this node while it runs");
                return;
            }
        };
        let mut proxies = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    if let Err(error) = self.answer(stream, &mut proxies).await {
                        tracing::debug!(%error, "a command got no answer");
                    }
                }
                // The process has too many open files.
                Err(error) => {
                    tracing::warn!(%error, "a command could not connect");
                    tokio::time::sleep(IO_TIMEOUT).await;
                }
            }
        }
    }

    async fn answer(&self, mut stream: UnixStream, proxies: &mut JoinSet<()>) -> io::Result<()> {
        let line = timeout(IO_TIMEOUT, read_line(&mut stream, MAX_REQUEST)).await??;
        while proxies.try_join_next().is_some() {}
        let mut command = None;
        let answer = match serde_json::from_slice(&line) {
            Ok(Request::Proxy(_)) if proxies.len() >= MAX_PROXIES => Err(Failure::usage(format!(
                "{MAX_PROXIES} commands use the running node; try again later, or give --bootstrap"
            ))),
            Ok(request @ Request::Proxy(id)) => {
                command = Some(NodeId::from_bytes(id));
                self.respond(request).await
            }
            Ok(request) => self.respond(request).await,
            Err(_) => Err(Failure::usage("the running node has another version; restart it")),
        };
        timeout(IO_TIMEOUT, write_line(&mut stream, &answer)).await??;
        if let Some(command) = command {
            proxies.spawn(proxy::serve(self.running.node.clone(), command, stream));
        }
        Ok(())
    }

    async fn respond(&self, request: Request) -> CommandResult {
        let node = &self.running.node;
        let key = |text: &String| parse_key(text).map_err(Failure::usage);
        let pinner = || {
            let damaged = "the list of pinned files is damaged; the log of the node says what to do";
            self.pinner.as_ref().ok_or_else(|| Failure::usage(damaged))
        };
        match request {
            Request::Status => Ok(self.running.status().await?),
            Request::Peers => Ok(self.running.peers().await?),
            Request::Join | Request::Proxy(_) => {
                let membership = Membership::of(node, self.network.clone()).await?;
                Ok(Output::json_only(json!(membership)))
            }
            Request::Pinned => {
                let roots = pinner()?.files().keys();
                let listing = node.files().pinned(roots).await?;
                Ok(Output::json_only(json!(PinReport::new(&listing, self.k))))
            }
            Request::Pin(keys) => {
                let keys: Vec<Key> = keys.iter().map(key).collect::<Result<_, _>>()?;
                let added = pinner()?.add(keys)?;
                let text = match added {
                    0 => "already pinned".to_owned(),
                    _ => format!(
                        "pinned {}; downloading in the background, see 'kad-node pin ls'",
                        counted(added as u64, "file")
                    ),
                };
                Ok(Output::new(json!({ "running": true, "added": added }), text))
            }
            Request::Unpin(text) => {
                let key = key(&text)?;
                unpinned(key, pinner()?.remove(key).await?)
            }
        }
    }
}

/// Replaces the socket of a killed node; this one has locked the directory. The socket gets its name once only the
/// owner can open it. Its path is absolute, so that [`running_nodes`](crate::cli::control::running_nodes) finds it.
fn listen(data: &Path) -> io::Result<UnixListener> {
    let data = data.canonicalize()?;
    let new = data.join(NEW_SOCKET);
    match std::fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&new)?;
    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o600))?;
    std::fs::rename(&new, data.join(SOCKET))?;
    Ok(listener)
}
