//! Infers which fields and values a document reader accepts, for the reference documentation.
//!
//! A reader names the expected type when it rejects a value, and requests every field it knows from
//! an object. Probing it with one wrong value at a time therefore reveals the whole shape, by
//! recursion.

use std::cell::RefCell;

use itertools::Itertools as _;
use serde_json::{Value as Json, json};

use super::keys::UNSUPPORTED;
use super::{Entry, Node, Problem};

/// The key that marks the object whose fields are being listed.
const MARK: &str = "?";

thread_local! {
    /// The names requested from the marked object.
    static ASKED: RefCell<Vec<&'static str>> = RefCell::default();
}

/// The values that a reader accepts at one position in a document.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// The reader accepts any value.
    Any,
    /// The reader rejects every value that would have an effect.
    Unsupported,
    /// A scalar, described as in the reader's error message: "a whole number from 1 to 10".
    Scalar(String),
    List(Box<Self>),
    /// An object with arbitrary keys.
    Map(Box<Self>),
    Object(Vec<(&'static str, Self)>),
}

/// Reads a document with the given value at one position, and returns the error messages.
type Trial<'a> = &'a dyn Fn(Json) -> String;

impl Shape {
    /// Infers the shape of the documents that `read` accepts.
    pub fn of<T>(read: impl Fn(Node) -> Result<T, Vec<Problem>>) -> Self {
        Self::at(&|document| {
            let node = super::json::parse_body(document.to_string().as_bytes());
            let problems = node.map_or_else(|problem| Some(vec![problem]), |it| read(it).err());
            problems.iter().flatten().join("\n")
        })
    }

    fn at(trial: Trial<'_>) -> Self {
        // No field accepts both a float and a boolean, unless it accepts everything.
        let complaints = [json!(0.5), json!(true)].map(trial).join("\n");
        if complaints.contains(UNSUPPORTED) {
            return Self::Unsupported;
        }
        match after(&complaints, "expected ") {
            None => Self::Any,
            Some(kind) if kind.contains("object") => Self::object(trial),
            Some(kind) if kind.starts_with("a list") => {
                Self::List(Self::at(&|item| trial(json!([item]))).into())
            }
            // Only a duration that is too short produces an error that names the range.
            Some(kind) if kind.starts_with("a duration such as") => {
                let complaint = trial(json!("0s"));
                let range = after(&complaint, "it must be ").map(|range| format!(", {range}"));
                Self::Scalar(format!("a duration{}", range.unwrap_or_default()))
            }
            Some(kind) => Self::Scalar(kind.to_owned()),
        }
    }

    fn object(trial: Trial<'_>) -> Self {
        trial(json!({MARK: 0}));
        let names = ASKED.take();
        let field = |name: &str| Self::at(&|value| trial(json!({name: value})));
        if names.is_empty() {
            return Self::Map(field("key").into());
        }
        let names = names.into_iter().unique();
        Self::Object(names.map(|name| (name, field(name))).collect())
    }
}

/// Records that a reader requested `name`, if `entries` belong to the marked object.
pub(super) fn note(entries: &[Entry], name: &'static str) {
    if entries.iter().any(|entry| entry.key == MARK) {
        ASKED.with_borrow_mut(|asked| asked.push(name));
    }
}

/// Returns the part of an error message between `start` and the offending value.
fn after<'a>(complaints: &'a str, start: &str) -> Option<&'a str> {
    let line = complaints.split_once(start)?.1.lines().next()?;
    line.split(", found").next()?.split(", got").next()
}
