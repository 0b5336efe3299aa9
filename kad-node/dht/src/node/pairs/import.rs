//! Writes the pairs of an export, in batches.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::OnceCell;

use super::Pairs;
use super::line::Line;
use crate::{NodeError, Retention, Stored};

/// An import stops at the end of the batch in which this many lines have failed.
pub const MAX_FAILED_LINES: usize = 1000;

/// The longest line in bytes, 512 KiB: the largest pair, with each byte escaped as six.
const MAX_LINE_BYTES: usize = 512 << 10;

/// The lines and the bytes that are written together.
const BATCH_LINES: usize = 4096;
const BATCH_BYTES: usize = 16 << 20;

/// The pairs with a TTL that are written concurrently. A bulk write has only one TTL.
const PARALLEL_PUTS: usize = 64;

/// The result of [`Pairs::import`]. **Check `failed`**: the failure of a line does not fail the call.
#[derive(Debug, Clone, Default)]
#[must_use]
#[non_exhaustive]
pub struct Imported {
    /// The lines that were read.
    pub lines: u64,
    /// The pairs that were stored.
    pub stored: u64,
    /// The stored pairs that have a TTL.
    pub expiring: u64,
    /// The stored pairs that are not permanent, and that this node republishes.
    pub leased: u64,
    /// The pairs that were skipped, as their TTL has ended since the export.
    pub expired: u64,
    /// The lines that could not be stored, in ascending order.
    pub failed: Vec<FailedLine>,
    /// Whether the import has stopped after `lines`, because of [`MAX_FAILED_LINES`].
    pub has_stopped: bool,
}

/// A line of an import that could not be stored.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FailedLine {
    /// Its number, from 1.
    pub line: u64,
    /// The reason.
    pub error: LineError,
}

/// Why a line of an import could not be stored.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LineError {
    /// The line is not a pair in JSON.
    #[error("invalid pair: {0}")]
    Invalid(String),
    /// Its put has failed.
    #[error(transparent)]
    Put(NodeError),
}

/// Why an import has broken off. Some pairs may be stored; it is safe to repeat the import.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The input could not be read.
    #[error("the input could not be read")]
    Read(#[from] io::Error),
    /// The node has stopped.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// Lines with their numbers, and with distinct keys.
#[derive(Default)]
struct Batch {
    lines: Vec<(u64, Line)>,
    keys: BTreeSet<bytes::Bytes>,
    bytes: usize,
}

impl Imported {
    fn count(&mut self, line: u64, outcome: Result<Stored, LineError>) {
        match outcome {
            Ok(stored) => {
                self.stored += 1;
                self.expiring += u64::from(stored.retention == Retention::Expiring);
                self.leased += u64::from(matches!(stored.retention, Retention::Lease { .. }));
            }
            Err(error) => self.failed.push(FailedLine { line, error }),
        }
    }
}

impl Pairs<'_> {
    /// Reads the JSON Lines of an [`export`](Self::export), and [puts](crate::Node::put) each pair as
    /// a new version of this node, with its remaining TTL. Other keys keep their values. Empty lines
    /// are skipped, and the last line of a key wins. At most 4,096 lines or 16 MiB are in memory.
    ///
    /// # Errors
    /// [`ImportError`]. The result lists the errors of single lines.
    ///
    /// # Cancel safety
    /// If the future is dropped, any of the lines that were read may be stored.
    pub async fn import(
        self,
        mut input: impl AsyncBufRead + Unpin,
    ) -> Result<Imported, ImportError> {
        let mut report = Imported::default();
        let mut batch = Batch::default();

        while let Some(text) = read_line(&mut input).await? {
            if report.failed.len() >= MAX_FAILED_LINES {
                report.has_stopped = true;
                break;
            }
            report.lines += 1;
            let line = match parse(&text) {
                Ok(Some(line)) => line,
                Ok(None) => continue,
                Err(error) => {
                    report.count(report.lines, Err(error));
                    continue;
                }
            };

            let is_full = batch.lines.len() == BATCH_LINES || batch.bytes >= BATCH_BYTES;
            if is_full || batch.keys.contains(&line.key.0) {
                self.put_batch(std::mem::take(&mut batch), &mut report)
                    .await?;
            }
            batch.bytes += text.len();
            batch.keys.insert(line.key.0.clone());
            batch.lines.push((report.lines, line));
        }

        self.put_batch(batch, &mut report).await?;
        report.failed.sort_unstable_by_key(|failed| failed.line);
        Ok(report)
    }

    async fn put_batch(self, batch: Batch, report: &mut Imported) -> Result<(), NodeError> {
        let node = self.node;
        let clock = &OnceCell::new();

        // Pairs without an expiry share one bulk put. The other pairs each have their own TTL, so
        // they are written individually.
        let mut numbers = Vec::new();
        let mut lasting = Vec::new();
        let mut expiring = Vec::new();
        for (
            number,
            Line {
                key,
                value,
                expires,
            },
        ) in batch.lines
        {
            let Some(expires) = expires else {
                numbers.push(number);
                lasting.push((key.0, value.0));
                continue;
            };
            expiring.push(async move {
                let ttl = Duration::from_secs(expires.secs_since(node.now()));
                if ttl.is_zero() {
                    // Before skipping a pair as expired, check that the local clock is not ahead.
                    let checked = clock.get_or_init(|| self.check_clock()).await;
                    return checked.clone().err().map(|error| (number, Err(error)));
                }
                Some((number, node.put(key.0, value.0).ttl(ttl).await))
            });
        }

        let put = node.put_many(lasting).on_outcome(|one| {
            report.count(
                numbers[one.position as usize],
                one.outcome.map_err(LineError::Put),
            );
        });
        put.await?;

        let mut puts = stream::iter(expiring).buffer_unordered(PARALLEL_PUTS);
        while let Some(put) = puts.next().await {
            match put {
                Some((number, outcome)) => report.count(number, outcome.map_err(LineError::Put)),
                None => report.expired += 1,
            }
        }
        Ok(())
    }
}

/// The next line; `None` at the end of the input. Of a line that is too long, only a part is kept.
async fn read_line(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let limit = MAX_LINE_BYTES + 1;
    let mut line = Vec::new();
    loop {
        let read = input
            .take(limit as u64)
            .read_until(b'\n', &mut line)
            .await?;
        if read == 0 || line.ends_with(b"\n") {
            return Ok(Some(line).filter(|line| !line.is_empty()));
        }
        line.truncate(limit);
    }
}

/// `None` for an empty line.
fn parse(text: &[u8]) -> Result<Option<Line>, LineError> {
    if text.len() > MAX_LINE_BYTES {
        return Err(LineError::Invalid(format!(
            "the line has more than {MAX_LINE_BYTES} bytes"
        )));
    }
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }

    // The parser sees only this line, so its positions would mislead.
    let Ok(json) = serde_json::from_slice::<serde_json::Value>(text) else {
        return Err(LineError::Invalid("the line is not JSON".to_owned()));
    };
    if json.is_array() {
        return Err(LineError::Invalid(
            "expected an object, not an array".to_owned(),
        ));
    }
    serde_json::from_value(json)
        .map(Some)
        .map_err(|error| LineError::Invalid(error.to_string()))
}
