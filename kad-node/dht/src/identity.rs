//! The key file: a [secret](crate::unstable::secrets) that only its owner can read.

mod foreign;

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use kad_core::Keypair;
pub use zeroize::Zeroizing;

use crate::unstable::atomic_file::{self, Existing};
use crate::unstable::{private, secrets};

/// Why a key file could not be read or written. Nothing was overwritten.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// It cannot be read.
    #[error("the key file {path} cannot be read", path = .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Its content is not a key. The key of another program has to be [imported](import).
    #[error("{path} is not a key file (64 hexadecimal digits were expected); it was left as it \
             is", path = .path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
    },
    /// Its content is not a key that can be [imported](import).
    #[error("{path} cannot be imported: {reason}", path = .path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// What the file lacks.
        reason: &'static str,
    },
    /// It is empty.
    #[error(
        "the key file {path} is empty, as a power failure may leave it; restore it from a backup, \
         or delete the file to get a new key", path = .path.display()
    )]
    Empty {
        /// The file.
        path: PathBuf,
    },
    /// It already exists.
    #[error("{path} exists already; a key is never overwritten", path = .path.display())]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// It cannot be written.
    #[error("the key file {path} cannot be written", path = .path.display())]
    Unwritable {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The operating system provides no random bytes.
    #[error("the operating system gave no random bytes: {0}")]
    Entropy(io::Error),
}

/// Generates a key pair from the operating system's entropy.
///
/// # Errors
/// [`KeyFileError::Entropy`].
pub fn generate() -> Result<Keypair, KeyFileError> {
    let mut secret = Zeroizing::new([0; 32]);
    getrandom::fill(secret.as_mut())
        .map_err(|error| KeyFileError::Entropy(io::Error::other(error)))?;
    Ok(Keypair::from_secret(&secret))
}

/// A warning for the user, if other users of this machine can read or write the key file.
#[must_use]
pub fn exposure(path: &Path) -> Option<String> {
    let path = private::is_exposed(path).then(|| path.display())?;
    Some(format!(
        "other users of this machine can read the key file {path}, and use its identity; run \
         'chmod 600 {path}', and make a new key if they may have read it"
    ))
}

/// Reads a key file, and logs a warning if other users can read it.
///
/// # Errors
/// [`KeyFileError::Unreadable`], [`KeyFileError::Empty`] or [`KeyFileError::Malformed`].
pub fn read(path: &Path) -> Result<Keypair, KeyFileError> {
    /// The secret, and a byte order mark and white space from an editor.
    const MAX_BYTES: u64 = 128;
    let unreadable = |source| KeyFileError::Unreadable {
        path: path.to_owned(),
        source,
    };
    let malformed = || KeyFileError::Malformed {
        path: path.to_owned(),
    };
    if fs::metadata(path).map_err(unreadable)?.len() > MAX_BYTES {
        return Err(malformed());
    }
    let bytes = Zeroizing::new(fs::read(path).map_err(unreadable)?);
    if bytes.is_empty() {
        return Err(KeyFileError::Empty {
            path: path.to_owned(),
        });
    }
    if let Some(warning) = exposure(path) {
        tracing::warn!("{warning}");
    }
    let text = std::str::from_utf8(&bytes).map_err(|_| malformed())?;
    let secret = secrets::decode(text).ok_or_else(malformed)?;
    Ok(Keypair::from_secret(&secret))
}

/// Reads the Ed25519 key of another program, so that a node has the same public key. The file has
/// PKCS #8, as PEM or DER, or libp2p's protobuf encoding, as bytes or base64. It is not changed.
///
/// # Errors
/// [`KeyFileError::Unreadable`] or [`KeyFileError::Foreign`].
pub fn import(path: &Path) -> Result<Keypair, KeyFileError> {
    /// Enough for a key with its certificates.
    const MAX_BYTES: u64 = 64 * 1024;
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_BYTES as usize));
    let read = fs::File::open(path).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes));
    read.map_err(|source| KeyFileError::Unreadable {
        path: path.to_owned(),
        source,
    })?;

    foreign::decode(&bytes).map_err(|reason| KeyFileError::Foreign {
        path: path.to_owned(),
        reason,
    })
}

/// Writes a new key file with mode 0600, atomically. An existing file is never changed.
///
/// # Errors
/// [`KeyFileError::Exists`] or [`KeyFileError::Unwritable`].
pub fn write_new(path: &Path, keypair: &Keypair) -> Result<(), KeyFileError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::AlreadyExists => KeyFileError::Exists {
            path: path.to_owned(),
        },
        _ => KeyFileError::Unwritable {
            path: path.to_owned(),
            source,
        },
    };
    let text = Zeroizing::new([&secrets::encode(keypair.secret()), "\n"].concat());
    atomic_file::write(path, text.as_bytes(), Existing::Keep).map_err(failed)
}

/// Reads the key file, or creates it with a new key pair.
///
/// # Errors
/// As for [`read`] and [`write_new`].
pub fn read_or_create(path: &Path) -> Result<Keypair, KeyFileError> {
    if path.try_exists().unwrap_or(true) {
        return read(path);
    }
    let keypair = generate()?;
    write_new(path, &keypair)?;
    Ok(keypair)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_is_read_back_and_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let made = read_or_create(&path).unwrap();
        assert_eq!(read_or_create(&path).unwrap().public(), made.public());
        assert!(matches!(
            write_new(&path, &generate().unwrap()),
            Err(KeyFileError::Exists { .. })
        ));
        assert_eq!(read(&path).unwrap().public(), made.public());
        fs::write(
            &path,
            format!("\u{feff}{}", fs::read_to_string(&path).unwrap()),
        )
        .unwrap();
        assert_eq!(
            read(&path).unwrap().public(),
            made.public(),
            "as some editors save it"
        );
        assert_eq!(
            fs::read_dir(&dir).unwrap().count(),
            1,
            "nothing is left beside it"
        );
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt as _;
            assert_eq!(
                fs::metadata(&path).unwrap().permissions().mode() & 0o777,
                0o600
            );
        }
    }

    #[test]
    fn an_invalid_key_file_is_refused_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("empty"), "").unwrap();
        let empty = read_or_create(&dir.path().join("empty")).unwrap_err();
        assert!(
            matches!(empty, KeyFileError::Empty { .. }) && empty.to_string().contains("delete")
        );
        for (name, content) in [
            ("short", b"abc".as_slice()),
            ("binary", &[255; 64]),
            ("long", &[b'a'; 1000]),
        ] {
            let path = dir.path().join(name);
            fs::write(&path, content).unwrap();
            assert!(
                matches!(read(&path), Err(KeyFileError::Malformed { .. })),
                "{name}"
            );
            assert_eq!(fs::read(&path).unwrap(), content);
        }
        assert!(matches!(
            read(&dir.path().join("none")),
            Err(KeyFileError::Unreadable { .. })
        ));
    }
}
