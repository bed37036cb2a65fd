//! The check IDs that registrations may not use: `serfHealth`, and those of maintenance and drains.

use herald_types::{CheckId, NODE_MAINTENANCE, SERF_HEALTH, SERVICE_DRAIN, maintained_service};

use crate::definition::Checks;
use crate::error::RegisterError;

/// Returns whether the check `id` is removed when its service is registered again with `checks`.
/// This is always true for a drain; the caller must test whether its hold time protects it.
pub(super) fn is_removed_by_registration(
    id: &CheckId,
    checks: &Checks,
    replace_checks: bool,
) -> bool {
    // A client that replaces checks does not know about an operator's maintenance check, so that
    // check is retained.
    let is_replaced = replace_checks && !checks.contains_key(id) && !is_reserved_check(id);
    let is_drain = id.as_str().starts_with(SERVICE_DRAIN);
    is_drain || is_replaced
}

/// Rejects an ID that is reserved for the checks that herald creates itself.
pub(super) fn reject_reserved_check(id: &CheckId) -> Result<(), RegisterError> {
    if is_reserved_check(id) {
        return Err(RegisterError::Reserved { what: "check id", id: id.to_string() });
    }
    Ok(())
}

/// Returns whether the ID is reserved for checks that herald creates itself, which determine the
/// health of a whole node or service.
fn is_reserved_check(id: &CheckId) -> bool {
    let id = id.as_str().to_ascii_lowercase();
    id == NODE_MAINTENANCE
        || maintained_service(&id).is_some()
        || id.eq_ignore_ascii_case(SERF_HEALTH)
}
