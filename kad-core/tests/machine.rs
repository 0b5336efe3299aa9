//! One machine under arbitrary inputs. [`driver`] has the inputs, and [`Checked`] checks the
//! outputs.

mod driver;

use std::mem::discriminant;
use std::sync::Arc;

use kad_core::driver::contract::Checked;
use kad_core::protocol::{Coverage, Failure, Found, Rejection, Request, Response};
use kad_core::replication::StoringNode;
use kad_core::{
    Command, Config, Contact, Duration, Input, Instant, Key, Kind, NetworkKind, NodeId, Now,
    Output, Read, ReplyId, RequestId, StoreReply, UnixTime,
};

use self::driver::{Driven, Kinds, RECORDS, run, run_and_record};

const CASES: u64 = 10_000;

fn bytes(seed: u64) -> Vec<u8> {
    let mut state = seed;
    let mut word = || {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (z ^ (z >> 27))
            .wrapping_mul(0x94d0_49bb_1331_11eb)
            .to_be_bytes()
    };
    (0..300).flat_map(|_| word()).collect()
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn no_sequence_of_inputs_breaks_the_contract() {
    let most = (0..CASES).map(|seed| run(&bytes(seed)).1).max();
    eprintln!("{most:?} effects of one input at most");
    assert!(
        most > Some(20),
        "these runs have too few outputs to prove anything"
    );
}

#[test]
fn every_kind_of_message_is_generated() {
    let mut kinds = Kinds::default();
    for seed in 0..1_000 {
        run_and_record(&bytes(seed), &mut kinds);
    }
    assert_eq!((kinds.requests.len(), kinds.responses.len()), (11, 10));
    // The machine sends an OFFER only after a complete lookup, so this shows that the runs get that
    // far.
    let offer = Request::Offer {
        entries: Vec::new(),
    };
    assert!(
        kinds.answered.contains(&discriminant(&offer)),
        "{:?}",
        kinds.answered
    );
}

#[test]
fn the_same_inputs_give_the_same_outputs() {
    for seed in 0..500 {
        assert_eq!(run(&bytes(seed)), run(&bytes(seed)), "seed {seed}");
    }
}

#[test]
fn arbitrary_bytes_as_a_driver() {
    bolero::check!()
        .with_iterations(2_000)
        .for_each(|bytes: &[u8]| {
            run(bytes);
        });
}

#[test]
fn the_machine_works_with_its_clock_at_the_maximum_instant() {
    let now = Now {
        monotonic: Instant::MAX,
        unix: UnixTime::from_secs(u64::MAX),
    };
    let machine = Checked::new(NodeId::default(), Arc::new(Config::default()), 7, now);
    let mut driven = Driven {
        machine,
        now,
        ids: 0,
    };
    let contacts = (1..90)
        .map(|n| Contact::new(NodeId::from_limbs([0, 0, 0, n]), 1))
        .collect();
    driven.query(Command::Bootstrap { contacts });
    driven.feed(Input::Timeout);
    assert_eq!(driven.machine.deadline(), Instant::MAX);
    let query = *driven
        .machine
        .running_queries()
        .first()
        .expect("it has not ended");
    driven.feed(Input::Cancel { query });
    assert!(driven.machine.pending_requests().is_empty());
}

#[test]
fn a_checked_machine_of_a_cluster_starts_with_its_saved_storing_nodes() {
    let now = Now {
        monotonic: Instant::ZERO,
        unix: UnixTime::from_secs(1_000_000),
    };
    let mut config = Config::default();
    config.network_kind = NetworkKind::Cluster;
    let saved = vec![StoringNode {
        contact: member(1),
        last_seen: now.unix,
        reported: 2,
    }];
    let checked =
        Checked::new(NodeId::default(), Arc::new(config), 7, now).with_storing_nodes(saved.clone());
    assert_eq!(checked.machine().storing_nodes(), saved);
}

/// A machine that knows the contacts at the addresses 0 to `contacts`, half of them in each of two
/// buckets.
fn with_contacts(contacts: u32) -> Driven {
    let mut config = Config::default();
    config.table.bucket_size = 200;
    let now = Now {
        monotonic: Instant::from_micros(1),
        unix: UnixTime::from_secs(1_000_000),
    };
    let machine = Checked::new(NodeId::default(), Arc::new(config), 7, now);
    let mut driven = Driven {
        machine,
        now,
        ids: 0,
    };
    for n in 0..contacts {
        driven.now.monotonic = driven.now.monotonic + Duration::from_micros(1);
        let mut outputs_left = send_request(&mut driven, member(n));
        answer_all(&mut driven, &mut outputs_left, |_| true);
    }
    assert_eq!(driven.machine.machine().table().len(), contacts as usize);
    driven
}

/// The nth contact, in the far half and the quarter after it in turns.
fn member(n: u32) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([1 << (62 + n % 2), n.into(), 0, 0]), n)
}

