//! `ping`: checks a member through the running node, or any other node without joining its network.

use indicatif::DecimalBytes;
use kad_core::{ErrorChain, QueryError, UnixTime};
use serde::Serialize;

use crate::api::types::{Code, Contact, Member, MemberState};
use crate::cli::arguments::NetworkArgs;
use crate::cli::client::Client;
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, millis};
use crate::cli::key::client_key;
use crate::cli::member;
use crate::cli::output::{CommandResult, Output};
use crate::cli::own_node::{self, client};
use crate::cli::saved_settings::SavedSettings;
use crate::members::NameOrId;
use crate::net::{Mdns, WireAddress as _};
use crate::{AppNode, NetworkKind, NodeError, Peer};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  kad-node ping home\n  kad-node ping 192.0.2.7:4000")]
pub(crate) struct Args {
    /// Name or id of a member, or address of any other node
    #[arg(value_name = "MEMBER|[ID@]HOST:PORT", value_parser = parse_target)]
    target: Target,
    #[command(flatten)]
    network: NetworkArgs,
}

/// The result for `--json`.
#[derive(Serialize)]
struct Pinged {
    #[serde(flatten)]
    contact: Contact,
    version: Option<String>,
    round_trip_ms: f64,
    observed: Vec<std::net::SocketAddr>,
    clock_difference_s: i64,
    stores: bool,
    storage_free_bytes: Option<u64>,
}

#[derive(Debug, Clone)]
enum Target {
    Member(NameOrId),
    Address(Peer),
}

fn parse_target(text: &str) -> Result<Target, String> {
    text.parse()
        .map(Target::Member)
        .or_else(|_| text.parse().map(Target::Address))
}

pub(crate) async fn execute(Args { target, network }: Args) -> CommandResult {
    let mut settings = network.settings()?;
    if let Some(data) = network.node.directory(&settings)
        && let Some(saved) = SavedSettings::read(&data)?
            .filter(|saved| !saved.is_standalone() && saved.matches(&settings))
    {
        if saved.is_member() {
            return ping_member(&Client::Daemon(data), target).await;
        }
        saved.apply_to_command(&mut settings, &data)?;
    }
    let peer = match target {
        Target::Address(peer) => peer,
        Target::Member(node) => {
            return Err(Failure::usage(format!(
                "only a member can ping {node} without an address and a port"
            ))
            .with_hint("give HOST:PORT; 'kad-node lookup' finds the address of an id"));
        }
    };
    let resolved = peer.resolve().await;
    resolved.map_err(|reason| {
        Failure::usage(ErrorChain(&reason)).with_hint("check the name, or give an IP address")
    })?;

    // The node joins no network. With a trusted kind, it would refuse a peer at a public address.
    let builder = settings.network_builder()?.network_kind(NetworkKind::Open);
    let node = own_node::spawn(client(builder, client_key(None)?).mdns(Mdns::Off)).await?;
    own_node::run(&node, async |node| ping(node, &peer).await).await
}

async fn ping_member(client: &Client, target: Target) -> CommandResult {
    let Target::Member(name) = target else {
        return Err(Failure::usage("a member pings other members by name")
            .with_hint("'kad-node member ls' lists the names"));
    };
    let found: Member = client.get(format!("/v1/members/{name}")).json().await?;
    match found.state {
        MemberState::Online => Ok(Output::new(
            &found,
            member::table(std::slice::from_ref(&found)),
        )),
        _ => Err(
            Failure::new(Code::NoAnswer, format!("the member {name} does not answer"))
                .with_hint("run 'kad-node status' on both machines"),
        ),
    }
}

async fn ping(node: &AppNode, peer: &Peer) -> CommandResult {
    // The handshake comes first, so that the ping takes one round trip.
    let hint = "check the address, that the node is running, and that --network and the secret are the same; a \
                member answers only members";
    let contact = node
        .peers()
        .identify(peer)
        .await
        .map_err(|error| Failure::new(Code::NoAnswer, ErrorChain(&error)).with_hint(hint))?;

    let pong = node
        .ping(contact.clone())
        .await
        .map_err(|error| match error {
            NodeError::Query(QueryError::Refused) => Failure::new(
                Code::NoAnswer,
                format!("the node {} is running, but refuses requests", contact.id),
            )
            .with_hint(
                "it is in client mode or overloaded, and 'kad-node status' on its machine says why",
            ),
            _ => error.into(),
        })?;

    let free = match node.diagnostics().space(contact.clone()).await {
        Ok(space) => Some(space.free),
        Err(NodeError::Query(QueryError::Refused)) => None,
        Err(error) => return Err(error.into()),
    };

    let pinged = Pinged {
        contact: Contact::from(&contact),
        version: pong.version,
        round_trip_ms: millis(pong.rtt),
        observed: pong.observed.sockets().to_vec(),
        clock_difference_s: pong
            .unix
            .as_secs()
            .checked_signed_diff(UnixTime::system().as_secs())
            .unwrap_or(i64::MAX),
        stores: free > Some(0),
        storage_free_bytes: free,
    };

    let mut text = Columns::new();
    text.field("node id", contact.id);
    text.field("address", contact.address);
    text.field("version", pinged.version.as_deref().unwrap_or("unknown"));
    text.field("round trip", format!("{} ms", pinged.round_trip_ms));
    text.field("observed", pong.observed);
    text.field("clock offset", format!("{:+} s", pinged.clock_difference_s));
    match free {
        None => text.field(
            "stores",
            "no: by its configuration, or because its store fails",
        ),
        Some(0) => text.field("stores", "no: it is full"),
        Some(free) => text.field("stores", format!("yes, {} free", DecimalBytes(free))),
    }
    Ok(Output::new(pinged, text.to_string()))
}
