//! Nodes that run within a command, and end with it.

use std::time::Duration;

use kad_core::Keypair;

use crate::api::types::Code;
use crate::cli::config::Settings;
use crate::cli::failure::Failure;
use crate::cli::key::client_key;
use crate::cli::progress::Progress;
use crate::cli::signals::Signals;
use crate::cluster::Roster;
use crate::net::Mdns;
use crate::{AppNode, Builder, Mode, ModePolicy, NodeError, SpawnError};

/// Limit on the shutdown of a node. Peers are notified immediately; the rest only waits for
/// unanswered dials.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a client waits for a cluster to be founded. A first daemon does so after 15 s alone.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(17);
const FOUNDING_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Starts a node whose builder comes from the [`Settings`], and so has the applications.
pub(crate) async fn spawn(builder: Builder) -> Result<AppNode, SpawnError> {
    let node = builder.spawn().await?;
    Ok(AppNode::of(node).expect("the settings attach the applications"))
}

/// Joins the network, or becomes its first server, and runs `work`. A signal cancels the join.
pub(crate) async fn with_own_node<T>(
    builder: Builder,
    work: impl AsyncFnOnce(&AppNode) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let join = async {
        let _progress = Progress::waiting("joining the network");
        let node = spawn(builder).await?;
        let mut mode = node.diagnostics().mode();
        tokio::select! {
            biased;
            () = node.diagnostics().refused_as_duplicate() => return Err(duplicate_key()),
            joined = node.joined() => joined?,
            Ok(_) = mode.wait_for(|mode| *mode == Mode::Server) => {}
        }
        // After the time limit, the work fails with the cause.
        let _ = tokio::time::timeout(FOUNDING_TIMEOUT, wait_for_founding(&node)).await;
        Ok(node)
    };
    let node = Signals::new()?.interruptible(join).await?;
    run(&node, work).await
}

/// Waits while this node is a client of a cluster that has no roster yet.
async fn wait_for_founding(node: &AppNode) -> Result<(), NodeError> {
    let cluster = node.cluster();
    let is_pending = |roster: Roster| roster.deployment.is_none() && !roster.is_candidate;
    while cluster.roster().await?.is_some_and(is_pending) {
        tokio::time::sleep(FOUNDING_POLL_INTERVAL).await;
        cluster.count_storing_nodes().await?;
    }
    Ok(())
}

/// Runs `work` until it ends or the node stops. Then shuts the node down.
pub(crate) async fn run<T>(
    node: &AppNode,
    work: impl AsyncFnOnce(&AppNode) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let result = tokio::select! {
        biased;
        () = node.diagnostics().refused_as_duplicate() => Err(duplicate_key()),
        result = work(node) => result,
        () = node.stopped() => Err(Failure::new(
            Code::Internal,
            "the node has stopped unexpectedly; run the command again with RUST_LOG=error to see \
             why",
        )),
    };
    // A client has nothing to save.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, node.shutdown()).await;
    result
}

fn duplicate_key() -> Failure {
    Failure::usage("another running process uses the key of this node").with_hint(
        "for several concurrent sessions, start 'kad-node run --identity FILE', and leave \
                    out --identity and --bootstrap here",
    )
}

/// Selects client mode, without a published peer record, NAT traversal or port mapping.
pub(crate) fn client(builder: Builder, keypair: Keypair) -> Builder {
    let builder = builder.keypair(keypair).mode(ModePolicy::Client);
    builder.peer_record(false).nat(false).port_mapping(false)
}

/// A node that only sends DHT requests.
pub(crate) fn dht_client(settings: &Settings) -> Result<Builder, Failure> {
    Ok(client(settings.builder(Mdns::Off)?, client_key(None)?))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use kad_net::WireAddress as _;

    use super::*;
    use crate::Node;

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
        let outcome = with_own_node(crate::Apps::new().attach(client), async |node: &AppNode| {
            node.shutdown().await.unwrap();
            std::future::pending::<Result<(), Failure>>().await
        });
        let failure = outcome.await.unwrap_err();
        assert!(
            failure.to_string().starts_with("the node has stopped"),
            "{failure:?}"
        );
        assert_eq!(failure.status, crate::cli::failure::EXIT_FAILURE);
    }
}