/// A peer sends a request, so the state machine learns of it.
fn send_request(driven: &mut Driven, from: Contact<u32>) -> Vec<Output<u32>> {
    let reply_to = ReplyId(driven.next_id());
    let request = Request::Ping;
    driven.feed(Input::Request {
        from,
        client_mode: false,
        reply_to,
        request,
    })
}

/// How long each contact has been idle.
fn idle_times(driven: &Driven) -> impl Iterator<Item = (u32, Duration)> {
    let now = driven.now.monotonic;
    let table = driven.machine.machine().table();
    table
        .contacts()
        .map(move |entry| (entry.contact.address, now.since(entry.last_seen)))
}

/// Advances the clock to the deadline of the machine.
fn tick(driven: &mut Driven) -> Vec<Output<u32>> {
    driven.now.monotonic = driven.machine.deadline();
    driven.feed(Input::Timeout)
}

fn pings(outputs: &[Output<u32>]) -> usize {
    let is_ping = |output: &&Output<u32>| {
        matches!(
            output,
            Output::Request {
                request: Request::Ping,
                ..
            }
        )
    };
    outputs.iter().filter(is_ping).count()
}

#[test]
fn no_contact_is_idle_for_a_refresh_interval_even_in_a_large_table() {
    let refresh = Config::default().refresh_interval;
    // All contacts were seen at almost the same time, and no other requests go to them.
    let mut driven = with_contacts(400);
    let mut longest = Duration::ZERO;
    let mut most = 0;
    while driven.now.monotonic < Instant::ZERO + 24 * refresh {
        let mut outputs_left = tick(&mut driven);
        most = most.max(pings(&outputs_left));
        answer_all(&mut driven, &mut outputs_left, |_| true);
        assert_eq!(driven.machine.machine().table().len(), 400);
        let idle_times = idle_times(&driven).map(|(_, silent)| silent);
        longest = longest.max(idle_times.max().expect("the table is not empty"));
    }
    eprintln!("silent for {longest:?} at most; {most} Concurrent PINGs");
    assert!(longest < refresh, "{longest:?}");
    assert!(most <= 8, "a burst of {most} PINGs");
}

#[test]
fn contacts_that_cannot_be_asked_delay_no_others_and_are_retried() {
    let refresh = Config::default().refresh_interval;
    let mut driven = with_contacts(200);
    let is_mute = |n: u32| n.is_multiple_of(5);
    let mut asked = 0;
    while driven.now.monotonic < Instant::ZERO + 8 * refresh {
        let mut outputs_left = tick(&mut driven);
        for output in &outputs_left {
            if let Output::Request { to, request, .. } = output {
                asked += usize::from(*request == Request::Ping && is_mute(to.address));
            }
        }
        answer_all(&mut driven, &mut outputs_left, |n| !is_mute(n));
        let answering = idle_times(&driven).filter(|(n, _)| !is_mute(*n));
        let longest = answering
            .map(|(_, silent)| silent)
            .max()
            .expect("the table is not empty");
        assert!(longest < refresh, "{longest:?}");
    }
    // A request that does not leave this node says nothing about its recipient. All are asked once,
    // and of those that are left some four times in an interval.
    assert_eq!(driven.machine.machine().table().len(), 200);
    assert!((40 + 6 * 4 * 8..1000).contains(&asked), "{asked} PINGs");
}

