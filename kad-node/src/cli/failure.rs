//! The error of a command: a problem document and an exit status.

mod causes;

use std::fmt::{self, Display};

use tokio::signal::unix::SignalKind;

use crate::api::types::{Code, Problem};
use crate::cli::daemon;

/// Exit status: not found, quorum not met, or no answer.
pub(crate) const EXIT_FAILURE: u8 = 1;
/// Exit status: wrong usage or input.
pub(crate) const EXIT_USAGE: u8 = 2;
/// Shells add this to the number of the signal that ended a command.
const EXIT_SIGNAL_BASE: u8 = 128;

/// Precedes each remedy in a message or a hint.
const SEPARATOR: &str = "; ";

#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) status: u8,
    /// `None` if the command ends without a message.
    problem: Option<Box<Problem>>,
}

impl Failure {
    /// The code decides the exit status.
    pub(crate) fn new(code: Code, message: impl Display) -> Self {
        Problem::new(code, message).into()
    }

    /// Wrong usage or input.
    pub(crate) fn usage(message: impl Display) -> Self {
        Self::new(Code::InvalidRequest, message)
    }

    pub(crate) fn unreadable(file: impl Display, error: impl Display) -> Self {
        Self::new(Code::LocalFile, format!("{file} cannot be read: {error}"))
    }

    pub(crate) fn unwritable(file: impl Display, error: impl Display) -> Self {
        Self::new(
            Code::LocalFile,
            format!("{file} cannot be written: {error}"),
        )
    }

    /// A signal ended the command. Nothing is printed, because the user has caused the signal.
    pub(crate) fn interrupted_by(signal: SignalKind) -> Self {
        let status = EXIT_SIGNAL_BASE + u8::try_from(signal.as_raw_value()).unwrap_or_default();
        Self {
            status,
            problem: None,
        }
    }

    pub(crate) fn code(&self) -> Option<Code> {
        self.problem.as_ref().map(|problem| problem.code)
    }

    pub(crate) fn with_status(self, status: u8) -> Self {
        Self { status, ..self }
    }

    /// Adds a hint after the existing hints.
    pub(crate) fn with_hint(mut self, hint: impl Display) -> Self {
        if let Some(problem) = &mut self.problem {
            let earlier = problem.hint.take().map(|earlier| earlier + SEPARATOR);
            problem.hint = Some(format!("{}{hint}", earlier.unwrap_or_default()));
        }
        self
    }

    /// The document for `--json`. Without a hint, a remedy at the end of the message becomes the
    /// hint.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let mut problem = self.problem.as_deref()?.clone();
        if let (None, Some((detail, hint))) = (&problem.hint, problem.detail.split_once(SEPARATOR))
        {
            problem.hint = Some(hint.to_owned());
            problem.detail = detail.to_owned();
        }
        problem.hint = problem.hint.as_deref().map(daemon::rename_commands);
        Some(problem)
    }

    /// The lines for standard error.
    pub(crate) fn lines(&self) -> Vec<String> {
        let Some(Problem { detail, hint, .. }) = self.problem() else {
            return Vec::new();
        };
        let hints = hint
            .iter()
            .flat_map(|hint| hint.split(SEPARATOR))
            .map(|hint| format!("hint: {hint}"));
        std::iter::once(format!("error: {detail}"))
            .chain(hints)
            .collect()
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        let made = problem.replicas.as_ref().map_or(0, |made| made.replicas);
        let status = match problem.code {
            Code::InvalidRequest
            | Code::InvalidRecord
            | Code::Forbidden
            | Code::NotOwner
            | Code::UnknownMember
            | Code::Denied
            | Code::WrongSecret
            | Code::WrongKind
            | Code::IsADirectory
            | Code::TooLarge
            | Code::LocalFile => EXIT_USAGE,
            Code::NetworkLimit if made == 0 => EXIT_USAGE,
            _ => EXIT_FAILURE,
        };
        Self {
            status,
            problem: Some(Box::new(problem)),
        }
    }
}

/// The message and its hints in one line.
impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(problem) = &self.problem else {
            return f.write_str("interrupted");
        };
        f.write_str(&problem.detail)?;
        problem
            .hint
            .iter()
            .try_for_each(|hint| write!(f, "{SEPARATOR}{hint}"))
    }
}

impl std::error::Error for Failure {}
