//! Reads the secret of a network from a file or from the environment. No message quotes it.

use std::env;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use crate::cli::failure::Failure;
use crate::peers::Secret;

const VARIABLE: &str = "KAD_NETWORK_SECRET";

/// Limit on the size of the file.
const MAX_BYTES: u64 = 4096;

pub(crate) fn is_in_environment() -> bool {
    env::var_os(VARIABLE).is_some()
}

/// Reads the secret from the file, or else from the environment.
pub(crate) fn load(file: Option<&Path>, is_required: bool) -> Result<Option<Secret>, Failure> {
    if let Some(path) = file {
        return read(path).map(Some);
    }
    match env::var_os(VARIABLE) {
        Some(text) => parse(&text.to_string_lossy(), VARIABLE).map(Some),
        None if is_required => Err(Failure::usage(format!(
            "this node needs the secret of its network, and {VARIABLE} is not set"
        ))
        .with_hint("set it, or give --network-secret-file FILE")
        .with_hint(
            "to admit peers without a secret, run the node with --reset requires_network_secret",
        )),
        None => Ok(None),
    }
}

pub(crate) fn read(path: &Path) -> Result<Secret, Failure> {
    let text = File::open(path).and_then(|file| io::read_to_string(file.take(MAX_BYTES + 1)));
    let text = text.map_err(|error| Failure::unreadable(path.display(), error))?;
    if text.len() as u64 > MAX_BYTES {
        let reason = format!("a secret has at most {MAX_BYTES} bytes");
        return Err(Failure::unreadable(path.display(), reason));
    }
    parse(&text, &path.display().to_string())
}

fn parse(text: &str, source: &str) -> Result<Secret, Failure> {
    text.parse().map_err(|error| {
        Failure::usage(format!("{source}: {error}"))
            .with_hint("make one with 'kad-node admin key new --out FILE'")
    })
}
