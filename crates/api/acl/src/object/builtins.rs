//! The policies and the token that every cluster with access control has.

use herald_store::acl::{Acl, Mode, Operation};

use super::Object;
use super::policy::Policy;
use super::token::Token;

/// Returns the operations that create the built-in objects which `acl` lacks.
pub fn missing_builtins(acl: &Acl) -> Vec<Operation> {
    let policies = Policy::builtins().map(|mut it| it.seal(Mode::IfMissing));
    let all = policies.into_iter().chain([Token::anonymous().seal(Mode::IfMissing)]);
    let is_missing = |it: &Operation| matches!(it, Operation::Put(kind, it, _) if acl.find(*kind, &it.id).is_none());
    all.filter(is_missing).collect()
}
