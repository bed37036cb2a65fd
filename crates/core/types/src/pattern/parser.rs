//! Parses Go's regular expression syntax into the tree (`Hir`) that the `regex` crate's engine
//! compiles.

use regex_syntax::hir::{Capture, Class, ClassUnicode, Dot, Hir, Look, Repetition};

use super::error::{MAX_DEPTH, SyntaxError};
use super::{PatternError, class};

/// Maximum repetition count, and maximum product of nested counts, as in Go.
const MAX_REPEATS: u32 = 1_000;
/// Number of characters of the expression that an error quotes.
const QUOTED_CHARS: usize = 24;

type Result<T> = std::result::Result<T, PatternError>;

/// Parses `expression` and counts its capture groups. Its character classes may use at most
/// `max_bytes` of memory.
pub(super) fn parse(expression: &str, max_bytes: usize) -> Result<(Hir, usize)> {
    let mut parser = Parser {
        rest: expression,
        token: expression,
        flags: 0,
        groups: 0,
        class_bytes: 0,
        max_bytes,
    };
    let node = parser.alternation(0)?;
    // At the top level, only an unmatched `)` stops the parser before the end.
    if !parser.rest.is_empty() {
        return parser.fail(SyntaxError::UnexpectedParen);
    }
    Ok((node.hir, parser.groups as usize))
}

/// The flags of `(?imsU)`. A letter's position in this string is its bit number.
const FLAG_LETTERS: &str = "imsU";
const IGNORE_CASE: u8 = 1;
const MULTI_LINE: u8 = 2;
const DOT_ALL: u8 = 4;
const UNGREEDY: u8 = 8;

struct Parser<'a> {
    /// The input that has not been consumed yet.
    rest: &'a str,
    /// The input from the start of the current token, for error messages.
    token: &'a str,
    flags: u8,
    /// Number of capture groups so far.
    groups: u32,
    /// Memory used by the character classes so far.
    class_bytes: usize,
    max_bytes: usize,
}

/// The bounds of a repetition operator.
#[derive(Clone, Copy)]
struct Bounds {
    min: u32,
    /// `None` if there is no upper bound.
    max: Option<u32>,
}

/// A subexpression, with the measurements needed to enforce the limits.
struct Node {
    hir: Hir,
    depth: usize,
    /// Largest product of the counts of nested repetitions.
    repeats: u32,
}

impl Node {
    fn leaf(hir: Hir) -> Self {
        Self { hir, depth: 0, repeats: 1 }
    }

    /// Combines `nodes` into a concatenation or an alternation.
    fn join(nodes: Vec<Self>, combine: fn(Vec<Hir>) -> Hir) -> Self {
        Self {
            depth: nodes.iter().map(|node| node.depth).max().unwrap_or(0),
            repeats: nodes.iter().map(|node| node.repeats).max().unwrap_or(1),
            hir: combine(nodes.into_iter().map(|node| node.hir).collect()),
        }
    }

    /// Nests this node in a group or a repetition.
    fn wrap(self, wrap: impl FnOnce(Box<Hir>) -> Hir) -> Result<Self> {
        if self.depth >= MAX_DEPTH {
            return Err(PatternError::TooDeep);
        }
        Ok(Self { hir: wrap(Box::new(self.hir)), depth: self.depth + 1, repeats: self.repeats })
    }
}

impl<'a> Parser<'a> {
    /// Parses up to a closing parenthesis or the end, inside `depth` groups.
    fn alternation(&mut self, depth: usize) -> Result<Node> {
        // The parser recurses once per group, so this limit also protects the stack.
        if depth > MAX_DEPTH {
            return Err(PatternError::TooDeep);
        }
        let mut branches = vec![self.sequence(depth)?];
        while self.eat("|") {
            branches.push(self.sequence(depth)?);
        }
        Ok(Node::join(branches, Hir::alternation))
    }

    /// Parses one branch of an alternation.
    fn sequence(&mut self, depth: usize) -> Result<Node> {
        let mut nodes = Vec::new();
        let mut follows_repetition = false;
        loop {
            self.token = self.rest;
            if self.rest.is_empty() || self.rest.starts_with(['|', ')']) {
                return Ok(Node::join(nodes, Hir::concat));
            }

            let bounds = self.repetition_bounds();
            if let Some(bounds) = bounds {
                // Go rejects `a**` instead of reading it as a nested repetition.
                if follows_repetition {
                    return self.fail(SyntaxError::NestedRepetition);
                }
                let Some(operand) = nodes.pop() else {
                    return self.fail(SyntaxError::MissingArgument);
                };
                nodes.push(self.repeat(operand, bounds)?);
            } else if self.eat("(") {
                nodes.extend(self.group(depth)?);
            } else if self.eat(r"\Q") {
                let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
                self.rest = rest;
                // Make one node per character, since a following repetition applies only to the
                // last one.
                for literal in quoted.chars() {
                    nodes.push(Node::leaf(self.literal(literal.into())?));
                }
            } else {
                nodes.push(Node::leaf(self.atom()?));
            }
            follows_repetition = bounds.is_some();
        }
    }

