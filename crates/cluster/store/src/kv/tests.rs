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
        node: "N".parse().unwrap(),
        name: "name".into(),
        lock_delay: Duration::from_secs((number == 3).into()),
        behavior: [Behavior::Release, Behavior::Delete][usize::from(number == 2)],
        ttl: (Duration::from_secs(10), "10.0s".into()),
        checks: Vec::new(),
        node_checks: vec!["C".parse().unwrap()],
        service_checks: Vec::new(),
        has_empty_node_checks: false,
        has_empty_service_checks: false,
    }))
}

/// Returns an operation on `key` by session number `session`. The value is that same number.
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
        (Verb::Lock, 1, true, false, Some((Some(1), 1))),
        (Verb::Lock, 2, false, false, Some((Some(1), 1))),
        (Verb::Unlock, 2, false, false, Some((Some(1), 1))),
        (Verb::Unlock, 1, true, true, Some((None, 1))),
        (Verb::Unlock, 1, false, false, Some((None, 1))),
        (Verb::Lock, 3, true, true, Some((Some(3), 2))),
        (Verb::Set, 3, true, true, Some((Some(3), 0))),
        (Verb::Set, 3, true, false, Some((Some(3), 0))),
        (Verb::Delete, 0, true, true, None),
        (Verb::Lock, 2, true, true, Some((Some(2), 1))),
    ] {
        let before = store.entry("k").map(|row| row.modify_index);
        let step = format!("{verb:?} by {session}");
        assert_eq!(store.accepts(kv_op(verb, "k", session)), accepted, "{step}");
        let row = store.entry("k");
        assert_eq!(row.as_ref().map(|it| it.modify_index) != before, advances, "{step}");
        let found = row.map(|row| (row.value.session, row.value.lock_index));
        assert_eq!(found, after.map(|(holder, count)| (holder.map(id), count)), "{step}");
    }
}

#[test]
fn sessions_are_invalidated_with_their_check_or_node() {
    let [name, check] = ["n", "c"];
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
        assert!(store.accepts(assign_node_id.clone()) && store.accepts(cause.clone()));
        let state = store.reader.state();
        let counts = [state.sessions.count(), state.kv.lock_count(), state.kv.entries.count()];
        // Invalidation releases all three locks. Session 2 also deletes its key, which leaves two
        // keys.
        assert_eq!(counts, if invalidates { [0, 0, 2] } else { [3; 3] }, "{cause:?}");
        assert_eq!(state.sessions.bytes() == 0, invalidates);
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
    assert!(restored.entry("3").is_none() && restored.entry("1").unwrap().value.session.is_none());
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
    assert_eq!((state.catalog.node_count(), state.sessions.count()), (1, 3));
    assert_eq!(store.entry("2").unwrap().value.session, Some(id(2)));
}

const KEYS: [&str; 5] = ["a", "a/", "a/b", "ab", "b"];

/// A naive model of the key-value store.
#[derive(Clone, Debug, Default)]
struct Model {
    /// Maps each key to (value, holding session, lock index, `[create index, modify index]`).
    keys: BTreeMap<String, (u8, Option<u8>, u64, [u64; 2])>,
    sessions: Vec<u8>,
    /// The keys with an active lock-delay.
    delayed: Vec<String>,
}

