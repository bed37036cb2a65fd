//! Host information: memory, CPUs, OS and disk, read from `/proc` on demand. A value that cannot be
//! read is zero or empty, and the `Errors` field says why.
//!
//! `/proc/meminfo` and `/proc/cpuinfo` are parsed here, because the `procfs` crate rejects the
//! whole of `/proc/meminfo` if one line is missing, and cuts values in `/proc/cpuinfo` at a colon.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use procfs_core::{FromRead as _, MountEntry, Uptime};
use serde_json::{Map, Value, json};

use herald_runtime::clock;

const KIB: u64 = 1_024;

/// The errors that occurred while collecting the information, in order.
#[derive(Debug, Default)]
struct ReadErrors(Vec<String>);

/// Describes the host and the file system that holds `directory`. Does blocking I/O on `/proc`.
pub fn describe(directory: Option<&Path>) -> Value {
    let mut read_errors = ReadErrors::default();
    let memory = memory(&read_errors.read("/proc/meminfo"));
    let processors = processors(&read_errors.read("/proc/cpuinfo"));
    let system = system(&mut read_errors);
    let disk = disk(directory.unwrap_or(Path::new("/")), &mut read_errors);

    let errors = if read_errors.0.is_empty() { None } else { Some(read_errors.0) };
    json!({
        "Memory": memory,
        "CPU": processors,
        "Host": system,
        "Disk": disk,
        "CollectionTime": u64::try_from(clock::since_epoch().as_nanos()).unwrap_or(u64::MAX),
        "Errors": errors,
    })
}

impl ReadErrors {
    /// Reads a whole file. On failure, records the error and returns an empty string.
    fn read(&mut self, path: &str) -> String {
        fs::read_to_string(path).unwrap_or_else(|error| {
            self.0.push(format!("cannot read {path}: {error}"));
            String::new()
        })
    }
}

/// Pairs of Consul's field name and the name in `/proc/meminfo`, whose values are in KiB.
const MEMORY_FIELDS: [(&str, &str); 26] = [
    ("total", "MemTotal"),
    ("available", "MemAvailable"),
    ("free", "MemFree"),
    ("active", "Active"),
    ("inactive", "Inactive"),
    ("buffers", "Buffers"),
    ("dirty", "Dirty"),
    ("writeBack", "Writeback"),
    ("writeBackTmp", "WritebackTmp"),
    ("shared", "Shmem"),
    ("slab", "Slab"),
    ("sreclaimable", "SReclaimable"),
    ("sunreclaim", "SUnreclaim"),
    ("pageTables", "PageTables"),
    ("swapCached", "SwapCached"),
    ("swapTotal", "SwapTotal"),
    ("swapFree", "SwapFree"),
    ("commitLimit", "CommitLimit"),
    ("committedAS", "Committed_AS"),
    ("highTotal", "HighTotal"),
    ("highFree", "HighFree"),
    ("lowTotal", "LowTotal"),
    ("lowFree", "LowFree"),
    ("mapped", "Mapped"),
    ("vmallocTotal", "VmallocTotal"),
    ("vmallocUsed", "VmallocUsed"),
];

/// Converts the text of `/proc/meminfo` to Consul's memory statistics, in bytes.
fn memory(text: &str) -> Value {
    let bytes = |name: &str| number(text, name).saturating_mul(KIB);
    let mut memory: Map<String, Value> =
        MEMORY_FIELDS.into_iter().map(|(key, name)| (key.to_owned(), bytes(name).into())).collect();

    let total = bytes("MemTotal");
    // Used memory excludes buffers and reclaimable caches.
    let cached = bytes("Cached").saturating_add(bytes("SReclaimable"));
    let unused = bytes("MemFree") + bytes("Buffers") + cached;
    let used = total.saturating_sub(unused);
    memory.insert("cached".to_owned(), cached.into());
    memory.insert("used".to_owned(), used.into());
    memory.insert("usedPercent".to_owned(), percent(used, total).into());
    Value::Object(memory)
}

/// Returns one entry per logical CPU.
fn processors(text: &str) -> Vec<Value> {
    // Some architectures append a block that describes the machine rather than a CPU.
    text.split("\n\n")
        .filter(|block| !field(block, "processor").is_empty())
        .map(processor)
        .collect()
}

