//! Rehearses the takeover of the agent's data directory, while Consul runs on it.

use std::path::Path;

use herald_config::{ASSUMED_DATA_DIR, Config};
use herald_import::{AgentFiles, Directory, ImportError, Takeover};
use herald_operator::doctor::{Finding, Status};

use crate::cli::agent_self::Settings;

const CHECK: &str = "data directory";
const RUN_THERE: &str =
    "run this command on the agent's machine, as its user and in its working directory";

/// Reads what the takeover would, for the agent with these `settings`.
///
/// # Errors
/// The finding that says why the directory was not read, or why the takeover would fail.
pub(super) fn rehearse(settings: &Settings) -> Result<Takeover, Finding> {
    let path = settings.data_dir.as_deref().unwrap_or_default();
    let not_examined = |reason: &str| {
        let text = format!("{path:?} was not examined: {reason}");
        Status::Warning.finding(CHECK, text, RUN_THERE)
    };

    let Some(directory) = Directory::detect(Path::new(path)) else {
        return Err(not_examined("it has no files of Consul here"));
    };
    // An agent on another machine may have the same path as one on this machine.
    match directory.is_in_use() {
        Ok(true) => {}
        Ok(false) => return Err(not_examined("Consul is not running on it here")),
        Err(error) => return Err(not_examined(&describe(&error))),
    }

    directory.rehearse(settings.is_server).map_err(|error| {
        let text = format!("herald would not start: {}", describe(&error));
        Status::Failure.finding(CHECK, text, "")
    })
}

/// Warns if herald, started with `config`, would not open the directory of the running agent.
pub(super) fn compare(config: &Config, settings: &Settings) -> Option<Finding> {
    let identity = &config.identity;
    let configured = match &identity.consul_directory {
        Some(directory) => directory.path(),
        None => identity.data_dir.as_deref()?,
    };
    let running = Path::new(settings.data_dir.as_deref()?).canonicalize().ok()?;

    // Files without `data_dir` have a warning of their own.
    let is_missing = configured == Path::new(ASSUMED_DATA_DIR);
    let is_same = configured.canonicalize().is_ok_and(|path| path == running);
    if is_missing || is_same {
        return None;
    }
    let text = format!(
        "the files name {}, but Consul runs on {}",
        configured.display(),
        running.display()
    );
    let fix = "check this agent's own files, and give herald the same -data-dir as Consul";
    Some(Status::Warning.finding(CHECK, text, fix))
}

/// Names what herald would leave out of `files`, with the agent's `config` if that is known.
pub(super) fn check(
    files: Option<&AgentFiles>,
    config: Option<&Config>,
    settings: &Settings,
) -> Vec<Finding> {
    let Some(files) = files else {
        let text = "herald would go on with its own files from an earlier takeover";
        let fix = "to take over Consul's, remove the subdirectory herald of data_dir";
        return vec![Status::Warning.finding(CHECK, text, fix)];
    };

    let mut losses: Vec<String> = files.skipped.iter().map(describe).collect();
    if let Some(config) = config {
        let mut limits = config.local.limits.clone();
        // A flag may set this, and the files do not show it.
        if settings.enable_remote_script_checks {
            limits.enable_script_checks = true;
        }
        let node = config.identity.node.clone();
        losses.extend(files.registrations.refusals(limits, settings.is_server, node));
    }
    let warn = |loss| Status::Warning.finding(CHECK, format!("would be left out: {loss}"), "");
    losses.iter().map(warn).collect()
}

fn describe(error: &ImportError) -> String {
    format!("{}: {}", error.path.display(), error.reason)
}
