//! `KVS.*` methods: keys, their values and their locks.

use std::time::Duration;

use itertools::Itertools as _;

use herald_acl::Access;
use herald_store::kv::{Entries, Entry, KvError, LockDelays, Operation, Verb};
use herald_store::{self as store, Scope, State};
use herald_types::{Datacenter, RequestContext};

use crate::method::{Read, Row, Write};
use crate::server::Server;
use crate::wire::stored::key;
pub use crate::wire::stored::kv::KeyRecord;
use crate::wire::{Blob, QueryOptions, Text, encode, record};
use crate::{Limits, MethodError, Permission, Permissions, Resource, Viewer};

/// A lock-delay is the time for which a key cannot be locked after its holder's session was
/// invalidated. If it is at most this long, a lock request waits for it to end instead of failing.
/// Clients set 1 ms when they want no delay, but even that delay lasts until its end has been
/// committed through Raft.
const SHORT_LOCK_DELAY: Duration = Duration::from_millis(100);
/// Maximum time that a lock request waits for a short lock-delay to end.
const SHORT_LOCK_DELAY_TIMEOUT: Duration = Duration::from_secs(1);
/// For estimating the cost of encoding a response, this many bytes of a value count as one
/// additional row.
const VALUE_BYTES_PER_ROW: usize = 1_024;
/// A cost estimate stops counting after this many rows, which is enough to tell a small response
/// from a large one.
const MAX_COUNTED_ROWS: usize = 1_000;

// In `record!`, each field starts with its name on the wire. `flatten` embeds the fields of another
// record, as a Go struct does.
record! {
    /// A write to one key or one prefix.
    ApplyRequest<'a> {
        "DirEnt" entry: KeyRecord<'a>,
        "Op" verb: Text<'a>,
    }

    /// A read of one key, or of the keys with a prefix.
    KeyRequest<'a> {
        "Key" key: Text<'a>,
        flatten { options: QueryOptions<'a> }
    }

    /// A read of the key names with a prefix.
    ListKeysRequest<'a> {
        "Prefix" prefix: Text<'a>,
        // The misspelling is Consul's.
        "Seperator" separator: Text<'a>,
        flatten { options: QueryOptions<'a> }
    }
}

/// Returns the permission to read every key with `prefix`.
pub(super) fn read_tree(prefix: &str) -> Permission<'_> {
    Resource::Key.read(prefix).for_tree()
}

/// Returns the scope of all keys if the caller's rules could hide a key with `prefix`, so that the
/// response gets the index of all keys. The index of the prefix would show whether it has keys, and
/// a caller could find the names of hidden keys one character at a time.
fn tree_scopes_if_hidden(prefix: &str, permissions: &Permissions) -> Option<Vec<Scope>> {
    // Use `allows` rather than `would_allow`, so that a dry run of ACLs records the permission for
    // the prefix even while the prefix has no keys.
    let is_readable = permissions.allows(read_tree(prefix));
    (!is_readable).then(|| vec![Entries::prefix_scope("").into()])
}

impl Row for KeyRecord<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        permissions.allows(Resource::Key.read(&self.key))
    }
}

/// The name of a key or of a folder. [`ListKeys`] omits the hidden keys itself.
impl Row for Text<'_> {}

/// Writes a key or a prefix. The reply says whether the condition of the verb (the operation, such
/// as `cas` or `lock`) held. It is `false` for an unconditional verb such as `set`.
#[derive(Debug)]
pub struct Apply(Operation);

impl Write for Apply {
    const METHOD: &'static str = "KVS.Apply";
    type Request<'a> = ApplyRequest<'a>;
    type Reply = bool;

    fn new(request: ApplyRequest<'_>) -> Result<Self, MethodError> {
        match request.verb.parse::<Verb>() {
            Ok(verb) if verb.is_write() => Ok(Self(request.entry.to_operation(verb)?)),
            _ => Err(MethodError::Invalid(format!("Invalid KVS operation '{}'", request.verb))),
        }
    }

    fn encode_request(&self) -> Vec<u8> {
        let operation = &self.0;
        encode(&ApplyRequest {
            verb: <&str>::from(operation.verb).into(),
            entry: KeyRecord {
                key: (*operation.key).into(),
                flags: operation.flags,
                value: Blob((*operation.value).into()),
                session: (*operation.session).into(),
                modify_index: operation.index.0,
                ..KeyRecord::default()
            },
        })
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![write_permission(&self.0)]
    }

    fn subject(&self, _: &State) -> String {
        <&str>::from(self.0.verb).to_owned()
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<bool, MethodError> {
        let Self(operation) = self;
        prepare(&operation, server).await?;
        let has_condition = operation.verb.has_condition();
        match server.commit(context, vec![operation]).await {
            // The condition, if any, has held. A verb without one replies `false`.
            Ok(_) => Ok(has_condition),
            // As in Consul, a failed condition is a `false` reply rather than an error.
            Err(MethodError::Rejected(store::StoreError::Key(refusal))) => match refusal {
                KvError::InvalidSession(_) => Err(MethodError::InvalidAs500(refusal.to_string())),
                _ => Ok(false),
            },
            Err(error) => Err(error),
        }
    }
}

/// Returns the permission to write what `operation` applies to.
pub(super) fn write_permission(operation: &Operation) -> Permission<'_> {
    Permission {
        is_tree: operation.verb == Verb::DeleteTree,
        ..Resource::Key.write(&operation.key)
    }
}

/// Rejects an oversized value, and makes a lock request wait out a short lock-delay.
pub(super) async fn prepare(operation: &Operation, server: &Server) -> Result<(), MethodError> {
    validate_size(&operation.key, &operation.value, server.config.limits)?;
    if operation.verb == Verb::Lock {
        wait_for_short_lock_delay(&operation.key, server).await;
    }
    Ok(())
}