fn processor(block: &str) -> Value {
    json!({
        "cpu": number(block, "processor"),
        "vendorId": field(block, "vendor_id"),
        "family": field(block, "cpu family"),
        "model": field(block, "model"),
        "stepping": number(block, "stepping"),
        "physicalId": field(block, "physical id"),
        "coreId": field(block, "core id"),
        // Each entry describes one logical CPU.
        "cores": 1,
        "modelName": field(block, "model name"),
        "mhz": field(block, "cpu MHz").parse::<f64>().unwrap_or(0.0),
        "cacheSize": number(block, "cache size"),
        "flags": field(block, "flags").split_whitespace().collect::<Vec<_>>(),
        "microcode": field(block, "microcode"),
    })
}

/// Describes the operating system and how long it has been running.
fn system(read_errors: &mut ReadErrors) -> Value {
    // A container may not have this file, so its absence is not an error.
    let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let platform = release_field(&os_release, "ID=");
    // `ID_LIKE` lists related systems, the closest first.
    let family = match release_field(&os_release, "ID_LIKE=").split(' ').next() {
        None | Some("") => platform,
        Some(closest) => closest,
    };

    let kernel = read_errors.read("/proc/sys/kernel/osrelease");
    let uptime = Uptime::from_read(read_errors.read("/proc/uptime").as_bytes());
    let stat = read_errors.read("/proc/stat");
    let boot = stat.lines().find_map(|line| line.strip_prefix("btime "));
    let hostname = read_errors.read("/proc/sys/kernel/hostname");

    json!({
        "hostname": hostname.trim(),
        "uptime": uptime.map_or(0, |uptime| uptime.uptime_duration().as_secs()),
        "bootTime": boot.and_then(|boot| boot.parse::<u64>().ok()).unwrap_or(0),
        "procs": process_count(),
        "os": std::env::consts::OS,
        "platform": platform,
        "platformFamily": family,
        "platformVersion": release_field(&os_release, "VERSION_ID="),
        "kernelVersion": kernel.trim(),
        "kernelArch": std::env::consts::ARCH,
        "virtualizationSystem": "",
        "virtualizationRole": "",
        // The machine ID is private, and any client can read this endpoint.
        "hostId": "",
    })
}

/// Returns the unquoted rest of the line of `/etc/os-release` that starts with `prefix`, or an empty
/// string if there is none.
fn release_field<'a>(os_release: &'a str, prefix: &str) -> &'a str {
    let value = os_release.lines().find_map(|line| line.strip_prefix(prefix));
    value.unwrap_or_default().trim_matches('"')
}

/// Counts the entries of `/proc` whose name is a process ID.
fn process_count() -> usize {
    let Ok(entries) = fs::read_dir("/proc") else {
        return 0;
    };
    entries
        .filter_map(Result::ok)
        .filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok())
        .count()
}

/// Describes the file system that holds `path`.
#[allow(clippy::useless_conversion, reason = "the counts have 32 bits on macOS")]
fn disk(path: &Path, read_errors: &mut ReadErrors) -> Value {
    // A directory that does not exist yet will be on the file system of its nearest ancestor.
    let existing_ancestor = path.ancestors().find(|path| path.exists());
    let path = existing_ancestor.unwrap_or(Path::new("/"));
    let stat = match statvfs(path) {
        Ok(stat) => stat,
        Err(error) => {
            read_errors.0.push(format!("cannot read disk usage of {}: {error}", path.display()));
            return json!({"path": path.display().to_string()});
        }
    };

    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
    let used = bytes(stat.blocks().saturating_sub(stat.blocks_free()).into());
    // Unlike `blocks_free`, this excludes the blocks reserved for root.
    let free = bytes(stat.blocks_available().into());
    let inodes_used = stat.files().saturating_sub(stat.files_free());
    json!({
        "path": path.display().to_string(),
        "fstype": file_system(path),
        "total": bytes(stat.blocks().into()),
        "free": free,
        "used": used,
        // This is relative to the space available to programs, since some is reserved for root.
        "usedPercent": percent(used, used.saturating_add(free)),
        "inodesTotal": stat.files(),
        "inodesUsed": inodes_used,
        "inodesFree": stat.files_free(),
        "inodesUsedPercent": percent(inodes_used.into(), stat.files().into()),
    })
}

