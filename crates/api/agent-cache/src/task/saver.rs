//! Writes the file of saved names in the background.

use std::time::Duration;

use tokio::task::JoinHandle;

use herald_runtime::clock;
use herald_runtime::retry::FailureLog;
use herald_runtime::task::spawn_blocking;
use herald_store::Reader;
use herald_store::delta::ServiceDelta;
use herald_store::partial::CatalogKey;
use herald_subscription::protocol::{Position, ServiceUpdate, Update};
use herald_types::Timestamp;

use crate::view_file::{SavedName, SavedViews, ViewFile};

/// How often the names are saved. An agent that is killed loses the changes of this time.
pub(super) const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How long after the start DNS waits for a server, before it answers from the saved names. It is
/// half of the time that a query may wait.
pub(super) const SERVER_GRACE: Duration = Duration::from_millis(500);
/// The age of names whose server has never heard from a leader, as for DNS on that server.
const MAX_AGE: Duration = Duration::from_secs(365 * 24 * 3_600);

/// The state of saving.
pub(super) struct Saver {
    file: ViewFile,
    /// The digest of the token with which the cached names were read.
    token_digest: String,
    /// When the names were last known to be current.
    current_at: Timestamp,
    /// Whether a server has said anything about the names since they were last saved.
    is_unsaved: bool,
    /// The last write, which passes the log of failures on to the next.
    write: Option<JoinHandle<FailureLog>>,
}

impl Saver {
    pub(super) fn new(file: ViewFile, current_at: Timestamp) -> Self {
        let token_digest = (file.token)().digest;
        Self { file, token_digest, current_at, is_unsaved: false, write: None }
    }

    /// Records that the names were current `ago`.
    pub(super) fn confirm(&mut self, ago: Duration) {
        let millis = u64::try_from(ago.min(MAX_AGE).as_millis()).unwrap_or(u64::MAX);
        // A server that has restarted without a leader reports an unknown age, which does not make
        // the names any older.
        let confirmed_at = Timestamp(clock::timestamp().0.saturating_sub(millis));
        self.current_at = self.current_at.max(confirmed_at);
        self.is_unsaved = true;
    }

    /// Records that all names have been dropped, because of their token.
    pub(super) fn start_anew(&mut self) {
        self.token_digest = (self.file.token)().digest;
        self.current_at = Timestamp::default();
        self.confirm(MAX_AGE);
    }

    /// Returns whether there is something to save, and the previous write is done.
    pub(super) fn is_due(&self) -> bool {
        self.is_unsaved && self.write.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Starts to write `names`, with the instances that `reader` has now.
    pub(super) async fn start_write(
        &mut self,
        position: Option<Position>,
        names: Vec<SavedName>,
        reader: &Reader,
    ) {
        let mut views = SavedViews {
            token_digest: self.token_digest.clone(),
            current_at: self.current_at,
            ..SavedViews::default()
        };
        // Without a valid token, no names are saved, which removes the file.
        if let Some(expires) = (self.file.token)().expires {
            views.token_expires = expires;
            views.position = position;
            views.names = names;
        }
        let catalog = reader.catalog();

        self.is_unsaved = false;
        let path = self.file.path.clone();
        let mut failures = self.finish_write().await;
        self.write = Some(spawn_blocking(move || {
            // Copying the instances takes long enough to delay updates, so it is done here.
            for name in &mut views.names {
                if let CatalogKey::Service(service) = &name.key {
                    let delta = ServiceDelta::whole(&catalog, service, |_, _| true);
                    name.content =
                        Update::Service(ServiceUpdate { delta, ..ServiceUpdate::default() });
                }
            }
            match views.write(&path) {
                Ok(()) => failures.reset(),
                Err(error) => failures.failed(|| {
                    tracing::warn!("cannot save the cached names in {}: {error}", path.display());
                }),
            }
            failures
        }));
    }

    /// Waits for the last write.
    pub(super) async fn finish_write(&mut self) -> FailureLog {
        match self.write.take() {
            Some(write) => write.await.unwrap_or_default(),
            None => FailureLog::default(),
        }
    }
}
