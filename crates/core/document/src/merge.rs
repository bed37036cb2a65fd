//! Rules for parsed configuration files: how repeated keys and single-element lists are treated,
//! and how several files are merged.

use std::mem;

use serde_json::Number;

use super::{Entry, Node, Problem, SourceLocation, Value, json};

/// Objects with user-defined keys, which are case-sensitive.
const FREE_FORM_OBJECTS: [&str; 3] = ["node_meta", "service_ttl", "response_headers"];

/// Top-level keys that may occur in any number of files. Their values accumulate instead of
/// overriding.
const REPEATABLE_KEYS: [&str; 5] = ["check", "checks", "service", "services", "watches"];

/// Who defines the keys of an object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyKind {
    /// The keys are names of settings, which are case-insensitive.
    Settings,
    /// The user defines the keys, which are case-sensitive.
    FreeForm,
}

impl Entry {
    /// Returns whether the entry's key is one of `keys`, ignoring case.
    pub fn has_key_in(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| key.eq_ignore_ascii_case(&self.key))
    }

    /// Creates an object member. If the value is a list of one object, the list is unwrapped,
    /// because tools that convert HCL to JSON write objects that way. The value of a repeatable key
    /// is left as it is.
    pub fn new(key: String, location: SourceLocation, mut node: Node) -> Self {
        if !is_repeatable(&key) {
            node.unwrap_single_object();
        }
        Self { key, location, node, replaces: None }
    }
}

impl Node {
    /// Wraps this node in an object with the single member `key`.
    #[must_use]
    pub fn nest_under(self, key: &str) -> Self {
        let location = self.location.clone();
        let value = Value::Object(vec![Entry::new(key.to_owned(), location.clone(), self)]);
        Self { location, value }
    }

    /// Parses a JSON file, which must contain one object.
    ///
    /// # Errors
    /// The file is not valid JSON, or its value is not an object.
    pub fn parse(source: &str, text: &str) -> Result<Self, Problem> {
        let mut node = json::parse_file(source, text)?;
        if !matches!(node.value, Value::Object(_)) {
            let message = "a configuration file holds one object, as in {\"server\": true}";
            return Err(Problem::at(node.location, message));
        }
        node.normalize();
        Ok(node)
    }

    /// Keeps only the last value of each repeated key, and converts integral floats to integers.
    fn normalize(&mut self) {
        match &mut self.value {
            Value::Number(number) => *number = normalize_number(number.clone()),
            Value::List(items) => items.iter_mut().for_each(Self::normalize),
            Value::Object(entries) => {
                // Empty `entries`, and add the members back one by one.
                let as_parsed = mem::take(entries);
                for Entry { key, location, mut node, .. } in as_parsed {
                    node.normalize();
                    let mut entry = Entry::new(key, location, node);
                    let duplicate = entries.iter().position(|earlier| earlier.key == entry.key);
                    if let Some(index) = duplicate {
                        // Remember where the overridden value was, for the duplicate-key warning.
                        entry.replaces = Some(entries.remove(index).location);
                    }
                    entries.push(entry);
                }
            }
            Value::Null | Value::Boolean(_) | Value::Text(_) => {}
        }
    }

    /// Merges `later` into this tree: objects member by member, lists by concatenation, and
    /// anything else by replacement.
    #[must_use]
    pub fn merge(mut self, later: Self) -> Self {
        self.merge_keyed(later, KeyKind::Settings);
        self
    }

    /// Creates a problem about `key`, with its source location if the key is present.
    pub fn problem(&self, key: &str, message: &str) -> Problem {
        let location = self.find(key).map(|node| node.location.clone());
        Problem::at(location.unwrap_or_default(), message).with_parent(key)
    }

    /// Wraps a lone object in a single-element list.
    pub fn wrap_in_list(&mut self) {
        if let Value::Object(_) = self.value {
            let value = mem::take(&mut self.value);
            let location = self.location.clone();
            self.value = Value::List(vec![Self { location, value }]);
        }
    }

    /// Unwraps a list that contains exactly one object.
    fn unwrap_single_object(&mut self) {
        if let Value::List(items) = &mut self.value
            && let [only] = &mut items[..]
            && let Value::Object(_) = only.value
        {
            *self = mem::take(only);
        }
    }

