//! One node among peers that have many ids, but few addresses.

use std::net::SocketAddr;

use kad_core::protocol::{Failure, Offered, Request, Response};
use kad_core::replication::summary::{Difference, Fingerprint};
use kad_core::{
    Command, Config, Contact, Duration, Input, Instant, Kademlia, Key, NetworkId, NodeId, Now,
    Outbox, Output, Parameters, Record, ReplyId, RequestId, Rules, StoreOp, StoreReply, UnixTime,
    Verdict,
};

type Peer = Contact<SocketAddr>;

/// Each host is in a subnet of its own.
fn peer(id: u16, host: u8) -> Peer {
    let address = SocketAddr::from(([66, host, 0, 1], 2000 + id));
    Contact::new(NodeId::from_limbs([u64::from(id) << 48, 0, 0, 0]), address)
}

struct Node {
    core: Kademlia<SocketAddr>,
    out: Outbox<SocketAddr>,
    now: Now,
    replies: u64,
}

impl Node {
    fn new() -> Self {
        let now = Now::default();
        let out = Outbox::new();
        let core = Kademlia::new(NodeId::default(), Config::default().into(), 1, now);
        Self {
            core,
            out,
            now,
            replies: 0,
        }
    }

    fn handle(&mut self, input: Input<SocketAddr>) {
        self.core.handle(self.now, input, &mut self.out);
    }

    fn receive(&mut self, from: Peer, client_mode: bool, request: Request) {
        self.replies += 1;
        let reply_to = ReplyId(self.replies);
        self.handle(Input::Request {
            from,
            client_mode,
            reply_to,
            request,
        });
    }

    fn respond(&mut self, id: RequestId, response: Response<SocketAddr>) {
        self.handle(Input::Response {
            id,
            response,
            rtt: None,
        });
    }

    fn pong(&mut self, id: RequestId) {
        let unix = self.now.unix;
        let observed = peer(0, 0).address;
        self.respond(
            id,
            Response::Pong {
                unix,
                observed,
                version: None,
                network_kind: kad_core::NetworkKind::Open,
                is_kind_guessed: false,
                stores: true,
            },
        );
    }

    /// The outputs, without deadlines.
    fn outputs(&mut self) -> Vec<Output<SocketAddr>> {
        let outputs = std::iter::from_fn(|| self.out.pop());
        outputs
            .filter(|output| !matches!(output, Output::Deadline(_)))
            .collect()
    }
}

fn nodes(closer: Vec<Peer>) -> Response<SocketAddr> {
    Response::Nodes {
        closer,
        peer_record: None,
        stores: true,
    }
}

#[test]
fn a_new_peer_is_pinged_while_eight_hosts_ignore_pings() {
    let mut node = Node::new();
    for id in 1..320 {
        node.receive(peer(id, (id / 40) as u8), false, Request::Ping);
    }
    node.outputs();
    node.receive(peer(999, 99), false, Request::Ping);
    assert!(matches!(node.outputs()[0], Output::Request { to, .. } if to == peer(999, 99)));
}

#[test]
fn excess_offers_from_one_host_are_not_fetched_and_do_not_block_other_hosts() {
    let mut node = Node::new();
    let mut offer = |from| {
        let key = Key::default();
        let expiry = UnixTime::from_secs(60);
        let holders = Vec::new();
        let entries = vec![Offered {
            key,
            expiry,
            holders,
        }];
        node.receive(from, true, Request::Offer { entries });
        (node.outputs().remove(0), node.core.stats().queries)
    };
    let (surplus, running) = (1..100)
        .map(|id| offer(peer(id, 1)))
        .collect::<Vec<_>>()
        .remove(98);
    assert!(running < 99, "all were taken");
    assert_eq!(offer(peer(999, 99)).1, running + 1);
    let Output::Store {
        id,
        op: StoreOp::ExtendTtl { .. },
    } = surplus
    else {
        panic!("a value that the node holds is not republished: {surplus:?}")
    };
    node.handle(Input::Store {
        id,
        reply: StoreReply::Put(vec![Verdict::Wanted]),
    });
    let Output::Response { response, .. } = node.outputs().remove(0) else {
        panic!("the surplus gets no response")
    };
    assert!(matches!(response, Response::Stored { verdicts, .. } if verdicts == [Verdict::Wanted]));
}

#[test]
fn a_liar_cannot_reset_its_dial_limit_with_forged_ids() {
    let mut node = Node::new();
    let liar = peer(999, 1);
    let mut dials = 0;
    node.core.query(
        node.now,
        Command::Bootstrap {
            contacts: vec![liar],
        },
        &mut node.out,
    );
    while let Some(output) = node.out.pop() {
        match output {
            Output::Request { id, to, .. } if to == liar => {
                node.respond(id, nodes((1..=30).map(|id| peer(id, 2)).collect()));
            }
            Output::Request { id, to, .. } => {
                dials += 1;
                let failure = Failure::Unreachable;
                node.handle(Input::Failure { id, failure });
                node.receive(Contact::new(to.id, liar.address), true, Request::Ping);
            }
            _ => {}
        }
    }
    assert!(
        (1..10).contains(&dials),
        "the victim was dialled {dials} times"
    );
}

#[test]
fn a_peer_that_sends_a_record_every_few_seconds_does_not_hold_up_the_next_repair() {
    let mut node = Node::new();
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
    let junk = Record::immutable(b"junk", UnixTime::from_secs(60), &rules, node.now.unix).unwrap();
    node.receive(peer(1, 1), false, Request::Ping);
    let marks = vec![junk.as_raw().mark(); 2];
    let mut writing = None;
    for second in 1..70 * 60 {
        if second == 2 {
            node.handle(Input::Repair);
        }
        while let Some(output) = node.out.pop() {
            match output {
                Output::Request { id, request, .. } => match request {
                    Request::Ping => node.pong(id),
                    Request::Compare { parts } => {
                        let differences = vec![Difference::Listed(marks.clone()); parts.len()];
                        node.respond(
                            id,
                            Response::Compared {
                                differences,
                                responder: None,
                            },
                        );
                    }
                    Request::Fetch { .. } => node.respond(
                        id,
                        Response::Fetched {
                            records: vec![junk.clone()],
                        },
                    ),
                    _ => node.respond(id, nodes(Vec::new())),
                },
                Output::Store {
                    id,
                    op: StoreOp::Put { .. },
                } => writing = Some(id),
                Output::Store { id, op } => {
                    let reply = match op {
                        StoreOp::Summarize { segments } => {
                            StoreReply::Summaries(vec![Fingerprint::default(); segments.len()])
                        }
                        StoreOp::Missing { .. } => StoreReply::Missing(marks.clone()),
                        _ => StoreReply::Failed,
                    };
                    node.handle(Input::Store { id, reply });
                }
                _ => {}
            }
        }
        node.now.monotonic = Instant::ZERO + Duration::from_secs(second);
        node.handle(Input::Timeout);
        if let Some(id) = writing.take_if(|_| second % 3 == 0) {
            let reply = StoreReply::Put(vec![Verdict::Stored]);
            node.handle(Input::Store { id, reply });
        }
    }
    let stats = node.core.stats();
    // Each repair ends after ten minutes, and the next one may choose other peers.
    assert!(
        (7..=8).contains(&stats.repairs) && stats.records_pulled > 1000,
        "{stats:?}"
    );
}