    /// Consumes a repetition operator and returns its bounds. A brace that does not start one is a
    /// literal and is not consumed.
    fn repetition_bounds(&mut self) -> Option<Bounds> {
        for (operator, min, max) in [("*", 0, None), ("+", 1, None), ("?", 0, Some(1))] {
            if self.eat(operator) {
                return Some(Bounds { min, max });
            }
        }

        // The remaining forms are `{min}`, `{min,}` and `{min,max}`.
        let (min, after_min) = number(self.rest.strip_prefix('{')?)?;
        let Some(after_comma) = after_min.strip_prefix(',') else {
            self.rest = after_min.strip_prefix('}')?;
            return Some(Bounds { min, max: Some(min) });
        };
        let Some((max, after_max)) = number(after_comma) else {
            self.rest = after_comma.strip_prefix('}')?;
            return Some(Bounds { min, max: None });
        };
        self.rest = after_max.strip_prefix('}')?;
        Some(Bounds { min, max: Some(max) })
    }

    /// Applies a repetition operator, which has just been consumed, to `operand`.
    fn repeat(&mut self, operand: Node, bounds: Bounds) -> Result<Node> {
        let Bounds { min, max } = bounds;
        // Nested counts multiply when compiled: `(a{50}){50}` is 2,500 copies. `{0}` compiles to
        // nothing, so it resets the product. Without an upper bound, `min` counts.
        let repeats = match max {
            Some(0) => 1,
            _ => operand.repeats.saturating_mul(max.unwrap_or(min).max(1)),
        };
        if repeats > MAX_REPEATS || max.is_some_and(|max| max < min) {
            return self.fail(SyntaxError::RepeatCount);
        }

        // A trailing `?` makes the operator lazy; the `U` flag swaps the two meanings.
        let has_lazy_suffix = self.eat("?");
        let greedy = has_lazy_suffix == self.has(UNGREEDY);
        let node = Node { repeats, ..operand };
        node.wrap(|sub| Hir::repetition(Repetition { min, max, greedy, sub }))
    }

    /// Parses what follows an opening parenthesis. `(?i)` only changes the flags and returns no
    /// node.
    fn group(&mut self, depth: usize) -> Result<Option<Node>> {
        let outer_flags = self.flags;
        let opening_token = self.token;

        let mut is_capturing = true;
        if self.eat("?P<") || self.eat("?<") {
            self.skip_group_name()?;
        } else if self.eat("?") {
            let terminator = self.change_flags()?;
            if terminator == ')' {
                return Ok(None);
            }
            is_capturing = false;
        }

        // Groups are numbered by their opening parenthesis, so take the index before parsing the
        // contents.
        if is_capturing {
            self.groups += 1;
        }
        let index = self.groups;
        let inner = self.alternation(depth + 1)?;

        // Flags set inside a group end with the group.
        self.flags = outer_flags;
        // An error about a missing `)` quotes the group from its start.
        self.token = opening_token;
        if !self.eat(")") {
            return self.fail(SyntaxError::MissingParen);
        }

        let node = if is_capturing {
            inner.wrap(|sub| Hir::capture(Capture { index, name: None, sub }))?
        } else {
            // The group adds nothing to the tree, but still counts towards the depth.
            inner.wrap(|sub| *sub)?
        };
        Ok(Some(node))
    }

    /// Consumes the name of a group and its closing `>`. The name is only validated, because
    /// nothing refers to a group by its name.
    fn skip_group_name(&mut self) -> Result<()> {
        let is_word = |character: char| character.is_ascii_alphanumeric() || character == '_';
        match self.rest.split_once('>') {
            Some((name, rest)) if !name.is_empty() && name.chars().all(is_word) => {
                self.rest = rest;
                Ok(())
            }
            _ => self.fail(SyntaxError::NamedCapture),
        }
    }

