//! The output of commands: results on standard output, errors and notices on standard error.

use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::sync::OnceLock;

use serde::Serialize;
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;
use tokio::signal::unix::SignalKind;

use crate::cli::daemon;
use crate::cli::failure::Failure;
use crate::cli::untrusted::Untrusted;

pub(crate) type CommandResult = Result<Output, Failure>;

/// A result in the format that the flags select. The default prints nothing.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct Output {
    pub(crate) status: u8,
    content: String,
}

impl Output {
    /// An empty text prints nothing.
    pub(crate) fn new(json: impl Serialize, text: String) -> Self {
        let content = if is_json() {
            serde_json::to_string(&json).expect("results have only text as keys")
        } else {
            text
        };
        Self { status: 0, content }
    }

    /// A result whose text suggests commands, in which a custom daemon replaces `kad-node` with its
    /// own name. The text must not contain a stored value.
    pub(crate) fn with_commands(json: impl Serialize, text: &str) -> Self {
        Self::new(json, daemon::rename_commands(text))
    }

    /// Output that is printed only with `--json`.
    pub(crate) fn json_only(json: impl Serialize) -> Self {
        Self::new(json, String::new())
    }

    pub(crate) fn with_status(self, status: u8) -> Self {
        Self { status, ..self }
    }

    /// Prints to standard output.
    pub(crate) async fn print(&self) -> Result<(), Failure> {
        self.write().await.map_err(stdout_failure)
    }

    /// Like [`print`](Self::print), with the error of the operating system.
    pub(crate) async fn write(&self) -> io::Result<()> {
        match self.content.as_str() {
            "" => Ok(()),
            content => write_stdout(format!("{content}\n").as_bytes()).await,
        }
    }

    /// Prints to standard error, for commands whose standard output has the data of a peer.
    pub(crate) fn eprint(&self) {
        if !self.content.is_empty() {
            // A failure could be reported nowhere else.
            let _ = writeln!(io::stderr(), "{}", self.content);
        }
    }
}

/// The global flags.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct GlobalFlags {
    /// Print the result, or the error, as JSON
    #[arg(long, global = true, display_order = 100)]
    pub(crate) json: bool,
    /// Log what the command does to standard error; twice for more
    #[arg(short, long, global = true, display_order = 100, action = clap::ArgAction::Count, conflicts_with = "quiet")]
    pub(crate) verbose: u8,
    /// Print results and errors only
    #[arg(short, long, global = true, display_order = 100)]
    pub(crate) quiet: bool,
}

/// Set once, before the command begins.
static FLAGS: OnceLock<GlobalFlags> = OnceLock::new();

pub(crate) fn set_flags(flags: GlobalFlags) {
    FLAGS.get_or_init(|| flags);
}

pub(crate) fn flags() -> GlobalFlags {
    FLAGS.get().copied().unwrap_or_default()
}

pub(crate) fn is_json() -> bool {
    flags().json
}

/// Whether progress and notices are hidden.
pub(crate) fn is_quiet() -> bool {
    flags().json || flags().quiet
}

/// Standard output as a file, which reports every error and takes no lock. A blocked write blocks
/// no task.
pub(crate) fn stdout() -> io::Result<File> {
    Ok(File::from_std(
        io::stdout().as_fd().try_clone_to_owned()?.into(),
    ))
}

pub(crate) async fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = stdout()?;
    stdout.write_all(bytes).await?;
    stdout.flush().await
}

/// If the reader has closed the pipe, as `head` does, the command ends as other programs do after
/// SIGPIPE.
pub(crate) fn stdout_failure(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::interrupted_by(SignalKind::pipe()),
        _ => Failure::unwritable("standard output", error),
    }
}

/// Prints a notice to standard error, unless notices are hidden.
pub(crate) fn notice(text: &str) {
    if !is_quiet() {
        eprint_line(&daemon::rename_commands(text));
    }
}

/// Prints a warning to standard error, also if notices are hidden.
pub(crate) fn warn(text: &str) {
    eprint_line(&format!("warning: {}", daemon::rename_commands(text)));
}

/// Prints a line to standard error, with control characters escaped: it may contain text from
/// peers.
pub(crate) fn eprint_line(text: &str) {
    // A failure could be reported nowhere else.
    let _ = writeln!(io::stderr(), "{}", Untrusted(text.as_bytes()));
}
