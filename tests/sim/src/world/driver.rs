//! Drives each node's core in virtual time, following the driver contract of `kad-core`.

use kad_core::outcome::Finished;
use kad_core::replication::summary::Difference;
use kad_core::{Command, Event, Input, Instant, Now, Outbox, Output, QueryId, StoreOp, StoreReply};

use super::calls::CallId;
use super::nodes::Handler;
use super::{Notification, OWN_QUERY, SimEvent, World};
use crate::SimAddress;

impl World {
    pub(super) fn on_timer(&mut self, number: u32) {
        let now = self.now;
        let node = &mut self.nodes[number as usize];
        if node.timer != now {
            return; // A later timer has replaced it.
        }
        node.timer = Instant::MAX;
        if node.deadline <= now {
            self.feed(number, Input::Timeout);
        } else {
            self.arm(number);
        }
    }

    /// Feeds an input to a running node and executes its outputs.
    pub(super) fn feed(&mut self, number: u32, input: Input<SimAddress>) {
        let now = self.now();
        let mut outbox = std::mem::take(&mut self.outbox);
        if let Handler::Honest(kademlia) = &mut self.nodes[number as usize].handler {
            kademlia.handle(now, input, &mut outbox);
        }
        self.execute_all(number, now, outbox);
    }

    /// Gives a command to a node that is up. `name` is the query's id in the world; the core's are
    /// unique in a node only.
    pub(super) fn start_query(&mut self, number: u32, name: QueryId, command: Command<SimAddress>) {
        let now = self.now();
        let mut outbox = std::mem::take(&mut self.outbox);
        if let Handler::Honest(kademlia) = &mut self.nodes[number as usize].handler {
            let query = kademlia.query(now, command, &mut outbox);
            self.queries.insert((number, query), name);
        }
        self.execute_all(number, now, outbox);
    }

    fn execute_all(&mut self, number: u32, now: Now, mut outbox: Outbox<SimAddress>) {
        while let Some(output) = outbox.pop() {
            self.execute(number, output, now, &mut outbox);
        }
        self.outbox = outbox;
        self.arm(number);
    }

    pub(super) fn execute(
        &mut self,
        number: u32,
        output: Output<SimAddress>,
        now: Now,
        outbox: &mut Outbox<SimAddress>,
    ) {
        match output {
            Output::Request { id, to, request } => {
                let waits = self.waits_for_uplink(&request);
                self.send(number, id, to, request);
                if waits && let Handler::Honest(kademlia) = &mut self.nodes[number as usize].handler
                {
                    kademlia.handle(now, Input::Progress { id, sent: false }, outbox);
                }
            }
            // The core tolerates a response to a cancelled request.
            Output::Cancel { .. } => {}
            Output::Response { reply_to, response } => {
                let me = self.nodes[number as usize].address;
                self.respond(CallId::from_u64(reply_to.0), me, response);
            }
            Output::Store { id, op } => {
                let writes = matches!(op, StoreOp::Put { .. });
                let node = &mut self.nodes[number as usize];
                let reply = match op {
                    StoreOp::Compare { parts } if !self.repairs => {
                        StoreReply::Compared(vec![Difference::Same; parts.len()])
                    }
                    op => node.store(op, &self.rules, now.unix),
                };
                if writes && !self.links.disk.is_zero() {
                    let epoch = node.epoch;
                    self.queue.push(
                        self.now + self.links.disk,
                        SimEvent::Stored {
                            node: number,
                            epoch,
                            id,
                            reply,
                        },
                    );
                } else if let Handler::Honest(kademlia) = &mut node.handler {
                    kademlia.handle(now, Input::Store { id, reply }, outbox);
                }
            }
            Output::Event(event) => self.on_event(number, event),
            Output::Deadline(at) => self.nodes[number as usize].deadline = at,
        }
    }

    pub(super) fn on_event(&mut self, number: u32, event: Event<SimAddress>) {
        if event == Event::Isolated {
            return self.rejoin(number);
        }
        let Some(Finished {
            query,
            result,
            stats,
        }) = event.ended()
        else {
            return;
        };
        let Some(query) = self.queries.remove(&(number, query)) else {
            unreachable!("the world starts all queries")
        };
        self.trace.fold(query.0);
        self.trace.outcome(&event);
        if query.0 >= OWN_QUERY {
            self.traffic.joining += u64::from(stats.requests);
            if result.is_err() {
                self.rejoin(number);
            }
            return;
        }
        self.notifications.push_back(Notification::Finished {
            node: number as usize,
            query,
            event: Box::new(event),
            query_stats: stats,
        });
    }

    fn arm(&mut self, number: u32) {
        let node = &mut self.nodes[number as usize];
        if node.kademlia().is_some() && node.deadline < node.timer {
            node.timer = node.deadline.max(self.now);
            self.queue.push_timer(node.timer, number);
        }
    }
}
