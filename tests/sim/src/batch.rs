//! Runs one experiment with several seeds in parallel.
//!
//! Each seed runs in one thread and shares no state, so results do not depend on the number of
//! threads.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use crate::experiments::{Experiment, Progress, Setup};
use crate::{AccessLinks, Report};

/// The parameters of a batch of runs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Plan {
    /// Nodes of each run.
    pub nodes: usize,
    /// The first seed.
    pub seed: u64,
    /// The number of consecutive seeds.
    pub seeds: usize,
    /// The access links of the nodes; [`AccessLinks::Ideal`] leaves the choice to the experiment.
    pub access: AccessLinks,
    /// The maximum number of parallel runs; results do not depend on it.
    pub threads: usize,
}

/// A completed run.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    /// Its seed.
    pub seed: u64,
    /// Its results.
    pub report: Report,
    /// How long it took.
    pub wall: Duration,
}

/// The reason why a batch failed.
#[derive(Debug)]
#[non_exhaustive]
pub enum BatchError {
    /// A run panicked or reported a metric twice: a bug in the experiment or the code under test.
    /// No further runs start; those in progress finish and are discarded.
    Panicked {
        /// The first seed that panicked.
        seed: u64,
        /// The panic message.
        message: String,
    },
    /// A thread could not be spawned. No further runs start, and those in progress are discarded.
    NoThread(io::Error),
}

impl fmt::Display for BatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Panicked { seed, message } => {
                write!(f, "the run with seed {seed} panicked: {message}")
            }
            Self::NoThread(error) => write!(f, "the operating system gives no thread: {error}"),
        }
    }
}

impl std::error::Error for BatchError {}

impl Plan {
    /// The seeds, wrapping around on overflow.
    pub fn seeds(&self) -> impl Iterator<Item = u64> + use<> {
        let first = self.seed;
        (0..self.seeds as u64).map(move |nth| first.wrapping_add(nth))
    }

    /// The number of parallel runs.
    #[must_use]
    pub fn parallel_runs(&self) -> usize {
        self.threads.clamp(1, self.seeds.max(1))
    }

    /// Runs all seeds and returns the results in seed order. `watch` creates the progress observer
    /// of each run.
    ///
    /// # Errors
    /// [`BatchError`] if a run panics or cannot be started.
    pub fn run(
        &self,
        experiment: &Experiment,
        watch: &(dyn Fn(u64) -> Box<dyn Progress + Sync> + Sync),
    ) -> Result<Vec<Run>, BatchError> {
        let seeds: Vec<_> = self.seeds().collect();
        let next = AtomicUsize::new(0);
        // Prevents further runs from starting.
        let stop = || next.store(seeds.len(), Ordering::Relaxed);
        let work = || {
            let mut done = Vec::new();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(&seed) = seeds.get(index) else {
                    return done;
                };
                let result = self.one(experiment, seed, watch);
                if result.is_err() {
                    stop();
                }
                done.push((index, result));
            }
        };
        let mut results: Vec<_> = thread::scope(|scope| {
            let mut threads = Vec::new();
            for _ in 0..self.parallel_runs() {
                let thread = thread::Builder::new()
                    .stack_size(STACK_SIZE)
                    .spawn_scoped(scope, work);
                match thread {
                    Ok(thread) => threads.push(thread),
                    Err(error) => {
                        stop();
                        return Err(BatchError::NoThread(error));
                    }
                }
            }
            // Panics of runs are caught where they happen, so every thread returns.
            let done = threads.into_iter().filter_map(|thread| thread.join().ok());
            Ok(done.flatten().collect())
        })?;
        results.sort_unstable_by_key(|&(index, _)| index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    fn one(
        &self,
        experiment: &Experiment,
        seed: u64,
        watch: &(dyn Fn(u64) -> Box<dyn Progress + Sync> + Sync),
    ) -> Result<Run, BatchError> {
        let began = Instant::now();
        let run = || {
            let progress = watch(seed);
            let mut report = (experiment.run)(&Setup {
                nodes: self.nodes,
                seed,
                access: self.access,
                progress: &*progress,
            });
            if self.access != AccessLinks::Ideal {
                report.notes.push(format!("access links: {}", self.access));
            }
            let mut metrics: Vec<_> = report.rows.iter().map(|row| &row.metric).collect();
            metrics.sort_unstable();
            for pair in metrics.windows(2) {
                assert_ne!(pair[0], pair[1], "a metric is reported twice");
            }
            report
        };
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(report) => Ok(Run {
                seed,
                report,
                wall: began.elapsed(),
            }),
            Err(panic) => Err(BatchError::Panicked {
                seed,
                message: message(&*panic),
            }),
        }
    }
}

/// The stack of the thread of a run: that of a main thread on Linux.
const STACK_SIZE: usize = 8 << 20;

/// Extracts the message of a panic.
pub(crate) fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::experiments::NoProgress;
    use crate::report::Row;

    /// Reports its seed, and panics at 13.
    const ECHO: Experiment = Experiment {
        name: "echo",
        number: 0,
        question: "",
        source: "",
        nodes: 1,
        small: 1,
        memory: |_| 0,
        run: |setup| {
            assert_ne!(setup.seed, 13, "an unlucky number");
            let mut report = Report::default();
            report.push(Row::new("seed", "", setup.seed as f64));
            report.trace = setup.seed;
            report
        },
    };

    fn plan(seed: u64, seeds: usize, threads: usize) -> Plan {
        Plan {
            nodes: 1,
            seed,
            seeds,
            access: AccessLinks::Ideal,
            threads,
        }
    }

    fn traces(plan: Plan) -> Result<Vec<u64>, BatchError> {
        let runs = plan.run(&ECHO, &|_| Box::new(NoProgress))?;
        Ok(runs.iter().map(|run| run.report.trace).collect())
    }

    #[test]
    fn runs_are_returned_in_seed_order_for_any_number_of_threads() {
        for threads in [0, 1, 2, 5, 100] {
            let traces = traces(plan(20, 5, threads)).expect("none panics");
            assert_eq!(traces, [20, 21, 22, 23, 24], "{threads} threads");
        }
        assert_eq!(
            traces(plan(u64::MAX, 2, 1)).expect("none panics"),
            [u64::MAX, 0],
            "they wrap"
        );
        assert_eq!(traces(plan(1, 0, 1)).expect("there are none"), [0; 0]);
    }

    #[test]
    fn a_panic_is_reported_with_its_seed() {
        let error = traces(plan(11, 4, 2)).expect_err("13 panics");
        let BatchError::Panicked { seed, message } = error else {
            panic!("{error}")
        };
        assert!(
            seed == 13 && message.contains("unlucky"),
            "{seed} {message}"
        );
    }

    #[test]
    fn no_run_starts_after_a_panic() {
        let begun = AtomicUsize::new(0);
        let error = plan(13, 1000, 1).run(&ECHO, &|_| {
            begun.fetch_add(1, Ordering::Relaxed);
            Box::new(NoProgress)
        });
        assert!(error.is_err());
        assert_eq!(begun.into_inner(), 1);
    }

    #[test]
    fn parallel_runs_do_not_exceed_the_number_of_seeds() {
        assert_eq!(plan(1, 3, 8).parallel_runs(), 3);
        assert_eq!(plan(1, 3, 2).parallel_runs(), 2);
        assert_eq!(plan(1, 0, 0).parallel_runs(), 1);
    }
}
