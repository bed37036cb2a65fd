//! Saves and restores snapshots, for HTTP and for snapshot connections on the server port.
//!
//! Any server saves from its own state, on a dedicated thread. Only the leader restores. It
//! verifies the whole archive, stages the encoded state by committing it in chunks, and then
//! commits one operation at which every server switches to that state. Chunks that an interrupted
//! restore leaves behind have no effect, and the leader discards them.
//!
//! **Invariant**: nothing of an archive enters the log before every record has been decoded.

mod download;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::maybe_done;
use tokio::io::{DuplexStream, duplex, empty};
use tokio::sync::{Mutex, Semaphore};
use tokio_util::io::SyncIoBridge;

use herald_raft::{FreshnessError, ProposeError};
use herald_rpc::{Archive, Call, CallError, CallerError, ServiceError, Upload};
use herald_runtime::simulation;
use herald_store::archive::{self, ArchiveError, Contents};
use herald_store::cluster::{self, Operation};
use herald_store::{Phase, State, snapshot};
use herald_types::{Consistency, Index, RequestContext};

use crate::authorize::AuditedAction;
use crate::call::Route;
use crate::call::write::describe;
use crate::forward::Forwarder;
use crate::rpc::RpcService;
use crate::server::{ReadMeta, Server};
use crate::wire::{SnapshotReply, SnapshotRequest, decode, encode};
use crate::{Api, MethodError, Permission, RemoteError, Resource, TableFullError};

/// The operation that saves an archive.
const SAVE: i64 = 0;
/// The operation that restores the archive following the request.
const RESTORE: i64 = 1;
/// Maximum number of concurrent saves. Each holds a thread and an old version of the state.
const MAX_SAVES: usize = 4;
/// The size of the buffer between the network and the thread that works on an archive.
const PIPE_BYTES: usize = 256 << 10;
/// The size of a chunk in the log. Other writes wait for at most one chunk.
const CHUNK_BYTES: usize = 1 << 20;
/// How often the leader checks whether a restore has been applied, once its write has timed out.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The transfers in progress on a server.
#[derive(smart_default::SmartDefault)]
struct Transfers {
    #[default(Arc::new(Semaphore::new(MAX_SAVES)))]
    saves: Arc<Semaphore>,
    /// Held during a restore, so that only one runs at a time.
    restore: Mutex<()>,
}

/// An archive in which every record has been decoded.
struct VerifiedArchive {
    contents: Contents,
    /// The format that the cluster needs for this state.
    needed_format: u16,
    /// Whether the archive is Consul's, and its state has been converted.
    is_converted: bool,
}

/// An encoded state whose chunks are in the log.
struct StagedUpload {
    id: u128,
    chunk_count: u32,
}

/// Returns what a save or a restore requires. An archive holds every token, and a restore replaces
/// them.
fn permissions() -> [Permission<'static>; 1] {
    [Resource::Acl.write("")]
}

impl Api {
    /// Starts to save a snapshot, and returns the stream of its archive. If the server that sends it
    /// fails later, so does the stream.
    ///
    /// # Errors
    /// The caller lacks `acl:write`, no server can provide the requested consistency, or four saves
    /// are in progress.
    pub async fn save_snapshot(
        &self,
        context: &RequestContext,
    ) -> Result<(ReadMeta, Archive), MethodError> {
        let server = match self.route(context)? {
            Route::Local(server) => server,
            Route::Forward(servers) => {
                let (meta, archive) = forward(&servers, None, context, SAVE, &mut empty()).await?;
                return Ok((meta, download::checked(archive)));
            }
        };
        let result = server.save(context).await;
        server.audit_snapshot(context, "Snapshot.Save", result.as_ref().err().cloned()).await;
        result
    }

    /// Replaces the state with that of the archive in `upload`.
    ///
    /// # Errors
    /// The caller lacks `acl:write`, the archive is unusable, or there is no leader; nothing has
    /// changed. After a timeout or a lost reply, the snapshot may have been restored.
    pub async fn restore_snapshot(
        &self,
        context: &RequestContext,
        upload: Upload<'_>,
    ) -> Result<(), MethodError> {
        if context.consistency == Consistency::Stale {
            return Err(MethodError::InvalidAs500("stale not allowed for restore".to_owned()));
        }
        let server = match self.route(context)? {
            Route::Local(server) => server,
            Route::Forward(servers) => {
                return forward(&servers, None, context, RESTORE, upload).await.map(drop);
            }
        };

        server.raft.wait_until_fresh(Consistency::Default).await?;
        let status = server.raft.status();
        if !status.is_leader() {
            let peers = server.peers.as_ref().ok_or(FreshnessError::NoLeader)?;
            let leader = status.leader_address.ok_or(FreshnessError::NoLeader)?;
            return forward(peers, Some(leader), context, RESTORE, upload).await.map(drop);
        }

        // Note the caller's accessor ID for the audit log now, because the restore may delete the
        // token.
        let mut context = context.clone();
        let result = match server.authorize(&context, &permissions()).await {
            Ok(permissions) => {
                context.author.clone_from(&permissions.accessor);
                server.restore(&context, upload).await
            }
            Err(refusal) => Err(refusal),
        };
        server.audit_snapshot(&context, "Snapshot.Restore", result.clone().err()).await;
        result
    }

