//! Client commands: each works with a node in client mode, which sends its requests through a running node, or else
//! joins the network by itself.

use std::future::{pending, ready};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Key, Keypair, NodeId, PublicKey};
use kad_node::{Builder, Mdns, Node, Role, RoleChoice, Scope};

use super::arguments::{ClientArgs, JoinArgs, NetworkArgs, PeerArgs, own_key};
use super::control::{self, Request};
use super::progress::Progress;
use super::proxy::Proxy;
use super::reply::{Answer, Failure, notice};
use super::signals::Stop;

/// Works through the running node. Without one, joins the network with a node that accepts no connections.
pub(crate) async fn with_node<Work>(args: &ClientArgs, work: Work) -> Result<Answer, Failure>
where
    Work: AsyncFnOnce(&Node) -> Result<Answer, Failure>,
{
    let client = match args.running_node()? {
        Some(data) => through_running_node(args, &data).await?,
        None => join(plain_client(&args.join().await?)?).await?,
    };
    client.work(work).await
}

/// Always joins the network: for work that has to outlast a restart of the running node, or would displace its
/// connections.
pub(crate) async fn join_and<Work>(join: &JoinArgs, work: Work) -> Result<Answer, Failure>
where
    Work: AsyncFnOnce(&Node) -> Result<Answer, Failure>,
{
    work_with(plain_client(join)?, work).await
}

/// A node that accepts no connections.
fn plain_client(join: &JoinArgs) -> Result<Builder, Failure> {
    let file = join.network.config()?;
    // With a bootstrap node, the command does not wait for neighbours.
    let mdns = match join.bootstrap(&file)?.is_empty() {
        true => join.mdns(&file, Mdns::Hear),
        false => Mdns::Off,
    };
    let builder = client(join.builder(&file)?, own_key(None)?);
    Ok(builder.port_mapping(false).mdns(mdns))
}

/// Starts a node whose requests the running node sends. It fills no buckets.
async fn through_running_node(args: &ClientArgs, data: &Path) -> Result<Client, Failure> {
    let keypair = own_key(None)?;
    let (answer, stream) = control::open(data, &Request::Proxy(keypair.node_id().to_bytes())).await?;
    let membership = args.membership(data, answer)?;
    let shown = data.display();
    notice(&format!("using the node that runs with {shown}"));
    let (proxy, connection) = Proxy::start(keypair.node_id(), stream);
    let scope = if membership.is_global {
        Scope::Global
    } else {
        Scope::Any
    };
    let builder = membership.network.builder(&membership.network.config()?)?;
    let builder = client(builder, keypair.clone()).scope(scope);
    let node = builder.spawn_with(keypair, proxy).await?;
    // A server returns further contacts from its routing table.
    let first = membership
        .contacts()
        .take(if membership.is_server { 1 } else { usize::MAX });
    let ping = |contact| {
        let node = node.clone();
        tokio::spawn(async move { node.ping(contact).await })
    };
    let pings: FuturesUnordered<_> = first.map(ping).collect();
    let has_contact = pings.any(|pong| ready(matches!(pong, Ok(Ok(_))))).await;
    // The regions of bulk writes and the Sybil defence need the size of the network, which this lookup estimates.
    if !has_contact || node.closest(node.id().to_key()).await.is_err() {
        return Err(Failure::usage(format!(
            "the node that runs with {shown} reaches no peer; 'kad-node status --data {shown}' says why"
        )));
    }
    let stopped = Failure::negative(format!(
        "the node that runs with {shown} has stopped; start it, and run the command again"
    ));
    let lost = connection.map(|_| stopped).boxed();
    Ok(Client { node, lost })
}

/// Joins the network, and works with a node that connects to peers through NATs.
pub(crate) async fn with_calling_node<Work>(
    args: &ClientArgs,
    keypair: Keypair,
    work: Work,
) -> Result<Answer, Failure>
where
    Work: AsyncFnOnce(&Node) -> Result<Answer, Failure>,
{
    let join = args.join().await?;
    let file = join.network.config()?;
    let builder = client(join.builder(&file)?, keypair)
        .port_mapping(false)
        .mdns(join.mdns(&file, Mdns::Hear))
        .reach(true);
    work_with(builder, work).await
}