/// Returns the type of the file system that contains `path`.
fn file_system(path: &Path) -> String {
    let path = fs::canonicalize(path).unwrap_or_else(|_| PathBuf::from(path));
    let mut mounts = Vec::<MountEntry>::from_file("/proc/mounts").unwrap_or_default();
    mounts.retain(|mount| path.starts_with(&mount.fs_file));
    // The deepest mount point holds the path. Of two mounts at the same point, the later hides the
    // earlier, and `max_by_key` returns the later.
    let depth = |mount_point: &str| Path::new(mount_point).components().count();
    let closest = mounts.into_iter().max_by_key(|mount| depth(&mount.fs_file));
    closest.map_or_else(String::new, |mount| mount.fs_vfstype)
}

/// Returns the value after `name:`, or an empty string if there is no such line.
fn field<'a>(text: &'a str, name: &str) -> &'a str {
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(key, _)| key.trim() == name)
        .map_or("", |(_, value)| value.trim())
}

/// Returns the number at the start of the value after `name:`, or 0 if there is none.
fn number(text: &str, name: &str) -> u64 {
    let value = field(text, name).split_whitespace().next();
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

#[expect(clippy::cast_precision_loss, reason = "only used for display")]
fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        return 0.0;
    }
    part as f64 * 100.0 / whole as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_in_bytes() {
        let text = "MemTotal:  1000 kB\nMemFree: 100 kB\nMemAvailable: 500 kB\nBuffers: 50 kB\n\
                    Cached: 300 kB\nSReclaimable: 50 kB\n";
        let memory = memory(text);
        assert_eq!(memory["total"], 1000 * 1024);
        assert_eq!(memory["available"], 500 * 1024);
        // 1000 in total, less 100 free, 50 of buffers, and 300 and 50 of caches.
        assert_eq!(memory["used"], 500 * 1024);
        assert_eq!(memory["usedPercent"], 50.0);
        assert_eq!(memory["swapTotal"], 0);
    }

    #[test]
    fn each_processor_is_listed() {
        // Two processors, followed by a block that describes the machine and must be skipped.
        let text = "processor\t: 0\nvendor_id\t: A\nmodel\t\t: 85\nmodel name\t: B C\n\
                    cpu MHz\t\t: 2600.5\ncache size\t: 512 KB\nflags\t\t: fpu vme\n\n\
                    processor\t: 1\n\nHardware : x\n";
        let processors = processors(text);
        assert_eq!(processors.len(), 2);
        let first = &processors[0];
        assert_eq!(first["modelName"], "B C");
        assert_eq!(first["model"], "85");
        assert_eq!(first["mhz"], 2600.5);
        assert_eq!(first["cacheSize"], 512);
        assert_eq!(first["flags"], json!(["fpu", "vme"]));
        assert_eq!(processors[1]["cpu"], 1);
        assert_eq!(processors[1]["flags"], json!([]));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn unreadable_file_is_recorded_as_an_error_but_missing_directory_is_not() {
        let mut read_errors = ReadErrors::default();
        assert_eq!(read_errors.read("/proc/none"), "");
        assert!(read_errors.0[0].starts_with("cannot read /proc/none: No such file"));

        // A missing directory is no error: its nearest existing ancestor is described instead.
        let shown = describe(Some(Path::new("/nowhere/at/all")));
        assert_eq!(shown["Disk"]["path"], "/");
        assert_eq!(shown["Errors"], Value::Null);
    }

    #[test]
    fn missing_memory_statistics_are_zero() {
        let empty = memory("");
        assert_eq!(empty["usedPercent"], 0.0);
        assert_eq!(memory("MemTotal: 1 kB\nMemFree: 2 kB\n")["used"], 0);
    }

    #[test]
    fn field_has_an_exact_name_and_keeps_the_colons_of_its_value() {
        let text = "model name\t: A: B\nmodel\t: 85 x\n";
        assert_eq!(field(text, "model name"), "A: B");
        assert_eq!(number(text, "model"), 85);
        assert_eq!(number(text, "model name"), 0);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn file_system_is_that_of_the_closest_mount() {
        assert_eq!(file_system(Path::new("/proc/self")), "proc");
    }
}
