//! Tests of keys, sessions and transactions, through a writer and a reader. A property test
//! compares the store with a plain map.

use std::collections::BTreeMap;
use std::path::Path;

use futures_util::FutureExt as _;
use proptest::collection::vec;
use proptest::prelude::*;
use strum::VariantArray as _;

use herald_types::{Address, Check, CheckType, Node, Status};

use super::*;
use crate::catalog::{self, Deregistration, Registration};
use crate::txn::{self, CatalogStep, Step, StepResult};
use crate::{
    self as store, Command, Outcome, Reader, Reply, Writer, open_server, session, snapshot, stored,
};

/// A store to which tests apply commands directly, without Raft. It starts with node `n` and its
/// check `c`.
struct TestStore {
    writer: Writer,
    reader: Reader,
}

impl TestStore {
    fn new() -> Self {
        let (writer, reader) = open_server();
        let mut store = Self { writer, reader };
        store.apply(catalog::Operation::from(node(Status::Passing)));
        store
    }

    fn apply(&mut self, operation: impl Into<store::Operation>) -> Outcome {
        // Round-trip every command through its stored encoding.
        let command = Command::new(0, [operation]);
        let decoded = stored::decode(&stored::encode(&command)).unwrap();
        assert_eq!(decoded, command);
        let batch = vec![(self.writer.applied().next(), decoded)];
        self.writer.apply(batch).unwrap().remove(0)
    }

    /// Applies an operation and returns whether it succeeded.
    fn accepts(&mut self, operation: impl Into<store::Operation>) -> bool {
        matches!(self.apply(operation), Outcome::Applied { .. })
    }

    fn entry(&self, key: &str) -> Option<Row<Entry>> {
        self.reader.state().kv.entries.get(key).cloned()
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        snapshot::write(&self.reader.state(), &mut bytes).unwrap();
        bytes
    }

    fn restored(bytes: &[u8]) -> Self {
        let (mut writer, reader) = open_server();
        writer.install(snapshot::read(&mut &*bytes).unwrap()).unwrap();
        Self { writer, reader }
    }
}

/// Returns a registration of node `n` whose check `c` has this status.
fn node(status: Status) -> Registration {
    let check = Check {
        id: "c".parse().unwrap(),
        name: "".into(),
        status,
        notes: "".into(),
        output: "".into(),
        service_id: None,
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    };
    Registration {
        node: Node::new("n".parse().unwrap(), Address::None),
        skip_node_update: false,
        service: None,
        checks: vec![check],
    }
}

/// Returns the ID of the session with this number.
fn id(number: u8) -> SessionId {
    let text = format!("00000000-0000-4000-8000-0000000000{number:02x}");
    text.parse().unwrap()
}

/// Returns an operation that creates session `number`. When invalidated, session 2 deletes the keys
/// that it holds, and the others release them. Only session 3 has a lock-delay.
fn create(number: u8) -> session::Operation {
    session::Operation::Create(Box::new(Session {
        id: id(number),
        // The node and the check are spelled in upper case, since names ignore case.
        node: "N".parse().unwrap(),
        name: "name".into(),
        lock_delay: if number == 3 { Duration::from_secs(1) } else { Duration::ZERO },
        behavior: if number == 2 { Behavior::Delete } else { Behavior::Release },
        ttl: (Duration::from_secs(10), "10.0s".into()),
        checks: Vec::new(),
        node_checks: vec!["C".parse().unwrap()],
        service_checks: Vec::new(),
        has_empty_node_checks: false,
        has_empty_service_checks: false,
    }))
}

/// Returns an operation on `key` by session number `session`. The value is that same number. Tests
/// pass 0 where the verb needs no session.
fn kv_op(verb: Verb, key: &str, session: u8) -> Operation {
    Operation {
        verb,
        key: key.into(),
        value: [session].into(),
        flags: 0,
        index: Index::ZERO,
        session: id(session).to_string().into(),
    }
}

/// Returns a store in which sessions 1 to 3 hold the keys `1` to `3`.
fn store_with_locks() -> TestStore {
    let mut store = TestStore::new();
    for number in 1..=3 {
        assert!(store.accepts(create(number)));
        assert!(store.accepts(kv_op(Verb::Lock, &number.to_string(), number)));
    }
    store
}

