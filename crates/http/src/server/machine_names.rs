//! The names that this machine itself has: its host name, and those that its table of hosts gives
//! to its own addresses. No host in the network can lead them elsewhere.

use std::collections::HashSet;
use std::io::Read as _;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use herald_base::clock;

/// Where the system tells the host name.
const HOST_NAME: &str = "/proc/sys/kernel/hostname";
/// The table of hosts.
const TABLE: &str = "/etc/hosts";
/// Octets of the table that are read; some list very many names of others.
const TABLE_OCTETS_MAX: u64 = 1024 * 1024;
/// How long the names are kept before they are read again.
const KEPT: Duration = Duration::from_secs(10);

/// The names of this machine, read when they are first asked for.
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

    /// Whether this machine has `name`, given in lower case.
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
        // A table that cannot be read names no host.
        if let Ok(file) = std::fs::File::open(&self.table) {
            drop(file.take(TABLE_OCTETS_MAX).read_to_end(&mut octets));
        }
        names.extend(own_names(&String::from_utf8_lossy(&octets)));
        names
    }
}

/// The names that a table of hosts gives to addresses of this machine.
fn own_names(table: &str) -> impl Iterator<Item = String> {
    let mut last = None;
    table.lines().flat_map(move |line| {
        let entry = line.split('#').next().unwrap_or_default();
        let mut words = entry.split_whitespace();
        let ip = words.next().and_then(|ip| ip.parse::<IpAddr>().ok());
        // Long tables mostly repeat one address.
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

/// Whether this machine has the address: the system lets a program have only those.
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
