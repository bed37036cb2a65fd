//! A document as a tree. Values of files remember where they were written.

use std::fmt;
use std::sync::Arc;

use serde_json::Number;

/// Deepest nesting of lists and objects that is read.
pub const DEPTH_MAX: usize = 32;

/// The origin of a value. Values of request bodies have none, which is the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place(pub(crate) Option<Arc<Origin>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// A file, or a source without lines such as `flag -bind`.
    pub(crate) source: Arc<str>,
    /// The line, from 1.
    pub(crate) line: Option<usize>,
    /// Orders the values of a JSON file that share a line.
    pub(crate) position: usize,
    /// Whether the value was a list of one, which merging appended to the list of an earlier file.
    pub stood_alone: bool,
}

impl Place {
    /// Names a file and its line, or a flag.
    pub fn new(source: impl Into<Arc<str>>, line: Option<usize>) -> Self {
        Self(Some(Arc::new(Origin {
            source: source.into(),
            line,
            ..Origin::default()
        })))
    }

    /// Adds to what is known of the origin.
    pub fn change(&mut self, change: impl FnOnce(&mut Origin)) {
        self.0.as_mut().map(Arc::make_mut).map(change);
    }

    /// Gives the file or flag.
    pub fn source(&self) -> Option<&str> {
        Some(&self.0.as_ref()?.source)
    }

    /// Gives the line in the file.
    pub fn line(&self) -> Option<usize> {
        self.0.as_ref()?.line
    }
}

impl fmt::Display for Place {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.source().unwrap_or_default())?;
        self.line()
            .map_or(Ok(()), |line| write!(formatter, ":{line}"))
    }
}

/// A value and its place.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Node {
    pub place: Place,
    pub value: Value,
}

/// A value of JSON or HCL. An object keeps all its keys, in the order given.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Boolean(bool),
    Number(Number),
    Text(String),
    List(Vec<Node>),
    Object(Vec<Entry>),
}

/// One member of an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub key: String,
    pub place: Place,
    pub node: Node,
    /// The earlier place of the same key in a file, whose value no longer counts.
    pub replaces: Option<Place>,
}

impl Node {
    /// Gives the members of an object; other values have none.
    pub fn entries(&self) -> &[Entry] {
        match &self.value {
            Value::Object(entries) => entries,
            _ => &[],
        }
    }

    /// Finds the value of a key such as `ports.dns`, in any case; `null` counts as missing.
    pub fn find(&self, key: &str) -> Option<&Self> {
        key.split('.').try_fold(self, |node, key| {
            let mut entries = node.entries().iter();
            let entry = entries.find(|entry| entry.key.eq_ignore_ascii_case(key))?;
            (entry.node.value != Value::Null).then_some(&entry.node)
        })
    }

    /// Gives the value without its places.
    pub fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::Null => serde_json::Value::Null,
            Value::Boolean(value) => (*value).into(),
            Value::Number(number) => serde_json::Value::Number(number.clone()),
            Value::Text(text) => text.as_str().into(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Object(entries) => entries
                .iter()
                .map(|entry| (entry.key.clone(), entry.node.to_json()))
                .collect(),
        }
    }
}
