//! The checkout: the project files that the command reads and writes, and their commit.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

/// Git pathspecs of all files except documents and results. `tests/peers/checkout.py` has the same
/// list.
const SOURCE: [&str; 4] = [
    ":!*.md",
    ":!docs",
    ":!tests/sim/results",
    ":!tests/sim/met.toml",
];

/// Resolves `path` against the root of the current checkout, or else of the one that the command
/// was built from.
pub(crate) fn file(path: &str) -> PathBuf {
    root().join(path)
}

/// The abbreviated commit of the checkout, followed by `-dirty` if the source differs from it.
///
/// # Errors
/// If git is not installed, or the checkout has no commit.
pub(crate) fn commit() -> io::Result<String> {
    let commit = git(&["rev-parse", "--short=8", "HEAD"])?;
    let changed = git(&[["diff", "--name-only", "HEAD", "--"], SOURCE].concat())?;
    if changed.is_empty() {
        Ok(commit)
    } else {
        Ok(format!("{commit}-dirty"))
    }
}

/// Runs git in the checkout, and returns its output.
fn git(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("git")
        .args(arguments)
        .current_dir(root())
        .output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(message.trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn root() -> PathBuf {
    let here = env::current_dir().unwrap_or_default();
    let is_root = |folder: &&Path| folder.join("tests/sim/Cargo.toml").is_file();
    let found = here.ancestors().find(is_root).map(Path::to_owned);
    found.unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
}
