//! The memory available to this process: the machine's total, or the cgroup limit if that is lower.

use std::fs;
use std::path::{Path, PathBuf};

use procfs_core::{FromRead as _, ProcessCGroup, ProcessCGroups};

/// Returns the available memory in bytes, or `None` if it cannot be determined.
pub(super) fn available_bytes() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let machine = parse_mem_total(&read(Path::new("/proc/meminfo")));
    let groups = ProcessCGroups::from_file("/proc/self/cgroup");
    let files = groups.iter().flatten().flat_map(limit_files);
    // A cgroup without a limit reports "max", or a number larger than physical memory.
    let limits = files.filter_map(|file| read(&file).trim().parse::<u64>().ok());
    machine.into_iter().chain(limits).min()
}

/// Parses `MemTotal`, which is in KiB, and returns it in bytes. `procfs_core::Meminfo` is not used,
/// because it fails if any one of many unrelated lines is missing.
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let mut lines = meminfo.lines();
    let value = lines.find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = value.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1_024)
}

/// Returns the files with the memory limits of a cgroup and its ancestors, all of which apply.
/// Supports cgroup v1 and v2.
fn limit_files(group: &ProcessCGroup) -> Vec<PathBuf> {
    // The cgroup v2 entry lists no controllers.
    let (root, file) = if group.controllers.is_empty() {
        (Path::new("/sys/fs/cgroup"), "memory.max")
    } else if group.controllers.iter().any(|name| name == "memory") {
        (Path::new("/sys/fs/cgroup/memory"), "memory.limit_in_bytes")
    } else {
        return Vec::new();
    };
    let ancestors = Path::new(group.pathname.trim_start_matches('/')).ancestors();
    ancestors.map(|path| root.join(path).join(file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_of_ancestor_cgroups_are_included() {
        // `groups` is the content of `/proc/self/cgroup`, with lines of the form
        // `ID:controllers:path`.
        let files = |groups: &str| -> Vec<String> {
            let parsed = ProcessCGroups::from_read(groups.as_bytes()).unwrap();
            parsed.0.iter().flat_map(limit_files).map(|file| file.display().to_string()).collect()
        };
        assert_eq!(
            files("0::/system.slice/herald.service\n"),
            [
                "/sys/fs/cgroup/system.slice/herald.service/memory.max",
                "/sys/fs/cgroup/system.slice/memory.max",
                "/sys/fs/cgroup/memory.max",
            ]
        );
        assert_eq!(files("0::/\n"), ["/sys/fs/cgroup/memory.max"]);
        assert_eq!(
            files("5:cpu,cpuacct:/a\n4:memory:/a\n"),
            [
                "/sys/fs/cgroup/memory/a/memory.limit_in_bytes",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            ]
        );
    }

    #[test]
    fn mem_total_is_converted_to_bytes() {
        let text = "MemFree: 1 kB\nMemTotal:       16000 kB\n";
        assert_eq!(parse_mem_total(text), Some(16_000 * 1_024));
        assert_eq!(parse_mem_total(""), None);
    }
}
