//! The settings of the tap.

use std::path::PathBuf;
use std::time::Duration;

use herald_document::{Field, keys};

keys! {
    /// What is recorded of the DNS answers.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// File to which a line of JSON is appended for each DNS answer. See
        /// [Watching queries](query-log.md). Default: none.
        file: Option<PathBuf> => key("dns_config.query_log.file"),
        /// Writes only one answer in this many to that file.
        sample: u64 = 1 => integer("dns_config.query_log.sample", 1..=1_000_000),
        /// Absolute path of the Unix socket, or `host:port`, of a dnstap reader. Default: none.
        socket: Option<String> => key_with("dns_config.dnstap.socket", |field| socket(field).map(Some)),
        /// The identity in dnstap's messages. Default: the node's name.
        identity: Option<String> => key("dns_config.dnstap.identity"),
        /// Counts which clients ask for which services, for `herald dns callers` and the console's map.
        /// The kernel answers no queries meanwhile. Default: `true`, unless
        /// `dns_config.kernel_interfaces` is set.
        counts_callers: Option<bool> => key("dns_config.callers.enabled").reloads(),
        /// Maximum number of pairs of a client and a service that this agent counts. It counts a quarter as
        /// many for names that do not exist.
        max_callers: usize = 16_384 => integer("dns_config.callers.max_entries", 16..=1_000_000),
        /// Time between two reports of the counts to the leader. With more than 20 agents, the time
        /// grows in proportion, up to ten minutes.
        report_interval: Duration = Duration::from_secs(10)
            => duration_within("dns_config.callers.report_interval", Duration::from_millis(100)..=Duration::from_secs(600)),
    }
}

/// The string is not the address of a dnstap reader.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is neither an absolute path nor host:port")]
struct InvalidSocket {
    text: String,
}

/// Reads the absolute path or the `host:port` of a dnstap reader.
fn socket(field: &mut Field<'_>) -> Option<String> {
    field.non_empty()?.parse("a string", |text| {
        let is_address = text
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if text.starts_with('/') || is_address {
            Ok(text.to_owned())
        } else {
            Err(InvalidSocket { text: text.to_owned() })
        }
    })
}

#[cfg(test)]
mod tests {
    use herald_document::{self as document, Dialect, json};

    use super::socket;

    fn read_socket(text: &str) -> Option<String> {
        let body = serde_json::json!({ "socket": text }).to_string();
        let node = json::parse_body(body.as_bytes()).unwrap();
        let read = document::read(node, Dialect::File, |fields| fields.get_with("socket", socket));
        read.ok().map(|decoded| decoded.value)
    }

    #[test]
    fn dnstap_socket_is_an_absolute_path_or_a_host_and_port() {
        for text in ["/run/dnstap.sock", "collector:6000", "[::1]:65535"] {
            assert_eq!(read_socket(text).as_deref(), Some(text));
        }
        for text in ["dnstap.sock", ":6000", "collector:", "collector:65536"] {
            assert_eq!(read_socket(text), None, "{text}");
        }
    }
}
