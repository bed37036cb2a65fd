use super::*;
use crate::{Command, stored};

/// Applies `operation` at the next index, after a round trip through the log's encoding.
fn apply(acl: &mut Acl, operation: Operation) -> Result<(), AclError> {
    let command = Command::new(0, [operation.clone()]);
    assert_eq!(stored::decode(&stored::encode(&command)), Ok(command));
    let index = acl.last_change().next();
    acl.apply(operation, &mut ApplyContext { index, changed: &mut Vec::new() })
}

fn put(kind: Kind, [id, name, auth_method]: [&str; 3], mode: Mode) -> Operation {
    let object = Object {
        id: id.into(),
        name: name.into(),
        auth_method: auth_method.into(),
        ..Object::default()
    };
    Operation::Put(kind, object, mode)
}

#[test]
fn racing_writes_cannot_share_a_name_or_revive_an_object() {
    let acl = &mut Acl::default();
    let policy = |id, name, mode| put(Kind::Policy, [id, name, ""], mode);
    apply(acl, policy("1", "a", Mode::Create)).unwrap();
    for taken in [policy("1", "b", Mode::Create), policy("2", "a", Mode::Create)] {
        assert_eq!(apply(acl, taken), Err(AclError::Taken(Kind::Policy)));
    }
    apply(acl, Operation::Delete(Kind::Policy, "1".into())).unwrap();
    let revived = apply(acl, policy("1", "a", Mode::Update));
    assert_eq!(revived, Err(AclError::Missing(Kind::Policy)));
    assert_eq!(acl.all(Kind::Policy).count(), 0);
}

#[test]
fn overwrites_can_swap_two_names() {
    let acl = &mut Acl::default();
    for (id, name) in [("1", "a"), ("2", "b"), ("1", "b"), ("2", "a")] {
        apply(acl, put(Kind::Role, [id, name, ""], Mode::Overwrite)).unwrap();
    }
    let id = |name| &*acl.find_by_name(Kind::Role, name).unwrap().value.content.id;
    assert_eq!([id("a"), id("b")], ["2", "1"]);
}

#[test]
fn deleting_an_auth_method_deletes_its_rules_tokens_and_their_findings() {
    let acl = &mut Acl::default();
    // Each object has an ID, a name and an auth method.
    let objects = [
        (Kind::AuthMethod, ["m", "", ""]),
        (Kind::BindingRule, ["r", "", "m"]),
        (Kind::Token, ["t", "digest", "m"]),
        (Kind::Finding, ["t/rule", "", ""]),
    ];
    for (kind, keys) in objects {
        apply(acl, put(kind, keys, Mode::Create)).unwrap();
    }
    apply(acl, Operation::Delete(Kind::AuthMethod, "m".into())).unwrap();
    assert_eq!(acl.bytes(), 0);
    // A login that raced with the deletion leaves no token behind.
    let late_login = apply(acl, put(Kind::Token, ["t", "digest", "m"], Mode::Create));
    assert_eq!(late_login, Err(AclError::Missing(Kind::AuthMethod)));
}

#[test]
fn second_bootstrap_needs_the_reset_index() {
    let acl = &mut Acl::default();
    let bootstrap = |index| Operation::Bootstrap(Some(Index(index)));
    // Each bootstrap that succeeds makes its own index the reset index: first 1, then 2.
    apply(acl, bootstrap(0)).unwrap();
    assert_eq!(apply(acl, bootstrap(0)), Err(AclError::Bootstrapped(1)));
    apply(acl, bootstrap(1)).unwrap();
    assert_eq!(apply(acl, bootstrap(1)), Err(AclError::Bootstrapped(2)));
}
