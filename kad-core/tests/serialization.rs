//! State machines that exchange their messages as JSON.

use std::collections::VecDeque;
use std::sync::Arc;

use kad_core::protocol::{MAX_RECORDS, Request, Response, StoreEntry};
use kad_core::quorum::Wait;
use kad_core::record::{RawRecord, next_key_value};
use kad_core::{
    Command, Config, Contact, Duration, Event, Input, Instant, Kademlia, Key, Keypair, NetworkId,
    NodeId, Now, Outbox, Output, Parameters, Read, Record, RecordError, RecordStore as _, ReplyId,
    RequestId, Rules, UnixTime,
};
use kad_store::{Limits, Store};
use serde_json::{from_str, json, to_string, to_value};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("json", &parameters), &parameters)
}

fn keypair(node: u32) -> Keypair {
    Keypair::from_secret(&[node as u8; 32])
}

/// The address of a node is its number.
fn contact(node: u32) -> Contact<u32> {
    Contact::new(keypair(node).node_id(), node)
}

fn pair(value: &[u8]) -> Record {
    let draft = next_key_value(
        None,
        b"city",
        Some(value),
        Duration::from_secs(3600),
        &rules(),
        NOW,
    );
    Record::key_value(&keypair(1), &draft, &rules(), NOW).unwrap()
}

struct Network {
    nodes: Vec<(Kademlia<u32>, Store, Instant)>,
    inputs: VecDeque<(u32, Input<u32>)>,
    /// The sender and the id of each request; its index is the reply id.
    requests: Vec<(u32, RequestId)>,
    events: Vec<(u32, Event<u32>)>,
    now: Now,
}

impl Network {
    fn new(size: u32) -> Self {
        let now = Now {
            monotonic: Instant::ZERO,
            unix: NOW,
        };
        let config = Arc::new(Config::default());
        let node = |node| {
            let machine = Kademlia::new(contact(node).id, config.clone(), node.into(), now);
            (machine, Store::in_memory(Limits::default()), now.monotonic)
        };
        Self {
            nodes: (0..size).map(node).collect(),
            inputs: VecDeque::new(),
            requests: Vec::new(),
            events: Vec::new(),
            now,
        }
    }

    /// Runs a query and everything else for ten seconds, and returns the events of its node.
    fn query(&mut self, node: u32, command: Command<u32>) -> impl Iterator<Item = Event<u32>> {
        let mut outbox = Outbox::new();
        self.nodes[node as usize]
            .0
            .query(self.now, command, &mut outbox);
        self.carry_out(node, &mut outbox);
        let end = self.now.monotonic + Duration::from_secs(10);
        while self.now.monotonic < end {
            let (to, input) = self.inputs.pop_front().unwrap_or_else(|| {
                let (deadline, next) = self
                    .nodes
                    .iter()
                    .map(|(.., deadline)| *deadline)
                    .zip(0..)
                    .min()
                    .unwrap();
                self.now.monotonic = deadline.clamp(self.now.monotonic, end);
                (next, Input::Timeout)
            });
            self.nodes[to as usize]
                .0
                .handle(self.now, input, &mut outbox);
            self.carry_out(to, &mut outbox);
        }
        self.events
            .drain(..)
            .filter_map(move |(at, event)| (at == node).then_some(event))
    }

