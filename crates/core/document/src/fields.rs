//! Takes typed values out of a parsed document (a tree of nodes), field by field.
//!
//! A reader is a function that takes the fields it knows and builds a value from them. It does not
//! stop at an error. It records the error and continues with the default value, so that an operator
//! sees all errors in a file at once. Keys are case-insensitive, and a known key set to `null`
//! counts as missing.

use std::borrow::Cow;
use std::fmt::Display;
use std::mem;

use super::case::snake_case;
use super::dialect::{Dialect, key_matches};
use super::problem::{
    Problem, ProblemKind, closest_match, escape_truncated, join_path, quote_truncated,
};
use super::report::Report;
use super::tree::{Entry, Node, Value};

/// Maximum items in a list of a request body, and maximum tags or checks per service. Longer lists
/// would stall writes to the catalog.
pub const MAX_LIST_LENGTH: usize = 1_024;

/// A type that can be the value of a field.
pub trait FromField: Sized {
    /// Returns `None` if the value counts as unset, or after recording an error.
    fn from_field(field: &mut Field<'_>) -> Option<Self>;
}

/// The result of reading a document without errors.
#[derive(Debug)]
pub struct Decoded<T> {
    /// What the reader returned.
    pub value: T,
    /// A note about one field that was ignored, if any was. It has the field's path, and either the
    /// most similar known name or the reason given to [`Field::note_ignored`].
    pub ignored: Option<String>,
}

/// Reads a document with `reader`.
///
/// # Errors
/// One or more problems: sorted by line for a file, otherwise in the order found.
pub fn read<T>(
    node: Node,
    dialect: Dialect,
    reader: impl FnOnce(&mut Fields<'_>) -> T,
) -> Result<Decoded<T>, Vec<Problem>> {
    let report = Report::new(dialect);
    // The root of the document has no parent and no key, so its path is empty.
    let mut fields = report.field("", PathSegment::Key("".into()), node).open(&report);
    let value = reader(&mut fields);
    fields.finish();

    let mut problems = report.problems.take();
    if problems.is_empty() {
        return Ok(Decoded { value, ignored: report.ignored_note.take() });
    }
    // Readers visit keys in their own order, but an operator reads a file from the top.
    if dialect == Dialect::File {
        problems.sort_by_key(Problem::sort_key);
    }
    Err(problems)
}

impl Report {
    fn field<'a>(&'a self, parent: &'a str, segment: PathSegment<'a>, node: Node) -> Field<'a> {
        Field { node, report: self, parent, segment }
    }
}

/// One value of a document, with its path for error messages.
pub struct Field<'a> {
    /// The value and its source location.
    pub node: Node,
    report: &'a Report,
    /// The path of the object or list that contains the value.
    parent: &'a str,
    segment: PathSegment<'a>,
}

/// The last segment of a path.
enum PathSegment<'a> {
    Key(Cow<'a, str>),
    Item(usize),
}