    /// Applies flags such as `i-s`, and returns the `:` or `)` that ends them.
    fn change_flags(&mut self) -> Result<char> {
        let mut is_clearing = false;
        // A `-` must be followed by at least one flag.
        let mut needs_flag = false;
        while let Some(character) = self.next() {
            if let Some(bit) = FLAG_LETTERS.find(character) {
                if is_clearing {
                    self.flags &= !(1 << bit);
                } else {
                    self.flags |= 1 << bit;
                }
                needs_flag = false;
            } else if character == '-' && !is_clearing {
                is_clearing = true;
                needs_flag = true;
            } else if matches!(character, ':' | ')') && !needs_flag {
                return Ok(character);
            } else {
                break;
            }
        }
        self.fail(SyntaxError::PerlSyntax)
    }

    /// Parses an assertion, or something that matches one character.
    fn atom(&mut self) -> Result<Hir> {
        // In Go, word boundaries are ASCII-only, like `\w`.
        let is_multi_line = self.has(MULTI_LINE);
        for (text, look) in [
            ("^", if is_multi_line { Look::StartLF } else { Look::Start }),
            ("$", if is_multi_line { Look::EndLF } else { Look::End }),
            (r"\A", Look::Start),
            (r"\z", Look::End),
            (r"\b", Look::WordAscii),
            (r"\B", Look::WordAsciiNegate),
        ] {
            if self.eat(text) {
                return Ok(Hir::look(look));
            }
        }

        if self.eat(".") {
            if self.has(DOT_ALL) {
                return Ok(Hir::dot(Dot::AnyChar));
            }
            return Ok(Hir::dot(Dot::AnyCharExceptLF));
        }

        let class = if self.eat("[") {
            self.bracketed_class()?
        } else if let Some(class) = self.escaped_class()? {
            class
        } else {
            let literal = self.character()?;
            return self.literal(literal);
        };
        self.finish_class(class)
    }

    fn literal(&mut self, code: u32) -> Result<Hir> {
        self.finish_class(self.fold_case(class::range(code, code)))
    }

    /// Counts a class's memory against the size limit. For example, `\pL` is three bytes of input
    /// but takes thousands in memory.
    fn finish_class(&mut self, class: ClassUnicode) -> Result<Hir> {
        self.class_bytes += size_of::<Hir>() + size_of_val(class.ranges());
        if self.class_bytes > self.max_bytes {
            return Err(PatternError::TooLarge(self.max_bytes));
        }
        Ok(Hir::class(Class::Unicode(class)))
    }

    /// Parses what follows an opening bracket.
    fn bracketed_class(&mut self) -> Result<ClassUnicode> {
        let negated = self.eat("^");
        let mut class = ClassUnicode::empty();
        // The first item may be `]` itself.
        class.union(&self.class_item()?);
        while !self.eat("]") {
            class.union(&self.class_item()?);
        }
        if negated {
            class.negate();
        }
        Ok(class)
    }

    fn class_item(&mut self) -> Result<ClassUnicode> {
        if let Some(after_opening) = self.rest.strip_prefix("[:")
            && let Some((name, rest)) = after_opening.split_once(":]")
        {
            self.rest = rest;
            let negated = false;
            return self.named_class(name, negated, class::posix);
        }
        if let Some(class) = self.escaped_class()? {
            return Ok(class);
        }

        let first = self.character()?;
        // A `-` forms a range unless it is the last character of the class.
        let is_range = !self.rest.starts_with("-]") && self.eat("-");
        let last = if is_range { self.character()? } else { first };
        if last < first {
            return self.fail(SyntaxError::ClassRange);
        }
        Ok(self.fold_case(class::range(first, last)))
    }

    /// Consumes a class such as `\d`, `\pL` or `\p{Greek}`. An upper-case letter negates it.
    /// Returns `None`, and consumes nothing, if no such class follows.
    fn escaped_class(&mut self) -> Result<Option<ClassUnicode>> {
        let escaped = self.rest.strip_prefix('\\');
        let Some(letter) = escaped.and_then(|text| text.chars().next()) else {
            return Ok(None);
        };
        let negated = letter.is_ascii_uppercase();

        if let Some(class) = class::perl(letter.to_ascii_lowercase()) {
            // Skip the backslash and the letter.
            self.rest = &self.rest[2..];
            return Ok(Some(self.fold_and_negate(class, negated)));
        }

        if !(self.eat(r"\p") || self.eat(r"\P")) {
            return Ok(None);
        }
        // A one-letter name needs no braces: `\pL`.
        let split =
            if self.eat("{") { self.rest.split_once('}') } else { self.rest.split_at_checked(1) };
        let Some((name, rest)) = split else {
            return self.fail(SyntaxError::ClassRange);
        };
        self.rest = rest;
        self.named_class(name, negated, class::unicode).map(Some)
    }

