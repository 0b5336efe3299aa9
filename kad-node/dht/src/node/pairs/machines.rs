//! Sends the requests of a [scan](kad_core::cluster::scan) to the machines of a trusted network.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use kad_core::cluster::scan::{Answers, KeyScan, Machines, Page, Position, Round, Step, Visit};
use kad_core::{Contact, Key, NodeId, QueryError};
use kad_net::quic::NodeAddress;

use super::PairsError;
use crate::engine::pairs;
use crate::node::Roster;
use crate::{CallError, Node, NodeError};

/// The nodes that are asked concurrently.
const PARALLEL_CALLS: usize = 64;

/// A node, and the contacts of the machines that it scans.
pub(super) struct Caller {
    pub(super) node: Node,
    contacts: BTreeMap<NodeId, Contact<NodeAddress>>,
}

impl Caller {
    /// Finds the machines that store pairs: those of the roster, or else those that a crawl reaches.
    pub(super) async fn find(node: Node) -> Result<(Self, Machines<NodeAddress>), PairsError> {
        let roster = if node.network_kind().has_roster() {
            let roster = node.refresh_roster().await?;
            let roster = roster.filter(|roster| roster.deployment.is_some());
            Some(roster.ok_or_else(|| NodeError::from(QueryError::NoRoster))?)
        } else {
            None
        };

        let contacts = match &roster {
            Some(roster) => answering_machines(&node, roster),
            None => reachable_nodes(&node).await?,
        };
        let contacts = BTreeMap::from_iter(contacts.into_iter().map(|it| (it.id, it)));
        let caller = Self { node, contacts };

        let prefix = Bytes::new();
        let nothing = Visit::List { prefix }.encode(&Position::END);
        let ids = Vec::from_iter(caller.contacts.keys().copied());
        let answers = caller.call_all(ids, nothing).await.into_iter();
        let storing = answers.filter(|(_, answer)| !matches!(answer, Err(CallError::NoHandler)));
        let probed = Vec::from_iter(storing.map(|(id, answer)| (id, answer.is_ok())));
        Ok((caller, Machines::new(roster, &probed)))
    }

    /// The next keys of a scan; none at its end.
    pub(super) async fn next_keys(
        &self,
        scan: &mut KeyScan<NodeAddress>,
    ) -> Result<Vec<Key>, PairsError> {
        loop {
            match scan.advance()? {
                Step::Ask(round) => scan.on_answers(self.ask(round).await),
                Step::Ready(keys) => return Ok(keys),
            }
        }
    }

    pub(super) async fn ask(&self, round: Round) -> Answers {
        let request = round.visit.encode(&round.after);
        let answers = self.call_all(round.machines, request).await.into_iter();
        let decode = |answer: Bytes| Page::decode(answer, &round.after);
        answers
            .map(|(id, answer)| (id, answer.ok().and_then(decode)))
            .collect()
    }

    async fn call_all(
        &self,
        ids: Vec<NodeId>,
        request: Bytes,
    ) -> Vec<(NodeId, Result<Bytes, CallError>)> {
        let calls = Vec::from_iter(ids.into_iter().map(|id| self.call(id, request.clone())));
        stream::iter(calls)
            .buffer_unordered(PARALLEL_CALLS)
            .collect()
            .await
    }

    /// Repeats a failed call once, as a long list would otherwise lose its nodes one by one.
    async fn call(&self, id: NodeId, request: Bytes) -> (NodeId, Result<Bytes, CallError>) {
        let protocol = pairs::protocol();
        let contact = &self.contacts[&id];
        let call = || self.node.call(contact.clone(), &protocol, request.clone());
        let answer = match call().await {
            Err(CallError::Timeout | CallError::Transport(_) | CallError::Busy) => call().await,
            answer => answer,
        };
        (id, answer)
    }
}

fn answering_machines(node: &Node, roster: &Roster) -> Vec<Contact<NodeAddress>> {
    let mut contacts = Vec::new();
    for machine in roster.machines.iter().filter(|it| it.is_answering) {
        if machine.id == node.id() {
            contacts.push(node.local().clone());
        } else if let Some(address) = &machine.address {
            contacts.push(Contact::new(machine.id, address.clone()));
        }
    }
    contacts
}

async fn reachable_nodes(node: &Node) -> Result<Vec<Contact<NodeAddress>>, NodeError> {
    let mut contacts = node.diagnostics().reachable_peers().await?;
    if node.is_storing() {
        contacts.push(node.local().clone());
    }
    Ok(contacts)
}