impl Field<'_> {
    /// Returns the kind of document.
    pub fn dialect(&self) -> Dialect {
        self.report.dialect
    }

    /// Returns the value's key in its object. The key is empty for an item of a list.
    pub fn key(&self) -> &str {
        match &self.segment {
            PathSegment::Key(key) => key,
            PathSegment::Item(_) => "",
        }
    }

    /// Reads the value as a `T`.
    pub fn get<T: FromField>(&mut self) -> Option<T> {
        T::from_field(self)
    }

    /// Records an error for this value and returns `None`.
    pub fn reject<T>(&self, message: impl Display) -> Option<T> {
        self.report.record(|| {
            Problem::at(self.node.location.clone(), message.to_string()).with_parent(&self.path())
        });
        None
    }

    /// Warns the operator about a value in a configuration file, without rejecting it.
    ///
    /// Every warning is retained, with its file and line, until [`Fields::take_warnings`] collects
    /// it. [`read`] does not return warnings. For a request body, use [`Field::note_ignored`].
    pub fn warn(&self, message: impl Display) {
        let warning = Problem::at(self.node.location.clone(), message.to_string());
        let mut warnings = self.report.warnings.borrow_mut();
        warnings.push(warning.with_parent(&self.path()));
    }

    /// Notes that this field of a request body has no effect, and why, for the caller to log.
    ///
    /// A document has only one such note, which [`read`] returns. It replaces any earlier note,
    /// including one about an unknown field, and does not quote the value. For a configuration
    /// file, use [`Field::warn`].
    pub fn note_ignored(&self, reason: &str) {
        let note = format!("{} ({reason})", self.path());
        self.report.ignored_note.set(Some(note));
    }

    /// Returns the value of `result`, or records its error for this value.
    pub fn ok_or_reject<T>(&self, result: Result<T, impl Display>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => self.reject(error),
        }
    }

    /// Rejects a value of the wrong type. `in_file` and `in_body` describe the expected type, in
    /// the wording for a configuration file and for a request body.
    pub(super) fn reject_type<T>(&self, in_file: &str, in_body: &str) -> Option<T> {
        self.reject(match self.dialect() {
            Dialect::File => format!("expected {in_file}, found {}", self.describe()),
            _ => format!("expected {in_body}, got {}", self.describe()),
        })
    }

    /// Reads an object with `reader`, which must take every field it knows. Returns `None` if the
    /// value is `null`, or if reading it has recorded an error.
    pub fn object<T>(&mut self, reader: impl FnOnce(&mut Fields<'_>) -> T) -> Option<T> {
        let errors_before = self.report.error_count.get();
        let is_null = self.node.value == Value::Null;

        let mut fields = self.open(self.report);
        let value = reader(&mut fields);
        fields.finish();

        // A partly valid object would only cause follow-up errors.
        let has_errors = self.report.error_count.get() > errors_before;
        if is_null || has_errors { None } else { Some(value) }
    }

    /// Reads a list, with `reader` for each item.
    pub fn list<T>(
        &mut self,
        mut reader: impl FnMut(&mut Field<'_>) -> Option<T>,
    ) -> Option<Vec<T>> {
        let items = self.items()?;
        let path = self.path();
        let is_file = self.dialect() == Dialect::File;

        let values = items.into_iter().enumerate().filter_map(|(index, node)| {
            // In a file, `null` items are skipped. They still have an index, so errors give the
            // right position.
            if is_file && node.value == Value::Null {
                return None;
            }
            let mut item = self.report.field(&path, PathSegment::Item(index), node);
            reader(&mut item)
        });
        Some(values.collect())
    }

    /// Reads a list of objects. In a file, a single object is accepted in place of the list.
    pub fn one_or_many<T>(
        &mut self,
        mut reader: impl FnMut(&mut Field<'_>) -> Option<T>,
    ) -> Option<Vec<T>> {
        match (self.dialect(), &self.node.value) {
            (Dialect::File, Value::Object(_)) => Some(vec![reader(self)?]),
            _ => self.list(reader),
        }
    }

    /// Reads an object with arbitrary keys, in document order, with `reader` for each value.
    pub fn map<T>(
        &mut self,
        mut reader: impl FnMut(&mut Field<'_>) -> Option<T>,
    ) -> Option<Vec<(String, T)>> {
        let pairs = self.pairs()?;
        let path = self.path();

        let values = pairs.into_iter().filter_map(|(key, node)| {
            let segment = PathSegment::Key((&key).into());
            let value = reader(&mut self.report.field(&path, segment, node))?;
            Some((key, value))
        });
        Some(values.collect())
    }

    /// Takes the items out of a list. Records an error for any other value.
    fn items(&mut self) -> Option<Vec<Node>> {
        let is_body = matches!(self.dialect(), Dialect::StrictBody | Dialect::LenientBody);
        match &mut self.node.value {
            Value::List(items) if is_body && items.len() > MAX_LIST_LENGTH => {
                let count = items.len();
                self.reject(format!("{count} elements, at most {MAX_LIST_LENGTH} are allowed"))
            }
            Value::List(items) => Some(mem::take(items)),
            // Go clients encode a nil slice as `null`.
            Value::Null if is_body => Some(Vec::new()),
            _ => self.reject_type("a list", "a list"),
        }
    }

    /// Takes the keys and values out of a map, which the journal stores as a list of pairs.
    fn pairs(&mut self) -> Option<Vec<(String, Node)>> {
        if self.dialect() == Dialect::Journal {
            return self.list(|pair| {
                let mut items = pair.items()?;
                let [key, value] = &mut items[..] else {
                    return pair.reject("expected a key and a value");
                };
                let key = key.to_json().as_str()?.to_owned();
                Some((key, mem::take(value)))
            });
        }
        let entries = self.entries()?.into_iter();
        Some(entries.map(|entry| (entry.key, entry.node)).collect())
    }

    /// Takes the members out of an object. Records an error for any other value, except for `null`
    /// outside a file.
    fn entries(&mut self) -> Option<Vec<Entry>> {
        match &mut self.node.value {
            Value::Object(entries) => Some(mem::take(entries)),
            Value::Null if self.report.dialect != Dialect::File => None,
            _ => self.reject_type("an object", "an object"),
        }
    }

    /// Takes the members out of an object, so that they can be read by name. `report` is this
    /// field's own report. It is passed again so that the result can outlive the field.
    fn open<'r>(&mut self, report: &'r Report) -> Fields<'r> {
        Fields {
            report,
            path: self.path(),
            remaining: self.entries().unwrap_or_default(),
            known: Vec::new(),
            aliases: Vec::new(),
            sections: Vec::new(),
        }
    }

    fn path(&self) -> String {
        match (&self.segment, self.dialect()) {
            (PathSegment::Key(key), _) => join_path(self.parent, &escape_truncated(key)),
            // Operators count items from 1, while API paths count from 0.
            (PathSegment::Item(index), Dialect::File) => {
                format!("{}.item {}", self.parent, index + 1)
            }
            (PathSegment::Item(index), _) => format!("{}[{index}]", self.parent),
        }
    }

    /// Describes the value for a type error.
    fn describe(&self) -> String {
        match &self.node.value {
            Value::Null | Value::Boolean(_) | Value::Number(_) => self.node.to_json().to_string(),
            Value::Text(text) if self.dialect() == Dialect::File => format!("string {text:?}"),
            Value::Text(text) => format!("the string {}", quote_truncated(text)),
            Value::List(_) => "a list".to_owned(),
            Value::Object(_) => "an object".to_owned(),
        }
    }
}

/// The fields of one object that have not been taken yet.
///
/// Readers request fields by their names in the HTTP API. Except in a lenient body, such a name
/// also matches a key with underscores: `TLSSkipVerify` matches `tls_skip_verify`. One reader
/// therefore serves both bodies and files.
pub struct Fields<'a> {
    report: &'a Report,
    path: String,
    remaining: Vec<Entry>,
    /// The names requested so far, used to suggest corrections for misspelt keys.
    known: Vec<&'static str>,
    /// Pairs of a name and its alias.
    aliases: Vec<(&'static str, &'static str)>,
    /// The nested objects that `section` has opened, by name.
    sections: Vec<(&'static str, Fields<'a>)>,
}

