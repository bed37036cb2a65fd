//! Rehearses the takeover of the agent's data directory, while Consul runs on it.

use std::path::Path;

use herald_config::{ASSUMED_DATA_DIR, Config};
use herald_import::{AgentFiles, Directory, ImportError, Takeover};
use herald_operator::doctor::{Finding, Status};

use crate::cli::agent_self::Settings;
use crate::cli::progress;

const CHECK: &str = "data directory";
const RUN_THERE_FIX: &str =
    "run this command on the agent's machine, as its user and in its working directory";

/// Reads the files that a takeover would read, for the agent with these `settings`. Writes nothing.
///
/// # Errors
/// The finding that says why the directory was not read, or why the takeover would fail.
pub(super) fn rehearse(settings: &Settings) -> Result<Takeover, Finding> {
    let path = settings.data_dir.as_deref().unwrap_or_default();
    let not_examined = |reason: &str| {
        let text = format!("{path:?} was not examined: {reason}");
        Status::Warning.finding(CHECK, text, RUN_THERE_FIX)
    };

    let Some(directory) = Directory::detect(Path::new(path)) else {
        return Err(not_examined("it has no files of Consul here"));
    };
    // The queried agent may run on another machine, and its path may exist here too. So examine the
    // directory only if Consul is running on it.
    match directory.is_in_use() {
        Ok(true) => {}
        Ok(false) => return Err(not_examined("Consul is not running on it here")),
        Err(error) => return Err(not_examined(&describe(&error))),
    }

    let _progress = progress::spinner("Reading the data directory");
    directory.rehearse(settings.is_server).map_err(|error| {
        let text = format!("herald would not start: {}", describe(&error));
        Status::Failure.finding(CHECK, text, "")
    })
}

/// Warns if herald, started with `config`, would not open the directory of the running agent.
pub(super) fn compare(config: &Config, settings: &Settings) -> Option<Finding> {
    let identity = &config.identity;
    // For a directory that Consul has used, `identity.data_dir` is herald's subdirectory of it.
    let configured = match &identity.consul_directory {
        Some(directory) => directory.path(),
        None => identity.data_dir.as_deref()?,
    };
    let running = Path::new(settings.data_dir.as_deref()?).canonicalize().ok()?;

    // Configuration files that set no `data_dir` get a placeholder, and a warning of their own.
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

/// Warns about each item in Consul's `files` that herald would leave out. If the agent's `config`
/// is known, that includes the services and checks that the agent would refuse to restore.
///
/// `files` is `None` if herald already has a directory of its own from an earlier takeover.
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
        // A flag may enable script checks, which the configuration files would not show.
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