/// Joins the network, and works with a node that publishes its addresses, so that peers connect to it.
pub(crate) async fn with_reachable_node<Work>(
    args: &PeerArgs,
    listen: &[SocketAddr],
    work: Work,
) -> Result<Answer, Failure>
where
    Work: AsyncFnOnce(&Node) -> Result<Answer, Failure>,
{
    let join = args.client.join().await?;
    let file = join.network.config()?;
    let builder = client(join.builder(&file)?, own_key(args.identity.as_deref())?)
        .reach(true)
        .peer_record(true)
        .port_mapping(file.port_mapping)
        .mdns(join.mdns(&file, Mdns::Auto));
    // Without bootstrap nodes, this node may have to be the first server of its network.
    let builder = match join.mainline(&file) && join.bootstrap(&file)?.is_empty() {
        true => builder.role(RoleChoice::Auto),
        false => builder,
    };
    let builder = listen
        .iter()
        .fold(builder, |builder, address| builder.listen(*address));
    work_with(builder, work).await
}

/// Works with a node that does not join the network.
pub(crate) async fn with_lone_node<Work>(network: &NetworkArgs, work: Work) -> Result<Answer, Failure>
where
    Work: AsyncFnOnce(&Node) -> Result<Answer, Failure>,
{
    let builder = client(network.builder(&network.config()?)?, own_key(None)?);
    let node = builder.port_mapping(false).mdns(Mdns::Off).spawn().await?;
    let answer = work(&node).await;
    leave(&node).await;
    answer
}

/// Says what 64 hexadecimal digits are if they are not what a command takes: keys of files, node ids and public keys look
/// alike.
pub(crate) async fn named_instead(node: &Node, digits: [u8; 32]) -> Option<String> {
    let (key, id) = (Key::from_bytes(digits), NodeId::from_bytes(digits));
    let hashed = NodeId::from_public_key(&PublicKey::from_bytes(digits));
    let (file, by_id, by_key) = tokio::join!(node.get(key), node.find_node(id), node.find_node(hashed));
    match (by_id, by_key, file) {
        (Ok(Some(_)), ..) => Some("this is the id of a node, which 'kad-node find-node' takes".to_owned()),
        (_, Ok(Some(_)), _) => Some(format!("this is the public key of a node, whose id is {hashed}")),
        (.., Ok(Some(_))) => Some("this is the key of a file, which 'kad-node get' takes".to_owned()),
        _ => None,
    }
}

/// Starts a node and waits until it has joined, or is the first server. SIGINT, SIGTERM and SIGHUP end the wait.
async fn join(builder: Builder) -> Result<Client, Failure> {
    let mut stop = Stop::new()?;
    let _joining = Progress::waiting("joining the network");
    let joined = async {
        let node = builder.spawn().await?;
        let mut role = node.role();
        tokio::select! {
            joined = node.joined() => joined?,
            Ok(_) = role.wait_for(|role| *role == Role::Server) => {}
        }
        let lost = pending().boxed();
        Ok(Client { node, lost })
    };
    tokio::select! {
        biased;
        signal = stop.signal() => Err(Failure::ended_by(signal)),
        joined = joined => joined,
    }
}

/// Joins, works and leaves.
async fn work_with<Work>(builder: Builder, work: Work) -> Result<Answer, Failure>
where
    Work: AsyncFnOnce(&Node) -> Result<Answer, Failure>,
{
    join(builder).await?.work(work).await
}

/// A node that is ready for the work of a command.
struct Client {
    node: Node,
    /// Resolves if the running node that it uses stops.
    lost: BoxFuture<'static, Failure>,
}

impl Client {
    /// Works and leaves.
    async fn work<Work>(self, work: Work) -> Result<Answer, Failure>
    where
        Work: AsyncFnOnce(&Node) -> Result<Answer, Failure>,
    {
        let Self { node, lost } = self;
        let answer = tokio::select! {
            biased;
            failure = lost => Err(failure),
            answer = work(&node) => answer,
            () = node.ended() => Err(Failure::negative(
                "the node has stopped unexpectedly; run the command again with RUST_LOG=error to see why",
            )),
        };
        leave(&node).await;
        answer
    }
}

/// Peers are notified at once that the connections close. The rest of a shutdown only waits for dials without answer.
const LEAVE_WITHIN: Duration = Duration::from_millis(250);

async fn leave(node: &Node) {
    // A client has nothing to save.
    let _ = tokio::time::timeout(LEAVE_WITHIN, node.shutdown()).await;
}

/// Client mode, on any free port of both address families, without a published peer record.
fn client(builder: Builder, keypair: Keypair) -> Builder {
    let builder = builder.keypair(keypair).role(RoleChoice::Client);
    builder.peer_record(false).reach(false)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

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
            .role(RoleChoice::Client)
            .bootstrap(first.local().address.sockets()[0]);
        let outcome = work_with(client, async |node: &Node| {
            node.shutdown().await.unwrap();
            std::future::pending().await
        });
        let failure = outcome.await.unwrap_err();
        assert!(
            failure.sentence().starts_with("the node has stopped"),
            "{failure:?}"
        );
        assert_eq!(failure.code, super::super::reply::NEGATIVE);
    }
}