#[test]
fn contacts_that_always_refuse_are_removed_soon_after_a_refresh_interval() {
    let refresh = Config::default().refresh_interval;
    let mut driven = with_contacts(200);
    let refuses = |n: u32| n.is_multiple_of(5);
    while driven.now.monotonic < Instant::ZERO + refresh + refresh / 3 {
        let mut outputs_left = tick(&mut driven);
        while let Some(output) = outputs_left.pop() {
            match output {
                Output::Request { id, to, .. } if refuses(to.address) => {
                    let response = Response::Rejected(Rejection::Busy);
                    let rtt = None;
                    outputs_left.extend(driven.feed(Input::Response { id, response, rtt }));
                }
                other => answer_all(&mut driven, &mut vec![other], |n| !refuses(n)),
            }
        }
    }
    let left = driven.machine.machine().table().contacts();
    let left: Vec<u32> = left.map(|entry| entry.contact.address).collect();
    assert!(left.iter().all(|&n| !refuses(n)), "{left:?}");
    assert_eq!(left.len(), 160);
}

#[test]
fn a_silent_contact_is_retried_and_removed_within_a_refresh_interval() {
    let refresh = Config::default().refresh_interval;
    let mut driven = with_contacts(30);
    let dead = member(7);
    let mut questions = 0;
    while driven.now.monotonic < Instant::ZERO + refresh {
        let mut outputs_left = tick(&mut driven);
        questions += answer_except(&mut driven, &mut outputs_left, |_| true, |to| to == dead).len();
    }
    let table = driven.machine.machine().table();
    assert_eq!((table.len(), table.get(dead.id)), (29, None));
    // The next refresh may ask it before the request of the previous one has failed.
    assert!((2..=3).contains(&questions), "{questions} requests");
}

#[test]
fn a_contact_that_sends_from_another_address_is_still_pinged_at_its_known_one() {
    let refresh = Config::default().refresh_interval;
    let mut driven = with_contacts(30);
    let silent = member(7);
    let elsewhere = Contact::new(silent.id, 9007);
    while driven.now.monotonic < Instant::ZERO + refresh {
        // It answers at neither, and asks again whenever the PING to it has timed out.
        let mut outputs_left = tick(&mut driven);
        outputs_left.extend(send_request(&mut driven, elsewhere));
        answer_except(
            &mut driven,
            &mut outputs_left,
            |_| true,
            |to| to.id == silent.id,
        );
    }
    let table = driven.machine.machine().table();
    assert_eq!((table.len(), table.get(silent.id)), (29, None));
}

#[test]
fn a_contact_that_has_moved_and_is_in_client_mode_leaves_the_table() {
    let refresh = Config::default().refresh_interval;
    let mut driven = with_contacts(30);
    let contact = member(7);
    let reply_to = ReplyId(driven.next_id());
    let request = Request::Ping;
    let _ = driven.feed(Input::Request {
        from: Contact::new(contact.id, 9007),
        client_mode: true,
        reply_to,
        request,
    });
    // The sender may be a second node with a copy of the key, so its request alone removes nothing.
    assert!(driven.machine.machine().table().get(contact.id).is_some());
    while driven.now.monotonic < Instant::ZERO + refresh {
        let mut outputs_left = tick(&mut driven);
        while let Some(id) =
            answer_except(&mut driven, &mut outputs_left, |_| true, |to| to == contact).pop()
        {
            // The transport uses the connection to the new address.
            let response = Response::Rejected(Rejection::ClientMode);
            let rtt = None;
            outputs_left = driven.feed(Input::Response { id, response, rtt });
        }
    }
    let table = driven.machine.machine().table();
    assert_eq!((table.len(), table.get(contact.id)), (29, None));
}

#[test]
fn pending_pings_to_unknown_peers_do_not_keep_dead_contacts_in_the_table() {
    let mut driven = with_contacts(30);
    let unknown_peers = 32;
    for n in 0..unknown_peers {
        assert_eq!(pings(&send_request(&mut driven, member(1000 + n))), 1);
    }
    assert_eq!(
        pings(&send_request(&mut driven, member(1000 + unknown_peers))),
        0,
        "no limit"
    );
    let target = Key::default();
    let outputs = driven.query(Command::FindNode { target });
    let asked = outputs.iter().find_map(|output| match output {
        Output::Request { id, to, .. } => Some((*id, *to)),
        _ => None,
    });
    let (id, dead) = asked.expect("a lookup asks");
    let failure = Failure::Unreachable;
    let outputs = driven.feed(Input::Failure { id, failure });
    let second = outputs.iter().find_map(|output| match output {
        Output::Request {
            id,
            to,
            request: Request::Ping,
        } if *to == dead => Some(*id),
        _ => None,
    });
    let id = second.expect("a second attempt is made immediately");
    let _ = driven.feed(Input::Failure { id, failure });
    assert!(driven.machine.machine().table().get(dead.id).is_none());
}

