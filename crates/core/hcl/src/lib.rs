//! Parses HCL version 1, as Consul's users write it, into the same tree as JSON.
//!
//! Blocks and assigned objects are equivalent. If a key is repeated:
//!
//! - Blocks are merged member by member.
//! - Lists are concatenated.
//! - `service`, `services`, `check`, `checks` and `watches` blocks are collected into a list.
//! - For any other value, the last one wins.
//!
//! A label is a word or string between a block's key and its `{`, like `"web"` in
//! `service "web" { … }`. The label of a service or check block is its name. Labels of other blocks
//! become keys of nested objects. Items may share a line, with or without commas. `${…}` is left as
//! it is. Input that starts with `{` is parsed as JSON.

mod scan;

use std::sync::Arc;

use scan::{Scanned, Scanner, Token};

use herald_document::merge::is_repeatable;
use herald_document::{Entry, MAX_DEPTH, Node, Problem, SourceLocation, Value};

/// An unquoted value of at least this length is not shown in an error, because it may be a secret.
const MIN_SECRET_BYTES: usize = 16;

/// How repeated keys and the labels of blocks are treated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Repeated keys are merged, and the label of a service or check is its name.
    Merged,
    /// Repeated keys are all retained, and every label becomes the key of a nested object.
    Unmerged,
}

/// Parses a whole document. `source` is its name in error messages, such as the path of the file.
///
/// # Errors
/// Returns the first syntax error, with its line.
pub fn parse(source: &str, text: &str) -> Result<Node, Problem> {
    parse_document(source, text, Mode::Merged)
}

/// Parses a document without merging its members, as the rules of an ACL policy require. Repeated
/// keys are all retained, and every label becomes the key of a nested object.
///
/// # Errors
/// Returns the first syntax error, with its line.
pub fn parse_unmerged(source: &str, text: &str) -> Result<Node, Problem> {
    parse_document(source, text, Mode::Unmerged)
}

fn parse_document(source: &str, text: &str, mode: Mode) -> Result<Node, Problem> {
    // HCL version 1 accepts JSON too.
    if text.trim_start().starts_with('{') {
        return match mode {
            Mode::Merged => Node::parse(source, text),
            Mode::Unmerged => herald_document::json::parse_file(source, text),
        };
    }

    // Normalise CRLF line endings, so that no value contains the carriage return.
    let text = &text.replace("\r\n", "\n");
    let mut parser =
        Parser { source: source.into(), scanner: Scanner::new(text), peeked: None, mode };
    // The document is an object without braces, at depth 0, that starts in line 1.
    let entries = parser.members(&Token::End, 0)?;
    Ok(parser.node(1, Value::Object(entries)))
}

struct Parser<'a> {
    source: Arc<str>,
    scanner: Scanner<'a>,
    /// A token that was peeked but not consumed.
    peeked: Option<Scanned>,
    mode: Mode,
}

