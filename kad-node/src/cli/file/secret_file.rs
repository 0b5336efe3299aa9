//! `--secret-file`: the secret of encrypted files.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::Path;

use zeroize::Zeroizing;

use crate::cli::failure::Failure;
use crate::files::Secret;
use crate::unstable::atomic_file::{self, Existing};
use crate::unstable::secrets;

/// The secret, and a byte order mark and white space from an editor.
const MAX_BYTES: usize = 128;

/// The file may be a pipe from a password manager.
pub(crate) fn read(path: &Path) -> Result<Secret, Failure> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_BYTES));
    let read =
        File::open(path).and_then(|file| file.take(MAX_BYTES as u64).read_to_end(&mut bytes));
    read.map_err(|error| {
        Failure::unreadable(format_args!("the secret file {}", path.display()), error)
    })?;
    let text = str::from_utf8(&bytes).unwrap_or_default();
    text.parse().map_err(|error| {
        Failure::usage(format!("{} is not a secret file: {error}", path.display()))
            .with_hint("give the file that 'kad-node file put --secret-file' has created")
    })
}

/// Creates the file durably with a new secret, unless it exists. Returns whether it was created.
pub(crate) fn create_if_missing(path: &Path) -> Result<bool, Failure> {
    if path.symlink_metadata().is_ok() {
        return Ok(false);
    }
    let secret = Secret::generate();
    let text = Zeroizing::new([secrets::PREFIX, &secret.reveal(), "\n"].concat());
    match atomic_file::write(path, text.as_bytes(), Existing::Keep) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(Failure::unwritable(
            format_args!("the secret file {}", path.display()),
            error,
        )),
    }
}