    /// Makes an encoded state, from Consul or a backup, the first state of this cluster.
    /// `needed_format` is what [`cluster::Cluster::format_for_import`] returns for it.
    ///
    /// # Errors
    /// The catalog is not empty, the cluster's format is too old, or the commands cannot be committed.
    /// Safe to retry.
    pub async fn import(&self, state: &[u8], needed_format: u16) -> Result<(), MethodError> {
        let server = self.server()?;
        server.require_format(needed_format).await?;

        let context = RequestContext::default();
        let StagedUpload { id, chunk_count } = server.stage(&context, state).await?;
        let only_if_empty = true;
        let operation = Operation::Import(id, chunk_count, only_if_empty);
        server.commit(&context, vec![operation]).await.map(drop)
    }

    /// Returns a server's state once it has caught up with the leader, and the Raft term. This is for
    /// the server's own backups, so it needs no token.
    ///
    /// # Errors
    /// There is no leader, or this is a client agent.
    pub async fn state_for_backup(&self) -> Result<(Arc<State>, u64), MethodError> {
        self.catch_up().await?;
        let server = self.server()?;
        Ok((server.reader.state(), server.raft.status().term))
    }
}

impl Server {
    async fn save(&self, context: &RequestContext) -> Result<(ReadMeta, Archive), MethodError> {
        let meta = self.ensure_consistency(context.consistency).await?;
        self.authorize(context, &permissions()).await?;
        let saves = Arc::clone(&self.unreplicated_state::<Transfers>().saves);
        let Ok(permit) = saves.try_acquire_owned() else {
            return Err(MethodError::TooMany(format!(
                "{MAX_SAVES} snapshots are being saved already"
            )));
        };

        let state = self.reader.state();
        let term = self.raft.status().term;
        let index = state.latest_index().max(Index(1));
        let (write_end, read_end) = archive_pipe();
        let blocking_writer = SyncIoBridge::new(write_end);
        let has_acls = self.config.access.config.enabled;
        let saving = archive::spawn(move || {
            // Without ACLs, the caller may be any client agent.
            let state = if has_acls { state } else { Arc::new(state.without_trust()) };
            // Writing fails only if the caller has gone.
            drop(archive::write(&state, term, blocking_writer));
            drop(permit);
        });
        // The thread runs on without being awaited.
        drop(saving.map_err(internal)?);
        Ok((ReadMeta { index, ..meta }, Box::new(read_end)))
    }

    async fn restore(
        &self,
        context: &RequestContext,
        upload: Upload<'_>,
    ) -> Result<(), MethodError> {
        let transfers = self.unreplicated_state::<Transfers>();
        let busy = |_| MethodError::TooMany("another snapshot is being restored".to_owned());
        let _exclusive = transfers.restore.try_lock().map_err(busy)?;

        // A state takes more bytes in memory than encoded. So if even its encoding exceeds this
        // server's capacity, the state cannot fit.
        let max_bytes =
            self.capacity.total_bytes().unwrap_or(u64::MAX).min(archive::MAX_STATE_BYTES);
        let VerifiedArchive { contents, needed_format, is_converted } =
            receive(upload, max_bytes, self.config.convert_archive).await?;
        self.require_format(needed_format).await?;

        let previous_restore = self.reader.peek(|state| state.cluster.restored_at());
        let leader_context = RequestContext { leader_only: true, ..context.clone() };
        let StagedUpload { id, chunk_count } = self.stage(&leader_context, &contents.state).await?;
        // Free the encoded state. The log has a copy now, and decoding the new state is about to
        // need the memory.
        let Contents { meta, state } = contents;
        drop(state);

        let operation = if is_converted {
            let only_if_empty = false;
            Operation::Import(id, chunk_count, only_if_empty)
        } else {
            Operation::Restore(id, chunk_count)
        };
        let record = herald_store::Operation::RecordRestore(meta.id.as_str().into());
        if let Err(error) = self.commit_as_leader(context, vec![operation.into(), record]).await {
            // Applying a large state can take longer than the deadline of a write. The log has the
            // operation by then, so wait for its outcome rather than fail.
            let has_timed_out =
                matches!(error, MethodError::Propose(ProposeError::Deadline { .. }));
            if !has_timed_out || !self.wait_for_restore(previous_restore).await {
                return Err(error);
            }
        }
        tracing::warn!("restored snapshot {:?}, which replaces the state", meta.id);
        Ok(())
    }

