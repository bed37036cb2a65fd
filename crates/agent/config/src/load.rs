//! Finds and reads configuration files, and merges all sources. In order of increasing precedence:
//! development defaults, files, flags and `-hcl` fragments.

use std::fs;
use std::path::Path;

use serde_json::json;

use herald_document::{Entry, Node, Problem, SourceLocation, Value};
use herald_hcl as hcl;

use super::error::ConfigError;
use super::flags::{Flags, Format, cannot_read, find_files};
use super::{Config, assemble};

/// The placeholder that [`Config::load_partial`] uses as `data_dir` if the files set none.
pub const ASSUMED_DATA_DIR: &str = "/nonexistent";

/// Maximum size of a configuration file, in bytes.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

/// The defaults of `-dev`, which files and flags override.
const DEV_DEFAULTS: &str = r#"{
    "bind_addr": "127.0.0.1", "log_level": "DEBUG", "server": true, "ui": true,
    "gossip_lan": {"gossip_interval": "100ms", "probe_interval": "100ms",
        "probe_timeout": "100ms", "suspicion_mult": 3},
    "gossip_wan": {"gossip_interval": "100ms", "probe_interval": "100ms",
        "probe_timeout": "100ms", "suspicion_mult": 3}
}"#;

/// Merges all sources named by `flags` into one tree. Also returns warnings about the files.
pub(super) fn merge(flags: &Flags) -> Result<(Node, Vec<Problem>), ConfigError> {
    let mut merged = Node { location: SourceLocation::default(), value: Value::Object(Vec::new()) };
    if flags.development {
        merged = merged.merge(Node::parse("flag -dev", DEV_DEFAULTS)?);
    }

    let mut documents = Vec::new();
    for (path, format) in find_files(&flags.files, flags.format)? {
        documents.push(read(&path, format)?);
    }
    if let Some((name, text)) = &flags.variable {
        documents.push(Format::Json.parse(name, text)?);
    }

    let mut problems = Vec::new();
    let mut warnings = Vec::new();
    for node in documents {
        // Validate each file on its own, so that an error counts even if a later file or flag
        // overrides it.
        if let Err(errors) = assemble::read(&node) {
            problems.extend(errors);
        }
        merged = merged.merge(prepare(node, &mut warnings));
    }
    // Report the errors of all files together, so that one run shows them all.
    if !problems.is_empty() {
        return Err(ConfigError::Values(problems));
    }

    for setting in &flags.settings {
        merged = merged.merge(setting.to_node());
    }
    for fragment in &flags.fragments {
        let node = hcl::parse("flag -hcl", fragment)?;
        merged = merged.merge(prepare(node, &mut warnings));
    }
    Ok((merged, warnings))
}

/// Settings that define what an agent registers and watches. They often live in separate files.
const DEFINITION_KEYS: [&str; 5] = ["service", "services", "check", "checks", "watches"];

/// Fills in settings that an agent would get from other files or flags, so that `tree` can be
/// validated alone.
pub(super) fn fill_missing(tree: Node, warnings: &mut Vec<Problem>) -> Result<Node, Problem> {
    // There is nothing to fill in if the tree has `data_dir`, or if it is empty, which validation
    // should reject.
    if tree.entries().is_empty() || tree.find("data_dir").is_some() {
        return Ok(tree);
    }
    let is_definition = |entry: &Entry| entry.has_key_in(&DEFINITION_KEYS);
    let defaults = if tree.entries().iter().all(is_definition) {
        // Services, checks and watches alone say nothing about the agent. Assume a loopback
        // address, so that the result does not depend on this machine's addresses. Assume too that
        // the agent allows script checks.
        json!({"data_dir": ASSUMED_DATA_DIR, "bind_addr": "127.0.0.1", "enable_local_script_checks": true})
    } else {
        let message = "is not set: the agent needs it from another file or from -data-dir";
        warnings.push(Problem::for_key("data_dir", message));
        json!({"data_dir": ASSUMED_DATA_DIR})
    };
    // The file's own values override the assumed ones.
    Ok(Node::parse("assumed defaults", &defaults.to_string())?.merge(tree))
}

/// Normalises a file for merging, and appends its warnings to `warnings`.
fn prepare(mut node: Node, warnings: &mut Vec<Problem>) -> Node {
    warnings.extend(node.duplicate_key_warnings());
    // Some settings have two names. Convert them to one name before merging, so that the last file
    // wins whichever name it uses.
    node.rename_to_alias("ui_config", "enabled", "ui");
    node.rename_to_alias("ui_config", "content_path", "ui_content_path");
    node.rename_to_alias("ui_config", "dir", "ui_dir");
    node
}

