//! Reads the lines of an export, and passes their pairs to a bulk write.

use std::{io, mem};

use kad_core::record::chosen_key;
use kad_core::{Kind, Read, Record, UnixTime};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

use super::Pairs;
use super::line::{self, Line, MAX_LINE_BYTES};
use crate::node::many::BulkWrite;
use crate::node::{KeyOutcome, PutOptions, ReadOptions};
use crate::{NodeError, Retention, Stored};

/// An import reads no further line once this many lines have failed, and lists no more than these.
pub const MAX_FAILED_LINES: usize = 1000;

/// The lines whose keys are read together, if they have a TTL; at most 8 MiB.
const MAX_PENDING_LINES: usize = 128;

/// The seconds for which a comparison with the clocks of peers is reused. They are counted on the
/// wall clock, so a clock that jumps ahead is compared again.
const CLOCK_CHECK_SECS: u64 = 60;

/// What [`Pairs::import`] has done.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Imported {
    /// The lines that were read.
    pub lines: u64,
    /// The pairs that were stored, including those that a later line has replaced.
    pub stored: u64,
    /// The stored pairs that have a TTL.
    pub expiring: u64,
    /// The stored pairs that are not permanent, and that this node republishes.
    pub leased: u64,
    /// The pairs that were skipped, as their TTL has ended since the export.
    pub expired: u64,
    /// The number of lines that could not be stored.
    pub failures: u64,
    /// Up to [`MAX_FAILED_LINES`] of those lines, in ascending order.
    pub failed: Vec<FailedLine>,
    /// Whether the import has stopped after `lines`: the input does not begin with a pair, or
    /// [`MAX_FAILED_LINES`] have failed.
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

/// Why an import has failed. Some pairs may be stored; it is safe to repeat the import.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// Lines could not be stored. [`Imported::failed`] has the reasons.
    #[error("the import has failed for {} of the {} lines that were read", .0.failures, .0.lines)]
    Incomplete(Imported),
    /// The input has pairs, but the TTL of each has ended. Nothing was stored.
    #[error("nothing was imported, as each pair of the input has expired")]
    Expired(Imported),
    /// The input could not be read.
    #[error("the input could not be read")]
    Read(#[from] io::Error),
    /// The node has stopped, or cannot begin a write.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl Imported {
    fn count(&mut self, one: KeyOutcome<Stored>) {
        match one.outcome {
            Ok(stored) => {
                self.stored += 1;
                self.expiring += u64::from(stored.retention == Retention::Expiring);
                self.leased += u64::from(matches!(stored.retention, Retention::Lease { .. }));
            }
            Err(error) => self.fail(one.position, LineError::Put(error)),
        }
    }

    fn fail(&mut self, line: u64, error: LineError) {
        self.failures += 1;
        let index = self.failed.partition_point(|failed| failed.line < line);
        self.failed.insert(index, FailedLine { line, error });
        self.failed.truncate(MAX_FAILED_LINES);
    }

    fn into_result(self) -> Result<Self, ImportError> {
        if self.failures > 0 {
            Err(ImportError::Incomplete(self))
        } else if self.stored == 0 && self.expired > 0 {
            Err(ImportError::Expired(self))
        } else {
            Ok(self)
        }
    }
}

