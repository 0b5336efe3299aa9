//! The memory that this process may use.

use std::fs;
use std::path::Path;

/// The memory of the machine in bytes, or the lowest limit of this process's control groups if that
/// is less. `None` on other systems than Linux.
pub(crate) fn limit() -> Option<u64> {
    limit_below(Path::new("/"))
}

fn limit_below(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let info = read(Path::new("proc/meminfo"));
    let total = info
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
    // A service has its limit in its own group or a parent. A container sees its group as the root.
    let groups = read(Path::new("proc/self/cgroup"));
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"));
    let hierarchy = Path::new("sys/fs/cgroup");
    let version_2 = Path::new(group.unwrap_or_default()).ancestors();
    let files = version_2.map(|group| hierarchy.join(group).join("memory.max"));
    let files = files.chain([hierarchy.join("memory/memory.limit_in_bytes")]);
    let limits = files.filter_map(|file| read(&file).trim().parse().ok());
    limits.chain([kibibytes.saturating_mul(1024)]).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_minimum_of_physical_memory_and_cgroup_limits() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(limit_below(root.path()), None);
        for (file, text, expected) in [
            (
                "proc/meminfo",
                "MemTotal:       8000 kB\nMemFree: 1 kB\n",
                8_192_000,
            ),
            ("sys/fs/cgroup/memory.max", "max\n", 8_192_000),
            (
                "sys/fs/cgroup/memory/memory.limit_in_bytes",
                "7000000\n",
                7_000_000,
            ),
            ("sys/fs/cgroup/memory.max", "6000000\n", 6_000_000),
            (
                "sys/fs/cgroup/system.slice/memory.max",
                "5000000\n",
                6_000_000,
            ),
            (
                "proc/self/cgroup",
                "0::/system.slice/kad-node.service\n",
                5_000_000,
            ),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            assert_eq!(limit_below(root.path()), Some(expected), "{file}");
        }
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn the_memory_of_this_machine_is_known() {
        assert!(limit().is_some_and(|bytes| bytes > 1 << 20));
    }
}