/// Answers what the machine asks, with no news; what it asks those at other addresses than these
/// never leaves it.
fn answer_all(
    driven: &mut Driven,
    outputs_left: &mut Vec<Output<u32>>,
    is_reachable: impl Fn(u32) -> bool,
) {
    answer_except(driven, outputs_left, is_reachable, |_| false);
}

/// Like [`answer_all`], but returns the requests to silent contacts unanswered.
fn answer_except(
    driven: &mut Driven,
    outputs_left: &mut Vec<Output<u32>>,
    is_reachable: impl Fn(u32) -> bool,
    is_silent: impl Fn(Contact<u32>) -> bool,
) -> Vec<RequestId> {
    let mut unanswered = Vec::new();
    while let Some(output) = outputs_left.pop() {
        let input = match output {
            Output::Request { id, to, .. } if is_silent(to) => {
                unanswered.push(id);
                continue;
            }
            Output::Request { id, to, .. } if !is_reachable(to.address) => Input::Failure {
                id,
                failure: Failure::Local,
            },
            Output::Request { id, request, .. } => {
                let response = match request {
                    Request::Ping => Response::Pong {
                        unix: driven.now.unix,
                        observed: 0,
                        version: None,
                        network_kind: kad_core::NetworkKind::Open,
                        is_kind_guessed: false,
                        stores: true,
                    },
                    _ => Response::Nodes {
                        closer: Vec::new(),
                        peer_record: None,
                        stores: true,
                    },
                };
                Input::Response {
                    id,
                    response,
                    rtt: None,
                }
            }
            Output::Store { id, .. } => Input::Store {
                id,
                reply: StoreReply::Failed,
            },
            _ => continue,
        };
        outputs_left.extend(driven.feed(input));
    }
    unanswered
}

#[test]
fn reads_that_end_quickly_do_not_pile_up_repairs() {
    let now = Now {
        monotonic: Instant::ZERO,
        unix: UnixTime::from_secs(1_000_000),
    };
    let mut config = Config::default();
    config.max_queries = 2;
    let machine = Checked::new(NodeId::default(), Arc::new(config), 7, now);
    let mut driven = Driven {
        machine,
        now,
        ids: 0,
    };
    let old = RECORDS[1].clone();
    let new = RECORDS[2].clone();
    let mut repairs = 0;
    for round in 0..20 {
        // Two holders, one of which has the older version and never answers when it is sent the
        // newer one.
        let from = Contact::new(
            NodeId::from_limbs([0, 0, 0, 1 + round % 2]),
            1 + round as u32 % 2,
        );
        let request = Request::Ping;
        let reply_to = ReplyId(driven.next_id());
        let mut outputs_left = driven.feed(Input::Request {
            from,
            client_mode: false,
            reply_to,
            request,
        });
        let key = old.key();
        let kind = Kind::Signed;
        let read = Read::Quorum;
        outputs_left.extend(driven.query(Command::Get {
            key,
            kind,
            read,
            quorum: None,
            allow_stale: false,
        }));
        while let Some(output) = outputs_left.pop() {
            let input = match output {
                Output::Request { id, to, request } => {
                    let record = if to.address == 1 { &old } else { &new };
                    let response = match request {
                        Request::Ping => Response::Pong {
                            unix: now.unix,
                            observed: 0,
                            version: None,
                            network_kind: kad_core::NetworkKind::Open,
                            is_kind_guessed: false,
                            stores: true,
                        },
                        Request::Store { .. } => {
                            repairs += 1;
                            continue;
                        }
                        _ => Response::Values {
                            coverage: Coverage::Full,
                            found: vec![Found::Record(record.clone())],
                            next: None,
                            closer: Vec::new(),
                            responder: None,
                        },
                    };
                    Input::Response {
                        id,
                        response,
                        rtt: None,
                    }
                }
                Output::Store { id, .. } => Input::Store {
                    id,
                    reply: StoreReply::Failed,
                },
                _ => continue,
            };
            outputs_left.extend(driven.feed(input));
        }
    }
    assert!((2..=4).contains(&repairs), "{repairs} repairs in flight");
}
