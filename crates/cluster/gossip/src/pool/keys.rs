//! Keyring queries, which ask every member of a gossip pool to change or list its encryption keys.
//! This module applies such operations to the local keyring, and decodes the responses of all
//! members.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use tokio::sync::mpsc;

use herald_runtime::task::spawn_blocking;

use super::shared::{QueryResponses, Shared};
use crate::keyring::{Key, KeyError, Keyring, KeyringError};
use crate::serf::{Input, KeyOperation, KeyResponse, QueryId};

/// The response to a keyring change when encryption is disabled. Other agents send the same text.
const NO_KEYRING: &str = "No keyring to modify (encryption not enabled)";

/// The response to a list query when encryption is disabled.
const EMPTY_KEYRING: &str = "Keyring is empty (encryption not enabled)";

/// The response to a change of keys that members may not change.
const MANAGED: &str = "in a closed cluster, run `herald rotate gossip-key` on a server instead";

/// The response when the operation queue is full.
pub(super) const BUSY: &str = "too many key operations at a time";

/// Maximum number of queued operations on the local keyring.
pub(super) const MAX_QUEUED_OPERATIONS: usize = 16;

/// The responses of all members to a keyring query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyReport {
    /// Number of members that were queried, which is the number of alive members.
    pub members: usize,
    /// The responses, sorted by member name.
    pub responses: Vec<(String, KeyResponse)>,
}

/// Decodes the responses to a keyring query. A malformed one is reported as a failure.
pub(super) fn build_report(collected: QueryResponses) -> KeyReport {
    let mut responses = Vec::with_capacity(collected.responses.len());
    for (from, payload) in collected.responses {
        let response = match KeyResponse::decode(&payload) {
            Ok(response) => response,
            Err(error) => failure_response(error.to_string()),
        };
        responses.push((from.to_string(), response));
    }
    responses.sort_by(|(left, _), (right, _)| left.cmp(right));
    KeyReport { members: collected.members, responses }
}

/// An operation on the local keyring, with the query to respond to.
pub(super) struct QueuedOperation {
    pub(super) query: QueryId,
    pub(super) operation: KeyOperation,
}

/// Why the keyring was not changed. The error's text is sent in the response to the query.
#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
}

/// Applies operations one at a time, so that each sees the result of the previous one. The keyring
/// file is written before a change takes effect or is acknowledged.
pub(super) async fn run_worker(
    shared: Arc<Shared>,
    file: Option<PathBuf>,
    is_managed: bool,
    mut queue: mpsc::Receiver<QueuedOperation>,
) {
    while let Some(QueuedOperation { query, operation }) = queue.recv().await {
        let pool = shared.scope.as_str();
        let response = if is_managed {
            respond_for_managed(shared.keyring.load().as_deref(), &operation)
        } else {
            perform(&shared.keyring, file.as_ref(), &operation).await
        };
        if !response.success {
            let message = &response.message;
            tracing::warn!(pool, "a keyring operation requested by a member failed: {message}");
        } else if operation != KeyOperation::List {
            tracing::info!(pool, "{}", success_message(&operation));
        }
        let input = Input::RespondToKeyQuery { query, response };
        shared.feed(input).await;
    }
}

/// Responds to a query about keys that members may not change.
fn respond_for_managed(keyring: Option<&Keyring>, operation: &KeyOperation) -> KeyResponse {
    if *operation != KeyOperation::List {
        return failure_response(MANAGED);
    }
    match keyring {
        Some(keyring) if keyring.keys().len() == 1 => list_response(keyring),
        // The query may come from a member that has the old key, and must not learn the new one.
        Some(_) => failure_response("the gossip key is being replaced"),
        None => failure_response(EMPTY_KEYRING),
    }
}

fn success_message(operation: &KeyOperation) -> &'static str {
    match operation {
        KeyOperation::Install(_) => "a gossip key was installed",
        KeyOperation::Use(_) => "the primary gossip key was changed",
        KeyOperation::Remove(_) => "a gossip key was removed",
        KeyOperation::List => "the gossip keys were listed",
    }
}

/// Applies `operation` to `keyring`. A change is saved to `file`, if given, before it takes effect.
async fn perform(
    keyring: &ArcSwapOption<Keyring>,
    file: Option<&PathBuf>,
    operation: &KeyOperation,
) -> KeyResponse {
    let Some(current) = keyring.load_full() else {
        return failure_response(match operation {
            KeyOperation::List => EMPTY_KEYRING,
            _ => NO_KEYRING,
        });
    };

    let changed = match operation {
        KeyOperation::List => return list_response(&current),
        KeyOperation::Install(bytes) => with_key(bytes, |key| current.install(key)),
        KeyOperation::Use(bytes) => with_key(bytes, |key| current.use_key(&key)),
        KeyOperation::Remove(bytes) => with_key(bytes, |key| current.remove(&key)),
    };
    let updated = match changed {
        Ok(updated) => Arc::new(updated),
        Err(error) => return failure_response(error.to_string()),
    };

    if let Some(file) = file.cloned() {
        let to_save = Arc::clone(&updated);
        // Saving syncs to disk, so it runs on a blocking thread.
        match spawn_blocking(move || to_save.save(&file)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return save_failure_response(&error.to_string()),
            // The blocking task was cancelled, because the runtime is shutting down.
            Err(_) => return save_failure_response("the agent is stopping"),
        }
    }
    keyring.store(Some(updated));
    KeyResponse { success: true, ..KeyResponse::default() }
}

