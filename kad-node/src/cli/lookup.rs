//! `lookup`: the node with an id, the nodes closest to a key, and the requests that found them.

use kad_core::{Key, NodeId};

use crate::api::types::{Code, FoundNode, Lookup, LookupTarget, RequestOutcome, TracedRequest};
use crate::cli::arguments::JoinArgs;
use crate::cli::client::{invalid_response, segment};
use crate::cli::failure::Failure;
use crate::cli::format::{self, Columns, counted};
use crate::cli::output::{CommandResult, Output};
use crate::cli::parse::{parse_key, parse_topic};
use crate::cli::session::Session;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node lookup ID
  kad-node lookup my-topic
  kad-node lookup KEY --trace --bootstrap 192.0.2.7:4000

The first meaning that fits is used: 64 hexadecimal digits; a member; NAME@OWNER, or a record of this node, even a \
deleted record; a topic or the key of a pair.

The closer a node is, the more leading bits its id shares with the key. Exit status 0: a peer has answered, even if \
nothing was found.")]
pub(crate) struct Args {
    /// Key of a file, a record or a pair; id of a node; name of a member or a record; or a topic
    #[arg(value_name = "KEY|ID|NAME|TOPIC", value_parser = parse_topic)]
    key: String,
    /// Show each request of the lookup
    #[arg(long)]
    trace: bool,
    #[command(flatten)]
    join: JoinArgs,
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let session = Session::open(&args.join).await?;
    session
        .run(async |client| {
            let lookup: Lookup = client
                .get(format!("/v1/lookups/{}", segment(&args.key)))
                .json()
                .await?;
            let trace = args.trace.then(|| trace(&lookup.trace));
            if lookup.closest.is_empty() {
                if let Some(trace) = trace {
                    Output::new(&lookup, trace).print().await?;
                }
                return Err(
                    Failure::new(Code::NoAnswer, "no peer has answered").with_hint(
                        "check this machine's connection, and that other nodes are running",
                    ),
                );
            }
            let parts: Vec<String> = [
                summary(&lookup),
                closest(parse_key(&lookup.key).map_err(invalid_response)?, &lookup),
            ]
            .into_iter()
            .chain(trace)
            .collect();
            Ok(Output::new(lookup, parts.join("\n\n")))
        })
        .await
}

fn summary(lookup: &Lookup) -> String {
    let mut text = Columns::new();
    let meaning = match lookup.target {
        LookupTarget::Key | LookupTarget::Member => None,
        LookupTarget::Name => Some("the name of a record"),
        LookupTarget::Topic => Some("a topic, or the key of a pair"),
    };
    text.fields(
        "key",
        meaning.map(|meaning| format!("{} ({meaning})", lookup.key)),
    );
    match (&lookup.node, lookup.holders.len() as u64) {
        (Some(node), _) => describe_node(&mut text, node),
        (None, 0) => text.field("found", "no running node, and no record"),
        (None, holders) => text.field(
            "found",
            format!("a record, on {}", counted(holders, "node")),
        ),
    }
    text.field(
        "requests",
        format!("{} in {:.1} ms", lookup.trace.len(), lookup.elapsed_ms),
    );
    text.to_string()
}

fn describe_node(text: &mut Columns, node: &FoundNode) {
    text.field(
        "found",
        format!("a node in {} mode", format::mode(node.mode)),
    );
    text.fields("address", &node.addresses);
    text.fields(
        "published",
        node.candidates
            .iter()
            .map(|candidate| format!("{} ({})", candidate.address, candidate.kind)),
    );
    text.fields(
        "relay",
        node.relays
            .iter()
            .map(|relay| format!("{} at {}", relay.id, relay.addresses.join(", "))),
    );
    text.fields("NAT", &node.nat);
}

fn closest(key: Key, lookup: &Lookup) -> String {
    let metadata = format::metadata_head(&lookup.closest);
    let mut table = Columns::with_head(&[
        "closest peers",
        "shared bits",
        "replica",
        "addresses",
        metadata,
    ]);
    for peer in &lookup.closest {
        let bits = peer
            .id
            .parse()
            .map_or(0, |id: NodeId| id.distance(key).leading_zeros());
        let replica = if lookup.holders.contains(&peer.id) {
            "yes"
        } else {
            "-"
        };
        table.row([
            peer.name.as_deref().unwrap_or(&peer.id),
            &bits.to_string(),
            replica,
            &peer.addresses.join(", "),
            &format::metadata(peer),
        ]);
    }
    table.to_string()
}

fn trace(requests: &[TracedRequest]) -> String {
    let mut table = Columns::with_head(&[
        "sent at",
        "took",
        "peer",
        "shared bits",
        "named by",
        "result",
        "addresses",
    ]);
    let label = |id: &str| {
        let asked = requests.iter().find(|request| request.peer.id == id);
        asked
            .and_then(|request| request.peer.name.clone())
            .unwrap_or_else(|| format!("{id:.8}"))
    };
    for request in requests {
        table.row([
            format!("{:.1} ms", request.sent_ms),
            request.ended_ms.map_or_else(
                || "-".to_owned(),
                |ended| format!("{:.1} ms", ended - request.sent_ms),
            ),
            label(&request.peer.id),
            request.prefix_bits.to_string(),
            label(request.named_by.as_deref().unwrap_or("-")),
            match request.outcome {
                RequestOutcome::Answered => counted(request.contacts as u64, "contact"),
                RequestOutcome::Unreachable => "no answer".to_owned(),
                RequestOutcome::Refused => "refused".to_owned(),
                RequestOutcome::Abandoned => "not awaited".to_owned(),
            },
            request.peer.addresses.join(", "),
        ]);
    }
    table.to_string()
}
