//! Chooses the tokens with which an operation is sent.
//!
//! The token of the author, the caller who made the change, is tried first. For checks and
//! removals, the agent's token is a fallback. Without it, deleting a service's token would leave
//! the service, or an outdated status, in the catalog.

use herald_api::TokenKind;
use herald_store::catalog::{Deregistration, Operation};

use crate::core::{EntryToken, SyncTokens};

/// Returns the tokens to try for an operation, in order. There is at least one.
pub(super) fn candidates<'a>(operation: &Operation, tokens: &'a SyncTokens) -> Vec<&'a EntryToken> {
    let SyncTokens { registered, authors } = tokens;
    let agent = Some(&EntryToken::Agent(TokenKind::Agent));
    let candidates = match operation {
        Operation::Register(registration) => {
            if let Some(service) = &registration.service {
                // A service must never be registered with a token other than its own.
                let own = registered.services.get(&service.id);
                return vec![own.unwrap_or(&EntryToken::Agent(TokenKind::Default))];
            }
            let checks = &registration.checks;
            let author = checks.iter().find_map(|check| authors.checks.get(&check.id));
            let own = checks.first().and_then(|check| registered.checks.get(&check.id));
            [author, own, agent]
        }
        Operation::Deregister(Deregistration::Service(_, id)) => {
            [authors.services.get(id), agent, registered.services.get(id)]
        }
        Operation::Deregister(Deregistration::Check(_, id)) => {
            [authors.checks.get(id), agent, registered.checks.get(id)]
        }
        _ => [agent, None, None],
    };
    candidates.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::EntryTokens;

    #[test]
    fn removal_tries_the_callers_token_then_the_agents_then_the_services() {
        let own = |secret: &str| EntryToken::Own(secret.into());
        let of_web = |secret| EntryTokens {
            services: [("web".parse().unwrap(), own(secret))].into(),
            ..EntryTokens::default()
        };
        let tokens = SyncTokens { registered: of_web("service"), authors: of_web("caller") };
        let removal = |id: &str| {
            let target = Deregistration::Service("n1".parse().unwrap(), id.parse().unwrap());
            Operation::Deregister(target)
        };
        let agent = EntryToken::Agent(TokenKind::Agent);

        assert_eq!(candidates(&removal("web"), &tokens), [&own("caller"), &agent, &own("service")]);
        assert_eq!(candidates(&removal("other"), &tokens), [&agent]);
    }
}
