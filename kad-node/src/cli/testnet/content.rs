//! What the demo stores: a key-value pair, or a file.

use std::fmt::{self, Display};
use std::path::Path;

use indicatif::DecimalBytes;
use kad_core::record::{MAX_KEY, MAX_SIGNED_VALUE};
use kad_core::{ErrorChain, Key};
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;

use super::{Args, short_id};
use crate::api::types::Code;
use crate::cli::failure::Failure;
use crate::cli::format::counted;
use crate::cli::progress::Progress;
use crate::cli::untrusted::Untrusted;
use crate::files::{self, GetFileOptions, PutFileOptions};
use crate::{AppNode, DEFAULT_TTL};

/// The demo keeps the file, and the copy that it reads, in memory.
const MAX_FILE_BYTES: u64 = 1_000_000_000;

/// Longer keys and values are described by their size.
const MAX_SHOWN_BYTES: usize = 40;

pub(super) enum Content {
    Pair { key: String, value: String },
    File(Vec<u8>),
}

impl Content {
    pub(super) async fn of(args: &Args) -> Result<Self, Failure> {
        if let Some(path) = &args.file {
            return read_file(path).await.map(Self::File);
        }
        let key = args.key.as_deref().unwrap_or("city").to_owned();
        let value = args.value.as_deref().unwrap_or("Paris").to_owned();
        if !(1..=MAX_KEY).contains(&key.len()) {
            return Err(Failure::usage(format!(
                "the key has {} bytes; give a key of 1 to {MAX_KEY} bytes",
                key.len()
            )));
        }
        // The commands of `--keep` could not be printed.
        if !Untrusted(key.as_bytes()).is_printable() {
            return Err(Failure::usage(
                "the key has control characters; give a printable key",
            ));
        }
        if value.len() > MAX_SIGNED_VALUE {
            let message = format!("the value has more than the limit of {MAX_SIGNED_VALUE} bytes");
            return Err(Failure::usage(message).with_hint("give larger data with --file"));
        }
        Ok(Self::Pair { key, value })
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Pair { value, .. } => value.as_bytes(),
            Self::File(bytes) => bytes,
        }
    }

    /// Returns the key in the DHT, and a sentence that says where the replicas are. It waits for
    /// all replicas, as the writer is killed next.
    pub(super) async fn store(&self, writer: &AppNode) -> Result<(Key, String), Failure> {
        match self {
            Self::Pair { key, value } => {
                // Without a TTL, the writer would keep a further replica to republish the pair.
                let stored = writer
                    .put(key, value.clone())
                    .ttl(DEFAULT_TTL)
                    .wait_for_all()
                    .await;
                let stored = stored.map_err(|error| failed("stored", ErrorChain(&error)))?;
                let mut placement = format!(
                    "The key's hash is {}. The {} peers with the closest ids hold a replica.",
                    short_id(stored.key),
                    stored.holders.len()
                );
                if stored.local {
                    placement += "\nThe writer's id is close too, so it keeps a further replica.";
                }
                Ok((stored.key, placement))
            }
            Self::File(bytes) => {
                let bar = Progress::bytes("storing the file", Some(bytes.len() as u64));
                let report = |done: files::Progress| bar.set_bytes(done.bytes, None);
                let options = PutFileOptions::default().wait_for_all(true);
                let put = writer.files().put(&bytes[..], options, report).await;
                let put = put.map_err(|error| failed("stored", ErrorChain(&error)))?;
                let placement = format!(
                    "Its key is {}. It has {}, each on at least {}.",
                    short_id(put.key),
                    counted(put.chunks, "chunk"),
                    counted(put.fewest_replicas as u64, "node")
                );
                Ok((put.key, placement))
            }
        }
    }

    /// Reads the content from the network, and fails unless it is unchanged.
    pub(super) async fn verify(&self, reader: &AppNode, key: Key) -> Result<(), Failure> {
        let copy = match self {
            Self::Pair { key, .. } => {
                let pair = reader.get(key).await;
                let pair = pair.map_err(|error| failed("read", ErrorChain(&error)))?;
                let pair = pair.ok_or_else(|| failed("read", "no node has it"))?;
                pair.value.to_vec()
            }
            Self::File(bytes) => {
                let bar = Progress::bytes("reading the file", Some(bytes.len() as u64));
                let report = |done: files::Progress| bar.set_bytes(done.bytes, None);
                let mut copy = Vec::new();
                let options = GetFileOptions::default();
                let read = reader.files().get(key, &mut copy, options, report).await;
                read.map_err(|error| failed("read", ErrorChain(&error)))?;
                copy
            }
        };
        if copy != self.bytes() {
            return Err(failed("read", "it differs from the original"));
        }
        Ok(())
    }
}

impl Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pair { key, value } => write!(f, "{} = {}", shown(key), shown(value)),
            Self::File(bytes) => write!(f, "the file of {}", DecimalBytes(bytes.len() as u64)),
        }
    }
}

async fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    let name = path.display();
    let unreadable =
        |error| Failure::usage(format!("{name} cannot be read: {error}; give another file"));
    let file = File::open(path).await.map_err(unreadable)?;
    let mut bytes = Vec::new();
    let mut limited = file.take(MAX_FILE_BYTES + 1);
    limited.read_to_end(&mut bytes).await.map_err(unreadable)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let limit = DecimalBytes(MAX_FILE_BYTES);
        return Err(Failure::usage(format!(
            "{name} has more than the demo's limit of {limit}; give a smaller file"
        )));
    }
    Ok(bytes)
}

fn shown(text: &str) -> String {
    if text.len() <= MAX_SHOWN_BYTES {
        format!("{text:?}")
    } else {
        format!("({} bytes)", text.len())
    }
}

fn failed(verb: &str, cause: impl Display) -> Failure {
    Failure::new(
        Code::Internal,
        format!("the value could not be {verb}: {cause}"),
    )
}
