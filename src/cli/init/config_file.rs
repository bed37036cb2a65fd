//! The configuration file that `herald init` writes.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context as _, Result, anyhow, ensure};
use itertools::Itertools as _;
use serde::Serialize;
use serde_json::json;

use herald_config::{Config, Flags};
use herald_operator::encryption::Recipient;
use herald_trust::Member;

use super::options::Options;
use crate::cli::environment::DEFAULT_DATA_DIR;

/// The name sorts first, so that the operator's files override this one.
const FILE_NAME: &str = "00-init.hcl";
/// The file has no secret, and the agent's user must be able to read it whatever root's umask is.
const FILE_MODE: u32 = 0o644;

/// The settings in the file.
pub(super) struct ConfigFile<'a> {
    options: &'a Options,
    node: Option<String>,
    datacenter: String,
    /// The datacenter in which the cluster was created, unless this machine creates it.
    home: Option<String>,
    pub(super) data_dir: PathBuf,
    pub(super) bootstrap_expect: u32,
    retry_join: Vec<String>,
}

impl<'a> ConfigFile<'a> {
    pub(super) fn new(options: &'a Options, home: Option<&str>) -> Result<Self> {
        let is_alone = options.secret.is_none() && options.join.is_empty();
        Ok(Self {
            options,
            node: options.node.clone(),
            datacenter: options.datacenter.as_deref().or(home).unwrap_or("dc1").to_owned(),
            home: home.map(str::to_owned),
            data_dir: absolute(options.data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR)))?,
            bootstrap_expect: options.bootstrap_expect.unwrap_or(u32::from(is_alone)),
            retry_join: options.join.clone(),
        })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.options.config_dir.join(FILE_NAME)
    }

    /// Returns the configuration that the agent would have with this file, and takes over what that
    /// says about the machine. Nothing is written to the directory.
    pub(super) fn resolve(&mut self) -> Result<Config> {
        let draft =
            std::env::temp_dir().join(format!("herald-init-{:x}.hcl", rand::random::<u64>()));
        File::create_new(&draft)?.write_all(self.render().as_bytes())?;
        // The machine may not have joined yet.
        let fragments = vec!["secure = false".to_owned()];
        let mut flags = Flags { files: vec![draft.clone()], fragments, ..Flags::default() };
        if self.options.config_dir.exists() {
            flags.files.push(self.options.config_dir.clone());
        }
        let loaded = Config::load(&flags);
        fs::remove_file(&draft)?;
        let config = loaded.map_err(|error| {
            anyhow!(error.to_string().replace(&*draft.to_string_lossy(), FILE_NAME))
        })?;

        self.require_flags_apply(&config)?;
        let identity = &config.identity;
        self.node = Some(identity.node.to_string());
        self.datacenter = identity.datacenter.to_string();
        self.data_dir = identity.data_dir.clone().context("data_dir is not set")?;
        Ok(config)
    }

    /// Takes over what the machine has learned by joining.
    pub(super) fn complete(&mut self, member: &Member) {
        // A server that expects only itself would bootstrap a second cluster.
        if self.options.server && self.bootstrap_expect == 0 && member.bootstrap_expect > 1 {
            self.bootstrap_expect = member.bootstrap_expect;
        }
        self.home = Some(member.grant.keys.home.clone());
        let local = member.servers.iter().filter(|server| server.datacenter == self.datacenter);
        self.retry_join.extend(local.map(|server| server.address.ip().to_string()));
    }

    /// Creates the file, completely or not at all. Fails if it exists.
    pub(super) fn write(&self) -> std::io::Result<()> {
        // The agent ignores a file with this extension.
        let temporary = self.path().with_extension(format!("{:x}", rand::random::<u64>()));
        let mut file = File::create_new(&temporary)?;
        file.set_permissions(fs::Permissions::from_mode(FILE_MODE))?;
        file.write_all(self.render().as_bytes())?;
        file.sync_all()?;
        let linked = fs::hard_link(&temporary, self.path());
        fs::remove_file(&temporary)?;
        linked
    }

    /// A file from an earlier life of the machine could make it start a second cluster beside its peers.
    pub(super) fn require_bootstrap_applies(&self, config: &Config) -> Result<()> {
        let options = self.options;
        let expected = config.identity.bootstrap_expect.max(config.identity.bootstrap.into());
        let is_alone_by_mistake = expected == 1 && !options.join.is_empty();
        ensure!(
            !is_alone_by_mistake && options.bootstrap_expect.is_none_or(|flag| flag == expected),
            "bootstrap_expect would be {expected}, which does not fit these flags. Remove it from the files in {}.",
            options.config_dir.display()
        );
        Ok(())
    }

    fn require_flags_apply(&self, config: &Config) -> Result<()> {
        let options = self.options;
        let identity = &config.identity;
        let directory = options.config_dir.display();
        ensure!(
            identity.consul_directory.is_none(),
            "The data directory is Consul's. To take it over, see docs/migrating.md."
        );
        ensure!(
            config.tls.is_ca_issued || !config.tls.rpc().has_ca(),
            "A file in {directory} sets a CA for RPC. One that is only for HTTPS belongs in tls.https."
        );
        for (setting, applies) in [
            ("server", identity.server == options.server),
            ("gossip", !options.no_gossip || !identity.has_gossip),
            ("node_name", options.node.as_ref().is_none_or(|node| node == identity.node.as_str())),
            (
                "datacenter",
                options
                    .datacenter
                    .as_ref()
                    .is_none_or(|name| name.eq_ignore_ascii_case(identity.datacenter.as_str())),
            ),
            (
                "data_dir",
                options.data_dir.is_none() || identity.data_dir.as_ref() == Some(&self.data_dir),
            ),
        ] {
            ensure!(
                applies,
                "A file in {directory} sets {setting} to another value than these flags do."
            );
        }
        Ok(())
    }

    fn render(&self) -> String {
        let options = self.options;
        let mut lines = vec![
            "# Written by `herald init`. You may edit it, and the other files here override it."
                .to_owned(),
        ];
        lines.extend(self.node.as_ref().map(|node| setting("node_name", node)));
        lines.push(setting("datacenter", &self.datacenter));
        if let Some(home) = self.home.as_ref().filter(|home| **home != self.datacenter) {
            lines.push(setting("primary_datacenter", home));
        }
        lines.push(setting("data_dir", self.data_dir.to_string_lossy()));
        lines.extend(options.bind.as_ref().map(|address| setting("bind_addr", address)));
        lines.extend(options.advertise.as_ref().map(|address| setting("advertise_addr", address)));
        lines.push(setting("server", options.server));
        if self.bootstrap_expect > 0 {
            lines.push(setting("bootstrap_expect", self.bootstrap_expect));
        }
        if options.no_gossip {
            lines.push(setting("gossip", false));
        }
        if !self.retry_join.is_empty() {
            lines.push(setting("retry_join", self.retry_join.iter().unique().collect_vec()));
        }

        let https_address = json!(options.bind.as_deref().unwrap_or("0.0.0.0"));
        lines.push(format!(
            r#"
# The agent does not start without the keys of its closed cluster, which are in data_dir.
secure = true

# HTTP callers need a token. The agent has its own, for its node, its files' services and DNS.
acl {{
  enabled = true
  default_policy = "deny"
  enable_token_persistence = true
}}

# HTTP and DNS listen on loopback. Other hosts use HTTPS, with a certificate from the cluster's CA.
addresses {{ https = {https_address} }}
ports {{ https = 8501 }}
ui = true"#
        ));
        if options.server {
            lines.extend(self.snapshot_lines());
        }
        lines.join("\n") + "\n"
    }

    fn snapshot_lines(&self) -> [String; 5] {
        let keys: Vec<_> = self.options.encrypt_to.iter().map(Recipient::as_str).collect();
        [
            "\n# One every hour. Copy them elsewhere, and guard them: they hold the CA's key and all tokens.".to_owned(),
            "snapshots {".to_owned(),
            setting("  dir", self.data_dir.join("snapshots").to_string_lossy()),
            setting("  encrypt_to", keys) + " # public keys from age-keygen",
            "}".to_owned(),
        ]
    }
}

/// HCL reads the values of JSON.
fn setting(name: &str, value: impl Serialize) -> String {
    format!("{name} = {}", json!(value))
}
