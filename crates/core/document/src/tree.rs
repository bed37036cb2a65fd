//! A document as a tree. Values from files record their source location.

use std::fmt;
use std::sync::Arc;

use serde_json::Number;

/// Maximum nesting depth of lists and objects.
pub const MAX_DEPTH: usize = 32;

/// The source location of a value. The default is an unknown location, which the values of request
/// bodies have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceLocation(pub(crate) Option<Arc<Origin>>);

/// The details of a known [`SourceLocation`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// A file, or a source without lines such as `flag -bind`.
    pub(crate) source: Arc<str>,
    /// The line number, starting at 1.
    pub(crate) line: Option<usize>,
    /// Orders the values of a JSON file that share a line.
    pub(crate) position: usize,
    /// Whether the value was the only item of a list that a merge appended to the list of an
    /// earlier file. If the setting expects a single value, such an item overrides the earlier
    /// ones.
    pub was_singleton: bool,
}

impl SourceLocation {
    /// Creates a location from a file and line, or from a flag.
    pub fn new(source: impl Into<Arc<str>>, line: Option<usize>) -> Self {
        Self(Some(Arc::new(Origin { source: source.into(), line, ..Origin::default() })))
    }

    /// Modifies the origin, if there is one.
    pub fn update(&mut self, change: impl FnOnce(&mut Origin)) {
        if let Some(origin) = &mut self.0 {
            change(Arc::make_mut(origin));
        }
    }

    /// Returns the file or flag.
    pub fn source(&self) -> Option<&str> {
        Some(&self.0.as_ref()?.source)
    }

    /// Returns the line in the file.
    pub fn line(&self) -> Option<usize> {
        self.0.as_ref()?.line
    }

    /// Returns [`Origin::was_singleton`], or `false` for an unknown location.
    pub(crate) fn was_singleton(&self) -> bool {
        self.0.as_ref().is_some_and(|origin| origin.was_singleton)
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.source().unwrap_or_default())?;
        if let Some(line) = self.line() {
            write!(formatter, ":{line}")?;
        }
        Ok(())
    }
}

/// A node of the document tree: a value and its source location.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Node {
    /// Where the value was written.
    pub location: SourceLocation,
    /// The value itself.
    pub value: Value,
}

/// A JSON or HCL value. An object retains all its keys, in document order.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    /// `null`.
    #[default]
    Null,
    /// `true` or `false`.
    Boolean(bool),
    /// A number.
    Number(Number),
    /// A string.
    Text(String),
    /// A list of values.
    List(Vec<Node>),
    /// The members of an object.
    Object(Vec<Entry>),
}

/// One member of an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The member's name.
    pub key: String,
    /// Where the key was written.
    pub location: SourceLocation,
    /// The member's value.
    pub node: Node,
    /// The location of an earlier occurrence of this key in the file, which this entry overrides.
    pub replaces: Option<SourceLocation>,
}

impl Node {
    /// Returns the entries of an object, or none for other values.
    pub fn entries(&self) -> &[Entry] {
        match &self.value {
            Value::Object(entries) => entries,
            _ => &[],
        }
    }

    /// Finds the value at `path`, such as `ports.dns`, ignoring case. `null` counts as missing.
    pub fn find(&self, path: &str) -> Option<&Self> {
        let mut node = self;
        for segment in path.split('.') {
            let entry =
                node.entries().iter().find(|entry| entry.key.eq_ignore_ascii_case(segment))?;
            if entry.node.value == Value::Null {
                return None;
            }
            node = &entry.node;
        }
        Some(node)
    }

    /// Converts to JSON, dropping the source locations.
    pub fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::Null => serde_json::Value::Null,
            Value::Boolean(value) => (*value).into(),
            Value::Number(number) => serde_json::Value::Number(number.clone()),
            Value::Text(text) => text.as_str().into(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Object(entries) => {
                entries.iter().map(|entry| (entry.key.clone(), entry.node.to_json())).collect()
            }
        }
    }
}
