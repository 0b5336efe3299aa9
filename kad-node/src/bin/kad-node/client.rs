//! The nodes of client commands. They run in client mode, and either send their requests through a running node or join
//! the network themselves.

use std::future::{pending, ready};
use std::path::Path;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Key, Keypair, NodeId, PublicKey};
use kad_node::{Builder, Mdns, Mode, ModePolicy, Node};

use super::arguments::{ClientArgs, Membership};
use super::config::{KindSetting, Settings};
use super::control::{ControlClient, Request};
use super::key::client_key;
use super::output::{CommandResult, EXIT_FAILURE, Failure, notice};
use super::progress::Progress;
use super::proxy::Proxy;
use super::signals::Signals;

/// Limit on the shutdown of a node. Peers are notified at once; the rest only waits for unanswered dials.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(250);

/// Attempts to reach a running node in server mode, which can only be busy.
const PROXIED_ATTEMPTS: usize = 5;

/// Runs `work` through the running node. Without one, joins the network with a [`dht_client`].
pub(crate) async fn with_node(
    args: &ClientArgs,
    work: impl AsyncFnOnce(&Node) -> CommandResult,
) -> CommandResult {
    let Some(data) = args.running_node()? else {
        return with_own_node(dht_client(&args.settings().await?)?, work).await;
    };
    let (node, disconnected) = spawn_proxied(args, &data).await?;
    run(&node, disconnected, work).await
}

/// Like [`with_node`], for `work` that writes: the node first learns how many copies to want.
pub(crate) async fn with_writer(
    args: &ClientArgs,
    work: impl AsyncFnOnce(&Node) -> CommandResult,
) -> CommandResult {
    with_node(args, async |node| {
        node.count_storing_nodes().await?;
        work(node).await
    })
    .await
}

/// Joins the network, or becomes its first server, and runs `work`. A signal cancels the join.
///
/// Commands call this directly if they connect to peers, have to outlast a restart of the running node, or would
/// displace its connections.
pub(crate) async fn with_own_node<T>(
    builder: Builder,
    work: impl AsyncFnOnce(&Node) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let join = async {
        let _progress = Progress::waiting("joining the network");
        let node = builder.spawn().await?;
        let mut mode = node.mode();
        tokio::select! {
            joined = node.joined() => joined?,
            Ok(_) = mode.wait_for(|mode| *mode == Mode::Server) => {}
        }
        Ok(node)
    };
    let node = Signals::new()?.interruptible(join).await?;
    run(&node, pending(), work).await
}

/// Runs `work` until it ends, the node stops, or `failure` resolves. Then shuts the node down.
pub(crate) async fn run<T>(
    node: &Node,
    failure: impl Future<Output = Failure>,
    work: impl AsyncFnOnce(&Node) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let result = tokio::select! {
        biased;
        failure = failure => Err(failure),
        result = work(node) => result,
        () = node.stopped() => Err(Failure::new(
            "the node has stopped unexpectedly; run the command again with RUST_LOG=error to see why",
        )),
    };
    // A client has nothing to save.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, node.shutdown()).await;
    result
}

/// Selects client mode, without a published peer record, NAT traversal or port mapping.
pub(crate) fn client(builder: Builder, keypair: Keypair) -> Builder {
    let builder = builder.keypair(keypair).mode(ModePolicy::Client);
    builder.peer_record(false).nat(false).port_mapping(false)
}

/// A node that only sends DHT requests.
pub(crate) fn dht_client(settings: &Settings) -> Result<Builder, Failure> {
    // With a bootstrap node, the command does not wait for mDNS.
    let mdns = match settings.bootstrap.is_empty() {
        true => Mdns::ListenOnly,
        false => Mdns::Off,
    };
    Ok(client(settings.builder(mdns)?, client_key(None)?))
}

