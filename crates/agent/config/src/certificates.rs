//! Loads the TLS files of each protocol that uses them, and hands them to the components.

use herald_document::Node;
use herald_pki::Role;
use herald_tls::{Audience, Protocol, Severity, Tls, TlsConfig, TlsError};

use super::Config;
use super::error::ConfigError;

/// Loads the certificates that `config` needs. `tree` supplies the locations for errors.
pub(super) fn load(config: &mut Config, tree: &Node) -> Result<(), ConfigError> {
    let mut rpc_settings = config.tls.rpc();
    let are_verifying = rpc_settings.verify_incoming;
    // A client agent accepts no incoming RPC connections.
    rpc_settings.verify_incoming &= config.identity.server;
    if rpc_settings != TlsConfig::default() {
        if !config.identity.server {
            rpc_settings.audience = Audience::Servers { are_verifying };
        }
        let tls = read(config, tree, Protocol::Rpc, &rpc_settings)?;
        if config.local.limits.use_agent_tls {
            config.local.limits.agent_tls = Some(tls.clone());
        }
        if let Some(rpc) = &mut config.rpc {
            rpc.tls = rpc_settings.accepts_tls().then(|| tls.clone());
            rpc.tls_only = rpc_settings.verify_incoming;
        }
        config.rpc_pool.tls = rpc_settings.verifies_servers().then_some(tls);
        config.leader.verifies_servers = rpc_settings.verify_server_hostname;
        // Raft connects to other servers with the same TLS settings as RPC.
        config.raft.tls.clone_from(&config.rpc_pool.tls);
    }
    if !has_certificate(&config.tls.select(Protocol::Https)) {
        // Consul opens the port and fails every handshake. A closed port serves as little.
        config.http.listen_tls.clear();
    }
    if !config.http.listen_tls.is_empty() {
        config.http.tls = Some(read_listener(config, tree, Protocol::Https, "ports.https")?);
    }
    if config.dns.iter().any(|dns| !dns.listen_tls.is_empty()) {
        let tls = read_listener(config, tree, Protocol::Dns, "ports.dns_tls")?;
        config.dns.iter_mut().for_each(|dns| dns.tls = Some(tls.clone()));
    }
    Ok(())
}

/// Returns whether `settings` names at least one of a certificate and its key.
fn has_certificate(settings: &TlsConfig) -> bool {
    settings.cert_file.is_some() || settings.key_file.is_some()
}

/// Loads the files for a listener that the setting `port` has enabled.
fn read_listener(
    config: &mut Config,
    tree: &Node,
    protocol: Protocol,
    port: &str,
) -> Result<Tls, ConfigError> {
    let (mut settings, section) = (config.tls.select(protocol), protocol.section());
    if !has_certificate(&settings) {
        let message = format!(
            "needs cert_file and key_file, in tls.defaults or {section}; \
             `herald tls cert create` creates them"
        );
        return Err(tree.problem(port, &message).into());
    }
    // A `ca_file` takes precedence over a `ca_path`. An inherited one must not, or the listener
    // would admit the clients of other CAs than its own section names.
    let has = |name| tree.find(&format!("{section}.{name}")).is_some();
    if has("ca_path") && settings.ca_path.is_some() && !has("ca_file") {
        settings.ca_file = None;
    }
    read(config, tree, protocol, &settings)
}

/// Loads the files that `settings` names, and adds them to [`Config::certificates`].
fn read(
    config: &mut Config,
    tree: &Node,
    protocol: Protocol,
    settings: &TlsConfig,
) -> Result<Tls, ConfigError> {
    let tls = match Tls::load(settings, &config.certificate_name(Role::Server)) {
        // A TLS setting has several spellings. Report the one that the operator used, so that the
        // error has a file and line.
        Err(TlsError::MissingSetting { setting, lacking }) => {
            let key = protocol.setting_as_written(tree, setting);
            return Err(tree.problem(&key, &format!("needs {lacking}")).into());
        }
        loaded => loaded?,
    };
    if let Some(flaw) = tls.flaw()
        && flaw.severity == Severity::Fatal
    {
        return Err(TlsError::Flaw(flaw).into());
    }
    config.certificates.push((protocol, tls.clone()));
    Ok(tls)
}
