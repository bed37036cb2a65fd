//! Accepts the old names of renamed settings, with a warning.

use herald_base::document::{Node, Problem, Value};

/// The enclosing block, the old name and the current name of each renamed setting.
pub(super) const RENAMED: [(&str, &str, &str); 9] = [
    ("limits", "catalog_octets_max", "catalog_max_bytes"),
    ("limits", "kv_octets_max", "kv_max_bytes"),
    ("limits", "session_octets_max", "session_max_bytes"),
    (
        "limits",
        "client_queries_max",
        "max_prepared_queries_per_client",
    ),
    ("limits", "node_sessions_max", "max_sessions_per_node"),
    ("dns_config", "udp_response_max", "max_udp_size"),
    ("dns_config", "tcp_connections_max", "max_tcp_conns"),
    ("dns_config.transfer", "records_max", "max_records_per_type"),
    ("dns_config.transfer", "notify_pause", "notify_interval"),
];

/// Replaces the old names in one file, and appends a warning for each.
///
/// This runs before files are merged, so a later file overrides an earlier one under either name.
pub(super) fn rename(mut file: Node, warnings: &mut Vec<Problem>) -> Node {
    rename_below("", &mut file, warnings);
    file
}

/// Replaces the old names in `node` and its nested objects. `block` is the dotted path of `node`,
/// which is empty at the top level.
fn rename_below(block: &str, node: &mut Node, warnings: &mut Vec<Problem>) {
    let Value::Object(entries) = &mut node.value else {
        return;
    };
    for entry in entries {
        let key = entry.key.to_ascii_lowercase();
        let path = format!("{block}.{key}");
        let path = path.trim_start_matches('.');
        match RENAMED.iter().find(|it| (it.0, it.1) == (block, &key)) {
            Some(&(_, _, new_name)) => {
                let message = format!("is deprecated: use {block}.{new_name}");
                warnings.push(Problem::at(entry.location.clone(), message).with_parent(path));
                new_name.clone_into(&mut entry.key);
            }
            None => rename_below(path, &mut entry.node, warnings),
        }
    }
}
