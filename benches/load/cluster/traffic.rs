//! Counts the TCP payload bytes exchanged between client agents and the RPC port (8300) of their
//! servers.

use std::collections::{HashMap, HashSet};

use anyhow::Result;

use crate::agent::Agent;
use crate::daemon::{number_after, output};

/// The byte count of each connection at the previous reading, keyed by its local and peer
/// addresses.
#[derive(Default)]
pub(super) struct Traffic(HashMap<String, u64>);

impl Traffic {
    /// Returns the bytes that `clients` have sent and received since the previous call.
    pub(super) fn advance(&mut self, clients: &[Agent]) -> Result<u64> {
        let processes: HashSet<_> =
            clients.iter().map(|client| u64::from(client.daemon.process.id())).collect();
        let previous = std::mem::take(&mut self.0);
        let mut growth = 0;

        // `ss` prints one line per TCP connection, with its counters and process, and no header.
        for line in output(&["ss", "-HOtinp", "dport = :8300"])?.lines() {
            // `ss` omits counters that are zero.
            let number = |key| number_after(key, line).unwrap_or(0);
            if processes.contains(&number("pid=")) {
                // The fourth and fifth columns are the local and the peer address.
                let addresses: String = line.split_whitespace().skip(3).take(2).collect();
                let bytes = number("bytes_sent:") + number("bytes_received:");
                growth += bytes.saturating_sub(*previous.get(&addresses).unwrap_or(&0));
                self.0.insert(addresses, bytes);
            }
        }
        Ok(growth)
    }
}
