//! Fixtures for the tests of several modules.

use std::fmt::Display;
use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use herald_document::{self as document, Dialect, Problem};
use herald_store::acl::{Acl, Mode, Operation};
use herald_store::{Command, Outcome, Writer, open_server};

use crate::object::{AnyValue, AuthMethod, Link, Object, Policy, Role, new_id};
use crate::rule::{ParsedRules, RuleParser};

/// The parser that an agent supplies.
pub(crate) const RULE_PARSER: RuleParser = RuleParser::new(herald_hcl::parse_unmerged);

/// Parses the rules of a policy.
pub(crate) fn parse(text: &str) -> Result<ParsedRules, Problem> {
    RULE_PARSER.parse(text)
}

/// Asserts that `result` is an error whose text contains `expected`.
#[track_caller]
pub(crate) fn assert_error<T>(result: Result<T, impl Display>, expected: &str) {
    let Err(error) = result else {
        panic!("expected the error {expected:?}");
    };
    assert!(error.to_string().contains(expected), "expected {expected:?}, got: {error}");
}

/// Reads an object as from a request body.
pub(crate) fn try_read<T: Object>(body: &Value) -> Result<T, Vec<Problem>> {
    let node = document::json::parse_body(body.to_string().as_bytes()).unwrap();
    Ok(document::read(node, Dialect::StrictBody, T::from_fields)?.value)
}

/// Reads an object from a valid request body.
pub(crate) fn read<T: Object>(body: &Value) -> T {
    try_read(body).unwrap()
}

/// Returns a policy with the ID `NAME-id`.
pub(crate) fn policy(name: &str, rules: &str) -> Policy {
    Policy {
        id: format!("{name}-id"),
        name: name.to_owned(),
        rules: Some(rules.to_owned()),
        ..Policy::default()
    }
}

/// Returns a role with the ID `NAME-id`.
pub(crate) fn role(name: &str, policy_ids: &[&str]) -> Role {
    Role {
        id: format!("{name}-id"),
        name: name.to_owned(),
        policies: links(policy_ids),
        ..Role::default()
    }
}

/// Returns a valid auth method that maps the claim `sub` to `name`.
pub(crate) fn auth_method(name: &str) -> AuthMethod {
    let config = json!({"JWKSURL": "https://issuer.example", "ClaimMappings": {"sub": "name"}});
    AuthMethod {
        name: name.to_owned(),
        method_type: "jwt".to_owned(),
        config: AnyValue(config),
        ..AuthMethod::default()
    }
}

pub(crate) fn links(ids: &[&str]) -> Vec<Link> {
    ids.iter().map(|&id| Link::to(id.to_owned())).collect()
}

/// The stored objects of a server.
pub(crate) struct Objects {
    writer: Writer,
    pub(crate) acl: Acl,
}

impl Objects {
    pub(crate) fn empty() -> Self {
        let (writer, _) = open_server();
        Self { writer, acl: Acl::default() }
    }

    /// Applies `operation` at the next index. The first operation gets index 1.
    pub(crate) fn apply(&mut self, operation: Operation) {
        let index = self.writer.applied().next();
        let request_id = 0;
        let outcomes = self.writer.apply([(index, Command::new(request_id, [operation]))]).unwrap();
        assert!(matches!(outcomes[..], [Outcome::Applied { .. }]));
        self.acl.clone_from(&self.writer.state().acl);
    }

    /// Stores `object` without validating it.
    pub(crate) fn put(&mut self, mut object: impl Object) {
        self.apply(object.seal(Mode::Overwrite));
    }
}

/// A temporary directory. The test kit has one too, but using it would make these tests build the
/// crates that depend on this one.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn create() -> Self {
        let path = std::env::temp_dir().join(format!("herald-test-{}", new_id()));
        fs::create_dir(&path).unwrap();
        Self(path)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}
