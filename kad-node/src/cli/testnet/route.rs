//! The hops by which a lookup has reached the node closest to its key.

use std::fmt::{self, Display};

use kad_core::{Key, NodeId};

use super::short_id;
use crate::api::types::Code;
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, counted};
use crate::diagnostics::TracedRequest;
use crate::{Node, NodeAddress};

/// The leading bits of a distance that are shown. They tell 1,000 nodes apart.
const SHOWN_BITS: u32 = 16;

pub(super) struct Route {
    key: Key,
    /// The node that has run the lookup, and then each hop. Each node has named the next.
    nodes: Vec<NodeId>,
    requests: usize,
    /// The number of closest nodes that the lookup has returned.
    found: usize,
}

impl Route {
    /// Runs a lookup.
    pub(super) async fn trace(reader: &Node, key: Key) -> Result<Self, Failure> {
        let (traced, _) = reader.diagnostics().trace(key).await?;
        let Some(closest) = traced.closest.first() else {
            return Err(Failure::new(Code::NoAnswer, "no node has answered"));
        };
        let mut nodes = referrers(&traced.requests, closest.id);
        nodes.push(reader.id());
        nodes.reverse();
        Ok(Self {
            key,
            nodes,
            requests: traced.requests.len(),
            found: traced.closest.len(),
        })
    }

    pub(super) const fn hops(&self) -> usize {
        self.nodes.len() - 1
    }
}

/// A node, the node that has named it, and so on, up to a contact from the routing table.
fn referrers(requests: &[TracedRequest<NodeAddress>], last: NodeId) -> Vec<NodeId> {
    let mut chain = vec![last];
    let mut current = last;
    // A node is asked after the node that has named it.
    for request in requests.iter().rev() {
        if request.peer.id == current
            && let Some(referrer) = request.referrer
        {
            chain.push(referrer);
            current = referrer;
        }
    }
    chain
}

impl Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table =
            Columns::with_head(&["", "node", "id XOR key", "shared bits", "known from"]);
        for (hop, node) in self.nodes.iter().enumerate() {
            let distance = node.distance(self.key);
            let digit = |index| if distance.bit(index) { '1' } else { '0' };
            let (label, source) = match hop {
                0 => ("start".to_owned(), String::new()),
                1 => ("hop 1".to_owned(), "the routing table".to_owned()),
                _ => (
                    format!("hop {hop}"),
                    format!("the response of {}", short_id(self.nodes[hop - 1])),
                ),
            };
            table.row([
                label,
                short_id(node),
                (0..SHOWN_BITS).map(digit).collect(),
                distance.leading_zeros().to_string(),
                source,
            ]);
        }
        writeln!(f, "{table}")?;
        write!(
            f,
            "The closest node is {} away. Finding the {} closest nodes took {}.",
            counted(self.hops() as u64, "hop"),
            self.found,
            counted(self.requests as u64, "request")
        )
    }
}