#[derive(Clone, Debug)]
enum Action {
    /// A transaction. Each step has a verb, a key, a session, and a flag. If the flag is set, the
    /// step supplies the current modify index of its key; otherwise it supplies index 1.
    Steps(Vec<(Verb, &'static str, u8, bool)>),
    Create(u8),
    Invalidate(u8),
    ExpireDelays,
    /// Replaces the store with one that is restored from its snapshot.
    Restore,
}

impl Model {
    /// Returns the modify index of `key`, or 0 if it does not exist.
    fn index(&self, key: &str) -> u64 {
        self.keys.get(key).map_or(0, |it| it.3[1])
    }

    /// Applies one step of a transaction at log index `now`. Returns the values that the step
    /// reads, or `None` if it fails.
    fn step(&mut self, operation: &Operation, now: u64) -> Option<Vec<u8>> {
        let (key, session_number) = (&*operation.key, operation.value[0]);
        let old = self.keys.get(key).copied();
        let (holder, lock_index) = old.map_or((None, 0), |it| (it.1, it.2));
        let is_current = self.index(key) == operation.index.0;
        let may_lock =
            self.sessions.contains(&session_number) && !self.delayed.iter().any(|it| it == key);
        let require = |holds: bool| holds.then(Vec::new);
        let (holder, lock_index) = match operation.verb {
            Verb::Set => (holder, 0),
            Verb::Cas => is_current.then_some((holder, 0))?,
            Verb::Lock if holder == Some(session_number) => (holder, lock_index),
            Verb::Lock => {
                (holder.is_none() && may_lock).then_some((Some(session_number), lock_index + 1))?
            }
            Verb::Unlock => (holder == Some(session_number)).then_some((None, lock_index))?,
            Verb::DeleteCas if old.is_some() && !is_current => return None,
            Verb::Delete | Verb::DeleteCas | Verb::DeleteTree => {
                let is_tree = operation.verb == Verb::DeleteTree;
                (self.keys).retain(|name, _| name != key && !(is_tree && name.starts_with(key)));
                return require(true);
            }
            Verb::Get => return Some(vec![old?.0]),
            Verb::GetOrEmpty => return Some(Vec::from_iter(old.map(|it| it.0))),
            Verb::GetTree => {
                let below = self.keys.iter().filter(|(name, _)| name.starts_with(key));
                return Some(below.map(|(_, it)| it.0).collect());
            }
            Verb::CheckIndex => return require(old.is_some() && is_current),
            Verb::CheckSession => return require(holder == Some(session_number)),
            Verb::CheckNotExists => return require(old.is_none()),
        };
        if old.is_none_or(|old| (old.0, old.1, old.2) != (session_number, holder, lock_index)) {
            let indexes = [old.map_or(now, |it| it.3[0]), now];
            self.keys.insert(key.to_owned(), (session_number, holder, lock_index, indexes));
        }
        require(true)
    }

    /// Invalidates a session. As in `create`, session 2 deletes its keys and session 3 has a
    /// lock-delay.
    fn invalidate(&mut self, number: u8, now: u64) {
        self.sessions.retain(|it| *it != number);
        self.keys.retain(|key, entry| {
            let is_held = entry.1 == Some(number);
            if is_held {
                (entry.1, entry.3[1]) = (None, now);
                self.delayed.extend((number == 3).then(|| key.clone()));
            }
            !(is_held && number == 2)
        });
    }

    /// Applies the steps to the model and to `store`, and compares the failures and the values
    /// read.
    fn transact(&mut self, steps: &[(Verb, &str, u8, bool)], store: &mut TestStore) {
        let (mut new_model, now) = (self.clone(), store.writer.applied().next().0);
        let (mut operations, mut failed, mut read) = (Vec::new(), Vec::new(), Vec::new());
        for (position, &(verb, key, session, is_current)) in steps.iter().enumerate() {
            let mut operation = kv_op(verb, key, session);
            operation.index = Index(if is_current { new_model.index(key) } else { 1 });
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
                assert_eq!((failed, read), (Vec::new(), values.collect()));
                *self = new_model;
            }
            Outcome::Refused(store::StoreError::Transaction(txn::TxnFailures(failures))) => {
                assert_eq!(failed, failures.iter().map(|it| it.0).collect::<Vec<_>>());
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
                let delays = state.kv.delays.list("");
                let delays = delays.map(|(key, row)| (key.into(), row.modify_index));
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

fn any_action() -> impl Strategy<Value = Action> {
    let verb = prop_oneof![2 => prop::sample::select(Verb::VARIANTS), 1 => Just(Verb::Lock)];
    let step = (verb, prop::sample::select(&KEYS[..]), 1..=3_u8, prop::bool::weighted(0.8));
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
        let (mut model, mut store) = (Model::default(), TestStore::new());
        let scopes = KEYS.iter().flat_map(|key| [Entries::name_scope(key), Entries::prefix_scope(key)]);
        let scopes: Vec<store::Scope> = scopes.map(Into::into).collect();
        for action in actions {
            let (before, keys_before) = (store.reader.state(), model.keys.clone());
            let mut watchers: Vec<_> = scopes.iter().map(|it| store.reader.watch(it)).collect();
            let is_single = !matches!(&action, Action::Steps(steps) if steps.len() > 1);
            model.act(action, &mut store);

            let state = store.reader.state();
            let rows = state.kv.entries.list("").map(|(key, Row { value, modify_index })| {
                let holder = (1..=3).find(|it| value.session == Some(id(*it)));
                let indexes = [value.create_index.0, modify_index.0];
                (key.to_owned(), (value.value[0], holder, value.lock_index, indexes))
            });
            prop_assert_eq!(&rows.collect::<BTreeMap<_, _>>(), &model.keys);
            let held = model.keys.values().filter(|it| it.1.is_some());
            prop_assert_eq!(state.kv.lock_count(), held.count());
            for (position, (scope, watcher)) in scopes.iter().zip(&mut watchers).enumerate() {
                let (old, new) = (before.index_of(scope), state.index_of(scope));
                prop_assert!(old <= new);
                prop_assert_eq!(watcher.changed().now_or_never().is_some(), old < new);
                // `scopes` has two entries for each key: the key itself, then the key as a prefix.
                let key = KEYS[position / 2];
                let is_in_scope = |(name, _): &(&String, _)| *name == key || position % 2 == 1 && name.starts_with(key);
                let differs = keys_before.iter().filter(is_in_scope).ne(model.keys.iter().filter(is_in_scope));
                // Several steps may create a key and delete it again.
                prop_assert!(differs == (old < new) || !is_single && !differs, "{:?}", scope);
            }
        }
    }
}
