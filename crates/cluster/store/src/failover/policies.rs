//! Adds to a command the failover policies that its registrations set.

use super::Operation;
use crate::{Command, Operation as AnyOperation, catalog, txn};

/// Prepends a failover operation to `command` for each registration that has a failover policy (a
/// list of datacenters) in its metadata.
pub fn with_policies(mut command: Command) -> Command {
    let mut policies = Vec::new();
    for operation in &command.operations {
        match operation {
            AnyOperation::Catalog(catalog::Operation::Register(registration)) => {
                policies.extend(Operation::from_registration(registration));
            }
            AnyOperation::Transaction(steps) => {
                for step in steps {
                    if let txn::Step::Catalog(step) = step
                        && let Some(registration) = &step.registration
                    {
                        policies.extend(Operation::from_registration(registration));
                    }
                }
            }
            _ => {}
        }
    }

    let operations = policies.into_iter().map(|policy| AnyOperation::Failover(Box::new(policy)));
    // The failover operations must come first, so that they see each instance as it was before this
    // command.
    command.operations.splice(..0, operations);
    command
}
