//! Limits parallel runs to the available memory.

use crate::cli::machine;
use crate::cli::reply::Failure;
use crate::cli::table::memory;

/// The number of parallel runs, given the peak memory of one: as requested, or as many as cores and
/// memory allow.
///
/// # Errors
/// If the memory is insufficient for the requested threads, or for a single run.
pub(super) fn threads(
    each: u64,
    seeds: usize,
    requested: Option<u64>,
    available: Option<u64>,
) -> Result<usize, Failure> {
    let most = requested
        .map_or_else(machine::cores, |threads| threads as usize)
        .min(seeds);
    // If the available memory is unknown, it sets no limit.
    let Some(available) = available else {
        return Ok(most);
    };
    let fitting = usize::try_from(available / each.max(1)).unwrap_or(usize::MAX);
    if fitting == 0 {
        return Err(Failure::usage(format!(
            "a run needs about {} of memory and this machine has {} available; give fewer --nodes",
            memory(each),
            memory(available)
        )));
    }
    if requested.is_some() && fitting < most {
        return Err(Failure::usage(format!(
            "{most} runs at a time need about {} of memory and this machine has {} available; give \
             --threads {fitting} or fewer --nodes",
            memory(each.saturating_mul(most as u64)),
            memory(available)
        )));
    }
    Ok(most.min(fitting))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn parallel_runs_are_limited_by_available_memory() {
        assert_eq!(threads(GIB, 8, Some(4), Some(9 * GIB)), Ok(4));
        assert_eq!(
            threads(GIB, 2, Some(4), Some(2 * GIB)),
            Ok(2),
            "only two seeds"
        );
        let message = |failure: Result<usize, Failure>| {
            format!("{:?}", failure.expect_err("there is no room"))
        };
        let refused = message(threads(3 * GIB, 1, None, Some(2 * GIB)));
        for words in ["3.0 GiB", "2.0 GiB", "--nodes"] {
            assert!(refused.contains(words), "{refused}");
        }
        let refused = message(threads(3 * GIB, 8, Some(4), Some(7 * GIB)));
        assert!(
            refused.contains("12.0 GiB") && refused.contains("--threads 2"),
            "{refused}"
        );
        // The default is as many threads as fit into memory.
        assert_eq!(threads(3 * GIB, 8, None, Some(4 * GIB)), Ok(1));
        assert_eq!(
            threads(3 * GIB, 8, Some(3), None),
            Ok(3),
            "where the system says nothing"
        );
    }
}
