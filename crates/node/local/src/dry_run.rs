//! Reports to the ACL dry run the permissions that this agent needs to register its entries again.
//!
//! The dry run records the permissions that calls would lack without the default policy. It only
//! sees calls, and an agent that is in sync makes none. After a restart or a restore, however, the
//! agent has to write all its entries, so this module evaluates those permissions ahead of time.

use std::collections::HashMap;
use std::sync::Arc;

use herald_api::{
    Api, DRY_RUN_REPORT_INTERVAL, DRY_RUN_REVIEW_INTERVAL, MAX_RULES_PER_REPORT, Resource,
    TokenKind,
};
use herald_types::RequestContext;

use crate::Shared;

/// Periodically evaluates the permissions for this node and its services. Never returns.
pub(super) async fn run(shared: Arc<Shared>, api: Api) {
    loop {
        tokio::time::sleep(DRY_RUN_REVIEW_INTERVAL).await;

        let services = shared.core().services_with_tokens();
        let mut needed_by_token: HashMap<_, Vec<_>> = HashMap::new();
        for (service, token) in &services {
            let permission = Resource::Service.write(service.name.as_str());
            needed_by_token.entry(token.secret(&api)).or_default().push(permission);
        }
        // Write permission for the node also covers the node's checks.
        let agent_token = api.access().tokens.get(TokenKind::Agent);
        let permission = Resource::Node.write(shared.node_name.as_str());
        needed_by_token.entry(agent_token).or_default().push(permission);

        for (token, permissions) in needed_by_token {
            // A token that is already rejected fails regardless of the default policy.
            let Ok(granted) = api.authorize(&RequestContext::own(token), &[]).await else {
                continue;
            };
            for (number, batch) in permissions.chunks(MAX_RULES_PER_REPORT).enumerate() {
                // A report drops the rules beyond its limit, and would drop the same ones in every
                // round. Wait until the previous batch has been reported.
                if number > 0 {
                    tokio::time::sleep(2 * DRY_RUN_REPORT_INTERVAL).await;
                }
                for &permission in batch {
                    // Only the side effect matters: `allows` records the permission if nothing but
                    // the default policy grants it.
                    granted.allows(permission);
                }
            }
        }
    }
}
