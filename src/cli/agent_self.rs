//! The parts of `/v1/agent/self` that commands read from both herald and Consul. A field that the
//! agent does not send has its default.

use std::collections::BTreeMap;

use serde::Deserialize;

/// What an agent says about itself.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AgentSelf {
    #[serde(rename = "Config")]
    pub(super) identity: Identity,
    #[serde(rename = "DebugConfig")]
    pub(super) settings: Settings,
    /// The statistics, by group and name.
    #[serde(rename = "Stats")]
    stats: BTreeMap<String, BTreeMap<String, String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Identity {
    pub(super) datacenter: String,
    pub(super) node_name: String,
    /// The Consul version that the agent reports.
    pub(super) version: String,
}

/// The settings that the agent runs with, which include its flags.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a setting")]
pub(super) struct Settings {
    #[serde(rename = "ACLsEnabled")]
    pub(super) acls_enabled: bool,
    pub(super) bootstrap: bool,
    pub(super) bootstrap_expect: i64,
    pub(super) data_dir: Option<String>,
    #[serde(rename = "DNSDomain")]
    pub(super) dns_domain: Option<String>,
    pub(super) enable_remote_script_checks: bool,
    #[serde(rename = "ServerMode")]
    pub(super) is_server: bool,
}

impl AgentSelf {
    /// Returns whether the agent is Consul Enterprise.
    pub(super) fn is_enterprise(&self) -> bool {
        let edition = self.stats.get("build").and_then(|build| build.get("version_metadata"));
        self.identity.version.contains("+ent") || edition.is_some_and(|name| name == "ent")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enterprise_is_recognized_by_its_version_or_its_build() {
        for (text, expected) in [
            (r#"{"Config": {"Version": "1.8.7+ent"}}"#, true),
            (r#"{"Stats": {"build": {"version_metadata": "ent"}}}"#, true),
            (r#"{"Config": {"Version": "1.8.7"}, "Stats": {"build": {}}}"#, false),
        ] {
            let agent: AgentSelf = serde_json::from_str(text).unwrap();
            assert_eq!(agent.is_enterprise(), expected, "{text}");
        }
    }
}
