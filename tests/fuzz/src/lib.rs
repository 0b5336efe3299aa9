//! What the fuzz targets share. Each file of `bin/` is a target; `.ci/fuzz` runs them all.
//!
//! A target has two functions. `check` passes an input to the parsers, asserts what must hold for
//! the result, and returns whether the input was valid. `seeds` returns valid inputs, which the
//! real encoders produce where they can.
//!
//! To run a target, or to repeat a failure, in this directory:
//!
//! ```text
//! cargo run --bin frame -- CORPUS_DIRECTORY -max_total_time=60
//! cargo run --bin frame -- FAILING_INPUT
//! ```

pub mod frames;

use std::path::Path;
use std::{env, fs};

/// Separates the parts of an input. Unlike a length prefix, it stays valid when the fuzzer inserts
/// or removes bytes.
const SEPARATOR: &[u8] = b"\n--\n";

/// Defines the entry points of libFuzzer from the two functions of a target.
#[macro_export]
macro_rules! target {
    ($seeds:path, $check:path) => {
        libfuzzer_sys::fuzz_target!(init: $crate::write_seeds($seeds, $check), |input: &[u8]| {
            let _ = $check(input);
        });
    };
}

/// Writes the seeds into the corpus directory, if the command line names one.
///
/// # Panics
/// If a seed is invalid, because the target would then not reach the code behind the first checks.
pub fn write_seeds(seeds: fn() -> Vec<Vec<u8>>, check: fn(&[u8]) -> bool) {
    let Some(corpus) = env::args()
        .skip(1)
        .find(|argument| Path::new(argument).is_dir())
    else {
        return;
    };
    for (number, seed) in seeds().iter().enumerate() {
        let path = Path::new(&corpus).join(format!("seed-{number}"));
        fs::write(&path, seed).expect("the corpus directory is writable");
        assert!(check(seed), "{} is invalid", path.display());
    }
}

/// Combines parts into one input.
pub fn join(parts: &[&[u8]]) -> Vec<u8> {
    parts.join(SEPARATOR)
}

/// The first part of an input, and the rest.
pub fn split(input: &[u8]) -> (&[u8], &[u8]) {
    match input
        .windows(SEPARATOR.len())
        .position(|window| window == SEPARATOR)
    {
        Some(end) => (&input[..end], &input[end + SEPARATOR.len()..]),
        None => (input, &[]),
    }
}