#[test]
fn lock_transitions_match_consul() {
    let mut store = store_with_locks();
    // Columns: the verb, the session, whether it is accepted, whether the modify index advances,
    // and the key's resulting holder and lock index (`None` if the key does not exist).
    for (verb, session, accepted, advances, after) in [
        (Verb::Unlock, 1, false, false, None),
        // Session 9 does not exist.
        (Verb::Lock, 9, false, false, None),
        (Verb::Lock, 1, true, true, Some((Some(1), 1))),
        // The holder locks again with the same value, which changes nothing.
        (Verb::Lock, 1, true, false, Some((Some(1), 1))),
        (Verb::Lock, 2, false, false, Some((Some(1), 1))),
        (Verb::Unlock, 2, false, false, Some((Some(1), 1))),
        (Verb::Unlock, 1, true, true, Some((None, 1))),
        (Verb::Unlock, 1, false, false, Some((None, 1))),
        (Verb::Lock, 3, true, true, Some((Some(3), 2))),
        // A plain write keeps the lock, but resets the lock index.
        (Verb::Set, 3, true, true, Some((Some(3), 0))),
        (Verb::Set, 3, true, false, Some((Some(3), 0))),
        (Verb::Delete, 0, true, true, None),
        (Verb::Lock, 2, true, true, Some((Some(2), 1))),
    ] {
        let before = store.entry("k").map(|row| row.modify_index);
        let step = format!("{verb:?} by {session}");
        assert_eq!(store.accepts(kv_op(verb, "k", session)), accepted, "{step}");
        let row = store.entry("k");
        assert_eq!(row.as_ref().map(|row| row.modify_index) != before, advances, "{step}");
        let found = row.map(|row| (row.value.session, row.value.lock_index));
        assert_eq!(found, after.map(|(holder, count)| (holder.map(id), count)), "{step}");
    }
}

#[test]
fn sessions_are_invalidated_with_their_check_or_node() {
    let name = "n";
    let check = "c";
    // A rename is a known node ID under a new name, so the node needs an ID first.
    let mut renamed = node(Status::Passing);
    renamed.node.id = Some(herald_types::NodeId::random());
    let assign_node_id = catalog::Operation::from(renamed.clone());
    renamed.node.name = "other".parse().unwrap();
    let remove = catalog::Operation::Deregister;
    for (cause, invalidates) in [
        (node(Status::Warning).into(), false),
        (catalog::Operation::SetUnreachable(name.parse().unwrap(), true), false),
        (node(Status::Critical).into(), true),
        (renamed.into(), true),
        (remove(Deregistration::Node(name.parse().unwrap())), true),
        (remove(Deregistration::Check(name.parse().unwrap(), check.parse().unwrap())), true),
    ] {
        let mut store = store_with_locks();
        assert!(store.accepts(assign_node_id.clone()));

        assert!(store.accepts(cause.clone()));

        let state = store.reader.state();
        let counts = [state.sessions.count(), state.kv.lock_count(), state.kv.entries.count()];
        // Invalidation releases all three locks. Session 2 also deletes its key, which leaves two
        // keys.
        assert_eq!(counts, if invalidates { [0, 0, 2] } else { [3; 3] }, "{cause:?}");
        assert_eq!(state.sessions.bytes() == 0, invalidates);
        // Whatever invalidates the sessions also prevents a new one.
        assert_eq!(store.accepts(create(4)), !invalidates);
    }
}

#[test]
fn snapshot_preserves_locks_and_lock_delays() {
    let mut store = store_with_locks();
    // Leave a tombstone (the record of a deleted key) and a lock-delay (on key `3`) for the
    // snapshot to preserve.
    store.apply(kv_op(Verb::Set, "gone", 0));
    store.apply(kv_op(Verb::Delete, "gone", 0));
    store.apply(session::Operation::Invalidate(id(3)));
    let delay_start = store.writer.applied();
    // Every later release must be able to read this file: add new files instead of changing it.
    let file =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/stored/locks.snapshot");
    assert_eq!(store.snapshot(), std::fs::read(file).unwrap());

    let mut restored = TestStore::restored(&store.snapshot());
    assert_eq!(format!("{:?}", restored.reader.state()), format!("{:?}", store.reader.state()));
    assert!(!restored.accepts(kv_op(Verb::Lock, "1", 2)));
    // The lock-delay survives both the deletion of the key and a command that expires an older
    // lock-delay on the same key.
    restored.apply(kv_op(Verb::Delete, "3", 0));
    restored.apply(store::Operation::ExpireLockDelays(vec![("3".into(), Index(1))]));
    let error = KvError::Delayed("3".into()).into();
    assert_eq!(restored.apply(kv_op(Verb::Lock, "3", 2)), Outcome::Refused(error));
    restored.apply(store::Operation::ExpireLockDelays(vec![("3".into(), delay_start)]));
    assert!(restored.accepts(kv_op(Verb::Lock, "3", 2)));
    // Failing the check invalidates the restored sessions: session 2 deletes key `3`, and session 1
    // releases key `1`.
    restored.apply(catalog::Operation::from(node(Status::Critical)));
    assert!(restored.entry("3").is_none());
    assert!(restored.entry("1").unwrap().value.session.is_none());
}

