//! Keeps the store from filling its disk, so that removals and renewals can still be written.

use std::path::{Path, PathBuf};

use kad_store::DiskBudget;

use crate::DiskSpace;

/// New data leaves 1 GB of the disk free, or a twentieth of a disk of less than 20 GB. Small signed records leave half as
/// much.
const MAX_MARGIN: u64 = 1_000_000_000;

/// The database file of a store.
#[derive(Debug)]
pub(super) struct DatabaseFile {
    path: PathBuf,
    /// The most bytes that the store has had since the start.
    peak_bytes: u64,
}

impl DatabaseFile {
    pub(super) const fn new(path: PathBuf) -> Self {
        Self { path, peak_bytes: 0 }
    }

    /// The size on disk, and by how much a store of `stored_bytes` may grow. It takes two system calls.
    pub(super) fn measure(&mut self, stored_bytes: u64) -> (u64, DiskBudget) {
        let file_bytes = allocated_bytes(&self.path);
        self.peak_bytes = self.peak_bytes.max(stored_bytes);
        // The file reuses the pages of deleted records, but seldom shrinks. A record takes at most twice its size.
        let reusable =
            (self.peak_bytes - stored_bytes).max(file_bytes.saturating_sub(stored_bytes.saturating_mul(2)));
        let disk = DiskSpace::of(&self.path);
        (
            file_bytes,
            disk.map_or(DiskBudget::UNLIMITED, |disk| budget(disk, reusable)),
        )
    }
}

/// `reusable` is the free space inside the database file.
fn budget(disk: DiskSpace, reusable: u64) -> DiskBudget {
    let (margin, free) = (MAX_MARGIN.min(disk.size / 20), disk.free.saturating_add(reusable));
    DiskBudget {
        data: free.saturating_sub(margin),
        small_signed: free.saturating_sub(margin / 2),
    }
}

/// The bytes that a file takes on its disk; 0 if it cannot be read. The file of redb is sparse.
fn allocated_bytes(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |metadata| {
        #[cfg(unix)]
        return std::os::unix::fs::MetadataExt::blocks(&metadata) * 512;
        #[cfg(not(unix))]
        return metadata.len();
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn new_data_stops_before_small_signed_records_and_both_before_the_disk_is_full() {
        let megabytes = |size, free, reusable| {
            let (size, free) = (size * MB, free * MB);
            let budget = budget(DiskSpace { size, free }, reusable * MB);
            (budget.data / MB, budget.small_signed / MB)
        };
        assert_eq!(megabytes(4_000_000, 3000, 0), (2000, 2500));
        assert_eq!(megabytes(200, 8, 0), (0, 3));
        assert_eq!(megabytes(200, 4, 0), (0, 0));
        assert_eq!(megabytes(200, 4, 50), (44, 49), "deleted records make space");
    }

    #[test]
    fn a_file_is_measured_with_its_disk() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("records");
        std::fs::write(&path, b"records").unwrap();
        let (_, budget) = DatabaseFile::new(path).measure(0);
        assert!(budget.data < DiskSpace::of(directory.path()).unwrap().size);
    }
}
