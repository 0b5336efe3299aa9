//! The output of commands: results on standard output, errors and notices on standard error, and the exit status.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::sync::OnceLock;

use kad_net::quic;
use kad_node::files::GetFileError;
use kad_node::identity::KeyFileError;
use kad_node::{ConnectError, CopyCount, DenyFileError, JoinError, NodeError, SpawnError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::signal::unix::SignalKind;

use super::copies;
use super::untrusted::Untrusted;

/// Exit status: not found, too few replicas, or no answer.
pub(crate) const EXIT_FAILURE: u8 = 1;
/// Exit status: wrong usage or input.
pub(crate) const EXIT_USAGE: u8 = 2;
/// Exit status of `status`: the node is unhealthy, or not running.
pub(crate) const EXIT_UNHEALTHY: u8 = 3;
/// Shells add this to the number of the signal that ended a command.
const EXIT_SIGNAL_BASE: u8 = 128;

pub(crate) type CommandResult = Result<Output, Failure>;

/// The output of a command, as JSON and as text. An empty text prints nothing. A running node also sends this type over
/// its control socket.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Output {
    code: u8,
    pub(crate) json: Value,
    pub(crate) text: String,
}

impl Output {
    pub(crate) fn new(json: Value, text: String) -> Self {
        Self { code: 0, json, text }
    }

    /// The output of a write. Prints a warning if copies are missing.
    pub(crate) fn of_write(json: Value, text: String, count: &CopyCount) -> Self {
        if let Some(warning) = copies::warning(count) {
            warn(&warning);
        }
        Self::new(copies::with_copies(json, count), text)
    }

    pub(crate) const fn is_success(&self) -> bool {
        self.code == 0
    }

    pub(crate) fn with_status(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Output that is printed only with `--json`.
    pub(crate) fn json_only(json: Value) -> Self {
        Self::new(json, String::new())
    }

    /// Sets exit status 1 if `has_failed`.
    pub(crate) fn failed_if(self, has_failed: bool) -> Self {
        let code = if has_failed { EXIT_FAILURE } else { self.code };
        Self { code, ..self }
    }

    /// Sets the exit status of a command that this signal ended.
    pub(crate) fn interrupted_by(self, signal: SignalKind) -> Self {
        let code = exit_status(signal);
        Self { code, ..self }
    }

    /// Prints the output and clears it, so that a second call prints nothing.
    pub(crate) fn print(&mut self) {
        let (json, text) = (self.json.take(), std::mem::take(&mut self.text));
        let is_empty = if is_json() {
            json.is_null()
        } else {
            text.is_empty()
        };
        if !is_empty {
            print_item(&json, text);
        }
    }
}

/// The global flags.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct GlobalFlags {
    /// Print the result, or the error, as JSON
    #[arg(long, global = true)]
    json: bool,
    /// Log what the command does to standard error; twice for more
    #[arg(short, long, global = true, action = clap::ArgAction::Count, conflicts_with = "quiet")]
    pub(crate) verbose: u8,
    /// Print results and errors only
    #[arg(short, long, global = true)]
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

/// Prints the outcome of a command, and returns its exit status. If `is_pipe`, standard output has the data of a peer,
/// and JSON goes to standard error.
pub(crate) fn finish(outcome: CommandResult, is_pipe: bool) -> ExitCode {
    let code = match outcome {
        Ok(output) if is_json() && is_pipe => {
            eprint_json(&output.json);
            output.code
        }
        Ok(mut output) => {
            output.print();
            output.code
        }
        Err(failure) if failure.message.is_empty() => failure.code,
        Err(failure) => {
            let object = json!({ "error": failure.message });
            if is_json() && !is_pipe {
                print_line(object.to_string());
            }
            failure.lines().for_each(|line| eprint_line(&line));
            if is_json() && is_pipe {
                eprint_json(&object);
            }
            failure.code
        }
    };
    ExitCode::from(code)
}

/// Prints a result to standard output, as an object or as text.
pub(crate) fn print_item(fields: &Value, text: impl AsRef<[u8]>) {
    match is_json() {
        true => print_line(fields.to_string()),
        false => print_line(text),
    }
}

/// Prints a notice to standard error, unless these are hidden.
pub(crate) fn notice(text: &str) {
    if !is_quiet() {
        eprint_line(text);
    }
}

/// Prints a warning to standard error, also if notices are hidden.
pub(crate) fn warn(text: &str) {
    eprint_line(&format!("warning: {text}"));
}

/// Prints to standard output. Write errors, such as a closed pipe, are ignored.
pub(crate) fn print_line(text: impl AsRef<[u8]>) {
    let _ = try_print_line(text);
}

/// Prints to standard output, and fails if its reader has closed it.
pub(crate) fn try_print_line(text: impl AsRef<[u8]>) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    let written = out.write_all(&[text.as_ref(), b"\n"].concat());
    written
        .and_then(|()| out.flush())
        .map_err(|_| Failure::stdout_closed())
}

