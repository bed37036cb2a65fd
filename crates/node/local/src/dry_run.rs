//! Reports to the ACL dry run the permissions that this agent needs to register its entries again.
//!
//! The dry run records the permissions that calls lack. An agent that is in sync makes no calls, but
//! after a restart or a restore it has to write everything that it holds.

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
        let mut needed: HashMap<_, Vec<_>> = HashMap::new();
        for (service, token) in &services {
            let permission = Resource::Service.write(service.name.as_str());
            needed.entry(token.secret(&api)).or_default().push(permission);
        }
        // This also covers the checks of the node.
        let agent_token = api.access().tokens.get(TokenKind::Agent);
        let permission = Resource::Node.write(shared.node_name.as_str());
        needed.entry(agent_token).or_default().push(permission);

        for (token, permissions) in needed {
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
                    // This records a permission that only the default policy grants.
                    granted.allows(permission);
                }
            }
        }
    }
}
