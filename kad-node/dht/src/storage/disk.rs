//! Keeps the store from filling its disk, so that removals and republications can still be written.

use std::path::Path;

use kad_store::DiskBudget;

use crate::local_store::DiskSpace;

/// New data leaves 1 GB of the disk free, or a twentieth of a disk of less than 20 GB. Small signed
/// records leave half as much.
const MAX_MARGIN: u64 = 1_000_000_000;

/// The database merges its files by writing them again, up to this size at a time.
const MAX_MERGE_BYTES: u64 = 512 << 20;

/// The most that a record takes in the database. Larger bodies are outside of it.
const MAX_ROW_BYTES: u64 = 4500;

/// By how much a store may grow. It has its database at `path`, and takes `disk_bytes` for its `records`.
pub(super) fn budget_of(path: &Path, records: u64, disk_bytes: u64) -> DiskBudget {
    let merge = MAX_MERGE_BYTES.min(disk_bytes).min(records * MAX_ROW_BYTES);
    DiskSpace::of(path).map_or(DiskBudget::UNLIMITED, |disk| {
        let free = disk.free.saturating_sub(merge);
        budget(DiskSpace { free, ..disk })
    })
}

fn budget(disk: DiskSpace) -> DiskBudget {
    let margin = MAX_MARGIN.min(disk.size / 20);
    DiskBudget {
        data: disk.free.saturating_sub(margin),
        small_signed: disk.free.saturating_sub(margin / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn free_space_thresholds_stop_data_first_and_small_signed_records_later() {
        let megabytes = |size, free| {
            let size = size * MB;
            let free = free * MB;
            let budget = budget(DiskSpace { size, free });
            (budget.data / MB, budget.small_signed / MB)
        };
        assert_eq!(megabytes(4_000_000, 3000), (2000, 2500));
        assert_eq!(megabytes(200, 8), (0, 3));
        assert_eq!(megabytes(200, 4), (0, 0));
    }

    #[test]
    fn a_file_is_measured_with_its_disk() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        std::fs::write(&path, b"records").unwrap();
        let budget = budget_of(&path, 0, 0);
        assert!(budget.data < DiskSpace::of(directory.path()).unwrap().size);
    }
}
