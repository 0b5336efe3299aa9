//! The task of a member: it keeps the gate and the store in agreement about the members,
//! and dials the members that have an address.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::ErrorChain;
use kad_dht::{NodeError, Peer};
use kad_net::WireAddress as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::entries::{Entries, certificate_entry};
use super::join_file::JoinFile;
use super::membership::Membership;
use crate::AppNode;
use crate::members::shared_set::entry::{Collection, revocation_entry};

/// The pause between two rounds of dials, and after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Addresses that are dialled concurrently.
const MAX_DIALS: usize = 16;

/// Runs until it is dropped, and does nothing more once the node is revoked.
pub(super) async fn run(node: &AppNode, membership: &Membership, file: &JoinFile) -> Infallible {
    let entries = watch::Sender::default();
    let connect = async {
        loop {
            sleep(RETRY_DELAY).await;
            dial(node, file, &entries).await;
        }
    };
    tokio::select! {
    () = follow_changes(node, membership, file, &entries) => {}
    () = connect => {}
    }
    pending().await
}

async fn follow_changes(
    node: &AppNode,
    membership: &Membership,
    file: &JoinFile,
    entries: &watch::Sender<Entries>,
) {
    let [mut certificates, mut revocations] = [Collection::Certificates, Collection::Revocations]
        .map(|collection| node.shared().changes(collection));
    let mut logged = membership.revocations();
    loop {
        let learned = membership.changed();
        let is_revoked = node.members().is_revoked(node.id());
        // The store reports its own failures.
        let result = reconcile(node, membership, file)
            .await
            .map(|new| entries.send_replace(new));
        if is_revoked {
            tracing::error!("this member was revoked, and the other members refuse it");
            return;
        }
        let before = std::mem::replace(&mut logged, membership.revocations());
        for new in logged
            .iter()
            .filter(|revocation| !before.contains(revocation))
        {
            tracing::info!(member = %node.members().name_or_id(new.id()), "a member was revoked");
        }
        tokio::select! {
            () = learned => {}
            Ok(()) = certificates.changed() => {}
            Ok(()) = revocations.changed() => {}
            () = sleep(RETRY_DELAY), if result.is_err() => {}
        }
    }
}

/// Loads the entries of the store, and saves what the node knows only from its join file or from a
/// closed connection.
async fn reconcile(
    node: &AppNode,
    membership: &Membership,
    file: &JoinFile,
) -> Result<Entries, NodeError> {
    let entries = load(node, membership).await?;
    for revocation in membership.revocations() {
        if !entries.revoked.contains(&revocation.id()) {
            let entry = revocation_entry(revocation, node.rules(), node.now())?;
            node.internals().storage().insert(entry).await?;
        }
    }
    if !entries.certified.contains_key(&node.id()) {
        let entry = certificate_entry(file, node.now())?;
        node.internals().storage().insert(entry).await?;
    }
    Ok(entries)
}

pub(super) async fn load(node: &AppNode, membership: &Membership) -> Result<Entries, NodeError> {
    let membership = membership.clone();
    node.internals()
        .read_meta(move |meta| Entries::load(meta, &membership))
        .await
}

/// Dials the members that were added with an address, unless they have a direct path: a new server
/// cannot dial a member behind a NAT, and a server that is reached through a relay cannot relay for
/// this node. A member without peers also dials the addresses of its join file, where a new server
/// may have replaced a lost server.
async fn dial(node: &AppNode, file: &JoinFile, entries: &watch::Sender<Entries>) {
    let mut online = node.peers().list().await.unwrap_or_default();
    online.retain(|peer| peer.failures == 0);
    let mut targets = if online.is_empty() {
        file.bootstrap.clone()
    } else {
        Vec::new()
    };
    let is_relayed = |id| {
        node.peers()
            .path_to(id)
            .is_some_and(|path| path.relay.is_some())
    };
    let mut direct = online;
    direct.retain(|peer| !is_relayed(peer.contact.id));
    let lacks_path = |id| id != node.id() && direct.iter().all(|peer| peer.contact.id != id);
    for (id, address) in entries.borrow().addresses() {
        if lacks_path(id) && !targets.contains(address) {
            targets.push(address.clone());
        }
    }
    let in_use = &direct
        .iter()
        .flat_map(|peer| peer.contact.address.sockets().to_vec())
        .collect::<Vec<_>>();
    let join = |target: Peer| async move {
        // Another member may have taken over the address.
        let is_free = target
            .resolve()
            .await
            .is_ok_and(|sockets| !sockets.iter().any(|socket| in_use.contains(socket)));
        if is_free && let Err(error) = node.bootstrap(&[target]).await {
            tracing::trace!(error = %ErrorChain(&error), "a member was not reached at its address");
        }
    };
    stream::iter(targets)
        .for_each_concurrent(MAX_DIALS, join)
        .await;
}
