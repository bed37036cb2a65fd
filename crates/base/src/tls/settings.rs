//! TLS configuration keys. Consul accepts each key both at the top level and in the sections of the
//! `tls` block.
//!
//! Both forms may be present if their values agree. That happens in files that are shared by agents
//! of several releases.

use std::path::PathBuf;

use crate::document::keys::Key;
use crate::document::{Fields, FromField, Node};

/// The sections of `tls` that apply to the agent RPC. If a key is in both sections, the first
/// section wins.
const SECTIONS: [&str; 2] = ["tls.internal_rpc", "tls.defaults"];

/// Declares a key that is accepted both at the top level and in the sections of `tls`.
pub(super) fn setting<T: FromField + PartialEq + 'static>(name: &'static str) -> Key<T> {
    Key::new(name, move |source| {
        let top = source.fields.get(name);
        from_sections(source.fields, name, top)
    })
}

/// Declares the setting `verify_incoming`. At the top level, either `verify_incoming` or
/// `verify_incoming_rpc` enables it.
pub(super) fn verify_incoming() -> Key<bool> {
    Key::new("verify_incoming|verify_incoming_rpc", |source| {
        let rpc_only: Option<bool> = source.fields.get("verify_incoming_rpc");
        // `None < Some(false) < Some(true)`, so `max` is true if either key is.
        let top = rpc_only.max(source.fields.get("verify_incoming"));
        from_sections(source.fields, "verify_incoming", top)
    })
}

/// Returns the value of `name` in the sections of `tls`, or else `top`, its value at the top level.
/// Records an error if the two differ.
fn from_sections<T: FromField + PartialEq>(
    fields: &mut Fields<'_>,
    name: &'static str,
    top: Option<T>,
) -> Option<T> {
    let mut section_value = None;
    // Take the key from every section, even after a match, or it would be reported as unknown.
    for section in SECTIONS {
        if let Some(mut field) = fields.section(section).take(name)
            && let Some(value) = field.get()
            && section_value.is_none()
        {
            if top.as_ref().is_some_and(|top| *top != value) {
                let conflict = format!("conflicts with {name}, which is another spelling of it");
                field.reject::<()>(conflict);
            }
            section_value = Some(value);
        }
    }
    section_value.or(top)
}

/// Returns the spelling of the setting `name` that the configuration `tree` uses, such as
/// `tls.defaults.ca_file` for `ca_file`.
pub fn setting_as_written(tree: &Node, name: &str) -> String {
    let keys = SECTIONS.map(|section| format!("{section}.{name}"));
    let mut keys = keys.into_iter().chain([format!("{name}_rpc")]);
    let written = keys.find(|key| tree.find(key).is_some());
    written.unwrap_or_else(|| name.to_owned())
}

/// Converts a path to JSON for `/v1/agent/self`. An unset path becomes an empty string.
#[expect(
    clippy::ref_option,
    reason = "`shown_as` passes a reference to the field"
)]
pub(super) fn path(path: &Option<PathBuf>) -> serde_json::Value {
    path.clone().unwrap_or_default().to_string_lossy().into()
}
