//! One state machine under inputs from the fuzzer: commands, requests, arbitrary responses, jumps of both clocks.
//! Panics if the machine breaks its contract: a response to each request, a timer while something waits, a bound for
//! every list.
#![no_main]

#[path = "../../../kad-core/tests/machine/driver.rs"]
mod driver;

libfuzzer_sys::fuzz_target!(|choices: &[u8]| {
    driver::run(choices);
});