#[test]
fn command_encoding_is_stable() {
    let step = CatalogStep {
        verb: Verb::Cas,
        entry: Deregistration::Node("n".parse().unwrap()),
        index: Index(7),
        registration: Some(node(Status::Warning)),
    };
    let steps = vec![Step::Key(kv_op(Verb::CheckSession, "k", 1)), Step::Catalog(step.into())];
    let command = Command::new(
        7,
        [
            kv_op(Verb::Lock, "k", 1).into(),
            create(3).into(),
            session::Operation::Invalidate(id(3)).into(),
            store::Operation::ExpireLockDelays(vec![("k".into(), Index(9))]),
            store::Operation::Transaction(steps),
        ],
    );
    let file =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/stored/locks.command");
    let bytes = std::fs::read(file).unwrap();
    assert_eq!(stored::decode(&bytes).unwrap(), command);
    assert_eq!(stored::encode(&command), bytes);
}

#[test]
fn failed_transaction_rolls_back_catalog_and_sessions() {
    let mut store = store_with_locks();
    let remove = CatalogStep {
        verb: Verb::Delete,
        entry: Deregistration::Node("n".parse().unwrap()),
        index: Index::ZERO,
        registration: None,
    };
    // Deleting the node invalidates session 2, which deletes key `2`, so the second step fails.
    let steps = vec![Step::Catalog(remove.into()), Step::Key(kv_op(Verb::Get, "2", 0))];
    let error = txn::TxnFailures(vec![(1, r#"key "2" doesn't exist"#.to_owned())]);
    let outcome = store.apply(store::Operation::Transaction(steps));
    assert_eq!(outcome, Outcome::Refused(error.into()));
    let state = store.reader.state();
    assert_eq!(state.catalog.node_count(), 1);
    assert_eq!(state.sessions.count(), 3);
    assert_eq!(store.entry("2").unwrap().value.session, Some(id(2)));
}

const KEYS: [&str; 5] = ["a", "a/", "a/b", "ab", "b"];

/// A naive model of the key-value store.
#[derive(Clone, Debug, Default)]
struct Model {
    keys: BTreeMap<String, ModelEntry>,
    sessions: Vec<u8>,
    /// The keys with an active lock-delay.
    delayed: Vec<String>,
}

/// A key of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ModelEntry {
    value: u8,
    /// The number of the session that holds the lock.
    holder: Option<u8>,
    lock_index: u64,
    create_index: u64,
    modify_index: u64,
}

/// A generated step of a transaction.
#[derive(Clone, Copy, Debug)]
struct ModelStep {
    verb: Verb,
    key: &'static str,
    session: u8,
    /// Whether the step supplies the current modify index of its key, rather than index 1.
    has_current_index: bool,
}

#[derive(Clone, Debug)]
enum Action {
    /// A transaction.
    Steps(Vec<ModelStep>),
    Create(u8),
    Invalidate(u8),
    ExpireDelays,
    /// Replaces the store with one that is restored from its snapshot.
    Restore,
}

impl Model {
    /// Returns the modify index of `key`, or 0 if it does not exist.
    fn index(&self, key: &str) -> u64 {
        self.keys.get(key).map_or(0, |entry| entry.modify_index)
    }

    /// Applies one step of a transaction at log index `now`. Returns the values that the step
    /// reads, or `None` if it fails.
    fn step(&mut self, operation: &Operation, now: u64) -> Option<Vec<u8>> {
        let key = &*operation.key;
        // `kv_op` makes the number of the session the value.
        let session = operation.value[0];
        let old = self.keys.get(key).copied();
        let holder = old.and_then(|entry| entry.holder);
        let lock_index = old.map_or(0, |entry| entry.lock_index);
        let is_current = self.index(key) == operation.index.0;
        let is_holder = holder == Some(session);
        let is_delayed = self.delayed.iter().any(|delayed| delayed == key);
        let may_lock = holder.is_none() && self.sessions.contains(&session) && !is_delayed;

        let unlocked = ModelEntry {
            value: session,
            holder: None,
            lock_index,
            create_index: old.map_or(now, |entry| entry.create_index),
            modify_index: now,
        };
        match operation.verb {
            Verb::Cas if !is_current => return None,
            Verb::Set | Verb::Cas => {
                self.write(key, ModelEntry { holder, lock_index: 0, ..unlocked });
            }
            Verb::Lock if is_holder => self.write(key, ModelEntry { holder, ..unlocked }),
            Verb::Lock if may_lock => {
                let locked =
                    ModelEntry { holder: Some(session), lock_index: lock_index + 1, ..unlocked };
                self.write(key, locked);
            }
            Verb::Unlock if is_holder => self.write(key, unlocked),
            Verb::DeleteCas if old.is_some() && !is_current => return None,
            Verb::Delete | Verb::DeleteCas => {
                self.keys.remove(key);
            }
            Verb::DeleteTree => self.keys.retain(|name, _| !name.starts_with(key)),
            Verb::Get => return Some(vec![old?.value]),
            Verb::GetOrEmpty => return Some(old.iter().map(|entry| entry.value).collect()),
            Verb::GetTree => {
                let below = self.keys.iter().filter(|(name, _)| name.starts_with(key));
                return Some(below.map(|(_, entry)| entry.value).collect());
            }
            Verb::CheckIndex if old.is_some() && is_current => {}
            Verb::CheckSession if is_holder => {}
            Verb::CheckNotExists if old.is_none() => {}
            // The verb's condition does not hold.
            Verb::Lock
            | Verb::Unlock
            | Verb::CheckIndex
            | Verb::CheckSession
            | Verb::CheckNotExists => return None,
        }
        Some(Vec::new())
    }

    /// Writes a key, unless that would change nothing but its modify index.
    fn write(&mut self, key: &str, new: ModelEntry) {
        let unchanged = ModelEntry { modify_index: self.index(key), ..new };
        if self.keys.get(key) != Some(&unchanged) {
            self.keys.insert(key.to_owned(), new);
        }
    }

    /// Invalidates a session. As in `create`, session 2 deletes its keys and session 3 has a
    /// lock-delay.
    fn invalidate(&mut self, number: u8, now: u64) {
        self.sessions.retain(|session| *session != number);
        if number == 2 {
            self.keys.retain(|_, entry| entry.holder != Some(number));
            return;
        }
        for (key, entry) in &mut self.keys {
            if entry.holder == Some(number) {
                entry.holder = None;
                entry.modify_index = now;
                if number == 3 {
                    self.delayed.push(key.clone());
                }
            }
        }
    }

    /// Applies the steps to the model and to `store`, and compares the failures and the values
    /// read.
    fn transact(&mut self, steps: &[ModelStep], store: &mut TestStore) {
        let now = store.writer.applied().next().0;
        let mut new_model = self.clone();
        let mut operations = Vec::new();
        let mut failed = Vec::new();
        let mut read = Vec::new();
        for (position, step) in steps.iter().enumerate() {
            let mut operation = kv_op(step.verb, step.key, step.session);
            let index = if step.has_current_index { new_model.index(step.key) } else { 1 };
            operation.index = Index(index);
            match new_model.step(&operation, now) {
                Some(values) => read.extend(values),
                None => failed.push(position),
            }
            operations.push(Step::Key(operation));
        }

        match store.apply(store::Operation::Transaction(operations)) {
            Outcome::Applied { mut replies, .. } => {
                let Some(Reply::Transaction(results)) = replies.pop() else {
                    panic!("the transaction returned no results");
                };
                let values = results.found.unwrap().into_iter().flat_map(values_of);
                assert!(failed.is_empty(), "the steps {failed:?} should have failed");
                assert_eq!(read, values.collect::<Vec<_>>());
                *self = new_model;
            }
            Outcome::Refused(store::StoreError::Transaction(txn::TxnFailures(failures))) => {
                let positions: Vec<_> = failures.iter().map(|(position, _)| *position).collect();
                assert_eq!(failed, positions);
            }
            Outcome::Refused(other) => panic!("{other}"),
        }
    }

    fn act(&mut self, action: Action, store: &mut TestStore) {
        match action {
            Action::Steps(steps) => self.transact(&steps, store),
            Action::Create(number) if self.sessions.contains(&number) => {}
            Action::Create(number) => {
                self.sessions.push(number);
                store.apply(create(number));
            }
            Action::Invalidate(number) => {
                store.apply(session::Operation::Invalidate(id(number)));
                self.invalidate(number, store.writer.applied().0);
            }
            Action::ExpireDelays => {
                let state = store.reader.state();
                let rows = state.kv.delays.list("");
                let delays = rows.map(|(key, row)| (key.into(), row.modify_index));
                store.apply(store::Operation::ExpireLockDelays(delays.collect()));
                self.delayed.clear();
            }
            Action::Restore => *store = TestStore::restored(&store.snapshot()),
        }
    }
}

fn values_of(found: StepResult) -> Vec<u8> {
    match found {
        StepResult::Key(_, row) => row.value.value.to_vec(),
        StepResult::Tree(prefix, all) => {
            all.list(&prefix).map(|(_, row)| row.value.value[0]).collect()
        }
        StepResult::Catalog(..) => Vec::new(),
    }
}

/// Converts the entries of a store to the form of the model.
fn keys_of(entries: &Entries) -> BTreeMap<String, ModelEntry> {
    let mut keys = BTreeMap::new();
    for (key, row) in entries.list("") {
        let stored = &row.value;
        let entry = ModelEntry {
            value: stored.value[0],
            holder: (1..=3).find(|number| stored.session == Some(id(*number))),
            lock_index: stored.lock_index,
            create_index: stored.create_index.0,
            modify_index: row.modify_index.0,
        };
        keys.insert(key.to_owned(), entry);
    }
    keys
}

/// What a blocking query watches: a key, or all keys with a prefix.
#[derive(Clone, Copy, Debug)]
enum Watched {
    Key(&'static str),
    Prefix(&'static str),
}

impl Watched {
    fn scope(self) -> store::Scope {
        match self {
            Self::Key(key) => Entries::name_scope(key).into(),
            Self::Prefix(prefix) => Entries::prefix_scope(prefix).into(),
        }
    }

    /// Returns the entries of `model` that the query sees.
    fn select(self, model: &Model) -> BTreeMap<String, ModelEntry> {
        let mut keys = model.keys.clone();
        keys.retain(|name, _| match self {
            Self::Key(key) => name == key,
            Self::Prefix(prefix) => name.starts_with(prefix),
        });
        keys
    }
}

fn any_action() -> impl Strategy<Value = Action> {
    let verb = prop_oneof![2 => prop::sample::select(Verb::VARIANTS), 1 => Just(Verb::Lock)];
    let fields = (verb, prop::sample::select(&KEYS[..]), 1..=3_u8, prop::bool::weighted(0.8));
    let step = fields.prop_map(|(verb, key, session, has_current_index)| ModelStep {
        verb,
        key,
        session,
        has_current_index,
    });
    prop_oneof![
        12 => vec(step, 0..4).prop_map(Action::Steps),
        4 => (1..=3_u8).prop_map(Action::Create),
        2 => (1..=3_u8).prop_map(Action::Invalidate),
        1 => Just(Action::ExpireDelays),
        1 => Just(Action::Restore),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Also checks that Raft indexes never go backwards, and that a watcher wakes exactly when the
    /// index of its key or prefix advances.
    #[test]
    fn keys_behave_as_a_plain_map(actions in vec(any_action(), 1..60)) {
        let mut model = Model::default();
        let mut store = TestStore::new();
        let all_watched = [KEYS.map(Watched::Key), KEYS.map(Watched::Prefix)].concat();
        for action in actions {
            let old_state = store.reader.state();
            let old_model = model.clone();
            let mut watchers: Vec<_> =
                all_watched.iter().map(|watched| store.reader.watch(&watched.scope())).collect();
            let has_several_steps = matches!(&action, Action::Steps(steps) if steps.len() > 1);

            model.act(action, &mut store);

            let state = store.reader.state();
            prop_assert_eq!(&keys_of(&state.kv.entries), &model.keys);
            let held = model.keys.values().filter(|entry| entry.holder.is_some());
            prop_assert_eq!(state.kv.lock_count(), held.count());

            for (target, watcher) in all_watched.iter().zip(&mut watchers) {
                let old_index = old_state.index_of(&target.scope());
                let new_index = state.index_of(&target.scope());
                prop_assert!(old_index <= new_index);
                let has_advanced = old_index < new_index;
                prop_assert_eq!(watcher.changed().now_or_never().is_some(), has_advanced);

                let has_changed = target.select(&old_model) != target.select(&model);
                // Several steps may create a key and delete it again, which advances the index too.
                if has_changed || !has_several_steps {
                    prop_assert_eq!(has_advanced, has_changed, "{:?}", target);
                }
            }
        }
    }
}
