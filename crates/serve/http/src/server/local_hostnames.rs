//! This machine's own names: its host name, and the names that `/etc/hosts` maps to its addresses.
//! No other host on the network can control how they resolve.

use std::collections::HashSet;
use std::io::Read as _;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use herald_runtime::clock;

/// The file from which the host name is read.
const HOSTNAME_PATH: &str = "/proc/sys/kernel/hostname";
/// The hosts file.
const HOSTS_PATH: &str = "/etc/hosts";
/// Maximum number of bytes read from the hosts file, which can list very many unrelated names.
const MAX_HOSTS_FILE_BYTES: u64 = 1024 * 1024;
/// How long the names are cached before they are reread.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// This machine's names, loaded lazily and cached.
#[derive(Debug)]
pub(crate) struct LocalHostnames {
    hosts_path: PathBuf,
    cache: Mutex<Option<CachedNames>>,
}

#[derive(Debug)]
struct CachedNames {
    names: HashSet<String>,
    loaded_at: Instant,
}

impl Default for LocalHostnames {
    fn default() -> Self {
        Self::from_hosts_file(HOSTS_PATH.into())
    }
}

impl LocalHostnames {
    fn from_hosts_file(hosts_path: PathBuf) -> Self {
        Self { hosts_path, cache: Mutex::default() }
    }

    /// Returns whether `name`, which must be in lower case, belongs to this machine.
    pub(crate) fn contains(&self, name: &str) -> bool {
        let now = clock::now();
        let mut cache = self.cache.lock();
        if let Some(cached) = &*cache
            && now - cached.loaded_at < CACHE_TTL
        {
            return cached.names.contains(name);
        }

        // Loading under the lock makes concurrent requests wait, rather than each read the file.
        let reloaded = cache.insert(CachedNames { names: self.load(), loaded_at: now });
        reloaded.names.contains(name)
    }

    fn load(&self) -> HashSet<String> {
        let mut names = HashSet::new();
        if let Ok(name) = std::fs::read_to_string(HOSTNAME_PATH) {
            names.insert(name.trim().to_ascii_lowercase());
        }
        let mut bytes = Vec::new();
        // An unreadable hosts file contributes no names.
        if let Ok(file) = std::fs::File::open(&self.hosts_path) {
            drop(file.take(MAX_HOSTS_FILE_BYTES).read_to_end(&mut bytes));
        }
        names.extend(local_names(&String::from_utf8_lossy(&bytes)));
        names
    }
}

/// Returns the names that a hosts file maps to this machine's addresses.
fn local_names(hosts_file: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut previous_ip = None;
    let mut is_local = false;
    for line in hosts_file.lines() {
        let without_comment = line.split('#').next().unwrap_or_default();
        let mut words = without_comment.split_whitespace();
        let Some(ip) = words.next().and_then(|word| word.parse::<IpAddr>().ok()) else {
            continue;
        };

        // Long hosts files mostly repeat one address, so reuse the previous result.
        if previous_ip != Some(ip) {
            previous_ip = Some(ip);
            is_local = is_local_address(ip);
        }
        if is_local {
            names.extend(words.map(str::to_ascii_lowercase));
        }
    }
    names
}

/// Returns whether `ip` belongs to this machine. The kernel only allows binding to local addresses.
fn is_local_address(ip: IpAddr) -> bool {
    // Exclude `0.0.0.0`: binding to it always succeeds, and ad-blocking hosts files map other
    // machines' names to it.
    ip.is_loopback() || (!ip.is_unspecified() && UdpSocket::bind((ip, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_yields_only_names_of_local_addresses() {
        let hosts_file = "127.0.0.1 localhost\n# 127.0.0.1 old\n127.0.1.1\tBox.Example.com box # long\n\
            192.0.2.1 other.example\n0.0.0.0 blocked.example\n::1 six\nx y\n";
        assert_eq!(local_names(hosts_file), ["localhost", "box.example.com", "box", "six"]);
    }

    #[test]
    fn hostname_is_known_without_hosts_file() {
        let names = LocalHostnames::from_hosts_file("/nonexistent".into());
        let hostname = std::fs::read_to_string(HOSTNAME_PATH).unwrap();
        assert!(names.contains(&hostname.trim().to_ascii_lowercase()));
        assert!(!names.contains("evil.example"));
    }
}
