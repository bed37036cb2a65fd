//! This machine's own names: its host name, and the names that `/etc/hosts` maps to its addresses.
//! No other host on the network can control how they resolve.

use std::collections::HashSet;
use std::io::Read as _;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use herald_base::clock;

/// The file from which the host name is read.
const HOST_NAME: &str = "/proc/sys/kernel/hostname";
/// The hosts file.
const TABLE: &str = "/etc/hosts";
/// Maximum number of bytes read from the hosts file, which can list very many unrelated names.
const TABLE_OCTETS_MAX: u64 = 1024 * 1024;
/// How long the names are cached before they are reread.
const KEPT: Duration = Duration::from_secs(10);

/// This machine's names, loaded lazily and cached.
#[derive(Debug)]
pub(crate) struct MachineNames {
    table: PathBuf,
    read: Mutex<Option<(Instant, HashSet<String>)>>,
}

impl Default for MachineNames {
    fn default() -> Self {
        Self::of_table(TABLE.into())
    }
}

impl MachineNames {
    fn of_table(table: PathBuf) -> Self {
        Self {
            table,
            read: Mutex::default(),
        }
    }

    /// Returns whether `name`, which must be in lower case, belongs to this machine.
    pub(crate) fn has(&self, name: &str) -> bool {
        let now = clock::now();
        let mut read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, names) = match &mut *read {
            Some(known) if now - known.0 < KEPT => known,
            old => old.insert((now, self.names())),
        };
        names.contains(name)
    }

    fn names(&self) -> HashSet<String> {
        let mut names = HashSet::new();
        if let Ok(name) = std::fs::read_to_string(HOST_NAME) {
            names.insert(name.trim().to_ascii_lowercase());
        }
        let mut octets = Vec::new();
        // An unreadable hosts file contributes no names.
        if let Ok(file) = std::fs::File::open(&self.table) {
            drop(file.take(TABLE_OCTETS_MAX).read_to_end(&mut octets));
        }
        names.extend(own_names(&String::from_utf8_lossy(&octets)));
        names
    }
}

/// Returns the names that a hosts file maps to this machine's addresses.
fn own_names(table: &str) -> impl Iterator<Item = String> {
    let mut last = None;
    table.lines().flat_map(move |line| {
        let entry = line.split('#').next().unwrap_or_default();
        let mut words = entry.split_whitespace();
        let ip = words.next().and_then(|ip| ip.parse::<IpAddr>().ok());
        // Long hosts files mostly repeat one address, so reuse the previous result.
        let own = match (ip, last) {
            (None, _) => false,
            (Some(ip), Some((known, own))) if ip == known => own,
            (Some(ip), _) => {
                let own = is_own(ip);
                last = Some((ip, own));
                own
            }
        };
        let names = words.take_while(move |_| own);
        names.map(str::to_ascii_lowercase)
    })
}

/// Returns whether `ip` belongs to this machine. The kernel only allows binding to local addresses.
fn is_own(ip: IpAddr) -> bool {
    ip.is_loopback() || (!ip.is_unspecified() && UdpSocket::bind((ip, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_hosts_names_own_addresses_only() {
        let table = "127.0.0.1 localhost\n# 127.0.0.1 old\n127.0.1.1\tBox.Example.com box # long\n\
            192.0.2.1 other.example\n0.0.0.0 blocked.example\n::1 six\nx y\n";
        let names: Vec<_> = own_names(table).collect();
        assert_eq!(names, ["localhost", "box.example.com", "box", "six"]);
    }

    #[test]
    fn the_host_name_is_known_without_a_table() {
        let names = MachineNames::of_table("/nonexistent".into());
        let own = std::fs::read_to_string(HOST_NAME).unwrap();
        assert!(names.has(&own.trim().to_ascii_lowercase()));
        assert!(!names.has("evil.example"));
    }
}
