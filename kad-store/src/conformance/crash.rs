//! Kills a process while it commits. This finds backends that finish their writes in the background
//! or when they are dropped, and commits that a crash leaves incomplete.
//!
//! The killed process is usually the same test, started again with the location of the database:
//!
//! ```no_run
//! # fn open(_location: &str) -> kad_store::MemoryBackend { Default::default() }
//! use std::{env, process::Command};
//! use kad_store::conformance::crash;
//!
//! // The body of a test named `survives_kills`.
//! if let Ok(location) = env::var("CRASH_LOCATION") {
//!     crash::write_until_killed(open(&location));
//! }
//! let mut writer = Command::new(env::current_exe()?);
//! writer.arg("survives_kills").env("CRASH_LOCATION", "crash.db");
//! crash::run(&mut writer, || open("crash.db"));
//! # Ok::<(), std::io::Error>(())
//! ```

use std::io::{BufRead as _, BufReader, Write as _, stdout};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Instant;

use super::{Tested, check};
use crate::Backend;

const KILLS: u32 = 10;

/// Precedes the version of each finished commit in the output of the writer.
const ACKNOWLEDGED: &str = "acknowledged version ";

/// Commits without end, and reports each commit on standard output.
///
/// # Panics
/// If the backend returns an error, or standard output is closed. So the process does not outlive
/// [`run`].
pub fn write_until_killed(backend: impl Backend) -> ! {
    let backend = Tested(Box::new(backend));
    loop {
        let version = backend.version() + 1;
        backend.stamp();
        writeln!(stdout(), "\n{ACKNOWLEDGED}{version}").expect("the test reads the output");
    }
}

/// Starts `writer` ten times, kills it at different moments of a commit, and checks the database
/// that `open` returns. `writer` must call [`write_until_killed`] with the same database, which is
/// empty at first.
///
/// # Panics
/// If a finished commit is lost, a commit is incomplete, the backend returns an error, or the
/// writer ends by itself.
pub fn run<B: Backend>(writer: &mut Command, mut open: impl FnMut() -> B) {
    for kill in 0..KILLS {
        let mut child = writer
            .stdout(Stdio::piped())
            .spawn()
            .expect("the writer cannot be started");
        let lines = BufReader::new(child.stdout.take().expect("the output is piped"))
            .lines()
            .map_while(Result::ok);
        let mut versions =
            lines.filter_map(|line| line.strip_prefix(ACKNOWLEDGED)?.parse::<u64>().ok());
        versions.next();
        let began = Instant::now();
        let second = versions.next();
        sleep(began.elapsed() * kill / KILLS);
        child.kill().expect("the writer cannot be killed");
        child.wait().expect("the writer is a child of this process");
        let acknowledged = versions
            .last()
            .or(second)
            .expect("the writer has ended by itself");

        let backend = Tested(Box::new(open()));
        // A server may still apply the last commit, so the stamps may grow between two reads.
        let stamps = [backend.stamps(), backend.stamps()].concat();
        check(
            stamps.is_sorted(),
            true,
            "a crash leaves no part of a commit",
        );
        check(
            stamps[0] >= acknowledged,
            true,
            "a finished commit survives a crash",
        );
    }
}