    /// Moves the member `key` of the top-level object `object` to the top level, under the name
    /// `alias`. The two are spellings of the same setting. When files are merged, the last file
    /// then wins whichever spelling it uses.
    pub fn rename_to_alias(&mut self, object: &str, key: &str, alias: &str) {
        let Value::Object(entries) = &mut self.value else {
            return;
        };
        let has_key = |entry: &Entry, key: &str| entry.key.eq_ignore_ascii_case(key);
        let parent = entries.iter_mut().find(|entry| has_key(entry, object));
        let Some(Value::Object(members)) = parent.map(|entry| &mut entry.node.value) else {
            return;
        };
        let Some(position) = members.iter().position(|member| has_key(member, key)) else {
            return;
        };

        let mut member = members.remove(position);
        alias.clone_into(&mut member.key);
        // If one file uses both spellings, the nested one wins.
        entries.retain(|entry| !has_key(entry, alias));
        entries.push(member);
    }

    /// Returns a warning for each key whose value is overridden by a duplicate in the same object.
    pub fn duplicate_key_warnings(&self) -> Vec<Problem> {
        let mut warnings = Vec::new();
        for entry in self.entries() {
            if let Some(first) = &entry.replaces {
                let warning = duplicate_key(entry.location.clone(), first);
                warnings.push(warning.with_parent(&entry.key));
            }
            for warning in entry.node.duplicate_key_warnings() {
                warnings.push(warning.with_parent(&entry.key));
            }
        }

        if let Value::List(items) = &self.value {
            for (number, item) in (1..).zip(items) {
                for warning in item.duplicate_key_warnings() {
                    warnings.push(warning.with_parent(&format!("item {number}")));
                }
            }
        }
        warnings
    }

    /// Like `Node::merge`, but in place. `key_kind` applies if this is an object.
    fn merge_keyed(&mut self, later: Self, key_kind: KeyKind) {
        match (&mut self.value, later.value) {
            (Value::Object(entries), Value::Object(others)) => {
                for other in others {
                    merge_entry(entries, other, key_kind);
                }
            }
            (Value::List(items), Value::List(mut others)) => {
                // A file may write a single value as a list of one item. Such a value must override
                // the earlier one, but whether the setting expects a list is unknown here. So
                // append the item and flag it in its location. If the setting is later read as a
                // single value, `Field::scalar` takes the flagged item.
                if let [only] = &mut others[..] {
                    only.location.update(|origin| origin.was_singleton = true);
                }
                items.extend(others);
            }
            // An explicit `null` overrides nothing.
            (_, Value::Null) => return,
            (earlier, value) => *earlier = value,
        }
        self.location = later.location;
    }
}

/// Merges `later`, a member of an object in a later file, into `entries`, whose keys are of
/// `key_kind`.
fn merge_entry(entries: &mut Vec<Entry>, mut later: Entry, key_kind: KeyKind) {
    let has_same_key = |entry: &&mut Entry| match key_kind {
        KeyKind::Settings => entry.key.eq_ignore_ascii_case(&later.key),
        KeyKind::FreeForm => entry.key == later.key,
    };
    let Some(entry) = entries.iter_mut().find(has_same_key) else {
        entries.push(later);
        return;
    };

    // Wrap both sides in lists, so that two `service` objects are concatenated instead of merged.
    if key_kind == KeyKind::Settings && is_repeatable(&later.key) {
        entry.node.wrap_in_list();
        later.node.wrap_in_list();
    }

    let nested_kind =
        if later.has_key_in(&FREE_FORM_OBJECTS) { KeyKind::FreeForm } else { KeyKind::Settings };
    entry.node.merge_keyed(later.node, nested_kind);
    entry.location = later.location;
}

/// Returns whether repeated occurrences of `key` accumulate into a list.
pub fn is_repeatable(key: &str) -> bool {
    REPEATABLE_KEYS.iter().any(|listed| listed.eq_ignore_ascii_case(key))
}

/// Converts a number such as `8080.0` or `8e3` to an integer, and returns others unchanged.
pub fn normalize_number(number: Number) -> Number {
    // A float without a fraction is printed with the suffix `.0`.
    let text = number.to_string();
    if let Some(digits) = text.strip_suffix(".0")
        && let Ok(integer) = digits.parse::<i64>()
    {
        return integer.into();
    }
    number
}

/// Returns the warning about the key at `location`, which repeats the one at `first`.
fn duplicate_key(location: SourceLocation, first: &SourceLocation) -> Problem {
    let line_hint = match first.line() {
        Some(line) => format!(", first in line {line}"),
        None => String::new(),
    };
    let message = format!("is given twice{line_hint}: the last value is used");
    Problem::at(location, message)
}