    /// Waits for a restore after the one at `previous_restore`. Returns `false` if the staged chunks
    /// are discarded or this server loses the leadership first.
    async fn wait_for_restore(&self, previous_restore: Index) -> bool {
        while self.raft.status().is_leader() {
            // Read both from one version of the state, because the restore changes both.
            let (restored_at, is_staging) =
                self.reader.peek(|state| (state.cluster.restored_at(), state.cluster.is_staging()));
            if restored_at > previous_restore {
                return true;
            }
            if !is_staging {
                return false;
            }
            tokio::time::sleep(RESTORE_POLL_INTERVAL).await;
        }
        false
    }

    /// Fails unless every server can read a state of the format `needed`. `commit` checks the
    /// format of other operations, but cannot look into the chunks of a state.
    async fn require_format(&self, needed: u16) -> Result<(), MethodError> {
        // A restore or an import is often a new cluster's first request, so the cluster may not
        // have a format yet.
        self.wait_for_format().await?;
        let format = self.reader.peek(|state| state.cluster.format_kind());
        // The operations that stage the chunks need `cluster::KIND` themselves.
        if format < needed.max(cluster::KIND) {
            return Err(MethodError::FormatPending(format));
        }
        Ok(())
    }

    /// Commits an encoded state in chunks.
    async fn stage(
        &self,
        context: &RequestContext,
        state: &[u8],
    ) -> Result<StagedUpload, MethodError> {
        let id = rand::random();
        let mut chunk_count = 0;
        for chunk in state.chunks(CHUNK_BYTES) {
            if self.capacity.is_disk_low() {
                return Err(TableFullError::Disk("snapshot".to_owned()).into());
            }
            let operation = Operation::Stage(id, chunk_count, chunk.into());
            self.commit(context, vec![operation]).await.map_err(|error| {
                internal(format!("the restore was interrupted and changed nothing: {error}"))
            })?;
            chunk_count += 1;
        }
        Ok(StagedUpload { id, chunk_count })
    }

    /// Discards the chunks of a restore that is no longer in progress. Call this on the leader.
    pub(super) async fn discard_staged(&self) {
        let transfers = self.unreplicated_state::<Transfers>();
        // An import from Consul stages chunks too. It can run on any server, so the phase shows it
        // rather than this server's lock.
        if self.reader.peek(|state| state.cluster.is_staging())
            && self.reader.phase() != Phase::Importing
            && let Ok(_exclusive) = transfers.restore.try_lock()
        {
            // After a failure, the next call tries again.
            drop(self.commit_cluster(&RequestContext::default(), Operation::Discard).await);
        }
    }

    async fn audit_snapshot(
        &self,
        context: &RequestContext,
        operation: &str,
        error: Option<MethodError>,
    ) {
        let message = error.map(|error| error.to_string());
        let action = AuditedAction { operation, subject: "" };
        self.audit(context, action, &describe(&permissions()), message.as_deref()).await;
    }
}

/// Creates a pipe between the network and the thread that works on an archive. In a simulation that
/// thread cannot wait for the network, so there the pipe holds the whole archive.
fn archive_pipe() -> (DuplexStream, DuplexStream) {
    duplex(if simulation::is_active() { usize::MAX } else { PIPE_BYTES })
}

/// Reads an uploaded archive, and verifies it on a thread of its own.
async fn receive(
    upload: Upload<'_>,
    max_bytes: u64,
    convert: fn(&Contents) -> Result<State, ArchiveError>,
) -> Result<VerifiedArchive, MethodError> {
    let (mut write_end, read_end) = archive_pipe();
    // If the upload fails, the pipe closes, and the thread reports an archive that ends early.
    let copying = async move { herald_rpc::copy(upload, &mut write_end).await };
    let mut copying = pin!(maybe_done(copying));
    // See `archive_pipe`.
    if simulation::is_active() {
        copying.as_mut().await;
    }

    let blocking_reader = SyncIoBridge::new(read_end);
    let spawned = archive::spawn(move || verify(blocking_reader, max_bytes, convert));
    let mut verifying = pin!(spawned.map_err(internal)?);
    let joined = tokio::select! {
        result = &mut verifying => result,
        () = copying => verifying.await,
    };
    // The outer error is a failure of the thread, and the inner one an unusable archive.
    let verified = joined.map_err(internal)?;
    verified.map_err(internal)
}

