//! Adds to a command the failover policies that its registrations set.

use super::Operation;
use crate::{Command, Operation as AnyOperation, catalog, txn};

/// Prepends a failover operation to `command` for each registration that has a failover policy (a
/// list of datacenters) in its metadata.
pub fn with_policies(mut command: Command) -> Command {
    let mut policies = Vec::new();
    for operation in &command.operations {
        match operation {
            AnyOperation::Catalog(catalog::Operation::Register(it)) => {
                policies.extend(Operation::from_registration(it));
            }
            AnyOperation::Transaction(steps) => {
                policies.extend(steps.iter().filter_map(|step| match step {
                    txn::Step::Catalog(step) => {
                        Operation::from_registration(step.registration.as_ref()?)
                    }
                    txn::Step::Key(_) => None,
                }));
            }
            _ => {}
        }
    }
    let policies = policies.into_iter().map(Box::new);
    let policies = policies.map(AnyOperation::Failover);
    // The failover operations must come first, so that they see each instance as it was before this
    // command.
    command.operations.splice(..0, policies);
    command
}
