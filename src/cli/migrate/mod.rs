//! `herald migrate check`: says what a move from a running Consul would keep and lose.
//!
//! In the move, herald replaces the Consul binary (the swap), and imports Consul's data directory
//! when it first starts (the takeover). This command reads the directory with the code of the
//! takeover, and loads the configuration files as an agent does. So its verdict cannot differ from
//! what happens later.

mod auth_methods;
mod directory;
mod tls_checks;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use itertools::Itertools as _;
use serde::de::DeserializeOwned;

use herald_acl::object::{AuthMethod, Object as _, Policy};
use herald_api::wire::NodeService;
use herald_config::{Config, Flags};
use herald_http_client::HttpClient;
use herald_import::Imported;
use herald_operator::doctor::{Finding, Status};
use herald_store::State;
use herald_store::archive::{self, MAX_STATE_BYTES};
use herald_store::catalog::Instance;

use super::agent_self::{AgentSelf, Settings};
use super::connection::ConnectionFlags;
use super::exit::Exit;
use super::members::Member;
use super::output::FormatFlag;
use super::{Command, block_on, commands, doctor, progress, validate};

pub(super) const COMMANDS: [Command; 1] = commands! {
    "check" => check(Options): "Says what would work, what would be lost, and what to change",
};

/// Maximum number of names in one finding.
const MAX_NAMES: usize = 5;

/// Examines a running Consul before anything is stopped: its state, its members, the settings and the
/// data directory of the agent that is queried, and the given configuration files. Run it as Consul's
/// user on each server, and on one client agent of each kind. It changes nothing, but runs each health
/// check that uses TLS once. Unless it can read a server's directory, it makes Consul's leader
/// take a snapshot, if that loses no auth method. With ACLs, it needs a management token.
///
/// The exit code is 0 if everything would work, 1 if Consul cannot be queried, 2 if something would be
/// lost or needs a look, and 3 if something must be changed first.
#[derive(Debug, clap::Parser)]
struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// The agent's configuration files and directories.
    #[arg(value_hint = clap::ValueHint::AnyPath)]
    files: Vec<PathBuf>,
}

fn check(options: &Options) -> Result<(), Exit> {
    let client = options.connection.client()?;
    let agent: AgentSelf = query_consul(&client, "/v1/agent/self")?;
    let members =
        query_consul::<Option<Vec<Member>>>(&client, "/v1/agent/members")?.unwrap_or_default();
    let settings = &agent.settings;

    let mut findings = check_members(&agent, &members);
    findings.extend(check_agent(settings));
    let methods = list_auth_methods(&client, settings, &mut findings)?;
    let snapshot_warning = auth_methods::snapshot_warning(&methods, &members);

    let mut takeover = directory::rehearse(settings);
    // Only a server's directory has Consul's state. Otherwise the state must come from a snapshot.
    let mut imported = match &mut takeover {
        Ok(takeover) => takeover.imported.take(),
        Err(_) => None,
    };
    // Do not request a snapshot that would lack auth methods. Consul's leader keeps the snapshot
    // that it sends, and would lose those auth methods at its next restart.
    if imported.is_none() && snapshot_warning.is_none() {
        imported = Some(fetch_state(&client)?);
    }
    if let Some(imported) = &imported {
        findings.extend(check_state(imported));
        findings.extend(auth_methods::compare(&methods, &imported.state.acl));
    } else {
        let text = "it was not examined, because a snapshot would lose auth methods";
        let fix = "run this command on a server, as Consul's user";
        findings.push(Status::Warning.finding("state", text, fix));
    }
    findings.extend(snapshot_warning);

    let config = check_files(&options.files, &mut findings);
    if let Some(config) = &config {
        findings.extend(directory::compare(config, settings));
    }
    let mut agent_files = None;
    match takeover {
        Ok(takeover) => {
            agent_files = takeover.agent;
            findings.extend(directory::check(agent_files.as_ref(), config.as_ref(), settings));
        }
        Err(finding) => findings.push(finding),
    }
    findings.extend(block_on(tls_checks::run(config.as_ref(), agent_files.as_ref()))?);
    doctor::report(&findings, options.format)
}

fn query_consul<T: DeserializeOwned>(client: &HttpClient, path: &str) -> Result<T> {
    block_on(client.get::<T>(path))?.with_context(|| format!("Error querying Consul for {path}"))
}

/// Returns Consul's auth methods. If Consul does not list them, adds a finding with the reason, and
/// returns an empty list.
fn list_auth_methods(
    client: &HttpClient,
    settings: &Settings,
    findings: &mut Vec<Finding>,
) -> Result<Vec<AuthMethod>> {
    if !settings.acls_enabled {
        return Ok(Vec::new());
    }
    match block_on(client.get::<Option<Vec<AuthMethod>>>("/v1/acl/auth-methods"))? {
        Ok(methods) => Ok(methods.unwrap_or_default()),
        // A secondary datacenter that does not replicate tokens refuses this request. Such a
        // datacenter has no auth methods, so the check can go on.
        Err(error) => {
            let text = format!("cannot list them: {error}");
            findings.push(Status::Warning.finding(auth_methods::CHECK, text, ""));
            Ok(Vec::new())
        }
    }
}

/// Downloads a snapshot from Consul, and converts it as a takeover would.
fn fetch_state(client: &HttpClient) -> Result<Imported> {
    // The archive has every secret, so it stays in memory.
    let mut bytes = Vec::new();
    let progress = progress::download("Reading a snapshot of Consul");
    let download = client.stream("/v1/snapshot", |chunk| {
        progress.inc(chunk.len() as u64);
        bytes.extend_from_slice(chunk);
        ControlFlow::Continue(())
    });
    block_on(download)?.context("Error getting a snapshot from Consul")?;

    let contents = archive::read(bytes.as_slice(), MAX_STATE_BYTES)?;
    // Only herald writes its release into an archive.
    anyhow::ensure!(
        contents.meta.release.is_empty(),
        "The servers already run herald {}",
        contents.meta.release
    );
    Ok(herald_import::read_archive(&contents)?)
}