/// Starts a node whose requests the running node sends. It fills no buckets. The future resolves if the running node
/// stops.
async fn spawn_proxied(
    args: &ClientArgs,
    data: &Path,
) -> Result<(Node, BoxFuture<'static, Failure>), Failure> {
    let keypair = client_key(None)?;
    let id = keypair.node_id();
    let mut control = ControlClient::connect(data).await?;
    let membership = args
        .membership(&mut control, Request::Proxy(id.to_bytes()))
        .await?;
    let data = data.display();
    notice(&format!("using the node running in {data}"));
    let (proxy, connection) = Proxy::start(id, control.stream);
    let settings = membership.network.settings()?;
    let mut core = settings.core();
    let node = membership.contacts().next().filter(|_| membership.is_server);
    core.tuning.proxy = node.map(|node| node.id);
    if settings.network_kind == Some(KindSetting::Own) {
        // A new command has seen too few responses to know how long many other commands can delay them, and no other
        // machine replaces one that is given up. So each request gets the longest timeout.
        let timeouts = &mut core.tuning.timeouts;
        (timeouts.floor, timeouts.initial) = (timeouts.cap, timeouts.cap);
    }
    let builder = client(settings.network_builder()?.config(core), keypair.clone());
    let node = builder.spawn_with(keypair, proxy).await?;
    if !find_peers(&node, &membership).await {
        return Err(Failure::usage(format!(
            "the node running in {data} reaches no peer; 'kad-node status --data {data}' says why"
        )));
    }
    let stopped = Failure::new(format!(
        "the node in {data} has stopped; start it, and run the command again"
    ));
    Ok((node, connection.map(|_| stopped).boxed()))
}

/// Fills the routing table of a proxied node, and returns whether any peer answers.
async fn find_peers(node: &Node, membership: &Membership) -> bool {
    // A server returns further contacts from its routing table.
    let (count, attempts) = match membership.is_server {
        true => (1, PROXIED_ATTEMPTS),
        false => (usize::MAX, 1),
    };
    let ping = |contact| {
        let node = node.clone();
        tokio::spawn(async move { node.ping(contact).await })
    };
    for _ in 0..attempts {
        let pings: FuturesUnordered<_> = membership.contacts().take(count).map(ping).collect();
        let has_contact = pings.any(|pong| ready(matches!(pong, Ok(Ok(_))))).await;
        // The regions of bulk writes and the Sybil defence need the size of the network, which this lookup estimates.
        if has_contact && node.closest(node.id().to_key()).await.is_ok() {
            return true;
        }
    }
    false
}

/// What a command takes 64 hexadecimal digits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DigitsKind {
    FileKey,
    NodeId,
}

/// File keys, node ids and public keys all have 64 hexadecimal digits. If an operation on `digits` has failed with exit
/// status 1, this looks them up as each kind, and adds a hint if they are of another kind than the operation takes.
pub(crate) async fn with_kind_hint(
    node: &Node,
    digits: [u8; 32],
    takes: DigitsKind,
    failure: Failure,
) -> Failure {
    if failure.code != EXIT_FAILURE {
        return failure;
    }
    let (key, id) = (Key::from_bytes(digits), NodeId::from_bytes(digits));
    let hashed = NodeId::from_public_key(&PublicKey::from_bytes(digits));
    match tokio::join!(node.get(key), node.find_node(id), node.find_node(hashed)) {
        (_, Ok(Some(_)), _) => {
            failure.with_hint("this is the id of a node, which 'kad-node find-node' takes")
        }
        (.., Ok(Some(_))) => {
            failure.with_hint(&format!("this is the public key of a node, whose id is {hashed}"))
        }
        (Ok(Some(_)), ..) if takes != DigitsKind::FileKey => {
            failure.with_hint("this is the key of a file, which 'kad-node get' takes")
        }
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use kad_net::WireAddress as _;

    use super::*;

    #[tokio::test]
    async fn a_command_fails_when_its_node_ends() {
        let local = || {
            let builder = Node::builder().listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
            builder.port_mapping(false).mdns(Mdns::Off)
        };
        let first = local().spawn().await.unwrap();
        let client = local()
            .mode(ModePolicy::Client)
            .bootstrap(first.local().address.sockets()[0]);
        let outcome = with_own_node(client, async |node: &Node| {
            node.shutdown().await.unwrap();
            pending::<CommandResult>().await
        });
        let failure = outcome.await.unwrap_err();
        assert!(failure.message.starts_with("the node has stopped"), "{failure:?}");
        assert_eq!(failure.code, EXIT_FAILURE);
    }
}
