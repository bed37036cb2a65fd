//! Parses the description of an operation from its handler's comment.
//!
//! ```text
//! `GET /v1/things/:name?filter&wan`: Lists the things of a name.
//!
//! Further sentences.
//!
//! - `colour` (required): A query parameter specific to this operation.
//! - `X-Consul-Colour`: A response header.
//!
//! Body: `ThingBody`.
//! Answer: list of `Thing`.
//!
//! # Errors
//! 400: the colour is unknown. 404: there is no such thing.
//! ```
//!
//! Only the first sentence is required. The names after the `?` in the path must be among the
//! shared query parameters (`PARAMETERS` in the parent module).

use itertools::Itertools as _;

use herald_document::page::sources;

/// An HTTP method and path, with its documentation.
#[derive(Default)]
pub(super) struct Operation {
    pub(super) method: String,
    /// The part of the path before the variable, or the whole path if it has no variable.
    pub(super) prefix: String,
    /// The name of the path variable, such as `name` in `/v1/things/:name`.
    pub(super) variable: Option<String>,
    /// The part of the path after the variable.
    pub(super) suffix: String,
    /// Names of shared query parameters.
    pub(super) shared: Vec<String>,
    pub(super) summary: String,
    pub(super) details: Vec<String>,
    /// Query parameters and headers specific to this operation, as written in the comment.
    pub(super) items: Vec<String>,
    /// The type of the request body, from the `Body:` line.
    pub(super) body: Option<String>,
    /// The type of the response body, from the `Answer:` line.
    pub(super) response: Option<String>,
    /// Error status codes with their descriptions.
    pub(super) errors: Vec<(String, String)>,
    /// Whether the handler has a parameter of type `Get`, which means that it reads the replicated
    /// state.
    pub(super) reads_state: bool,
}

impl Operation {
    /// Returns all operations documented in the sources, sorted by path.
    pub(super) fn all() -> Vec<Self> {
        // These are the folders below `src` that contain handlers.
        let code = ["", "endpoints", "endpoints/acl", "endpoints/agent"]
            .map(|folder| sources(&format!("crates/serve/http/src/{folder}")).concat())
            .concat();
        let mut lines = code.lines().map(str::trim).peekable();
        let mut all = Vec::new();
        // Each round consumes one comment, which may be empty, and the line after it.
        while lines.peek().is_some() {
            let comment = lines
                .peeking_take_while(|line| line.starts_with("//"))
                .map(|line| line.trim_start_matches('/').trim())
                .join("\n");
            // The line after the comment shows whether the handler has a parameter of type `Get`.
            let signature = lines.next().unwrap_or_default();
            all.extend(Self::parse(&comment, signature));
        }
        all.sort_by_key(|operation| (operation.path(), operation.method.clone()));
        all
    }

    /// Returns the path with its variable in braces.
    pub(super) fn path(&self) -> String {
        match &self.variable {
            Some(variable) => format!("{}{{{variable}}}{}", self.prefix, self.suffix),
            None => self.prefix.clone(),
        }
    }

    /// Parses a comment whose slashes have been stripped. `signature` is the line of code after it.
    /// Returns `None` if the comment does not describe an operation.
    fn parse(comment: &str, signature: &str) -> Option<Self> {
        let (head, text) = comment.strip_prefix('`')?.split_once("`:")?;
        let (method, target) = head.split_once(' ')?;
        // Only a comment that starts with a method and a `/v1` path describes an operation.
        if !target.starts_with("/v1") {
            return None;
        }

        // The target is the path, followed by the names of shared query parameters.
        let mut target_parts = target.split(['?', '&']);
        let path = target_parts.next()?;
        let (prefix, rest) = path.split_once(':').unwrap_or((path, ""));
        let (variable, suffix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));

        let (description, errors) = text.split_once("# Errors").unwrap_or((text, ""));
        let mut paragraphs = split_paragraphs(description).into_iter();
        let mut operation = Self {
            method: method.to_owned(),
            prefix: prefix.to_owned(),
            variable: (!variable.is_empty()).then(|| variable.to_owned()),
            suffix: suffix.to_owned(),
            shared: target_parts.map(str::to_owned).collect(),
            summary: paragraphs.next()?,
            errors: statuses(errors),
            reads_state: signature.contains("get: Get"),
            ..Self::default()
        };
        for paragraph in paragraphs {
            match paragraph.split_once(' ') {
                Some(("-", item)) => operation.items.push(item.to_owned()),
                Some(("Body:", body)) => operation.body = Some(type_description(body)),
                Some(("Answer:", body)) => operation.response = Some(type_description(body)),
                _ => operation.details.push(paragraph),
            }
        }
        Some(operation)
    }
}

/// Splits `text` into paragraphs, each joined into one line. A list item, `Body:` and `Answer:`
/// start a paragraph even without a blank line.
fn split_paragraphs(text: &str) -> Vec<String> {
    let mut separated = text.to_owned();
    for start in ["\n- ", "\nBody: ", "\nAnswer: "] {
        separated = separated.replace(start, &format!("\n{start}"));
    }
    separated
        .split("\n\n")
        .map(|paragraph| paragraph.split_whitespace().join(" "))
        .filter(|paragraph| !paragraph.is_empty())
        .collect()
}

/// Removes the backticks and the full stop from the text after `Body:` or `Answer:`.
fn type_description(text: &str) -> String {
    text.replace(['`', '.'], "")
}

/// Splits text such as `400: one reason. 404: another.` into pairs of status and description.
fn statuses(text: &str) -> Vec<(String, String)> {
    let is_status =
        |word: &str| word.strip_suffix(':').is_some_and(|code| code.parse::<u16>().is_ok());
    let words = text.split_whitespace().collect_vec();
    // Each chunk is a status, followed by the words of its description.
    let errors = words.chunk_by(|_, next| !is_status(next));
    errors.map(|words| (words[0].replace(':', ""), words[1..].join(" "))).collect()
}
