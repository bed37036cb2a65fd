//! The version and the revision of this program.

/// Version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit this program was built from, taken from `HERALD_REVISION` at build time. Empty if
/// that was unset.
pub const REVISION: &str = match option_env!("HERALD_REVISION") {
    Some(revision) => revision,
    None => "",
};
