//! Finds and reads configuration files, and merges all sources. In order of increasing precedence:
//! development defaults, files, flags and `-hcl` fragments.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde_json::json;

use herald_base::document::{Entry, Node, Problem, SourceLocation, Value, hcl};

use super::assemble;
use super::error::ConfigError;

/// The `data_dir` of a partial configuration that sets none.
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

/// The configuration sources given on the command line.
#[derive(Clone, Debug, Default)]
pub struct Flags {
    /// Development mode: a single in-memory server on the loopback address.
    pub development: bool,
    /// Files and directories in the order given.
    pub files: Vec<PathBuf>,
    /// The format of all files, regardless of extension (`-config-format`).
    pub format: Option<Format>,
    /// The name and value of an environment variable that holds JSON. It is treated as one more
    /// file, after all other files.
    pub variable: Option<(String, String)>,
    /// HCL fragments (`-hcl`), which override everything else.
    pub fragments: Vec<String>,
    /// Flags that correspond to a setting.
    pub settings: Vec<Setting>,
}

/// The format of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `.json`.
    Json,
    /// `.hcl`.
    Hcl,
}

impl FromStr for Format {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "json" => Ok(Self::Json),
            "hcl" => Ok(Self::Hcl),
            _ => Err("expected hcl or json"),
        }
    }
}

impl Format {
    /// Infers the format from a file's extension.
    fn from_extension(path: &Path) -> Option<Self> {
        let extension = path.extension()?.to_str()?;
        extension.parse().ok()
    }

    fn parse(self, source: &str, text: &str) -> Result<Node, Problem> {
        match self {
            // Tools create an empty file first, and fill it for a later reload.
            Self::Json if text.trim().is_empty() => Node::parse(source, "{}"),
            Self::Json => Node::parse(source, text),
            Self::Hcl => hcl::parse(source, text),
        }
    }
}

/// A flag that corresponds to a setting and overrides the files.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The flag's name without dashes.
    pub flag: &'static str,
    /// The corresponding setting, such as `ports.dns`.
    pub key: &'static str,
    /// The flag's value.
    pub value: SettingValue,
}

/// The value of a flag.
#[derive(Clone, Debug)]
pub enum SettingValue {
    /// A string.
    Text(String),
    /// An integer.
    Number(i64),
    /// A boolean.
    Boolean(bool),
    /// One item of a list, as in `-retry-join 10.0.0.1`.
    Item(String),
    /// One pair of a map, as in `-node-meta rack:7`.
    Pair(String, String),
}

/// Merges all sources named by `flags` into one tree. Also returns warnings about the files.
pub(super) fn merge(flags: &Flags) -> Result<(Node, Vec<Problem>), ConfigError> {
    let mut merged = Node { location: SourceLocation::default(), value: Value::Object(Vec::new()) };
    if flags.development {
        merged = merged.merge(Node::parse("flag -dev", DEV_DEFAULTS)?);
    }
    let (mut problems, mut warnings) = (Vec::new(), Vec::new());
    let files = find_files(&flags.files, flags.format)?.into_iter();
    let files = files.map(|(path, format)| read(&path, format));
    let variable = flags.variable.iter();
    let variable = variable.map(|(name, text)| Ok(Format::Json.parse(name, text)?));
    for node in files.chain(variable) {
        let node = node?;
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
        // address, so that the result does not depend on this machine's addresses.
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

/// Each configuration file with its size and the time of its last change.
pub type FileVersions = Vec<(PathBuf, u64, std::time::SystemTime)>;

impl Flags {
    /// Returns `None` if a file cannot be read. This blocks.
    pub fn file_versions(&self) -> Option<FileVersions> {
        let version = |(path, _): (PathBuf, Format)| {
            let file = fs::metadata(&path).ok()?;
            Some((path, file.len(), file.modified().ok()?))
        };
        find_files(&self.files, self.format).ok()?.into_iter().map(version).collect()
    }
}

impl Setting {
    /// Builds the tree of an equivalent configuration file.
    fn to_node(&self) -> Node {
        let location = SourceLocation::new(format!("flag -{}", self.flag), None);
        let node = |value| Node { location: location.clone(), value };
        let leaf = match self.value.clone() {
            SettingValue::Text(text) => node(Value::Text(text)),
            SettingValue::Number(number) => node(Value::Number(number.into())),
            SettingValue::Boolean(value) => node(Value::Boolean(value)),
            SettingValue::Item(text) => node(Value::List(vec![node(Value::Text(text))])),
            SettingValue::Pair(key, text) => node(Value::Text(text)).nest_under(&key),
        };
        // `ports.dns` becomes `{"ports": {"dns": …}}`, built from the inside out.
        self.key.rsplit('.').fold(leaf, Node::nest_under)
    }
}

/// Lists the files to read. Each directory is replaced by its `.json` and `.hcl` files in name
/// order, or by all its files if `format` is set.
fn find_files(
    paths: &[PathBuf],
    format: Option<Format>,
) -> Result<Vec<(PathBuf, Format)>, ConfigError> {
    let mut files = Vec::new();
    for path in paths {
        // A file that is named explicitly must have a known format. In a directory, files of
        // unknown format are skipped.
        if !fs::metadata(path).map_err(cannot_read(path))?.is_dir() {
            let path = path.clone();
            match format.or_else(|| Format::from_extension(&path)) {
                Some(format) => files.push((path, format)),
                None => return Err(ConfigError::Extension { path }),
            }
            continue;
        }
        let mut directory_files = Vec::new();
        for entry in fs::read_dir(path).map_err(cannot_read(path))? {
            let path = entry.map_err(cannot_read(path))?.path();
            let Some(format) = format.or_else(|| Format::from_extension(&path)) else {
                continue;
            };
            // A dangling link or an inaccessible file is an error. Skipping it would silently
            // remove its services from the catalog.
            if fs::metadata(&path).map_err(cannot_read(&path))?.is_file() {
                directory_files.push((path, format));
            }
        }
        // Later files win, and `read_dir` returns them in no defined order.
        directory_files.sort_by(|(left, _), (right, _)| left.cmp(right));
        files.extend(directory_files);
    }
    Ok(files)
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
        let nodes = entries.into_iter().flat_map(|entry| {
            // Both `service` and `services` take either one definition or a list.
            let mut node = entry.node;
            node.wrap_in_list();
            match node.value {
                Value::List(items) => items,
                _ => vec![node],
            }
        });
        let present = nodes.filter(|node| !matches!(node.value, Value::Null));
        Self { services: present.map(|node| node.to_json()).collect(), warnings }
    }
}

/// Returns a function that converts an I/O error on `path` to a configuration error.
fn cannot_read(path: &Path) -> impl FnOnce(io::Error) -> ConfigError {
    move |source| {
        let path = path.to_owned();
        ConfigError::Read { path, source }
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
