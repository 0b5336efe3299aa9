//! `find-node`, `closest` and `ping`.

use clap::Args;
use indicatif::DecimalBytes;
use kad_core::{Key, NodeId, QueryError, UnixTime};
use kad_net::WireAddress as _;
use kad_net::nat::candidates::CandidateKind;
use kad_net::nat::observation::NatMapping;
use kad_net::quic::QuicAddress;
use kad_node::{Mdns, NodeAddresses, NodeError, Peer};
use serde_json::json;

use super::arguments::{ClientArgs, NetworkArgs};
use super::client::{self, DigitsKind, client, with_kind_hint, with_node};
use super::format::{addresses, contact_json, contact_list, millis, table};
use super::key::client_key;
use super::output::{CommandResult, Failure, Output};
use super::parse::{parse_key, parse_node_id};

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node find-node ID --bootstrap 192.0.2.7:4000")]
pub(crate) struct FindNodeArgs {
    /// Id of the node, as 'kad-node key show' prints it
    #[arg(value_parser = parse_node_id)]
    id: NodeId,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn find_node(args: FindNodeArgs) -> CommandResult {
    let (id, client) = (args.id, &args.client);
    with_node(client, async |node| {
        let Some(found) = node.find_node(id).await? else {
            let failure = Failure::new(format!("no node with the id {id} was found"));
            return Err(with_kind_hint(node, id.to_bytes(), DigitsKind::NodeId, failure).await);
        };
        // A node that shuts down publishes an empty peer record.
        let record = found.peer_record.as_ref();
        if found.contact.is_none() && record.is_none_or(|record| record.is_unreachable()) {
            return Err(Failure::new(format!("the node {id} has shut down")));
        }
        Ok(describe_addresses(id, &found))
    })
    .await
}

/// The addresses of a node, from its contact and its peer record.
fn describe_addresses(id: NodeId, found: &NodeAddresses<QuicAddress>) -> Output {
    let (contact, record) = (found.contact.as_ref(), found.peer_record.as_ref());
    // Only servers answer, even if an older record says otherwise.
    let is_server = contact.is_some() || record.is_some_and(|record| record.is_server);
    let mode = if is_server { "server" } else { "client" };
    let kind = |kind| match kind {
        CandidateKind::Lan => "lan",
        CandidateKind::Verified => "verified",
        CandidateKind::Mapped => "mapped",
        CandidateKind::Observed => "observed",
        CandidateKind::Relayed => "relayed",
    };
    let nat = record.map(|record| match record.mapping {
        NatMapping::Unknown => "unknown",
        NatMapping::EndpointIndependent => "endpoint-independent",
        NatMapping::EndpointDependent => "endpoint-dependent",
    });
    let candidates = record.map_or(&[][..], |record| &record.candidates);
    let relays = record.map_or(&[][..], |record| &record.relays);
    let mut table = table(&[]);
    table.add_row(["mode", mode]);
    for socket in contact.iter().flat_map(|contact| contact.address.sockets()) {
        table.add_row(["address", &socket.to_string(), "answers"]);
    }
    for candidate in candidates {
        table.add_row(["published", &candidate.address.to_string(), kind(candidate.kind)]);
    }
    for relay in relays {
        table.add_row(["relay", &relay.address.to_string(), &relay.id.to_string()]);
    }
    let candidates = candidates
        .iter()
        .map(|candidate| json!({ "address": candidate.address.to_string(), "kind": kind(candidate.kind) }));
    let fields = json!({
        "id": id.to_string(),
        "mode": mode,
        "addresses": contact.map_or_else(Vec::new, |contact| addresses(&contact.address)),
        "candidates": candidates.collect::<Vec<_>>(),
        "relays": relays.iter().map(contact_json).collect::<Vec<_>>(),
        "nat": nat,
        "expires": found.expires.map(UnixTime::as_secs),
    });
    Output::new(fields, table.trim_fmt())
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node closest KEY --bootstrap 192.0.2.7:4000")]
pub(crate) struct ClosestArgs {
    /// Key, or id of a node
    #[arg(value_name = "KEY", value_parser = parse_key)]
    target: Key,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn closest(args: ClosestArgs) -> CommandResult {
    let (target, client) = (args.target, &args.client);
    with_node(client, async |node| {
        let closest = node.closest(target).await?;
        let prefix = |id: NodeId| target.distance(id.to_key()).leading_zeros();
        let contacts = closest.contacts.into_iter();
        let (all, text) = contact_list(contacts.map(|contact| (prefix(contact.id), contact)));
        let fields = json!({
            "key": target.to_string(),
            "closest": all,
            "requests": closest.stats.requests,
            "elapsed_ms": closest.stats.elapsed.as_millis() as u64,
        });
        Ok(Output::new(fields, text))
    })
    .await
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node ping 192.0.2.7:4000")]
pub(crate) struct PingArgs {
    /// Address of the node
    #[arg(value_name = "[ID@]HOST:PORT")]
    peer: Peer,
    #[command(flatten)]
    network: NetworkArgs,
}

pub(crate) async fn ping(args: PingArgs) -> CommandResult {
    let peer = args.peer;
    let resolved = peer.resolve().await;
    resolved.map_err(|reason| Failure::usage(reason).with_hint("check the name, or give an IP address"))?;
    // This node does not join the network.
    let builder = client(args.network.settings()?.network_builder()?, client_key(None)?);
    let node = builder.mdns(Mdns::Off).spawn().await?;
    client::run(&node, std::future::pending(), async |node| {
        // The handshake comes first, so that the ping takes one round trip.
        let identified = node.identify(&peer).await.map_err(Failure::from);
        let hint = "check the address, that the node is running, and that --network and its secret are the same";
        let contact = identified.map_err(|failure| failure.with_hint(hint))?;
        let pong = node.ping(contact.clone()).await?;
        let (free, stores, reason) = match node.space(contact.clone()).await {
            Ok(space) if space.free == 0 => (Some(0), false, "no: it is full".to_owned()),
            Ok(space) => (Some(space.free), true, format!("yes, {} more", DecimalBytes(space.free))),
            Err(NodeError::Query(QueryError::Refused)) => {
                (None, false, "no: by its configuration, or because its store fails".to_owned())
            }
            Err(error) => return Err(error.into()),
        };
        let ahead = i128::from(pong.unix.as_secs()) - i128::from(UnixTime::system().as_secs());
        let ahead = i64::try_from(ahead).unwrap_or(i64::MAX);
        let round_trip = millis(pong.rtt);
        let fields = json!({
            "id": contact.id.to_string(),
            "addresses": addresses(&contact.address),
            "round_trip_ms": round_trip,
            "observed": addresses(&pong.observed),
            "clock_difference_s": ahead,
            "stores": stores,
            "storage_free_bytes": free,
        });
        let text = format!(
            "node id     {}\naddress     {}\nround trip  {round_trip} ms\nobserved    {}\nclock       {ahead:+} s\nstores      {reason}",
            contact.id, contact.address, pong.observed
        );
        Ok(Output::new(fields, text))
    })
    .await
}
