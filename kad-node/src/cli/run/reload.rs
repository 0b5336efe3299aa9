//! Reloads the deny list and the secret on SIGHUP. An invalid file changes nothing.

use std::path::PathBuf;

use kad_core::ErrorChain;
use tokio::signal::unix::Signal;
use tokio::task::spawn_blocking;

use crate::AppNode;
use crate::cli::secret;
use crate::local_store::DenyList;

pub(super) async fn on_hangup(
    node: AppNode,
    deny: Option<PathBuf>,
    network_secret_file: Option<PathBuf>,
    mut hangup: Signal,
) {
    while hangup.recv().await.is_some() {
        if deny.is_none() && network_secret_file.is_none() {
            tracing::info!(
                "SIGHUP: there is no deny list to reload, and no file with a secret; restart the node to \
                 change other settings"
            );
        }
        if let Some(path) = network_secret_file.clone() {
            reload_secret(&node, path).await;
        }
        if let Some(path) = deny.clone() {
            reload_deny_list(&node, path).await;
        }
    }
}

async fn reload_secret(node: &AppNode, path: PathBuf) {
    let read = spawn_blocking(move || secret::read(&path)).await;
    let secret = match read.expect("reading a secret does not panic") {
        Ok(secret) => secret,
        Err(error) => return tracing::warn!("{error}; the previous secret stays in effect"),
    };
    match node.peers().change_secret(secret).await {
        Ok(refused_peers) => tracing::info!(refused_peers, "the secret was reloaded"),
        Err(error) => tracing::warn!(%error, "the secret was not reloaded"),
    }
}

async fn reload_deny_list(node: &AppNode, path: PathBuf) {
    let read = spawn_blocking(move || DenyList::read(&path)).await;
    let list = match read.expect("reading a deny list does not panic") {
        Ok(list) => list,
        Err(error) => {
            return tracing::warn!("{}; the previous list stays in effect", ErrorChain(&error));
        }
    };

    let entries = list.len();
    match node.local_store().set_deny_list(list).await {
        Ok(removed) => tracing::info!(entries, removed, "the deny list was reloaded"),
        Err(error) => {
            tracing::error!(entries, error = %ErrorChain(&error), "the deny list is in effect, but denied \
                records may still be on the disk");
        }
    }
}
