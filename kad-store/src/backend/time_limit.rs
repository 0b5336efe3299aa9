//! The [time limits](super::Backend#time-limits) of the calls of a backend.

use std::time::Duration;

use super::{Commit, Table};

/// The limit of a small call.
pub(crate) const BASE: Duration = Duration::from_secs(10);

/// A store reads the version to find out whether its database is back, so a long limit would delay
/// the recovery.
pub(crate) const VERSION: Duration = Duration::from_secs(3);

const PER_ROW: Duration = Duration::from_millis(1);
const PER_BODY_READ: Duration = Duration::from_millis(100);
const PER_BYTE_WRITTEN: Duration = Duration::from_micros(1);

pub(crate) fn of_read(table: Table, rows: usize) -> Duration {
    BASE + times(
        if table == Table::Bodies {
            PER_BODY_READ
        } else {
            PER_ROW
        },
        rows,
    )
}

pub(crate) fn of_commit(commit: Commit<'_>) -> Duration {
    let values = commit
        .changes
        .iter()
        .filter_map(|change| change.value.as_ref());
    let bytes = values.map(|value| value.len()).sum();
    BASE + times(PER_ROW, commit.changes.len()) + times(PER_BYTE_WRITTEN, bytes)
}

fn times(each: Duration, count: usize) -> Duration {
    each * u32::try_from(count).unwrap_or(u32::MAX)
}