/// The only settings allowed in a service file.
const SERVICE_KEYS: [&str; 2] = ["service", "services"];

/// A file that contains only service definitions.
#[derive(Debug)]
pub struct ServiceFile {
    /// The services as written in the file, in order.
    pub services: Vec<serde_json::Value>,
    /// Warnings about content that is accepted but probably unintended.
    pub warnings: Vec<Problem>,
}

/// Reads a file that contains only services: as HCL if its name ends in `.hcl`, otherwise as JSON.
///
/// # Errors
/// The file cannot be read or parsed, or contains something that an agent would reject in its own
/// configuration.
pub fn read_services(path: &Path) -> Result<ServiceFile, ConfigError> {
    let node = read_service_file(path)?;
    assemble::read(&node).map_err(ConfigError::Values)?;
    Ok(ServiceFile::from_node(node))
}

/// Reads a file of services to deregister. Each service needs only an ID or a name.
///
/// # Errors
/// The file cannot be read or parsed, or contains other settings.
pub fn read_services_to_remove(path: &Path) -> Result<ServiceFile, ConfigError> {
    read_service_file(path).map(ServiceFile::from_node)
}

fn read_service_file(path: &Path) -> Result<Node, ConfigError> {
    let node = read(path, Format::from_extension(path).unwrap_or(Format::Json))?;

    let is_unexpected = |entry: &&Entry| !entry.has_key_in(&SERVICE_KEYS);
    if let Some(Entry { key, location, .. }) = node.entries().iter().find(is_unexpected) {
        let message = format!("invalid config key {key}, expected service or services");
        return Err(Problem::at(location.clone(), message).into());
    }
    Ok(node)
}

impl ServiceFile {
    fn from_node(node: Node) -> Self {
        let warnings = node.duplicate_key_warnings();
        let entries = match node.value {
            Value::Object(entries) => entries,
            _ => Vec::new(),
        };

        let mut definitions = Vec::new();
        for entry in entries {
            // Both `service` and `services` take either one definition or a list.
            let mut node = entry.node;
            node.wrap_in_list();
            match node.value {
                Value::List(items) => definitions.extend(items),
                _ => definitions.push(node),
            }
        }
        definitions.retain(|node| !matches!(node.value, Value::Null));
        Self { services: definitions.iter().map(Node::to_json).collect(), warnings }
    }
}

fn read(path: &Path, format: Format) -> Result<Node, ConfigError> {
    // Check the size first, so that a wrong path cannot fill the memory.
    let bytes = fs::metadata(path).map_err(cannot_read(path))?.len();
    if bytes > MAX_FILE_BYTES {
        return Err(ConfigError::Size { path: path.to_owned(), bytes, max: MAX_FILE_BYTES });
    }
    let text = fs::read_to_string(path).map_err(cannot_read(path))?;
    Ok(format.parse(&path.display().to_string(), &text)?)
}

impl Config {
    /// Loads the configuration from `flags` and the files they name.
    ///
    /// # Errors
    /// Returns the errors found, each with its file, line and setting.
    pub fn load(flags: &Flags) -> Result<Self, ConfigError> {
        // Record the versions before reading, so that a change during the read causes a reload.
        let file_versions = flags.file_versions();
        let (tree, warnings) = merge(flags)?;
        Ok(Self { file_versions, ..assemble::assemble(&tree, &warnings, flags)? })
    }

    /// Loads files that may hold only part of a configuration, such as one service. Use the result
    /// for [`Config::validate`], not for starting an agent.
    ///
    /// # Errors
    /// As [`Config::load`], except that `data_dir` may be missing.
    pub fn load_partial(flags: &Flags) -> Result<Self, ConfigError> {
        let (tree, mut warnings) = merge(flags)?;
        let tree = fill_missing(tree, &mut warnings)?;
        assemble::assemble(&tree, &warnings, flags)
    }
}

/// Parses HCL and validates its settings like a configuration file, for fuzzing.
#[cfg(fuzzing)]
pub fn parse_hcl(text: &str) -> Result<serde_json::Value, Problem> {
    let node = herald_hcl::parse("fuzz.hcl", text)?;
    drop(assemble::read(&node));
    Ok(node.to_json())
}