impl Pairs<'_> {
    /// Makes an [`import`](Self::import) store each pair without a TTL, also if it has expired. An export
    /// of release 0.6 needs that, as its field `expires` may be the end of a lease. Default false.
    #[must_use]
    pub const fn ignore_expires(self, ignores_expires: bool) -> Self {
        Self {
            ignores_expires,
            ..self
        }
    }

    /// Reads the JSON Lines of an [`export`](Self::export), and stores each pair as a new version of
    /// this node, with its remaining TTL. If its key has a value without a TTL, the pair gets no TTL
    /// either. Other keys keep their values.
    ///
    /// The input is UTF-8. Byte order marks, blank lines and expired pairs are skipped. The other
    /// lines are written as by [`put_many`](crate::Node::put_many): the last line of a key wins,
    /// the import waits for busy peers, and about 16,384 lines or 32 MiB are in memory.
    ///
    /// # Errors
    /// [`ImportError::Incomplete`] unless every unexpired line was stored, and
    /// [`ImportError::Expired`] if all have expired. A failed line does not stop the import, but an
    /// input that does not begin with a pair has another format, and is not read further.
    ///
    /// # Cancel safety
    /// If the future is dropped, any of the lines that were read may be stored.
    pub async fn import(self, input: impl AsyncBufRead + Unpin) -> Result<Imported, ImportError> {
        let node = self.node;
        let mut write = BulkWrite::begin(node, PutOptions::default()).await?;
        let mut lines = Lines {
            input,
            text: Vec::new(),
        };
        let mut clock = ClockCheck::default();
        let mut report = Imported::default();
        let mut pending = Vec::new();
        let mut has_pair = false;

        while let Some(text) = lines.next().await? {
            if report.failed.len() == MAX_FAILED_LINES {
                report.has_stopped = true;
                break;
            }
            report.lines += 1;
            let number = report.lines;

            let mut line = match line::decode(text) {
                Ok(Some(line)) => line,
                Ok(None) => continue,
                Err(reason) => {
                    report.fail(number, LineError::Invalid(reason));
                    if has_pair {
                        continue;
                    }
                    report.has_stopped = true;
                    break;
                }
            };
            has_pair = true;

            line.expires = line.expires.filter(|_| !self.ignores_expires);
            if line.expires.is_some_and(|expires| expires <= node.now()) {
                // A pair only seems expired if the local clock is ahead.
                match clock.check(self).await {
                    Ok(()) => report.expired += 1,
                    Err(error) => report.fail(number, LineError::Put(error)),
                }
                continue;
            }

            pending.push((number, line));
            if pending.len() == MAX_PENDING_LINES {
                self.write_lines(mem::take(&mut pending), &mut write, &mut report)
                    .await?;
            }
        }

        self.write_lines(pending, &mut write, &mut report).await?;
        write.finish(&mut |one| report.count(one)).await?;
        report.into_result()
    }

    /// Passes numbered lines to a bulk write, in their order.
    async fn write_lines(
        self,
        lines: Vec<(u64, Line)>,
        write: &mut BulkWrite<'_>,
        report: &mut Imported,
    ) -> Result<(), NodeError> {
        let expiring = lines.iter().filter(|(_, line)| line.expires.is_some());
        let keys = Vec::from_iter(expiring.map(|(_, line)| &line.key.0));
        let reading = write.read_first(keys.len(), |index| self.has_no_ttl(keys[index]));
        let mut reads = reading.await.into_iter();

        for (number, line) in lines {
            // An import must not give a TTL to a pair that has none.
            let expires = match line.expires.and_then(|_| reads.next()) {
                None | Some(Ok(true)) => None,
                Some(Ok(false)) => line.expires,
                Some(Err(error)) => {
                    report.fail(number, LineError::Put(error));
                    continue;
                }
            };

            let hash = chosen_key(&line.key.0);
            let draft = self.node.pair_draft(line.key.0, line.value.0);
            let done = &mut |one| report.count(one);
            write.push(number, hash, draft, expires, done).await?;
        }
        Ok(())
    }

    /// Whether a key has a value without a TTL.
    async fn has_no_ttl(self, key: &[u8]) -> Result<bool, NodeError> {
        let node = self.node;
        let key = node.checked_key(Kind::KeyValue, key)?;
        let _permit = node.inner.bulk_reads.acquire().await;
        let reading = node.find(key, Kind::KeyValue, Read::Quorum, ReadOptions::default());
        let (found, _) = reading.await?;

        let has_no_ttl =
            |pair: &Record| pair.is_live(node.now()) && node.rules().end_of_ttl(pair).is_none();
        Ok(found.records.iter().any(has_no_ttl))
    }
}

/// The latest comparison with the clocks of peers, and its time.
#[derive(Default)]
struct ClockCheck(Option<(UnixTime, Result<(), NodeError>)>);

impl ClockCheck {
    async fn check(&mut self, pairs: Pairs<'_>) -> Result<(), NodeError> {
        if let Some((checked, result)) = &self.0
            && pairs.node.now().secs_since(*checked) < CLOCK_CHECK_SECS
        {
            return result.clone();
        }

        let result = pairs.check_clock().await;
        self.0 = Some((pairs.node.now(), result.clone()));
        result
    }
}

/// Splits an input into lines, and holds one of them in memory.
struct Lines<R> {
    input: R,
    text: Vec<u8>,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    /// The next line; `None` at the end of the input. A line that is too long is cut after
    /// [`MAX_LINE_BYTES`] and one byte, and the next call skips its rest.
    async fn next(&mut self) -> io::Result<Option<&[u8]>> {
        loop {
            let is_rest = self.text.last().is_some_and(|&last| last != b'\n');
            self.text.clear();

            let mut part = (&mut self.input).take(MAX_LINE_BYTES as u64 + 1);
            if part.read_until(b'\n', &mut self.text).await? == 0 {
                return Ok(None);
            }
            if !is_rest {
                return Ok(Some(&self.text));
            }
        }
    }
}
