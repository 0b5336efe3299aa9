//! The log on standard error.

use std::io::{self, IsTerminal as _};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::cli::failure::Failure;
use crate::cli::output::{GlobalFlags, flags};

/// Lines in the queue of the log, some 16 MiB. Further ones are lost.
const MAX_LOG_LINES: usize = 65_536;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    /// Plain lines
    Text,
    /// One JSON object per line
    Json,
}

/// A thread that writes the log, so that a blocked terminal or pipe blocks no other thread.
/// Dropping this waits up to a second for the last lines.
pub(crate) struct Log {
    writer: Option<WorkerGuard>,
    lost: ErrorCounter,
}

impl Drop for Log {
    fn drop(&mut self) {
        if self.lost.dropped_lines() > 0 {
            // If the queue is still full, the guard would print a warning to standard output, into
            // the data there.
            std::mem::forget(self.writer.take());
        }
    }
}

impl Log {
    /// The log of a daemon: what the flags select, or else RUST_LOG, or else the config file.
    pub(crate) fn for_daemon(format: LogFormat, configured: &str) -> Result<Self, Failure> {
        let by_flag = match flags() {
            GlobalFlags { quiet: true, .. } => Some("warn"),
            GlobalFlags { verbose: 0, .. } => None,
            GlobalFlags { verbose: 1, .. } => Some("debug"),
            _ => Some("trace"),
        };
        match (by_flag, from_environment()) {
            (Some(filter), _) => Self::start(format, filter, "--verbose"),
            (None, Some(filter)) => Self::start(format, &filter, "RUST_LOG"),
            (None, None) => Self::start(format, configured, "the setting log"),
        }
    }

    /// The log of a client command, which has one only if the flags or RUST_LOG select one.
    pub(crate) fn for_client() -> Result<Option<Self>, Failure> {
        let filter = match flags().verbose {
            0 => from_environment(),
            1 => Some("info".to_owned()),
            _ => Some("debug".to_owned()),
        };
        let start = |filter: String| Self::start(LogFormat::Text, &filter, "RUST_LOG");
        filter.map(start).transpose()
    }

    fn start(format: LogFormat, filter: &str, source: &str) -> Result<Self, Failure> {
        let filter = filter.parse::<Targets>().map_err(|error| {
            Failure::usage(format!(
                "{source} is not a log filter such as info: {error}"
            ))
        })?;
        let (stderr, writer) = NonBlockingBuilder::default()
            .buffered_lines_limit(MAX_LOG_LINES)
            .finish(io::stderr());
        let lost = stderr.error_counter();
        let log = tracing_subscriber::fmt::layer()
            .with_writer(stderr)
            // Internal errors are printed with a macro that panics if standard error fails.
            .log_internal_errors(false)
            .with_ansi(use_colours());
        let filtered = tracing_subscriber::registry().with(filter);
        match format {
            LogFormat::Text => filtered.with(log).init(),
            LogFormat::Json => filtered.with(log.json()).init(),
        }
        Ok(Self {
            writer: Some(writer),
            lost,
        })
    }
}

/// Whether standard error is a terminal, and colours are not disabled (<https://no-color.org>).
fn use_colours() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    io::stderr().is_terminal() && !is_set("NO_COLOR") && !is_dumb
}

fn from_environment() -> Option<String> {
    let filter = std::env::var("RUST_LOG").ok();
    filter.filter(|filter| !filter.trim().is_empty())
}
