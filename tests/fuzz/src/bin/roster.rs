//! The messages about the roster of a cluster. What is valid survives a round trip, and no request
//! makes a machine panic or leaves it with a state that it cannot load.
#![no_main]

use std::sync::LazyLock;

use kad_core::NodeId;
use kad_core::roster::{
    Answer, Ballot, DeploymentId, Encoded, Machine, Participant, Question, Request, Response,
    Saved, Voter, VoterSet,
};

kad_fuzz::target!(seeds, check);

const K: usize = 20;

fn machine(number: u8) -> Machine {
    Machine {
        id: NodeId::from_bytes([number; 32]),
        incarnation: number.into(),
    }
}

/// The first of three voters, after it has founded their cluster.
static FOUNDER: LazyLock<Participant> = LazyLock::new(|| {
    let voters = (1..=3).map(|number| Voter {
        machine: machine(number),
        classes: Default::default(),
    });
    let voters = VoterSet::new(voters.collect()).unwrap();
    let start = |number| Participant::start(Saved::new(machine(number)), K, number.into());
    let mut founder = start(1);
    let mut peers = [start(2), start(3)];

    founder.found(DeploymentId(7), voters).unwrap();
    while let Some((to, request)) = founder.pending().pop() {
        let peer = peers.iter_mut().find(|peer| peer.machine().id == to);
        let response = peer.unwrap().on_request(request.clone());
        founder.on_response(&request, response);
    }
    // Only a confirmed machine votes.
    assert!(founder.is_confirmed());
    founder
});

fn seeds() -> Vec<Vec<u8>> {
    let roster = FOUNDER.roster().cloned().unwrap();
    let ballot = Ballot {
        round: 1,
        proposer: 2,
    };
    let questions = [
        Question::Status {
            generation: 1,
            has_copied: false,
        },
        Question::Prepare(ballot),
        Question::Accept(ballot, roster.clone()),
    ];
    let requests = questions.map(|question| Request {
        sender: machine(2),
        stamp: Some(roster.stamp()),
        roster: Some(roster.clone()),
        question,
    });
    let response = Response {
        sender: machine(2),
        stamp: Some(roster.stamp()),
        roster: None,
        answer: Answer::Promised(Some((ballot, roster))),
    };
    let messages = requests.iter().map(Encoded::encode);
    messages.chain([response.encode()]).map(Vec::from).collect()
}

fn check(input: &[u8]) -> bool {
    let request = round_trip::<Request>(input);
    if let Some(request) = request.clone() {
        let mut participant = FOUNDER.clone();
        let _ = participant.on_request(request);
        assert!(round_trip::<Saved>(&participant.saved().encode()).is_some());
    }
    request.is_some() | round_trip::<Response>(input).is_some()
}

fn round_trip<T: Encoded + PartialEq>(input: &[u8]) -> Option<T> {
    let value = T::decode(input)?;
    assert!(T::decode(&value.encode()).as_ref() == Some(&value));
    Some(value)
}