/// Lists the first [`MAX_NAMES`] names, and counts the others.
fn some_of<T: std::fmt::Display>(names: &[T]) -> String {
    let listed = names.iter().take(MAX_NAMES).join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

fn check_members(agent: &AgentSelf, members: &[Member]) -> Vec<Finding> {
    const CHECK: &str = "members";
    // The role of a server is `consul`, and that of a client agent is `node`.
    let servers = member_names(members, "consul", Member::is_alive);
    let failed_servers = member_names(members, "consul", Member::has_failed);
    let client_count = member_names(members, "node", Member::is_alive).len();
    let version = &agent.identity.version;

    let summary = format!(
        "Consul {version} has {} servers ({}) and {client_count} client agents",
        servers.len(),
        some_of(&servers)
    );
    let mut findings = vec![Status::Ok.finding(CHECK, summary, "")];

    if !failed_servers.is_empty() {
        let text = format!("these servers have failed: {}", some_of(&failed_servers));
        let fix = "bring them back or `consul force-leave` them, and do not start Consul there after the move";
        findings.push(Status::Warning.finding(CHECK, text, fix));
    }

    if agent.is_enterprise() || members.iter().any(is_in_segment_or_partition) {
        let text = "herald has no namespaces, admin partitions or network segments";
        let fix = "move to Consul's community edition first";
        findings.push(Status::Failure.finding(CHECK, text, fix));
    }
    findings
}

/// Returns the names of the members that have this `role`, and satisfy `has_status`.
fn member_names<'a>(
    members: &'a [Member],
    role: &str,
    has_status: fn(&Member) -> bool,
) -> Vec<&'a str> {
    members
        .iter()
        .filter(|member| member.tag("role") == role && has_status(member))
        .map(|member| member.name.as_str())
        .collect()
}

/// Returns whether a member is in a network segment or an admin partition other than the default.
fn is_in_segment_or_partition(member: &Member) -> bool {
    // The tag `ap` names the member's admin partition.
    let is_in_default_partition = matches!(member.tag("ap"), "" | "default");
    !member.tag("segment").is_empty() || !is_in_default_partition
}

/// Returns a failure if the agent is a server whose `settings` do not let it bootstrap a cluster.
fn check_agent(settings: &Settings) -> Option<Finding> {
    let can_bootstrap = settings.bootstrap || settings.bootstrap_expect != 0;
    if !settings.is_server || can_bootstrap {
        return None;
    }
    let text =
        "herald's servers would not form a cluster, because they do not take over Consul's votes";
    let fix = "set bootstrap_expect to the number of servers";
    Some(Status::Failure.finding("agent", text, fix))
}

/// Reports what herald would take over and lose, and what in the state would stop working.
fn check_state(imported: &Imported) -> Vec<Finding> {
    const CHECK: &str = "state";
    let summary = format!("herald would take over {}", imported.kept());
    let mut findings = vec![Status::Ok.finding(CHECK, summary, "")];
    for loss in imported.left_out.losses() {
        findings.push(Status::Warning.finding(CHECK, format!("would be lost: {loss}"), ""));
    }

    let mesh = mesh_services(&imported.state);
    if !mesh.is_empty() {
        let text = format!(
            "these services use the mesh, and would get neither certificates nor routes: {}",
            some_of(&mesh)
        );
        let fix = "connect them directly, through DNS or the catalog";
        findings.push(Status::Failure.finding("mesh", text, fix));
    }

    let acl = &imported.state.acl;
    for row in acl.all(Policy::KIND) {
        let policy = Policy::from_row(acl, row);
        let rules = policy.rules.as_deref().unwrap_or_default();
        if let Err(problem) = herald_config::RULE_PARSER.parse(rules) {
            let text =
                format!("herald cannot read the rules of the policy {}: {problem}", policy.name);
            let fix = "rewrite them; until then, its tokens would be refused";
            findings.push(Status::Failure.finding("acl", text, fix));
        }
    }
    findings
}

/// Returns the names of the proxies, gateways and mesh-native services.
fn mesh_services(state: &State) -> Vec<&str> {
    let uses_mesh = |instance: &Arc<Instance>| {
        let service = NodeService::new(instance);
        // Only proxies and gateways have a kind.
        !service.kind.is_empty() || service.connect.native
    };
    state
        .catalog
        .services()
        .filter(|service| service.instances().any(uses_mesh))
        .map(|service| service.name.as_str())
        .collect()
}

/// Adds the findings about `files`. Returns their configuration, if it is valid.
fn check_files(files: &[PathBuf], findings: &mut Vec<Finding>) -> Option<Config> {
    const CHECK: &str = "configuration";
    if files.is_empty() {
        let fix = "name the agent's configuration files or directories after the flags";
        findings.push(Status::Warning.finding(CHECK, "no files were checked", fix));
        return None;
    }

    let flags = Flags { files: files.to_vec(), ..Flags::default() };
    match validate::load(&flags) {
        Ok(config) => {
            findings.push(Status::Ok.finding(CHECK, "herald would start with these files", ""));
            for warning in &config.warnings {
                findings.push(Status::Warning.finding(CHECK, warning, ""));
            }
            Some(config)
        }
        Err(error) => {
            let fix = "remove or change this setting";
            for line in error.to_string().lines() {
                findings.push(Status::Failure.finding(CHECK, line.trim(), fix));
            }
            None
        }
    }
}
