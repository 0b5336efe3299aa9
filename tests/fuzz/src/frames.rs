//! Frames of every kind and their checks, from the property tests of the codec. An input is a
//! request and a response.

#[allow(dead_code, unused_imports, reason = "the property tests use the rest")]
#[path = "../../../kad-net/tests/wire"]
mod wire {
    pub(crate) mod messages;
    pub(crate) mod nat_messages;
    pub(crate) mod network;
    pub(crate) mod reading;
    pub(crate) mod variants;
}

use std::collections::BTreeMap;

use bytes::Bytes;
use kad_core::{Kind, Record, RecordType as _, Rules, UnixTime};
use kad_net::wire::Codec;

use self::wire::messages::{self, Family};
use self::wire::variants::sample;
use self::wire::{nat_messages, network, reading};
use crate::{join, split};

/// The time at which the seeds are valid.
pub const NOW: UnixTime = network::NOW;

const SAMPLES: u64 = 400;

/// Larger seeds slow the fuzzer down.
const MAX_SEED_BYTES: usize = 4096;

/// The rules under which the seeds are valid.
pub fn rules() -> Rules {
    network::rules()
}

/// The codec of the seeds.
pub fn codec() -> Codec {
    network::codec()
}

/// Valid records in different slots: of each kind, with each set of flags, and with and without an
/// instance.
pub fn records() -> Vec<Record> {
    let kinds = [
        Kind::Immutable,
        Kind::Signed,
        Kind::Provider,
        Kind::KeyValue,
        Kind::Application(network::Tags::ID),
        Kind::Application(network::Notes::ID),
    ];

    let mut by_form = BTreeMap::<_, Record>::new();
    for kind in kinds {
        let records = messages::record_issued_at(kind, NOW);
        for record in (0..SAMPLES / 4).map(|seed| sample(&records, seed)) {
            let flags = record.as_bytes()[2];
            let form = (kind.to_u8(), flags, record.instance().is_empty());
            let is_slot_taken = by_form.values().any(|other| other.slot() == record.slot());
            if !is_slot_taken {
                by_form.entry(form).or_insert(record);
            }
        }
    }
    by_form.into_values().collect()
}

/// Requests of the DHT, each with a response.
pub fn seeds() -> Vec<Vec<u8>> {
    let exchange = messages::exchange(Family::Both);
    select(|seed| {
        let (request, response) = sample(&exchange, seed);
        let request = codec().encode_request(NOW, seed % 2 == 0, &request);
        (
            request.unwrap(),
            codec().encode_response(NOW, &response).unwrap(),
        )
    })
}

/// Requests of the DHT as JSON.
pub fn json_seeds() -> Vec<Vec<u8>> {
    let requests = messages::request();
    let seeds = (0..SAMPLES / 4).map(|seed| serde_json::to_vec(&sample(&requests, seed)).unwrap());
    seeds.filter(|seed| seed.len() <= MAX_SEED_BYTES).collect()
}

/// Decodes a request of the DHT and its response.
pub fn check(input: &[u8]) -> bool {
    let (request, response) = frames(input);
    let request = reading::try_request(&request);
    request.is_some_and(|request| reading::try_answer(&response, &request).is_some())
}

/// NAT traversal requests, each with a response.
pub fn nat_seeds() -> Vec<Vec<u8>> {
    let exchange = nat_messages::exchange();
    select(|seed| {
        let (request, response) = sample(&exchange, seed);
        (
            request.encode().unwrap(),
            response.encode(&request).unwrap(),
        )
    })
}

/// Decodes a NAT traversal request and its response.
pub fn nat_check(input: &[u8]) -> bool {
    let (request, response) = frames(input);
    let request = reading::try_nat_request(&request);
    request.is_some_and(|request| reading::try_nat_answer(&response, &request).is_some())
}

fn frames(input: &[u8]) -> (Bytes, Bytes) {
    let (request, response) = split(input);
    (
        Bytes::copy_from_slice(request),
        Bytes::copy_from_slice(response),
    )
}

/// The small samples, and the smallest sample of each pair of kinds in any case.
fn select(exchange: impl Fn(u64) -> (Bytes, Bytes)) -> Vec<Vec<u8>> {
    let mut by_kinds = BTreeMap::<_, Vec<_>>::new();
    for (request, response) in (0..SAMPLES).map(exchange) {
        let samples = by_kinds.entry((request[1], response[1])).or_default();
        samples.push(join(&[&request, &response]));
    }
    let small = |mut samples: Vec<Vec<u8>>| {
        samples.sort_by_key(Vec::len);
        let limit = samples[0].len().max(MAX_SEED_BYTES);
        samples
            .into_iter()
            .filter(move |sample| sample.len() <= limit)
    };
    by_kinds.into_values().flat_map(small).collect()
}
