//! The output of a command that has ended, and the format that it must have.

use std::fmt;
use std::process::ExitStatus;

use kad_node::api::Problem;
use serde_json::Value;

pub(crate) struct Outcome {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stdout = String::from_utf8_lossy(&self.stdout);
        write!(
            f,
            "{}, standard error {:?}, standard output {stdout:?}",
            self.status, self.stderr
        )
    }
}

impl Outcome {
    /// Standard output of a command that succeeded and printed nothing to standard error.
    #[track_caller]
    pub(crate) fn bytes(self) -> Vec<u8> {
        assert_eq!(self.status.code(), Some(0), "{self:?}");
        assert_eq!(self.stderr, "", "{self:?}");
        self.stdout
    }

    #[track_caller]
    pub(crate) fn text(self) -> String {
        String::from_utf8(self.bytes()).unwrap()
    }

    /// The object on the last line of a command that succeeded.
    #[track_caller]
    pub(crate) fn json(self) -> Value {
        let text = self.text();
        let last = text
            .lines()
            .last()
            .unwrap_or_else(|| panic!("nothing was printed"));
        let value: Value = serde_json::from_str(last).unwrap();
        assert!(value.is_object(), "{last}");
        value
    }

    /// The object on the last line, whatever the exit status.
    #[track_caller]
    pub(crate) fn last_json(&self) -> Value {
        let last = self
            .stdout
            .trim_ascii_end()
            .rsplit(|byte| *byte == b'\n')
            .next();
        serde_json::from_slice(last.unwrap()).unwrap_or_else(|_| panic!("no object: {self:?}"))
    }

    /// The object of a command that succeeded with a warning, which standard error must have too.
    #[track_caller]
    pub(crate) fn json_with_warning(self) -> Value {
        assert_eq!(self.status.code(), Some(0), "{self:?}");
        let value = self.last_json();
        let warning = value["warning"]
            .as_str()
            .unwrap_or_else(|| panic!("no warning: {self:?}"));
        assert_eq!(self.stderr, format!("warning: {warning}\n"));
        value
    }

    /// The only error of a command that failed with this exit status. With `--json`, standard
    /// output must have it too.
    #[track_caller]
    pub(crate) fn failure(self, code: i32) -> String {
        assert_eq!(self.status.code(), Some(code), "{self:?}");
        let errors: Vec<&str> = self
            .stderr
            .lines()
            .filter_map(|line| line.strip_prefix("error: "))
            .collect();
        let &[message] = errors.as_slice() else {
            panic!("not one error: {self:?}");
        };
        let hints = self
            .stderr
            .lines()
            .filter_map(|line| line.strip_prefix("hint: "));
        let hint = hints
            .map(str::to_owned)
            .reduce(|hints, hint| format!("{hints}; {hint}"));
        if !self.stdout.is_empty() {
            let problem: Problem = serde_json::from_value(self.last_json()).unwrap();
            assert_eq!(
                sentence(&problem.detail, problem.hint),
                sentence(message, hint.clone())
            );
        }
        sentence(message, hint)
    }

    /// The code in the problem document of a command that failed with this exit status.
    #[track_caller]
    pub(crate) fn problem(self, status: i32) -> Value {
        let code = self.last_json()["code"].take();
        self.failure(status);
        code
    }
}

fn sentence(message: &str, hint: Option<String>) -> String {
    hint.map_or_else(|| message.to_owned(), |hint| format!("{message}; {hint}"))
}