/// Prints a line to standard error, with control characters escaped: it may contain text from peers.
pub(crate) fn eprint_line(text: &str) {
    // A failure could be reported nowhere else.
    let _ = writeln!(io::stderr(), "{}", Untrusted(text.as_bytes()));
}

/// Prints an object to standard error, as one line.
pub(crate) fn eprint_json(fields: &Value) {
    let _ = writeln!(io::stderr(), "{fields}");
}

fn exit_status(signal: SignalKind) -> u8 {
    EXIT_SIGNAL_BASE + u8::try_from(signal.as_raw_value()).unwrap_or_default()
}

/// The error of a command: an exit status, and a message that says what was wrong and what to do. An empty message
/// prints nothing.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: String,
    /// Whether each hint is printed on a line of its own.
    #[serde(default)]
    has_hint_lines: bool,
}

impl Failure {
    fn with_code(code: u8, message: impl Display) -> Self {
        let message = message.to_string();
        Self {
            code,
            message,
            has_hint_lines: false,
        }
    }

    /// Exit status 1: not found, too few replicas, or no answer.
    pub(crate) fn new(message: impl Display) -> Self {
        Self::with_code(EXIT_FAILURE, message)
    }

    /// Exit status 2: wrong usage or input.
    pub(crate) fn usage(message: impl Display) -> Self {
        Self::with_code(EXIT_USAGE, message)
    }

    /// A signal ended the command. Nothing is printed, because the user has sent the signal.
    pub(crate) fn interrupted_by(signal: SignalKind) -> Self {
        Self::with_code(exit_status(signal), "")
    }

    /// The reader of standard output has closed it, as `head` does. The command ends silently with exit status 0.
    pub(crate) fn stdout_closed() -> Self {
        Self::with_code(0, "")
    }

    pub(crate) fn with_status(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Appends a hint, after a semicolon.
    pub(crate) fn with_hint(self, hint: &str) -> Self {
        Self::with_code(self.code, format!("{}; {hint}", self.message))
    }

    /// Prints each part of the finished message that follows a semicolon as a `hint:` line.
    pub(crate) fn with_hint_lines(self) -> Self {
        Self {
            has_hint_lines: true,
            ..self
        }
    }

    /// The lines for standard error. With `--json`, one line has the same text as the object.
    fn lines(&self) -> impl Iterator<Item = String> {
        let parts = if self.has_hint_lines && !is_json() {
            usize::MAX
        } else {
            1
        };
        let labels = std::iter::once("error").chain(std::iter::repeat("hint"));
        let lines = labels.zip(self.message.splitn(parts, "; "));
        lines.map(|(label, text)| format!("{label}: {text}"))
    }

    /// Replaces the description of the error. The hint stays.
    pub(crate) fn with_description(self, description: impl Display) -> Self {
        let failure = Self::with_code(self.code, description);
        match self.message.split_once("; ") {
            Some((_, hint)) => failure.with_hint(hint),
            None => failure,
        }
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Node(error) => error.into(),
            ConnectError::Listen(_) => Self::usage(error),
            ConnectError::Transport(quic::ConnectError::SelfDial) => Self::usage(
                "this is the node's own id; give the peer's id, which 'kad-node listen' prints there",
            ),
            error @ ConnectError::Transport(quic::ConnectError::NotListening { .. }) => {
                let hint = "run 'kad-node listen' there, or 'kad-node run --allow-forward PORT --from ID' for its ports";
                Self::new(error).with_hint(hint)
            }
            other => Self::new(other),
        }
    }
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Record(kad_core::RecordError::BadLifetime) => Self::usage(
                "the lifetime is longer than this network allows (7 days, unless its parameters say otherwise); give a \
                 shorter one with --ttl",
            ),
            NodeError::Record(error) => Self::usage(error),
            NodeError::TooFewCopies { copies, .. } => {
                let failure = Self::new(error).with_hint(&copies::remedy(&copies));
                match copies.copies {
                    0 => failure,
                    made => failure.with_hint(&format!("or accept fewer copies with --min-copies {made}")),
                }
            }
            NodeError::Denied(refusal) => Self::usage(format!("this node refuses the record: {refusal}")),
            NodeError::Conflict { current: 0 } => {
                Self::new("the record does not exist; create it with --expected 0")
            }
            NodeError::Conflict { current } => Self::new(format!(
                "version {current} exists already; read it and write a newer one"
            )),
            other => Self::new(other),
        }
    }
}

