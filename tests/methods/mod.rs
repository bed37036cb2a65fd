//! Tests that call every RPC method on one server in this process, whichever crate defines the method.

mod hidden;
mod permissions;
mod random;

use herald_api::methods::fixture::{self, Fixture};

/// Starts a server that has all methods.
async fn start_server() -> Fixture {
    Fixture::new().await
}

/// Returns the names of the methods that a server has even without ACLs.
fn methods() -> Vec<&'static str> {
    fixture::METHODS.iter().map(|(name, _)| *name).collect()
}

/// Returns the names of the methods that a server has while ACLs are enabled.
fn methods_with_acls() -> Vec<&'static str> {
    let mut names = methods();
    names.extend(fixture::ACL_METHODS.iter().map(|(name, _)| *name));
    names
}
