//! Parses JSON into a tree, with limits on depth and size.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::{fmt, io};

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Number;

use super::problem::{Problem, escape_truncated};
use super::tree::{Entry, MAX_DEPTH, Node, SourceLocation, Value};

/// Maximum number of values in one body. A tree takes several times the memory of its source text.
const MAX_VALUES: usize = 200_000;

/// Parses the first value of a request body. Consul clients rely on trailing data being ignored.
///
/// # Errors
/// The body does not start with valid JSON, or has too many values.
pub fn parse_body(text: &[u8]) -> Result<Node, Problem> {
    parse(text, MAX_VALUES)
}

/// Parses the first value of `text`, without source locations. Fails if it contains more than
/// `max_values` values.
///
/// # Errors
/// The text does not start with valid JSON, or has more than `max_values` values.
pub fn parse(text: &[u8], max_values: usize) -> Result<Node, Problem> {
    let parser = Parser { max_values, ..Parser::default() };
    let node = parser.deserialize(&mut serde_json::Deserializer::from_slice(text));
    node.map_err(|error| {
        if error.is_eof() {
            // These two messages match Go's JSON decoder.
            let message = if text.trim_ascii().is_empty() { "EOF" } else { "unexpected EOF" };
            return Problem::for_key("", message);
        }
        let path = parser.keys.take().join(".");
        Problem::for_key(&escape_truncated(&path), error.to_string())
    })
}

/// Parses a whole file and records the line of each value.
///
/// # Errors
/// The file is not valid JSON. The problem includes the line.
pub fn parse_file(source: &str, text: &str) -> Result<Node, Problem> {
    let parser = Parser {
        source: Some(source.into()),
        line: Cell::new(1),
        max_values: usize::MAX,
        ..Parser::default()
    };

    // serde exposes no positions to a visitor, so track the line while the input is consumed.
    let numbered_lines = (1..).zip(text.split_inclusive('\n'));
    let bytes = numbered_lines.flat_map(|(number, line)| {
        parser.line.set(number);
        line.bytes()
    });
    let mut json = serde_json::Deserializer::from_reader(ByteReader(bytes));

    let node = parser.deserialize(&mut json).map_err(|error| syntax_problem(source, &error))?;
    json.end().map_err(|error| syntax_problem(source, &error))?;
    Ok(node)
}

/// Converts a syntax error in the file `source`.
fn syntax_problem(source: &str, error: &serde_json::Error) -> Problem {
    // If a line feed cuts off a value, `serde_json` reports column 0 of the next line. Report the
    // value's own line instead.
    let is_after_line_feed = error.column() == 0 && error.line() > 1;
    let line = if is_after_line_feed { error.line() - 1 } else { error.line() };

    // Drop serde_json's position suffix, since the location already has the line.
    let text = error.to_string();
    let (reason, _) = text.rsplit_once(" at line ").unwrap_or((&text, ""));
    Problem::at(SourceLocation::new(source, Some(line)), format!("not valid JSON: {reason}"))
}

/// Yields one byte per read, so that `serde_json` cannot read ahead. The line of the last byte read
/// is therefore the line that is being parsed.
struct ByteReader<I>(I);

impl<I: Iterator<Item = u8>> io::Read for ByteReader<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.next().as_slice().read(buffer)
    }
}

/// Builds the tree as serde visits the values.
#[derive(Default)]
struct Parser {
    /// The name of the file. Without it, no source locations are recorded.
    source: Option<Arc<str>>,
    /// The line that is being parsed, starting at 1.
    line: Cell<usize>,
    /// The key path to the current value. It is left in place after an error, for the message.
    keys: RefCell<Vec<String>>,
    depth: Cell<usize>,
    value_count: Cell<usize>,
    max_values: usize,
}

impl Parser {
    fn location(&self) -> SourceLocation {
        let Some(source) = &self.source else {
            return SourceLocation::default();
        };
        let mut location = SourceLocation::new(Arc::clone(source), Some(self.line.get()));
        // Several values can share a line, so the value count records their order in the document.
        location.update(|origin| origin.position = self.value_count.get());
        location
    }