    /// Looks up the class `name` with `find`. `negated` is set for `\P`.
    fn named_class(
        &self,
        name: &str,
        negated: bool,
        find: fn(&str) -> Option<ClassUnicode>,
    ) -> Result<ClassUnicode> {
        // `\p{^Greek}` negates too, and `\P{^Greek}` negates twice.
        let without_caret = name.strip_prefix('^');
        match find(without_caret.unwrap_or(name)) {
            Some(class) => Ok(self.fold_and_negate(class, negated != without_caret.is_some())),
            None => self.fail(SyntaxError::ClassRange),
        }
    }

    /// Applies case folding if the `i` flag is set, and then negates the class if `negated` is
    /// true. In this order, `(?i)\P{Lu}` matches no letter in either case.
    fn fold_and_negate(&self, class: ClassUnicode, negated: bool) -> ClassUnicode {
        let mut folded = self.fold_case(class);
        if negated {
            folded.negate();
        }
        folded
    }

    /// Applies case folding if the `i` flag is set.
    fn fold_case(&self, mut class: ClassUnicode) -> ClassUnicode {
        if self.has(IGNORE_CASE) {
            class.case_fold_simple();
        }
        class
    }

    /// Consumes one possibly escaped character and returns its code point.
    fn character(&mut self) -> Result<u32> {
        match self.next() {
            // The input can end here only inside brackets. Outside them, `sequence` has already
            // checked for the end.
            None => return self.fail(SyntaxError::MissingBracket),
            Some('\\') => {}
            Some(plain) => return Ok(plain.into()),
        }

        // An octal escape starts with `0` or has at least two digits: `\1` alone would be a back
        // reference.
        let octal = self.rest.bytes().take(3);
        let digit_count = octal.take_while(|byte| matches!(byte, b'0'..=b'7')).count();
        if digit_count > 1 || self.rest.starts_with('0') {
            return self.code_point(self.rest.split_at_checked(digit_count), 8);
        }
        if self.eat("x{") {
            return self.code_point(self.rest.split_once('}'), 16);
        }

        match self.next() {
            None => self.fail(SyntaxError::TrailingBackslash),
            Some('x') => self.code_point(self.rest.split_at_checked(2), 16),
            Some('a') => Ok(0x07),
            Some('t') => Ok(0x09),
            Some('n') => Ok(0x0a),
            Some('v') => Ok(0x0b),
            Some('f') => Ok(0x0c),
            Some('r') => Ok(0x0d),
            // Any ASCII punctuation may be escaped, even if it has no special meaning.
            Some(punctuation) if punctuation.is_ascii() && !punctuation.is_ascii_alphanumeric() => {
                Ok(punctuation.into())
            }
            Some(_) => self.fail(SyntaxError::Escape),
        }
    }

    /// Parses the digits of an escape and advances past them. `digits_and_rest` is the input split
    /// after the digits, or `None` if the escape is incomplete, which is an error.
    fn code_point(&mut self, digits_and_rest: Option<(&str, &'a str)>, radix: u32) -> Result<u32> {
        let (digits, rest) = digits_and_rest.unwrap_or_default();
        self.rest = rest;
        match u32::from_str_radix(digits, radix) {
            // `from_str_radix` accepts a leading `+`, which Go does not.
            Ok(code) if code <= u32::from(char::MAX) && !digits.starts_with('+') => Ok(code),
            _ => self.fail(SyntaxError::Escape),
        }
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next
    }

    /// Consumes `prefix` if the input starts with it, and returns whether it did.
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn fail<T>(&self, reason: SyntaxError) -> Result<T> {
        let quoted = self.token.chars().take(QUOTED_CHARS);
        Err(PatternError::Syntax(reason, quoted.collect()))
    }
}

/// Parses a decimal number without leading zeros from the start of `text`, saturating on overflow.
fn number(text: &str) -> Option<(u32, &str)> {
    let length = text.bytes().take_while(u8::is_ascii_digit).count();
    let (digits, rest) = text.split_at(length);
    let has_leading_zero = length > 1 && digits.starts_with('0');
    if digits.is_empty() || has_leading_zero {
        return None;
    }
    Some((digits.parse().unwrap_or(u32::MAX), rest))
}
