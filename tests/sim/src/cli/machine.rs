//! The memory and processors of the host.

use std::fs;
use std::thread::available_parallelism;

/// Available memory in bytes: the kernel's figure, capped by the container's limit. `None` if
/// unknown.
pub(crate) fn available_memory() -> Option<u64> {
    let system = kib("/proc/meminfo", "MemAvailable:");
    // Where there is no limit, the file contains "max" or does not exist.
    let limit = fs::read_to_string("/sys/fs/cgroup/memory.max").ok();
    let limit = limit.and_then(|text| text.trim().parse().ok());
    match (system, limit) {
        (Some(system), Some(limit)) => Some(system.min(limit)),
        (system, limit) => system.or(limit),
    }
}

/// The peak memory of this process in bytes; 0 if unknown.
pub(crate) fn peak_memory() -> u64 {
    kib("/proc/self/status", "VmHWM:").unwrap_or(0)
}

/// The number of threads that can run in parallel.
pub(crate) fn cores() -> usize {
    available_parallelism().map_or(1, usize::from)
}

/// Reads a field that a kernel file gives in kB.
fn kib(file: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn linux_reports_available_and_peak_memory() {
        assert!(available_memory().is_some_and(|bytes| bytes > 1 << 20));
        assert!(peak_memory() > 1 << 16);
        assert!(cores() > 0);
    }
}