    fn node(&self, value: Value) -> Node {
        let location = self.location();
        Node { location, value }
    }

    /// Builds a list or object node, located at its opening bracket.
    fn nested<E: Error>(&self, members: impl FnOnce() -> Result<Value, E>) -> Result<Node, E> {
        let location = self.location();
        let depth = self.depth.get();
        // Parsing recurses, so unbounded nesting would overflow the stack.
        if depth == MAX_DEPTH {
            return Err(E::custom(format!("nested deeper than {MAX_DEPTH} levels")));
        }
        self.depth.set(depth + 1);
        let value = members()?;
        self.depth.set(depth);
        Ok(Node { location, value })
    }
}

impl<'de> DeserializeSeed<'de> for &Parser {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        let earlier_values = self.value_count.get();
        self.value_count.set(earlier_values + 1);
        if earlier_values == self.max_values {
            let limit = format!("more than {} values in one body", self.max_values);
            return Err(D::Error::custom(limit));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &Parser {
    type Value = Node;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(self.node(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(self.node(Value::Boolean(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(self.node(Value::Number(value.into())))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(self.node(Value::Number(value.into())))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(self.node(Number::from_f64(value).map_or(Value::Null, Value::Number)))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(self.node(Value::Text(value.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        self.nested(|| {
            let mut nodes = Vec::new();
            while let Some(node) = items.next_element_seed(self)? {
                nodes.push(node);
            }
            Ok(Value::List(nodes))
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Node, A::Error> {
        self.nested(|| {
            let mut entries = Vec::new();
            while let Some(key) = members.next_key()? {
                // On an error, `?` skips the pop below, which leaves the path for the message.
                self.keys.borrow_mut().push(key);
                let location = self.location();
                let node = members.next_value_seed(self)?;
                let key = self.keys.borrow_mut().pop().unwrap_or_default();
                entries.push(Entry { key, location, node, replaces: None });
            }
            Ok(Value::Object(entries))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(text: &[u8]) -> Result<Value, Problem> {
        parse_body(text).map(|node| node.value)
    }

    fn error(text: &str) -> String {
        decode(text.as_bytes()).unwrap_err().to_http_message()
    }

    #[test]
    fn trailing_data_is_ignored() {
        assert_eq!(decode(b"{} junk"), Ok(Value::Object(Vec::new())));
        assert_eq!(decode(b" 1 2"), Ok(Value::Number(1.into())));
    }

    #[test]
    fn numbers_keep_their_type() {
        assert_eq!(decode(b"18446744073709551615"), Ok(Value::Number(u64::MAX.into())));
        assert_eq!(decode(b"-9223372036854775808"), Ok(Value::Number(i64::MIN.into())));
        assert_eq!(decode(b"80.0"), Ok(Value::Number(Number::from_f64(80.0).unwrap())));
        assert_eq!(decode(b"1e2"), Ok(Value::Number(Number::from_f64(100.0).unwrap())));
    }

    #[test]
    fn empty_and_truncated_bodies_differ() {
        assert_eq!(error(""), "EOF");
        assert_eq!(error(" \n"), "EOF");
        assert_eq!(error("{\"a\":"), "unexpected EOF");
        assert_eq!(error("[1,"), "unexpected EOF");
    }

    #[test]
    fn errors_name_the_field() {
        for bad in ["NaN", "\"\\ud800\"", "1e999", "Infinity", "nul"] {
            let text = format!("{{\"Service\":{{\"Port\":{bad}}}}}");
            assert!(error(&text).starts_with("field Service.Port: "), "{}", error(&text));
        }
    }

    #[test]
    fn depth_is_bounded() {
        let deep = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        assert!(decode(deep(MAX_DEPTH).as_bytes()).is_ok());
        assert!(error(&deep(MAX_DEPTH + 1)).contains("deeper than 32 levels"));
        let objects = "{\"Meta\":".repeat(10_000);
        assert!(error(&objects).starts_with("field Meta.Meta"));
    }

    #[test]
    fn the_number_of_values_is_bounded() {
        let many = format!("[{}1]", "1,".repeat(MAX_VALUES));
        assert!(error(&many).contains("more than 200000 values"));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes);
        }
    }
}
