//! The policies and the token that every cluster with access control has.

use herald_store::acl::{Acl, Mode, Operation};

use super::Object;
use super::policy::Policy;
use super::token::Token;

/// Returns the operations that create the built-in objects which `acl` lacks.
pub fn missing_builtins(acl: &Acl) -> Vec<Operation> {
    let mut operations = Vec::new();
    for mut policy in Policy::builtins() {
        if acl.find(Policy::KIND, &policy.id).is_none() {
            operations.push(policy.seal(Mode::IfMissing));
        }
    }
    let mut token = Token::anonymous();
    if acl.find(Token::KIND, &token.accessor).is_none() {
        operations.push(token.seal(Mode::IfMissing));
    }
    operations
}
