//! One state machine under inputs from the fuzzer: commands, requests, arbitrary responses, jumps
//! of both clocks. Panics if the machine breaks its contract: a response to each request, a timer
//! while something waits, a bound for every list.
#![no_main]

#[path = "../../../../kad-core/tests/machine/driver.rs"]
mod driver;

use kad_core::crypto::{Domain, hash};

kad_fuzz::target!(seeds, check);

/// Any bytes are valid choices. These are pseudorandom, and long enough for a whole run.
fn seeds() -> Vec<Vec<u8>> {
    let block = |seed, number| hash(Domain::Fingerprint, &[&[seed, number]]);
    (0..32)
        .map(|seed| (0..100).flat_map(|number| block(seed, number)).collect())
        .collect()
}

fn check(choices: &[u8]) -> bool {
    driver::run(choices);
    true
}
