//! The configuration flags of the command line, and the files that they name.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fs, io};

use herald_document::{Node, Problem, SourceLocation, Value};
use herald_hcl as hcl;

use crate::error::ConfigError;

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

/// The string is not a [`Format`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected hcl or json")]
pub struct UnknownFormat;

impl FromStr for Format {
    type Err = UnknownFormat;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "json" => Ok(Self::Json),
            "hcl" => Ok(Self::Hcl),
            _ => Err(UnknownFormat),
        }
    }
}

impl Format {
    /// Infers the format from a file's extension.
    pub(crate) fn from_extension(path: &Path) -> Option<Self> {
        let extension = path.extension()?.to_str()?;
        extension.parse().ok()
    }

    pub(crate) fn parse(self, source: &str, text: &str) -> Result<Node, Problem> {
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

/// Each configuration file with its size and the time of its last change.
pub type FileVersions = Vec<(PathBuf, u64, std::time::SystemTime)>;

impl Flags {
    /// Returns the current version of each configuration file, or `None` if a file cannot be read.
    /// This blocks.
    pub fn file_versions(&self) -> Option<FileVersions> {
        let mut versions = Vec::new();
        for (path, _) in find_files(&self.files, self.format).ok()? {
            let metadata = fs::metadata(&path).ok()?;
            versions.push((path, metadata.len(), metadata.modified().ok()?));
        }
        Some(versions)
    }
}

impl Setting {
    /// Builds the tree of an equivalent configuration file.
    pub(crate) fn to_node(&self) -> Node {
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
pub(crate) fn find_files(
    paths: &[PathBuf],
    format: Option<Format>,
) -> Result<Vec<(PathBuf, Format)>, ConfigError> {
    let mut files = Vec::new();
    for path in paths {
        if fs::metadata(path).map_err(cannot_read(path))?.is_dir() {
            files.extend(files_in(path, format)?);
            continue;
        }
        // A file that is named explicitly must have a known format.
        let Some(format) = format.or_else(|| Format::from_extension(path)) else {
            return Err(ConfigError::Extension { path: path.clone() });
        };
        files.push((path.clone(), format));
    }
    Ok(files)
}

/// Lists the files in `directory` in name order, and skips those of unknown format.
fn files_in(
    directory: &Path,
    format: Option<Format>,
) -> Result<Vec<(PathBuf, Format)>, ConfigError> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).map_err(cannot_read(directory))? {
        let path = entry.map_err(cannot_read(directory))?.path();
        let Some(format) = format.or_else(|| Format::from_extension(&path)) else {
            continue;
        };
        // A dangling link or an inaccessible file is an error. Skipping it would silently remove
        // its services from the catalog.
        if fs::metadata(&path).map_err(cannot_read(&path))?.is_file() {
            files.push((path, format));
        }
    }
    // Later files win, and `read_dir` returns them in no defined order.
    files.sort_by(|(left, _), (right, _)| left.cmp(right));
    Ok(files)
}

/// Returns a function that converts an I/O error on `path` to a configuration error.
pub(crate) fn cannot_read(path: &Path) -> impl FnOnce(io::Error) -> ConfigError {
    move |source| {
        let path = path.to_owned();
        ConfigError::Read { path, source }
    }
}
