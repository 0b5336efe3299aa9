//! Reads and generates the keys that commands use.

use std::path::Path;

use kad_core::{ErrorChain, Keypair};

use crate::cli::failure::Failure;
use crate::cli::output::eprint_line;
use crate::identity;

/// The identity of a client: the given key, or a new one.
pub(crate) fn client_key(file: Option<&Path>) -> Result<Keypair, Failure> {
    match file {
        Some(path) => read_key(path),
        None => identity::generate().map_err(Failure::usage),
    }
}

pub(crate) fn random_secret() -> Result<[u8; 32], Failure> {
    Ok(*client_key(None)?.secret())
}

pub(crate) fn read_key(path: &Path) -> Result<Keypair, Failure> {
    if path.join("key").is_file() {
        let path = path.display();
        return Err(Failure::usage(format!(
            "{path} is a data directory; its key file is {path}/key"
        )));
    }
    read_secret(path).map_err(|error| {
        let hint = if identity::import(path).is_ok() {
            "convert the key with 'kad-node admin key import FILE --out NEW_FILE'"
        } else {
            "make a key file with 'kad-node admin key new --out FILE'"
        };
        Failure::usage(ErrorChain(&error)).with_hint(hint)
    })
}

/// Reads a key file, and warns if other users can read it.
pub(crate) fn read_secret(path: &Path) -> Result<Keypair, identity::KeyFileError> {
    let keypair = identity::read(path)?;
    // `identity::read` logs the warning, but most commands have no log.
    if !tracing::enabled!(tracing::Level::WARN)
        && let Some(warning) = identity::exposure(path)
    {
        eprint_line(&format!("warning: {warning}"));
    }
    Ok(keypair)
}