/// Waits for the lock-delay of `key` to end, if it has one of at most [`SHORT_LOCK_DELAY`].
async fn wait_for_short_lock_delay(key: &str, server: &Server) {
    let mut watcher = server.reader.watch(&LockDelays::name_scope(key).into());
    let has_short_delay = || {
        let state = server.reader.state();
        state.kv.delays.get(key).is_some_and(|row| row.value <= SHORT_LOCK_DELAY)
    };
    // Check again after each wake-up. The store notifies watchers after it publishes a change, so
    // the first wake-up may be for the start of the delay rather than its end.
    let delay_ended = async {
        while has_short_delay() {
            watcher.changed().await;
        }
    };
    // Ignore a timeout: if the delay is still active, the store rejects the lock.
    drop(tokio::time::timeout(SHORT_LOCK_DELAY_TIMEOUT, delay_ended).await);
}

/// Rejects a value that exceeds the size limit. The error must contain `too large`, because
/// Terraform splits its state into chunks when it sees those words.
///
/// # Errors
/// [`MethodError::TooLarge`] if the value exceeds the limit.
pub fn validate_size(key: &str, value: &[u8], limits: Limits) -> Result<(), MethodError> {
    let bytes = value.len();
    let limit = limits.max_value_bytes;
    if bytes <= limit {
        return Ok(());
    }
    let key = herald_document::quote_truncated(key);
    let message = format!("Value for key {key} is too large ({bytes} > {limit} bytes)");
    Err(MethodError::TooLarge(message))
}

/// Reads one key. The response is a list, which is empty if the key does not exist.
#[derive(Debug)]
pub struct Get(String);

impl Read for Get {
    const METHOD: &'static str = "KVS.Get";
    const FIELD: &'static str = "Entries";
    type Request<'a> = KeyRequest<'a>;
    type Row<'a> = KeyRecord<'a>;

    fn new(request: &KeyRequest<'_>) -> Result<Self, MethodError> {
        key::validate(&request.key).map_err(MethodError::invalid)?;
        Ok(Self(request.key.to_string()))
    }

    fn required_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Key.read(&self.0)]
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        // The required permission covers the only row.
        Some(&[])
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Entries::name_scope(&self.0)]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.kv.entries.get(&self.0).map_or(0, row_weight)
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = KeyRecord<'a>> {
        let row = state.kv.entries.get(&self.0);
        row.map(|row| KeyRecord::new(&self.0, row)).into_iter()
    }
}

/// Lists the keys with a prefix, in byte order.
#[derive(Debug)]
pub struct List(String);

impl Read for List {
    const METHOD: &'static str = "KVS.List";
    const FIELD: &'static str = "Entries";
    type Request<'a> = KeyRequest<'a>;
    type Row<'a> = KeyRecord<'a>;

    fn new(request: &KeyRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self(request.key.to_string()))
    }

    fn required_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Key.access(Access::List, &self.0)]
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![read_tree(&self.0)]
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        tree_scopes_if_hidden(&self.0, permissions)
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        Some(&[Resource::Key])
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Entries::prefix_scope(&self.0)]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        let rows = state.kv.entries.list(&self.0).take(MAX_COUNTED_ROWS);
        rows.map(|(_, row)| row_weight(row)).sum()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = KeyRecord<'a>> {
        state.kv.entries.list(&self.0).map(|(key, row)| KeyRecord::new(key, row))
    }
}

/// Lists the key names with a prefix, each truncated after the first separator that follows the
/// prefix.
#[derive(Debug)]
pub struct ListKeys {
    prefix: String,
    separator: String,
}

impl Read for ListKeys {
    const METHOD: &'static str = "KVS.ListKeys";
    const FIELD: &'static str = "Keys";
    type Request<'a> = ListKeysRequest<'a>;
    type Row<'a> = Text<'a>;

    fn new(request: &ListKeysRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self { prefix: request.prefix.to_string(), separator: request.separator.to_string() })
    }

    fn required_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Key.access(Access::List, &self.prefix)]
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![read_tree(&self.prefix)]
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        tree_scopes_if_hidden(&self.prefix, permissions)
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        Some(&[Resource::Key])
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Entries::prefix_scope(&self.prefix)]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        let rows = state.kv.entries.list(&self.prefix);
        rows.take(MAX_COUNTED_ROWS).count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Text<'a>> {
        let Self { prefix, separator } = self;
        // Keys are filtered before they are truncated, so that a folder is listed exactly if a key in it
        // is readable.
        let entries = state.kv.entries.list(prefix);
        entries
            .filter(move |(key, _)| viewer.allows(Resource::Key.read(key)))
            .map(move |(key, _)| truncate_after_separator(key, prefix, separator))
            // The keys are sorted, so equal truncated names are adjacent.
            .dedup()
            .map(Text::from)
    }
}

/// Cuts `key`, which starts with `prefix`, after the first `separator` that follows the prefix.
fn truncate_after_separator<'a>(key: &'a str, prefix: &str, separator: &str) -> &'a str {
    // An empty separator would match at offset 0, but means no truncation.
    if separator.is_empty() {
        return key;
    }
    match key[prefix.len()..].find(separator) {
        Some(offset) => &key[..prefix.len() + offset + separator.len()],
        None => key,
    }
}

/// Estimates the cost of encoding an entry, in rows.
fn row_weight(row: &store::Row<Entry>) -> usize {
    // `row.value` is the entry, whose `value` has the stored bytes.
    1 + row.value.value.len() / VALUE_BYTES_PER_ROW
}
