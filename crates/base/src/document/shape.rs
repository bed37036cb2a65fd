//! Finds out which fields and values a reader of documents takes, for the references in `docs/`.
//!
//! A reader complains about a wrong value by naming the right kind, and asks an object for each field
//! that it knows. So documents with one wrong value reveal its whole shape, by recursion.

use std::cell::RefCell;

use itertools::Itertools as _;
use serde_json::{Value as Json, json};

use super::keys::UNSUPPORTED;
use super::{Entry, Node, Problem};

/// The key that marks the object whose fields are being listed.
const MARK: &str = "?";

thread_local! {
    /// The names that the marked object was asked for.
    static ASKED: RefCell<Vec<&'static str>> = RefCell::default();
}

/// The values that a reader takes at one place of a document.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// The reader takes every value.
    Any,
    /// The reader refuses every value that asks for something.
    Unsupported,
    /// One value, in the words of the reader's complaint: "a whole number from 1 to 10".
    Scalar(String),
    List(Box<Self>),
    /// An object with free keys.
    Map(Box<Self>),
    Object(Vec<(&'static str, Self)>),
}

/// Reads a document that has the given value at one place, and gives the complaints as text.
type Trial<'a> = &'a dyn Fn(Json) -> String;

impl Shape {
    /// Finds the shape of the documents that `read` takes.
    pub fn of<T>(read: impl Fn(Node) -> Result<T, Vec<Problem>>) -> Self {
        Self::at(&|document| {
            let node = super::json::parse_body(document.to_string().as_bytes());
            let problems = node.map_or_else(|problem| Some(vec![problem]), |it| read(it).err());
            problems.iter().flatten().join("\n")
        })
    }

    fn at(trial: Trial<'_>) -> Self {
        // No field takes both a fraction and a boolean, unless it takes everything.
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
            // Only a duration that is too short draws a complaint with the range.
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

/// Notes that a reader has asked for `name`, if the object with these `entries` is the marked one.
pub(super) fn note(entries: &[Entry], name: &'static str) {
    if entries.iter().any(|entry| entry.key == MARK) {
        ASKED.with_borrow_mut(|asked| asked.push(name));
    }
}

/// Gives the words of a complaint between `start` and the value that was found.
fn after<'a>(complaints: &'a str, start: &str) -> Option<&'a str> {
    let line = complaints.split_once(start)?.1.lines().next()?;
    line.split(", found").next()?.split(", got").next()
}
