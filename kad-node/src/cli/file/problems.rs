//! The entries of a tree that `file put` or `file get --extract` has left out.

use serde::Serialize;

use crate::cli::failure::EXIT_FAILURE;
use crate::cli::output::eprint_line;
use crate::files::directory::EntryProblem;

/// The problems of a command, which exits with 1 if it has any.
#[derive(Default, Serialize)]
pub(crate) struct Problems(Vec<Described>);

#[derive(Serialize)]
struct Described {
    path: String,
    detail: String,
}

impl Problems {
    /// Also prints each problem to standard error.
    pub(crate) fn report(problems: &[EntryProblem]) -> Self {
        let mut described = Vec::new();
        for problem in problems {
            eprint_line(&format!("error: {problem}"));
            described.push(Described {
                path: problem.path.to_string_lossy().into_owned(),
                detail: problem.to_string(),
            });
        }
        Self(described)
    }

    pub(crate) const fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(crate) const fn exit_status(&self) -> u8 {
        if self.0.is_empty() { 0 } else { EXIT_FAILURE }
    }
}