    fn carry_out(&mut self, node: u32, outbox: &mut Outbox<u32>) {
        let (_, store, deadline) = &mut self.nodes[node as usize];
        while let Some(output) = outbox.pop() {
            match output {
                Output::Request { id, to, request } => {
                    let received: Request<RawRecord> =
                        from_str(&to_string(&request).unwrap()).unwrap();
                    let input = Input::Request {
                        from: contact(node),
                        client_mode: false,
                        reply_to: ReplyId(self.requests.len() as u64),
                        request: received.verify(&rules(), NOW).unwrap(),
                    };
                    self.requests.push((node, id));
                    self.inputs.push_back((to.address, input));
                }
                Output::Response { reply_to, response } => {
                    let received: Response<u32, RawRecord> =
                        from_str(&to_string(&response).unwrap()).unwrap();
                    let response = received.verify(&rules(), NOW).unwrap();
                    let (sender, id) = self.requests[reply_to.0 as usize];
                    self.inputs.push_back((
                        sender,
                        Input::Response {
                            id,
                            response,
                            rtt: None,
                        },
                    ));
                }
                Output::Store { id, op } => {
                    let reply = store.execute(op, &[], &rules(), NOW);
                    self.inputs.push_back((node, Input::Store { id, reply }));
                }
                Output::Deadline(at) => *deadline = at,
                Output::Event(event) => self.events.push((node, event)),
                Output::Cancel { .. } => {}
            }
        }
    }
}

#[test]
fn state_machines_join_put_and_get_over_json() {
    let mut network = Network::new(6);
    let join = |network: &mut Network, node| {
        let mut events = network.query(
            node,
            Command::Bootstrap {
                contacts: vec![contact(0)],
            },
        );
        assert!(events.any(
            |event| matches!(event, Event::Bootstrapped(finished) if finished.result.is_ok())
        ));
    };
    (1..5).for_each(|node| join(&mut network, node));
    let value =
        Record::immutable(b"hello", NOW + Duration::from_secs(86_400), &rules(), NOW).unwrap();
    let records = [pair(b"Paris"), value];
    for record in records.clone() {
        let put = Command::Store {
            record,
            expected: None,
            republish: false,
            wait: Wait::All,
        };
        let has_replicas = |event| matches!(event, Event::Stored(finished) if finished.result.as_ref().unwrap().holders.len() == 4);
        assert!(network.query(1, put).any(has_replicas));
    }
    join(&mut network, 5);
    for record in records {
        let get = Command::Get {
            key: record.key(),
            kind: record.kind(),
            read: Read::Quorum,
            quorum: None,
            allow_stale: false,
        };
        let found = network.query(5, get).find_map(|event| match event {
            Event::Found(finished) => Some(finished.result.unwrap().records),
            _ => None,
        });
        assert_eq!(found.unwrap(), std::slice::from_ref(&record));
        assert!(
            network.nodes[5]
                .1
                .reader()
                .get(&record.slot())
                .unwrap()
                .is_some(),
            "repair has fetched it"
        );
    }
}

#[test]
fn ids_keys_and_contacts_are_text() {
    let id = contact(1).id;
    assert_eq!(to_value(id).unwrap(), json!(id.to_string()));
    assert_eq!(
        to_value(contact(1)).unwrap(),
        json!({ "id": id.to_string(), "address": 1 })
    );
    assert_eq!(from_str::<NodeId>(&to_string(&id).unwrap()).unwrap(), id);
    for text in ["\"00\"", "\"xy\"", "7", &format!("\"{id}00\"")] {
        assert!(from_str::<Key>(text).is_err(), "{text}");
    }
}

#[test]
fn a_deserialized_message_is_verified_and_bounded() {
    let receive = |count, forge: fn(String) -> String| {
        let entries = vec![StoreEntry::from(pair(b"Paris")); count];
        let json = forge(
            to_string(&Request::Store {
                entries,
                is_passed_on: false,
                deployment: None,
            })
            .unwrap(),
        );
        from_str::<Request<RawRecord>>(&json)
            .unwrap()
            .verify(&rules(), NOW)
    };
    assert!(receive(MAX_RECORDS, |json| json).is_ok());
    assert!(receive(MAX_RECORDS + 1, |json| json).is_err());
    // "Paris" becomes "Maris".
    let forged = receive(1, |json| json.replace("5061726973", "4d61726973"));
    assert!(
        matches!(forged, Ok(Request::Store { entries, .. }) if entries[0].record == Err(RecordError::BadSignature))
    );
}
