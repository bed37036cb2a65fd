//! Tests that call every RPC method on one server in this process, whichever crate defines the method.

mod hidden;
mod permissions;
mod random;

use herald_api::methods::fixture::{self, Fixture};

/// Starts a server that has all methods.
async fn start_server() -> Fixture {
    let mut server = Fixture::new().await;
    server.service.extensions = herald_reports::METHODS;
    server
}

/// Returns the names of the methods that a server has even without ACLs. The `Callers` methods are
/// left out: they use no replicated state, and they do not accept the request that these tests send
/// to every method.
fn methods() -> Vec<&'static str> {
    let entries = fixture::METHODS.iter().chain(herald_reports::METHODS);
    entries.map(|(name, _)| *name).filter(|name| !name.starts_with("Callers.")).collect()
}

/// Returns the names of the methods that a server has while ACLs are enabled.
fn methods_with_acls() -> Vec<&'static str> {
    let mut names = methods();
    names.extend(fixture::ACL_METHODS.iter().map(|(name, _)| *name));
    names
}
