//! The rules for the trees of configuration files: repeated keys, lists of one, and merging.

use std::mem;

use serde_json::Number;

use super::{Entry, Node, Place, Problem, Value, json};

/// Objects whose keys the operator chooses, so that their case tells them apart.
const FREE_KEYS: [&str; 3] = ["node_meta", "service_ttl", "response_headers"];

/// Top-level keys of which every file may have one or several: none hides another.
const LISTED: [&str; 5] = ["check", "checks", "service", "services", "watches"];

impl Entry {
    /// A member. A list of one object stands for the object, as converters from HCL write it,
    /// unless the key wants a list.
    pub fn new(key: String, place: Place, mut node: Node) -> Self {
        if !is_listed(&key) {
            node.make_object();
        }
        Self {
            key,
            place,
            node,
            replaces: None,
        }
    }
}

impl Node {
    /// Makes an object with this node as its one member.
    pub fn below(self, key: &str) -> Self {
        let place = self.place.clone();
        let value = Value::Object(vec![Entry::new(key.to_owned(), place.clone(), self)]);
        Self { place, value }
    }

    /// Reads a JSON file, which holds one object.
    pub fn parse(source: &str, text: &str) -> Result<Self, Problem> {
        let mut node = json::parse_file(source, text)?;
        if !matches!(node.value, Value::Object(_)) {
            let message = "a configuration file holds one object, as in {\"server\": true}";
            return Err(Problem::at(node.place, message));
        }
        node.normalize();
        Ok(node)
    }

    /// Keeps the last value of each repeated key, and makes numbers whole where they are.
    fn normalize(&mut self) {
        match &mut self.value {
            Value::Number(number) => *number = whole(number.clone()),
            Value::List(items) => items.iter_mut().for_each(Self::normalize),
            Value::Object(entries) => {
                for mut entry in mem::take(entries) {
                    entry.node.normalize();
                    let mut entry = Entry::new(entry.key, entry.place, entry.node);
                    let first = entries.iter().position(|first| first.key == entry.key);
                    entry.replaces = first.map(|at| entries.remove(at).place);
                    entries.push(entry);
                }
            }
            Value::Null | Value::Boolean(_) | Value::Text(_) => {}
        }
    }

    /// Lays `later` over this: objects member by member, lists one after the other, anything else
    /// is replaced.
    #[must_use]
    pub fn merge(mut self, later: Self) -> Self {
        self.merge_keyed(later, false);
        self
    }

    /// Complains about `key`, with its place if it was written.
    pub fn problem(&self, key: &str, message: &str) -> Problem {
        let place = self.find(key).map(|node| node.place.clone());
        Problem::at(place.unwrap_or_default(), message).below(key)
    }

    /// Makes of an object alone a list of one.
    pub fn make_list(&mut self) {
        if let Value::Object(_) = self.value {
            let value = mem::take(&mut self.value);
            let place = self.place.clone();
            self.value = Value::List(vec![Self { place, value }]);
        }
    }

    /// Makes of a list of one object the object.
    fn make_object(&mut self) {
        if let Value::List(items) = &mut self.value
            && let [only] = &mut items[..]
            && let Value::Object(_) = only.value
        {
            *self = mem::take(only);
        }
    }

    /// Makes of `object.key` the key `older` at the top, which is another spelling of it: of both
    /// spellings in several files the last one must win.
    pub fn respell(&mut self, object: &str, key: &str, older: &str) {
        let Value::Object(entries) = &mut self.value else {
            return;
        };
        let is = |entry: &Entry, key: &str| entry.key.eq_ignore_ascii_case(key);
        let mut found = entries.iter_mut();
        let Some(Value::Object(members)) = found
            .find(|entry| is(entry, object))
            .map(|entry| &mut entry.node.value)
        else {
            return;
        };
        let Some(position) = members.iter().position(|member| is(member, key)) else {
            return;
        };
        let mut member = members.remove(position);
        older.clone_into(&mut member.key);
        entries.retain(|entry| !is(entry, older));
        entries.push(member);
    }

    /// Keys whose values no longer count, since the same object has them again.
    pub fn repetitions(&self) -> Vec<Problem> {
        match &self.value {
            Value::Object(entries) => entries
                .iter()
                .flat_map(|entry| {
                    let own = entry.replaces.as_ref();
                    let own = own.map(|first| twice(entry.place.clone(), first));
                    let below = entry.node.repetitions();
                    let all = own.into_iter().chain(below);
                    all.map(|problem| problem.below(&entry.key))
                })
                .collect(),
            Value::List(items) => {
                let numbered = (1..).zip(items).map(|(number, item)| {
                    let found = item.repetitions().into_iter();
                    found.map(move |problem| problem.below(&format!("item {number}")))
                });
                numbered.flatten().collect()
            }
            _ => Vec::new(),
        }
    }

    fn merge_keyed(&mut self, later: Self, free_keys: bool) {
        match (&mut self.value, later.value) {
            (Value::Object(entries), Value::Object(others)) => {
                for other in others {
                    merge_entry(entries, other, free_keys);
                }
            }
            (Value::List(items), Value::List(mut others)) => {
                // The key may want a single value, for which this list stands.
                if let [only] = &mut others[..] {
                    only.place.change(|origin| origin.stood_alone = true);
                }
                items.extend(others);
            }
            // An explicit `null` says nothing.
            (_, Value::Null) => return,
            (own, value) => *own = value,
        }
        self.place = later.place;
    }
}

fn merge_entry(entries: &mut Vec<Entry>, mut other: Entry, free_keys: bool) {
    let same = |entry: &&mut Entry| {
        entry.key == other.key || (!free_keys && entry.key.eq_ignore_ascii_case(&other.key))
    };
    let Some(entry) = entries.iter_mut().find(same) else {
        entries.push(other);
        return;
    };
    let below = FREE_KEYS
        .iter()
        .any(|key| key.eq_ignore_ascii_case(&other.key));
    if !free_keys && is_listed(&other.key) {
        entry.node.make_list();
        other.node.make_list();
    }
    entry.node.merge_keyed(other.node, below);
    entry.place = other.place;
}

/// Whether repetitions of a key add up to a list.
pub fn is_listed(key: &str) -> bool {
    LISTED.iter().any(|listed| listed.eq_ignore_ascii_case(key))
}

/// The number as a whole one where it is written as `8080.0` or `8e3`.
pub fn whole(number: Number) -> Number {
    let text = number.to_string();
    let digits = text.strip_suffix(".0").and_then(|text| text.parse().ok());
    digits.map_or(number, |digits: i64| digits.into())
}

fn twice(place: Place, first: &Place) -> Problem {
    let first = first.line().map(|line| format!(", first in line {line}"));
    let first = first.unwrap_or_default();
    Problem::at(place, format!("is given twice{first}: the last one counts"))
}