impl Parser<'_> {
    fn location(&self, line: usize) -> SourceLocation {
        SourceLocation::new(Arc::clone(&self.source), Some(line))
    }

    fn node(&self, line: usize, value: Value) -> Node {
        let location = self.location(line);
        Node { location, value }
    }

    fn problem(&self, line: usize, message: impl Into<String>) -> Problem {
        Problem::at(self.location(line), message.into())
    }

    fn next_token(&mut self) -> Result<Scanned, Problem> {
        if let Some(next) = self.peeked.take() {
            return Ok(next);
        }
        let scanned = self.scanner.next_token();
        scanned.map_err(|error| self.problem(error.line, error.kind.to_string()))
    }

    /// Consumes the next token if it equals `expected`.
    fn consume_if(&mut self, expected: &Token) -> Result<bool, Problem> {
        let next = self.next_token()?;
        let is_expected = next.token == *expected;
        if !is_expected {
            self.peeked = Some(next);
        }
        Ok(is_expected)
    }

    /// Parses the members of an object, up to and including `end`.
    fn members(&mut self, end: &Token, depth: usize) -> Result<Vec<Entry>, Problem> {
        let mut entries = Vec::new();
        while !self.consume_if(end)? {
            let entry = self.member(depth)?;
            match self.mode {
                Mode::Merged => add_member(&mut entries, entry),
                Mode::Unmerged => entries.push(entry),
            }
            // Commas between members are optional.
            self.consume_if(&Token::Comma)?;
        }
        Ok(entries)
    }

    /// Parses one member: an assignment, or a block with its labels.
    fn member(&mut self, depth: usize) -> Result<Entry, Problem> {
        let Scanned { token: first, line } = self.next_token()?;
        let key = match first {
            Token::Word(key) | Token::Text(key) => key,
            other => return Err(self.problem(line, format!("expected a key, found {other}"))),
        };

        // Words and strings after the key are labels, until `=` or `{` shows which form this is.
        let mut labels = Vec::new();
        loop {
            let Scanned { token, line: token_line } = self.next_token()?;
            match token {
                Token::Word(label) | Token::Text(label) => labels.push(label),
                Token::Assign if labels.is_empty() => {
                    let node = self.value(depth + 1).map_err(|error| error.with_parent(&key))?;
                    return Ok(self.entry(key, line, node));
                }
                Token::Open => return self.block(key, &labels, line, depth + 1),
                other => {
                    let expected = if labels.is_empty() { "= or {" } else { "{" };
                    let message = format!("expected {expected} after {key:?}, found {other}");
                    return Err(self.problem(token_line, message));
                }
            }
        }
    }

    /// Parses the body of a block after its `{`, and applies the block's labels.
    fn block(
        &mut self,
        key: String,
        labels: &[String],
        line: usize,
        depth: usize,
    ) -> Result<Entry, Problem> {
        // Each label adds a nesting level.
        let body_depth = depth.saturating_add(labels.len());
        self.validate_depth(line, body_depth)?;
        let entries =
            self.members(&Token::Close, body_depth).map_err(|error| error.with_parent(&key))?;
        let mut node = self.node(line, Value::Object(entries));

        // The repeatable keys are `service`, `services`, `check`, `checks` and `watches`.
        if let [name] = labels
            && self.mode == Mode::Merged
            && is_repeatable(&key)
        {
            // `service "web" { … }` names the service.
            self.apply_label(&mut node, name, line).map_err(|error| error.with_parent(&key))?;
        } else {
            // `a "b" "c" { … }` is short for `a { b { c { … } } }`.
            for label in labels.iter().rev() {
                node = node.nest_under(label);
            }
        }
        Ok(self.entry(key, line, node))
    }

    /// Sets a block's `name` from its label. Fails if the block has a different name.
    fn apply_label(&self, node: &mut Node, name: &str, line: usize) -> Result<(), Problem> {
        let Value::Object(entries) = &mut node.value else {
            return Ok(());
        };
        let is_name = |entry: &&Entry| entry.key.eq_ignore_ascii_case("name");
        let Some(Entry { node: existing, .. }) = entries.iter().find(is_name) else {
            let node = self.node(line, Value::Text(name.to_owned()));
            entries.insert(0, self.entry("name".to_owned(), line, node));
            return Ok(());
        };
        if matches!(&existing.value, Value::Text(text) if text == name) {
            return Ok(());
        }
        let message = format!("differs from the block's label {name:?}, specify only one of them");
        Err(Problem::at(existing.location.clone(), message).with_parent("name"))
    }

    fn value(&mut self, depth: usize) -> Result<Node, Problem> {
        let Scanned { token, line } = self.next_token()?;
        // The parser is recursive, so unbounded nesting would overflow the stack.
        self.validate_depth(line, depth)?;

        let value = match token {
            Token::Text(text) => Value::Text(text),
            Token::Number(number) => Value::Number(number),
            Token::Word(word) if word == "true" => Value::Boolean(true),
            Token::Word(word) if word == "false" => Value::Boolean(false),
            Token::Word(word) => {
                let shown = if word.len() < MIN_SECRET_BYTES { &word } else { "the value" };
                return Err(self.problem(line, format!("{shown} must be quoted")));
            }
            Token::Open => Value::Object(self.members(&Token::Close, depth)?),
            Token::ListOpen => Value::List(self.list(depth)?),
            other => return Err(self.problem(line, format!("expected a value, found {other}"))),
        };
        Ok(self.node(line, value))
    }

    /// Parses the items of a list after its `[`, up to and including the `]`.
    fn list(&mut self, depth: usize) -> Result<Vec<Node>, Problem> {
        let mut items = Vec::new();
        while !self.consume_if(&Token::ListClose)? {
            items.push(self.value(depth + 1)?);
            // List items need commas, though the one after the last item is optional.
            if !self.consume_if(&Token::Comma)? {
                let Scanned { token: found, line } = self.next_token()?;
                if found == Token::ListClose {
                    break;
                }
                let message = format!("expected , or ] in a list, found {found}");
                return Err(self.problem(line, message));
            }
        }
        Ok(items)
    }

    fn entry(&self, key: String, line: usize, node: Node) -> Entry {
        Entry::new(key, self.location(line), node)
    }

    fn validate_depth(&self, line: usize, depth: usize) -> Result<(), Problem> {
        if depth > MAX_DEPTH {
            let message = format!("nested deeper than {MAX_DEPTH} levels");
            return Err(self.problem(line, message));
        }
        Ok(())
    }
}

/// Adds a member to an object, merging it with an existing member of the same key.
fn add_member(entries: &mut Vec<Entry>, incoming: Entry) {
    let Some(entry) = entries.iter_mut().find(|entry| entry.key == incoming.key) else {
        entries.push(incoming);
        return;
    };

    // A second `service` or `check` block is another definition, not more fields of the first.
    if is_repeatable(&incoming.key) {
        entry.node.wrap_in_list();
    }
    match (&mut entry.node.value, incoming.node.value) {
        (Value::List(items), value @ Value::Object(_)) if is_repeatable(&incoming.key) => {
            let location = incoming.node.location;
            items.push(Node { location, value });
        }
        (Value::List(items), Value::List(more)) => items.extend(more),
        (Value::Object(members), Value::Object(more)) => {
            for member in more {
                add_member(members, member);
            }
        }
        (_, value) => {
            entry.node.value = value;
            entry.node.location = incoming.node.location;
            // Remember where the overridden value was, for the duplicate key warning.
            entry.replaces = Some(std::mem::replace(&mut entry.location, incoming.location));
        }
    }
}
