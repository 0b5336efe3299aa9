//! The server side of the control socket, which answers the requests of other commands.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kad_core::{Key, NodeId};
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::arguments::{Membership, NetworkArgs};
use crate::control::{NEW_SOCKET, Request, SOCKET, read_line, write_line};
use crate::format::counted;
use crate::output::{CommandResult, Failure, Output};
use crate::parse::parse_key;
use crate::pin::list::{PinReport, unpinned};
use crate::status::RunningNode;
use crate::{leave, proxy};

/// Limit on a request in bytes: twice the longest list of keys.
const MAX_REQUEST: u64 = 512 << 10;

/// Limit on the time to read a request, and to write an answer.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Commands whose requests this node sends at a time. Further ones wait.
const MAX_PROXIES: usize = 128;

/// Commands that are connected at a time: half of the usual limit on open files. Further ones wait to be accepted.
const MAX_CONNECTIONS: usize = 512;

pub(super) struct Control {
    running: RunningNode,
    network: NetworkArgs,
    /// Number of replicas of a record.
    config: kad_core::Config,
    /// Gets the connection of the `leave` command once the node has left.
    left: mpsc::Sender<UnixStream>,
    proxies: Semaphore,
    /// Requests about pins are answered one at a time, because pinned files may share chunks.
    pinning: Mutex<()>,
    /// A second `leave` waits for the first one.
    leaving: Mutex<()>,
}

impl Control {
    pub(super) fn new(
        running: RunningNode,
        network: NetworkArgs,
        config: kad_core::Config,
        left: mpsc::Sender<UnixStream>,
    ) -> Self {
        Self {
            running,
            network,
            config,
            left,
            proxies: Semaphore::new(MAX_PROXIES),
            pinning: Mutex::new(()),
            leaving: Mutex::new(()),
        }
    }

    /// Answers each command in a task of its own. Never returns, unless the socket cannot be opened.
    pub(super) async fn serve(self, data: PathBuf) {
        let listener = match listen(&data) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(%error, "'kad-node status' and other commands cannot reach this node while it runs");
                return;
            }
        };
        let (control, mut connections) = (Arc::new(self), JoinSet::new());
        loop {
            tokio::select! {
                Some(answered) = connections.join_next() => {
                    if let Ok(Err(error)) = answered {
                        tracing::debug!(%error, "a command got no answer");
                    }
                }
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(control.clone().answer(stream))),
                    // The process has too many open files.
                    Err(error) => {
                        tracing::warn!(%error, "a command could not connect");
                        tokio::time::sleep(IO_TIMEOUT).await;
                    }
                },
            }
        }
    }

    async fn answer(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        let line = timeout(IO_TIMEOUT, read_line(&mut stream, MAX_REQUEST)).await??;
        let mut proxied = None;
        let answer = match serde_json::from_slice(&line) {
            Ok(Request::Leave) => return self.leave(stream).await,
            Ok(request @ Request::Proxy(id)) => {
                proxied = Some((NodeId::from_bytes(id), self.proxies.acquire().await));
                self.respond(request).await
            }
            Ok(request) => self.respond(request).await,
            Err(_) => Err(Failure::usage("the running node has another version; restart it")),
        };
        timeout(IO_TIMEOUT, write_line(&mut stream, &answer)).await??;
        if let Some((command, _permit)) = proxied {
            proxy::serve(self.running.node.clone(), command, stream).await;
        }
        Ok(())
    }

    async fn leave(&self, mut stream: UnixStream) -> io::Result<()> {
        let _turn = self.leaving.lock().await;
        let pinner = self.running.pinner.as_ref();
        let pinned_files = pinner.map_or(0, |pinner| pinner.files().files().len());
        if leave::serve(&self.running.node, pinned_files, &mut stream).await {
            // This fails only if the node is stopping already.
            let _ = self.left.try_send(stream);
        }
        Ok(())
    }

    async fn respond(&self, request: Request) -> CommandResult {
        let node = &self.running.node;
        let key = |text: &String| parse_key(text).map_err(Failure::usage);
        let pinner = || {
            let damaged = "the list of pinned files is damaged; the log of the node says what to do";
            self.running
                .pinner
                .as_ref()
                .ok_or_else(|| Failure::usage(damaged))
        };
        let _turn = match request {
            Request::Pinned | Request::Pin(_) | Request::Unpin(_) => Some(self.pinning.lock().await),
            _ => None,
        };
        match request {
            Request::Status => Ok(self.running.status(&self.running.assess().await?).await?),
            Request::Alive => self.running.alive().await,
            Request::Forget(id) => leave::serve_forget(node, NodeId::from_bytes(id)).await,
            Request::Peers => Ok(self.running.peers().await?),
            Request::Leave => Err(Failure::usage("this request has a response of several lines")),
            Request::Join | Request::Proxy(_) => {
                let membership = Membership::of(node, self.network.clone()).await?;
                Ok(Output::json_only(json!(membership)))
            }
            Request::Pinned => {
                let roots = pinner()?.files().keys();
                let listing = node.files().pinned(roots).await?;
                Ok(Output::json_only(json!(PinReport::new(&listing, &self.config))))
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
/// owner can open it. Its path is absolute, so that [`running_nodes`](crate::control::running_nodes) finds it.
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
