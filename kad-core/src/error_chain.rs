//! Formats an error together with its causes.

use alloc::string::ToString as _;
use core::error::Error;
use core::{fmt, iter};

/// Displays an error and its [sources](Error::source) in one line, separated by colons.
///
/// The message of an error does not include its source, so use this type wherever an error is
/// shown or logged. Some errors of other crates both print and return their source; such a source
/// appears only once.
///
/// ```
/// use kad_core::ErrorChain;
///
/// #[derive(Debug, thiserror::Error)]
/// #[error("the backend failed")]
/// struct BackendError(#[source] std::io::Error);
///
/// let error = BackendError(std::io::Error::other("connection refused"));
/// assert_eq!(error.to_string(), "the backend failed");
/// assert_eq!(ErrorChain(&error).to_string(), "the backend failed: connection refused");
/// ```
#[derive(Debug, Clone, Copy)]
pub struct ErrorChain<'a>(pub &'a dyn Error);

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut previous = self.0.to_string();
        f.write_str(&previous)?;

        for cause in iter::successors(self.0.source(), |&cause| cause.source()) {
            let message = cause.to_string();
            if !previous.contains(&message) {
                write!(f, ": {message}")?;
            }
            previous = message;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use alloc::boxed::Box;

    use super::*;

    #[derive(Debug)]
    struct Layer(&'static str, Option<Box<Self>>);

    impl fmt::Display for Layer {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }
    }

    impl Error for Layer {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(self.1.as_deref()?)
        }
    }

    #[test]
    fn each_cause_appears_once_even_if_an_error_prints_its_source() {
        let root = Layer("timed out", None);
        let repeating = Layer("cannot connect: timed out", Some(Box::new(root)));
        let error = Layer("the backend failed", Some(Box::new(repeating)));

        assert_eq!(
            ErrorChain(&error).to_string(),
            "the backend failed: cannot connect: timed out"
        );
    }
}
