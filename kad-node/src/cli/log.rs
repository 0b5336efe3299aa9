//! The log on standard error.

mod rate_limit;

use std::fmt;
use std::io::{self, IsTerminal as _};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::prelude::*;

use self::rate_limit::RateLimit;
use crate::cli::failure::Failure;
use crate::cli::output::{GlobalFlags, flags};
use crate::cli::untrusted::Untrusted;

/// Lines in the queue of the log, some 16 MiB. Further ones are lost.
const MAX_LOG_LINES: usize = 65_536;

/// The targets of the QUIC library that log single packets, and warn of invalid packets of any host.
const QUIC_TARGETS: [&str; 2] = ["quinn_proto", "quinn::"];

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
        let filtered = tracing_subscriber::registry()
            .with(without_packets(filter))
            .with(RateLimit::default());
        match format {
            LogFormat::Text => filtered.with(log.fmt_fields(EscapedFields)).init(),
            LogFormat::Json => filtered.with(log.json()).init(),
        }
        Ok(Self {
            writer: Some(writer),
            lost,
        })
    }
}

/// Limits the QUIC library to its errors, unless the filter names the library or its level is `trace`.
fn without_packets(filter: Targets) -> Targets {
    let is_named = filter.iter().any(|(target, _)| target.starts_with("quinn"));
    match filter.default_level() {
        Some(LevelFilter::WARN | LevelFilter::INFO | LevelFilter::DEBUG) if !is_named => {
            filter.with_targets(QUIC_TARGETS.map(|target| (target, LevelFilter::ERROR)))
        }
        _ => filter,
    }
}

/// Escapes the control characters in messages and fields, so that no text can forge a line.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        write!(writer, "{}", Untrusted(text.as_bytes()))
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

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn packets_are_logged_only_on_request() {
        for (filter, logs_packets) in [
            ("info", false),
            ("debug", false),
            ("kad_net=debug", false),
            ("trace", true),
            ("info,quinn=debug", true),
        ] {
            let targets = without_packets(filter.parse().unwrap());
            let is_logged = targets.would_enable("quinn_proto::connection", &Level::WARN);
            assert_eq!(is_logged, logs_packets, "{filter}");
        }
        let off = without_packets("off".parse().unwrap());
        assert!(!off.would_enable("quinn_proto", &Level::ERROR));
    }
}
