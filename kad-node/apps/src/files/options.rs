//! Options for storing and fetching files.

use std::time::Duration;

use kad_dht::unstable::PutOptions;

use super::{DEFAULT_PARALLEL, GetFileError, Parity, Secret};

/// Options for storing a file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutFileOptions {
    /// How each record is stored: TTL, needed replicas, and with `republish` whether this node
    /// pins the file, that is, holds all of it and republishes it.
    pub(crate) put: PutOptions,
    /// Most chunks in flight, clamped to 1 to [`MAX_PARALLEL`](super::MAX_PARALLEL). Default
    /// [`DEFAULT_PARALLEL`]. Each takes up to 256 KiB of memory.
    pub parallel: usize,
    /// Whether the file is encrypted with a new secret, which
    /// [`StoredFile::secret`](super::StoredFile::secret) returns and the network never sees.
    /// Default false. Holders of an encrypted file learn its size, rounded up to 32 KiB.
    pub encrypt: bool,
    /// Encrypts the file with this secret instead of a new secret, also without `encrypt`. Default
    /// `None`. Any number of files may have one secret, such as the versions of a name; holders
    /// cannot tell that they do.
    pub secret: Option<Secret>,
    /// Parity chunks, which restore lost ones. Default `None`:
    /// [the network's parity](crate::Apps::parity). Other parity gives the file another key. A
    /// file of one chunk has k replicas and no parity, and a file of one stripe has no more parity
    /// chunks than data chunks.
    pub parity: Option<Parity>,
    /// The expected size in bytes. Default `None`. With it, a file that cannot fit into a network
    /// of at most k nodes fails with [`PutFileError::NoSpace`](super::PutFileError::NoSpace) before
    /// it takes any space. Chunks at its beginning that are stored already need no space. An
    /// unencrypted file is assumed to share its chunks with an earlier file of its label or name.
    pub size: Option<u64>,
}

impl Default for PutFileOptions {
    fn default() -> Self {
        Self {
            put: PutOptions::default(),
            parallel: DEFAULT_PARALLEL,
            encrypt: false,
            secret: None,
            parity: None,
            size: None,
        }
    }
}

impl PutFileOptions {
    /// Sets whether the put waits for the whole replica set of each record. Default false.
    #[must_use]
    pub fn wait_for_all(mut self, wait_for_all: bool) -> Self {
        self.put.wait_for_all = wait_for_all;
        self
    }

    /// Sets the TTL. Default 24 hours.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.put.ttl = Some(ttl);
        self
    }

    /// Sets how many holders must acknowledge each record.
    #[must_use]
    pub fn quorum(mut self, quorum: impl Into<Option<usize>>) -> Self {
        self.put.quorum = quorum.into();
        self
    }

    /// Sets or removes the expected size in bytes.
    #[must_use]
    pub fn size(mut self, size: impl Into<Option<u64>>) -> Self {
        self.size = size.into();
        self
    }

    /// Sets whether this node pins the file, that is, holds all of it and republishes it.
    #[must_use]
    pub fn pin(mut self, pin: bool) -> Self {
        self.put.republish = pin;
        self
    }

    /// Sets the most chunks in flight.
    #[must_use]
    pub fn parallel(self, parallel: usize) -> Self {
        Self { parallel, ..self }
    }

    /// Sets whether the file is encrypted.
    #[must_use]
    pub fn encrypt(self, encrypt: bool) -> Self {
        Self { encrypt, ..self }
    }

    /// Sets or removes the secret that encrypts the file.
    #[must_use]
    pub fn secret(mut self, secret: impl Into<Option<Secret>>) -> Self {
        self.secret = secret.into();
        self
    }

    /// Sets the parity of this file, instead of the network's.
    #[must_use]
    pub fn parity(mut self, parity: impl Into<Parity>) -> Self {
        self.parity = Some(parity.into());
        self
    }
}

/// Options for fetching a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct GetFileOptions {
    /// Most chunks in flight, at least 1. Default [`DEFAULT_PARALLEL`], which is also the limit for
    /// all reads of a node together. Each takes up to 256 KiB of memory until it is written.
    pub parallel: usize,
    /// The largest file to fetch, in bytes. Default `u64::MAX`. Set it for keys from untrusted
    /// sources: a tree may name the same chunk many times, so a few records can describe an
    /// enormous file.
    pub max_bytes: u64,
}

impl Default for GetFileOptions {
    fn default() -> Self {
        Self {
            parallel: DEFAULT_PARALLEL,
            max_bytes: u64::MAX,
        }
    }
}

impl GetFileOptions {
    /// Sets the most chunks in flight.
    #[must_use]
    pub fn parallel(self, parallel: usize) -> Self {
        Self { parallel, ..self }
    }

    /// Sets the largest file to fetch, in bytes.
    #[must_use]
    pub fn max_bytes(self, max_bytes: u64) -> Self {
        Self { max_bytes, ..self }
    }

    pub(super) const fn check_size(self, bytes: u64) -> Result<(), GetFileError> {
        let limit = self.max_bytes;
        if bytes > limit {
            return Err(GetFileError::TooLarge { bytes, limit });
        }
        Ok(())
    }
}