/// Parses `bytes` as a key and applies `change` to it.
fn with_key(
    bytes: &[u8],
    change: impl FnOnce(Key) -> Result<Keyring, KeyringError>,
) -> Result<Keyring, ChangeError> {
    let key = Key::new(bytes)?;
    Ok(change(key)?)
}

fn list_response(keyring: &Keyring) -> KeyResponse {
    KeyResponse {
        success: true,
        message: String::new(),
        keys: keyring.keys().iter().map(Key::to_base64).collect(),
        primary: keyring.primary().to_base64(),
    }
}

fn save_failure_response(cause: &str) -> KeyResponse {
    failure_response(format!("cannot write the keyring file: {cause}"))
}

/// Returns a response with `message` in which `success` is false.
pub(super) fn failure_response(message: impl Into<String>) -> KeyResponse {
    KeyResponse { message: message.into(), ..KeyResponse::default() }
}

#[cfg(test)]
mod tests {
    use data_encoding::BASE64;

    use super::*;

    /// Returns a keyring whose only key is `byte` repeated 16 times.
    fn keyring_with(byte: u8) -> ArcSwapOption<Keyring> {
        ArcSwapOption::from_pointee(Keyring::new(Key::new(&[byte; 16]).unwrap()))
    }

    /// Performs the operations in order and returns the message of each, which is empty on success.
    async fn perform_all(
        keyring: &ArcSwapOption<Keyring>,
        operations: Vec<KeyOperation>,
    ) -> Vec<String> {
        let mut messages = Vec::new();
        for operation in operations {
            let response = perform(keyring, None, &operation).await;
            assert_eq!(response.success, response.message.is_empty());
            messages.push(response.message);
        }
        messages
    }

    #[tokio::test]
    async fn keys_are_rotated_by_install_use_remove() {
        let keyring = keyring_with(1);
        let old_key = vec![1; 16];
        let new_key = vec![2; 32];
        let operations = vec![
            KeyOperation::Install(new_key.clone()),
            KeyOperation::Use(new_key.clone()),
            KeyOperation::Remove(old_key),
        ];

        assert_eq!(perform_all(&keyring, operations).await, ["", "", ""]);

        let listed = perform(&keyring, None, &KeyOperation::List).await;
        assert_eq!(listed.keys, [BASE64.encode(&new_key)]);
        assert_eq!(listed.primary, BASE64.encode(&new_key));
    }

    #[tokio::test]
    async fn invalid_operations_leave_keyring_unchanged() {
        let keyring = keyring_with(1);
        let before = keyring.load_full();
        let operations = vec![
            KeyOperation::Install(vec![1; 15]),
            KeyOperation::Use(vec![2; 16]),
            KeyOperation::Remove(vec![1; 16]),
        ];
        let messages = perform_all(&keyring, operations).await;
        assert_eq!(
            messages,
            [
                "key has 15 bytes, it must have 16, 24 or 32",
                "requested key is not in the keyring",
                "removing the primary key is not allowed"
            ]
        );
        assert_eq!(keyring.load_full(), before);
    }

    #[tokio::test]
    async fn a_pool_without_encryption_has_no_keys() {
        let keyring = ArcSwapOption::empty();
        let operations = vec![KeyOperation::Install(vec![1; 16]), KeyOperation::List];
        let messages = perform_all(&keyring, operations).await;
        assert_eq!(messages, [NO_KEYRING, EMPTY_KEYRING]);
        assert!(keyring.load().is_none());
    }

    #[tokio::test]
    async fn failed_save_leaves_keyring_unchanged() {
        let keyring = keyring_with(1);
        let before = keyring.load_full();
        let file = PathBuf::from("/proc/no-such-directory/local.keyring");
        let operation = KeyOperation::Install(vec![2; 16]);

        let response = perform(&keyring, Some(&file), &operation).await;

        assert!(!response.success);
        assert!(response.message.starts_with("cannot write the keyring file: "));
        assert_eq!(keyring.load_full(), before);
    }

    #[test]
    fn managed_keys_are_never_changed_and_listed_only_if_there_is_one() {
        let one = Keyring::new(Key::new(&[1; 16]).unwrap());
        let two = one.install(Key::new(&[2; 16]).unwrap()).unwrap();

        assert_eq!(respond_for_managed(Some(&one), &KeyOperation::List).keys.len(), 1);
        assert_eq!(
            respond_for_managed(Some(&two), &KeyOperation::List),
            failure_response("the gossip key is being replaced")
        );
        let install = KeyOperation::Install([3; 16].into());
        assert_eq!(respond_for_managed(Some(&one), &install), failure_response(MANAGED));
    }
}
