//! Loads the TLS files of each protocol that uses them, and hands them to the components.

use herald_document::Node;
use herald_pki::Role;
use herald_tls::{Audience, Protocol, Severity, Tls, TlsConfig, TlsError};

use super::Config;
use super::error::ConfigError;
use super::security::{CertificateSource, closed_cluster_store};

/// Loads the certificates that `config` needs. `tree` supplies the locations for errors.
pub(super) fn load(config: &mut Config, tree: &Node) -> Result<(), ConfigError> {
    load_rpc(config, tree)?;

    if !has_certificate(&config.tls.select(Protocol::Https)) {
        // Consul opens the port and fails every handshake, so closing it loses no request.
        config.http.listen_tls.clear();
    }
    if !config.http.listen_tls.is_empty() {
        config.http.tls = Some(read_listener(config, tree, Protocol::Https, "ports.https")?);
    }

    if config.dns.as_ref().is_some_and(|dns| !dns.listen_tls.is_empty()) {
        let tls = read_listener(config, tree, Protocol::Dns, "ports.dns_tls")?;
        if let Some(dns) = &mut config.dns {
            dns.tls = Some(tls);
        }
    }
    Ok(())
}

/// Loads the certificates for RPC, if it has TLS settings. Raft and health checks share them.
fn load_rpc(config: &mut Config, tree: &Node) -> Result<(), ConfigError> {
    let is_client_agent = !config.identity.server;
    let mut settings = config.tls.rpc();
    // A client agent takes its own `verify_incoming` as a sign that the servers verify their
    // callers. Read it before it is cleared below.
    let are_verifying = settings.verify_incoming;
    if is_client_agent {
        // A client agent accepts no incoming RPC connections.
        settings.verify_incoming = false;
    }
    // RPC has no TLS settings. Check this before `audience` is changed from its default.
    if settings == TlsConfig::default() {
        return Ok(());
    }
    if is_client_agent {
        settings.audience = Audience::Servers { are_verifying };
    }

    let tls = read(config, tree, Protocol::Rpc, &settings)?;
    require_cluster_ca(config, tree, &tls)?;
    if config.local.limits.use_agent_tls {
        config.local.limits.agent_tls = Some(tls.clone());
    }
    if let Some(rpc) = &mut config.rpc {
        rpc.tls = settings.accepts_tls().then(|| tls.clone());
        rpc.tls_only = settings.verify_incoming;
    }
    config.rpc_pool.tls = settings.verifies_servers().then_some(tls);
    config.leader.verifies_servers = settings.verify_server_hostname;
    // Raft connects to other servers with the same TLS settings as RPC.
    config.raft.tls.clone_from(&config.rpc_pool.tls);
    Ok(())
}

/// Rejects configured CAs with which a member of a closed cluster would trust none of the others.
fn require_cluster_ca(config: &Config, tree: &Node, tls: &Tls) -> Result<(), ConfigError> {
    if matches!(config.security.source, CertificateSource::ClosedCluster(_)) {
        return Ok(());
    }
    let Some(store) = config.identity.data_dir.as_deref().map(closed_cluster_store) else {
        return Ok(());
    };
    let Ok(cluster_ca) = store.ca_certificate() else {
        return Ok(());
    };
    if tls.ca_certificates_der().contains(&cluster_ca) {
        return Ok(());
    }

    let setting = if config.tls.rpc().ca_file.is_some() { "ca_file" } else { "ca_path" };
    let message = format!(
        "lacks {}, so it would cut this agent off from its closed cluster. Settings for HTTPS \
         belong in tls.https; to change to your own certificates, see docs/closed-cluster.md",
        store.ca_file().display()
    );
    Err(tree.problem(&Protocol::Rpc.setting_as_written(tree, setting), &message).into())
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
    let mut settings = config.tls.select(protocol);
    let section = protocol.section();
    if !has_certificate(&settings) {
        let message = format!(
            "needs cert_file and key_file, in tls.defaults or {section}; \
             `herald tls cert create` creates them"
        );
        return Err(tree.problem(port, &message).into());
    }
    // A `ca_file` normally takes precedence over a `ca_path`. But if this listener's section has
    // only a `ca_path`, ignore an inherited `ca_file`. Otherwise the listener would admit the
    // clients of CAs that its own section does not name.
    let section_has = |name| tree.find(&format!("{section}.{name}")).is_some();
    if section_has("ca_path") && settings.ca_path.is_some() && !section_has("ca_file") {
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
