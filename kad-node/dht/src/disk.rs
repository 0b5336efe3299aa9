//! Size and free space of a file system.

use std::path::Path;

/// The space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskSpace {
    /// Total size.
    pub size: u64,
    /// Space that a user without privileges can still fill.
    pub free: u64,
}

impl DiskSpace {
    /// The space of the file system that contains `path`. Returns `None` if the query fails, or if
    /// the file system reports no size, as virtual file systems and some FUSE mounts do.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        let stats = fs4::statvfs(path).ok()?;
        let size = stats.total_space();
        let free = stats.available_space();
        (size > 0).then_some(Self { size, free })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_has_at_most_its_size_free() {
        let directory = tempfile::tempdir().unwrap();
        let disk = DiskSpace::of(directory.path()).unwrap();
        assert!(0 < disk.free && disk.free <= disk.size, "{disk:?}");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn a_file_system_without_a_size_does_not_count_as_full() {
        assert_eq!(DiskSpace::of(Path::new("/proc")), None);
    }
}
