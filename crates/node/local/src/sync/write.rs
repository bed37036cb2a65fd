//! Sends commands to the catalog, with the tokens that may be used for them.

use herald_api::MethodError;
use herald_store::catalog::Operation;
use herald_types::{RequestContext, TokenSecret};

use super::outcome::WriteOutcome;
use super::{Syncer, tokens};
use crate::core::SyncTokens;

impl Syncer {
    /// Returns the tokens to try for an operation, in order. There is at least one.
    fn tokens_for(&self, operation: &Operation, tokens: &SyncTokens) -> Vec<Option<TokenSecret>> {
        let candidates = tokens::candidates(operation, tokens).into_iter();
        let mut secrets: Vec<_> = candidates.map(|token| token.secret(&self.api)).collect();
        secrets.dedup();
        secrets
    }

    pub(super) fn first_token(
        &self,
        operation: &Operation,
        tokens: &SyncTokens,
    ) -> Option<TokenSecret> {
        self.tokens_for(operation, tokens).swap_remove(0)
    }

    /// Sends one operation with each of its tokens, until one is not refused.
    pub(super) async fn write_alone(
        &self,
        operation: &Operation,
        tokens: &SyncTokens,
    ) -> Result<WriteOutcome, MethodError> {
        let mut outcome = WriteOutcome::Applied;
        for token in self.tokens_for(operation, tokens) {
            outcome = self.write(std::slice::from_ref(operation), token).await?;
            if !outcome.is_denied() {
                break;
            }
        }
        Ok(outcome)
    }

    /// Sends one command, which takes effect only if the catalog's node of this name belongs to
    /// this agent.
    ///
    /// # Errors
    /// The command could not be sent, or the node belongs to another agent. In the latter case
    /// nothing can be written until that agent is gone.
    pub(super) async fn write(
        &self,
        operations: &[Operation],
        token: Option<TokenSecret>,
    ) -> Result<WriteOutcome, MethodError> {
        self.metrics.commands.inc();
        let node = self.shared.node.load();
        let mut command = Vec::with_capacity(operations.len() + 1);
        // Deregistrations and registrations with `skip_node_update` do not verify the node ID.
        // Without `CheckOwnership`, they could change another machine's node of the same name.
        if let Some(id) = node.id {
            command.push(Operation::CheckOwnership(node.name.clone(), id));
        }
        command.extend_from_slice(operations);

        let context = RequestContext::own(token);
        match self.api.apply(&context, command).await {
            Ok(_) => Ok(WriteOutcome::Applied),
            Err(error) if error.is_name_taken() => Err(error),
            Err(error) if error.is_rejection() => Ok(WriteOutcome::Rejected(error)),
            Err(error) => Err(error),
        }
    }
}