impl Fields<'_> {
    /// Returns the kind of document.
    pub fn dialect(&self) -> Dialect {
        self.report.dialect
    }

    /// Reads a field, or returns its type's default.
    pub fn get<T: FromField + Default>(&mut self, name: &'static str) -> T {
        self.get_with(name, T::from_field)
    }

    /// Reads a field with `reader`, or returns its type's default.
    pub fn get_with<T: Default>(
        &mut self,
        name: &'static str,
        reader: impl FnOnce(&mut Field<'_>) -> Option<T>,
    ) -> T {
        match self.take(name) {
            Some(mut field) => reader(&mut field).unwrap_or_default(),
            None => T::default(),
        }
    }

    /// Reads a field that holds an object.
    pub fn object<T>(
        &mut self,
        name: &'static str,
        reader: impl FnOnce(&mut Fields<'_>) -> T,
    ) -> Option<T> {
        self.take(name)?.object(reader)
    }

    /// Takes a field out of the object, and remembers `name` as a possible correction for misspelt
    /// keys.
    pub fn take(&mut self, name: &'static str) -> Option<Field<'_>> {
        // Once no field is left, there can be no unknown key that needs a correction.
        if self.dialect() != Dialect::Journal && !self.remaining.is_empty() {
            self.known.push(name);
        }
        self.remove(name)
    }

    /// Like `Fields::take`, but `name` is never suggested as the correction of a misspelt key. If a
    /// body has the key several times, the last value wins.
    pub fn remove(&mut self, name: &'static str) -> Option<Field<'_>> {
        // The reference documentation is generated from the names that readers request.
        #[cfg(any(test, feature = "test-support"))]
        super::shape::record_request(&self.remaining, name);

        let report = self.report;
        let is_file = report.dialect == Dialect::File;
        let alias = self.aliases.iter().find(|(known, _)| *known == name);
        let is_named = |entry: &mut Entry| {
            key_matches(&entry.key, name, report.dialect)
                || alias.is_some_and(|(_, other)| key_matches(&entry.key, other, report.dialect))
        };

        let mut chosen_entry: Option<Entry> = None;
        // Remove every spelling of the key, so that none is later reported as unknown. Outside a
        // file, the last value that is not `null` wins.
        for entry in self.remaining.extract_if(.., is_named) {
            // In a file, two spellings of one key are an error rather than a silent override.
            if is_file && let Some(first) = &chosen_entry {
                let message = format!("is given twice, first as {:?}", first.key);
                let path = join_path(&self.path, &entry.key);
                report.record(|| Problem::at(entry.location, message).with_parent(&path));
            } else if is_file || entry.node.value != Value::Null {
                chosen_entry = Some(entry);
            }
        }
        let Entry { key, node, .. } = chosen_entry?;
        if node.value == Value::Null {
            return None;
        }

        // Errors in a file quote the key as it is spelt there. Errors in a body use the canonical
        // name.
        let segment = PathSegment::Key(if is_file { key.into() } else { name.into() });
        Some(report.field(&self.path, segment, node))
    }

    /// Discards fields that are known but have no effect, whatever their values.
    pub fn skip(&mut self, names: &[&'static str]) {
        for name in names {
            self.remove(name);
        }
    }

    /// Removes and returns what [`Field::warn`] has recorded for the whole document, oldest first.
    pub fn take_warnings(&self) -> Vec<Problem> {
        self.report.warnings.take()
    }

    /// Discards a field that herald lacks. Unless its value is `null` or an empty string, the field
    /// is noted as ignored, with `reason`: see [`Field::note_ignored`].
    pub fn discard(&mut self, name: &'static str, reason: &str) {
        if let Some(field) = self.remove(name)
            && field.node.value != Value::Text(String::new())
        {
            field.note_ignored(reason);
        }
    }

    /// Accepts the key `alias` in place of `name`.
    pub fn alias(&mut self, alias: &'static str, name: &'static str) {
        #[cfg(any(test, feature = "test-support"))]
        super::shape::record_request(&self.remaining, alias);
        self.known.push(alias);
        self.aliases.push((name, alias));
    }

    /// Opens the object at a path such as `tls.defaults`. Several readers may take fields from it.
    pub fn section(&mut self, path: &'static str) -> &mut Self {
        if path.is_empty() {
            return self;
        }
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        // Keep a section open once it is taken: which of its keys are unknown is clear only after
        // the last reader has finished.
        let open_index = self.sections.iter().position(|(key, _)| *key == name);
        let index = open_index.unwrap_or_else(|| self.open_section(name));
        let (_, section) = &mut self.sections[index];
        section.section(rest)
    }

    /// Takes the object `name` and adds it to `sections`. Returns its index there.
    fn open_section(&mut self, name: &'static str) -> usize {
        // A missing section is read as an empty object.
        let report = self.report;
        let empty = Node { value: Value::Object(Vec::new()), ..Node::default() };
        let missing = report.field("", PathSegment::Key(name.into()), empty);

        let section = self.take(name).unwrap_or(missing).open(report);
        self.sections.push((name, section));
        self.sections.len() - 1
    }

    /// Reports the fields that no reader has taken.
    fn finish(self) {
        let path = |entry: &Entry| join_path(&self.path, &escape_truncated(&entry.key));
        if let Dialect::File | Dialect::StrictBody = self.dialect() {
            for entry in &self.remaining {
                self.report.record(|| Problem {
                    location: entry.location.clone(),
                    path: path(entry),
                    kind: ProblemKind::UnknownKey(self.suggest(&entry.key)),
                });
            }
        } else if let Some(entry) = self.remaining.first() {
            // A lenient body and the journal may have unknown fields. Only the first one in this
            // object is noted, for the caller to report.
            let note = match self.suggest(&entry.key) {
                Some(suggestion) => format!("{} (did you mean {suggestion}?)", path(entry)),
                None => path(entry),
            };
            self.report.ignored_note.set(Some(note));
        }

        for (_, section) in self.sections {
            section.finish();
        }
    }

    /// Returns the known name that the unknown `key` is most likely a misspelling of.
    fn suggest(&self, key: &str) -> Option<String> {
        if self.dialect() != Dialect::File {
            return closest_match(key, &self.known).map(str::to_owned);
        }
        // Readers use HTTP API names, but a suggestion for a file must use the file's spelling.
        let spellings: Vec<_> = self.known.iter().map(|name| snake_case(name)).collect();
        let candidates: Vec<_> = spellings.iter().map(String::as_str).collect();
        closest_match(key, &candidates).map(str::to_owned)
    }
}