impl From<JoinError> for Failure {
    fn from(error: JoinError) -> Self {
        match &error {
            JoinError::NoBootstrapNodes => Self::usage(
                "no bootstrap node is known; give one with --bootstrap HOST:PORT, in KAD_BOOTSTRAP or in the file of --config, \
                 name the directory of a running node with --data DIR, or find members through BitTorrent's DHT with \
                 --mainline",
            ),
            JoinError::Unreachable(_) => Self::usage(format!(
                "no bootstrap node can be used ({error}); check that it is running, that it belongs to the same network, \
                 and that no firewall blocks UDP"
            )),
            other => Self::usage(other),
        }
    }
}

impl From<SpawnError> for Failure {
    fn from(error: SpawnError) -> Self {
        let hint = match &error {
            SpawnError::Bind(_) => "; give another address with --listen (port 0 is any free port)",
            SpawnError::Store(_) => "; move it away, or give another directory with --data",
            SpawnError::Data { source, .. } | SpawnError::Records { source, .. } => io_hint(source),
            SpawnError::Key(
                KeyFileError::Unwritable { source, .. } | KeyFileError::Unreadable { source, .. },
            ) => io_hint(source),
            // The error has its own hint.
            SpawnError::Key(KeyFileError::Empty { .. }) => "",
            SpawnError::Key(_) => "; make a key file with 'kad-node key new'",
            _ => "",
        };
        Self::usage(format!("{}{hint}", error_chain(&error)))
    }
}

/// The hint for an I/O error in the data directory.
fn io_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; let this user read and write it, run the node as its owner, or give another directory with --data"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            "; make space there, or give another directory with --data"
        }
        _ => "; give another directory with --data",
    }
}

/// Wrong input and local errors give exit status 2, errors of the network exit status 1.
impl From<GetFileError> for Failure {
    fn from(error: GetFileError) -> Self {
        match error {
            GetFileError::TooLarge { .. } => Self::usage(error).with_hint("raise the limit with --max-bytes"),
            GetFileError::DiskFull { .. } => {
                Self::usage(error).with_hint("make space there, or give another file with -o")
            }
            GetFileError::MaxValueTooSmall
            | GetFileError::Target { .. }
            | GetFileError::Write(_)
            | GetFileError::Encrypted
            | GetFileError::WrongSecret
            | GetFileError::NotEncrypted => Self::usage(error),
            _ => Self::new(error),
        }
    }
}

impl From<DenyFileError> for Failure {
    fn from(error: DenyFileError) -> Self {
        Self::usage(error_chain(&error))
    }
}

/// Formats an error and its causes in one line. Causes that the text already contains are left out.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_named_once() {
        let io = io::Error::other("the cable is out");
        let error = SpawnError::Data {
            path: "/data".into(),
            source: io,
        };
        assert_eq!(
            error_chain(&error),
            "the data directory /data cannot be used: the cable is out"
        );
    }

    #[test]
    fn an_unusable_file_is_named_with_advice_that_fits_the_reason() {
        let records = Failure::from(SpawnError::Records {
            path: "/data/records.redb".into(),
            source: io::ErrorKind::PermissionDenied.into(),
        });
        assert!(records.message.contains("/data/records.redb"), "{records:?}");
        assert!(
            records.message.contains("run the node as its owner"),
            "{records:?}"
        );
        let key = Failure::from(SpawnError::Key(KeyFileError::Unwritable {
            path: "/data/key".into(),
            source: io::ErrorKind::StorageFull.into(),
        }));
        assert!(key.message.contains("make space there"), "{key:?}");
    }

    #[test]
    fn errors_name_the_flag_that_helps() {
        let lost = Failure::from(JoinError::NoBootstrapNodes);
        assert_eq!(lost.code, EXIT_USAGE);
        assert!(lost.message.contains("--bootstrap"));
        let mut copies = CopyCount::default();
        (copies.copies, copies.wanted, copies.full, copies.unreachable) = (1, 3, 1, 1);
        let few = Failure::from(NodeError::TooFewCopies { copies, needed: 2 });
        assert_eq!(few.code, EXIT_FAILURE);
        for remedy in ["--max-storage", "kad-node forget ID", "--min-copies 1"] {
            assert!(few.message.contains(remedy), "{few:?}");
        }
        assert_eq!(few.lines().count(), 1);
        let lines: Vec<String> = few.with_hint_lines().lines().collect();
        assert!(lines[0].starts_with("error: too few copies"), "{lines:?}");
        assert_eq!(lines[3..], ["hint: or accept fewer copies with --min-copies 1"]);
    }
}