/// Reads an archive and decodes its state, with `convert` if it is Consul's. This blocks.
fn verify(
    input: impl std::io::Read,
    max_bytes: u64,
    convert: fn(&Contents) -> Result<State, ArchiveError>,
) -> Result<VerifiedArchive, ArchiveError> {
    let mut contents = archive::read(input, max_bytes)?;
    match contents.decode() {
        Ok(state) => {
            let needed_format = state.cluster.format_kind();
            Ok(VerifiedArchive { contents, needed_format, is_converted: false })
        }
        Err(ArchiveError::Foreign) => {
            let state = convert(&contents)?;
            contents.state.clear();
            snapshot::write(&state, &mut contents.state)?;
            let needed_format = state.cluster.format_for_import();
            Ok(VerifiedArchive { contents, needed_format, is_converted: true })
        }
        Err(error) => Err(error),
    }
}

/// Returns an error with the HTTP status 500, which is Consul's status for an unusable archive.
fn internal(error: impl std::fmt::Display) -> MethodError {
    MethodError::InvalidAs500(error.to_string())
}

/// Forwards an operation to `target`, or else to the first of `servers` that accepts a connection.
async fn forward(
    servers: &Forwarder,
    target: Option<SocketAddr>,
    context: &RequestContext,
    operation: i64,
    upload: Upload<'_>,
) -> Result<(ReadMeta, Archive), MethodError> {
    let body = encode(&SnapshotRequest { operation, ..SnapshotRequest::default() });
    let (client, request) = servers.dial_snapshot(target, context, &body).await?;
    let exchanged = client.exchange(&request, upload).await;
    let (response, archive) =
        exchanged.map_err(|error| CallerError::Call(CallError::Broken(error)))?;

    let reply: SnapshotReply<'_> = decode(&response)?;
    if reply.error.is_empty() {
        return Ok((reply.meta.into(), archive));
    }
    match MethodError::from_server(&reply.error) {
        // Unlike other forwarded calls, a snapshot operation reports the server's message without a
        // prefix.
        MethodError::Remote(RemoteError::Failed(_)) => Err(internal(reply.error)),
        error => Err(error),
    }
}

/// Serves a snapshot connection.
pub(super) async fn serve(
    service: &RpcService,
    call: Call<'_>,
    upload: Upload<'_>,
) -> (Vec<u8>, Archive) {
    let mut reply = SnapshotReply::default();
    let mut archive: Archive = Box::new(empty());
    match execute(service, call, upload).await {
        Ok(Some((meta, saved))) => {
            reply.meta = meta.into();
            archive = saved;
        }
        Ok(None) => {}
        Err(error) => reply.error = error.to_string().into(),
    }
    (encode(&reply), archive)
}

/// Executes the operation of a snapshot connection. Only a save has a result.
async fn execute(
    service: &RpcService,
    call: Call<'_>,
    upload: Upload<'_>,
) -> Result<Option<(ReadMeta, Archive)>, ServiceError> {
    let request: SnapshotRequest<'_> = crate::rpc::decode(call)?;
    // As in Consul, the datacenter is checked before the operation.
    let context = service.context(call)?;
    match request.operation {
        SAVE => Ok(Some(service.api.save_snapshot(&context).await?)),
        RESTORE => {
            service.api.restore_snapshot(&context, upload).await?;
            Ok(None)
        }
        other => Err(internal(format!("unrecognized snapshot op {}", quote_rune(other))).into()),
    }
}

/// Formats the number of an unknown snapshot operation as Consul does: as the quoted character with
/// that code point.
fn quote_rune(number: i64) -> String {
    let character =
        u32::try_from(number).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER);
    // These escapes match Go's `%q`.
    let escaped = match character {
        '\u{7}' => "\\a".to_owned(),
        '\u{8}' => "\\b".to_owned(),
        '\u{b}' => "\\v".to_owned(),
        '\u{c}' => "\\f".to_owned(),
        '\n' | '\r' | '\t' | '\\' | '\'' => character.escape_default().to_string(),
        '\0'..='\u{1f}' | '\u{7f}' => format!("\\x{number:02x}"),
        '\u{80}'..='\u{9f}' => format!("\\u{number:04x}"),
        _ => character.to_string(),
    };
    format!("'{escaped}'")
}

#[cfg(test)]
mod tests;
