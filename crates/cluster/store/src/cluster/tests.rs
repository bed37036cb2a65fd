use herald_types::{Check, CheckType, Meta, Node, NodeId, SEGMENT_KEY, SERF_HEALTH, Status};

use super::*;
use crate::catalog::{Registration, WatchKey};
use crate::zone::{Serial, Version};
use crate::{
    Command, LATEST_KIND, Outcome, Reader, Scope, StoreError, Writer, acl, kv, open_server,
    snapshot, stored,
};

/// The node ID that stands for a node without an agent.
const NO_AGENT: u128 = 0;
/// The ID of the upload in which the tests stage a snapshot.
const UPLOAD: u128 = 7;

/// A store whose commands pass through the encoding of the log.
struct Store {
    writer: Writer,
    reader: Reader,
}

impl Store {
    fn new() -> Self {
        let (writer, reader) = open_server();
        Self { writer, reader }
    }

    fn apply(&mut self, operation: impl Into<crate::Operation>) -> Result<(), StoreError> {
        let command = stored::decode(&stored::encode(&Command::new(0, [operation]))).unwrap();
        let index = self.writer.applied().next();
        match self.writer.apply(vec![(index, command)]).unwrap().remove(0) {
            Outcome::Applied { .. } => Ok(()),
            Outcome::Refused(error) => Err(error),
        }
    }

    /// Registers `service` on `node`, which has an agent unless `node_id` is [`NO_AGENT`].
    fn register(
        &mut self,
        node: &str,
        node_id: u128,
        service: &str,
        port: u16,
    ) -> Result<(), StoreError> {
        let has_agent = node_id != NO_AGENT;
        let address = std::net::IpAddr::from([10, 0, 0, 1]).into();
        self.apply(catalog::Operation::from(Registration {
            node: Node {
                id: has_agent.then(|| NodeId::from_u128(node_id)),
                meta: Meta::from_pairs([(SEGMENT_KEY.to_owned(), String::new())]),
                ..Node::new(node.parse().unwrap(), address)
            },
            skip_node_update: false,
            service: Some(Service {
                port,
                ..Service::new(service.parse().unwrap(), service.parse().unwrap())
            }),
            checks: if has_agent { vec![serf_health()] } else { Vec::new() },
        }))
    }

    fn save(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        snapshot::write(&self.reader.state(), &mut bytes).unwrap();
        bytes
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let mut count = 0;
        // Small chunks make the restore read records that span several of them.
        for chunk in bytes.chunks(17) {
            self.apply(Operation::Stage(UPLOAD, count, chunk.into())).unwrap();
            count += 1;
        }
        self.apply(Operation::Restore(UPLOAD, count))
    }

    fn put(&mut self, key: &str, value: &str) {
        self.apply(kv::Operation {
            verb: kv::Verb::Set,
            key: key.into(),
            value: value.as_bytes().into(),
            flags: 0,
            index: Index::ZERO,
            session: "".into(),
        })
        .unwrap();
    }

    /// Returns the index of a read of an existing key, after checking that it is the modify index.
    fn key_index(&self, key: &str) -> Index {
        let state = self.reader.state();
        let index = state.index_of(&kv::Entries::name_scope(key).into());
        assert_eq!(state.kv.entries.get(key).unwrap().modify_index, index, "{key}");
        index
    }

    /// Lists the instances as `node/service`, and checks that DNS knows exactly their services.
    fn instances(&self) -> Vec<String> {
        let catalog = self.reader.catalog();
        for name in ["db", "new", "old", "web"] {
            let is_in_dns = self
                .reader
                .dns()
                .service(name.as_bytes())
                .is_some_and(|slot| slot.load().is_some());
            assert_eq!(is_in_dns, catalog.service(&name.parse().unwrap()).is_some(), "{name}");
        }
        let instances = catalog.nodes().flat_map(|node| node.instances());
        instances.map(|instance| format!("{}/{}", instance.node, instance.service.id)).collect()
    }

    /// Returns the query index of a service's health.
    fn index(&self, service: &str) -> Index {
        self.reader.state().index_of(&health_of(service))
    }
}

fn serf_health() -> Check {
    Check {
        id: SERF_HEALTH.parse().unwrap(),
        name: "serf".into(),
        status: Status::Passing,
        notes: "".into(),
        output: "".into(),
        service_id: None,
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    }
}

fn health_of(service: &str) -> Scope {
    WatchKey::ServiceHealth(service.parse().unwrap()).into()
}

#[test]
fn restore_replaces_external_nodes_and_keeps_those_of_agents() {
    let mut old = Store::new();
    old.register("external", NO_AGENT, "db", 80).unwrap();
    old.register("kept", 1, "old", 80).unwrap();
    old.register("rebuilt", 2, "old", 80).unwrap();
    old.register("gone", 3, "old", 80).unwrap();
    old.register("renamed", 4, "old", 80).unwrap();
    let mut new = Store::new();
    new.register("later", NO_AGENT, "web", 80).unwrap();
    new.register("kept", 1, "new", 80).unwrap();
    new.register("rebuilt", 5, "new", 80).unwrap();
    // The machine with ID 4 was called `renamed` in the snapshot.
    new.register("z", 4, "new", 80).unwrap();

    new.restore(&old.save()).unwrap();

    assert_eq!(new.instances(), ["external/db", "kept/new", "rebuilt/new", "z/new"]);
    assert!(!new.reader.state().cluster.is_staging());
}

#[test]
fn restore_keeps_the_instances_of_agents_whose_local_tokens_are_unknown() {
    let put_token = |store: &mut Store, id: &str| {
        let token =
            acl::Object { id: id.into(), is_local: id == "local", ..acl::Object::default() };
        let operation = acl::Operation::Put(acl::Kind::Token, token, acl::Mode::Create);
        store.apply(operation).unwrap();
    };
    let mut old = Store::new();
    put_token(&mut old, "global");
    put_token(&mut old, "local");
    old.register("n1", 1, "old", 80).unwrap();
    for (known_tokens, expected) in [
        (&["global", "local"][..], &["n1/new"][..]),
        // A new secondary datacenter has only what it has replicated.
        (&["global"], &["n1/new", "n1/old"]),
    ] {
        let mut new = Store::new();
        for id in known_tokens {
            put_token(&mut new, id);
        }
        new.register("n1", 1, "new", 80).unwrap();

        new.restore(&old.save()).unwrap();

        assert_eq!(new.instances(), expected);
    }
}

#[test]
fn restore_keeps_whether_an_instance_was_ever_healthy() {
    let mut old = Store::new();
    old.register("external", NO_AGENT, "db", 80).unwrap();
    old.register("external", NO_AGENT, "web", 80).unwrap();
    // `db` fails, and `web` then moves to a port where it has never worked.
    for service in ["db", "web"] {
        let check = Check {
            id: service.parse().unwrap(),
            service_id: Some(service.parse().unwrap()),
            status: Status::Critical,
            ..serf_health()
        };
        let registration = Registration {
            node: Node::new("external".parse().unwrap(), herald_types::Address::None),
            skip_node_update: true,
            service: None,
            checks: vec![check],
        };
        old.apply(catalog::Operation::from(registration)).unwrap();
    }
    old.register("external", NO_AGENT, "web", 81).unwrap();
    let mut new = Store::new();

    new.restore(&old.save()).unwrap();

    let catalog = new.reader.catalog();
    let instances = catalog.nodes().flat_map(|node| node.instances());
    let never_healthy: Vec<_> = instances
        .filter(|instance| instance.never_healthy)
        .map(|instance| instance.service.id.as_str())
        .collect();
    assert_eq!(never_healthy, ["web"]);
}

#[test]
fn indexes_rise_even_if_the_snapshot_is_ahead_of_the_log() {
    let mut old = Store::new();
    for port in 1..=1_000 {
        old.register("a", NO_AGENT, "db", port).unwrap();
    }
    let mut new = Store::new();

    new.restore(&old.save()).unwrap();
    // The snapshot's last index is 1,000, and the restore takes the next one.
    assert_eq!(new.index("db"), Index(1_001));
    assert_eq!(new.index("unknown"), Index(1_001));
    let catalog = new.reader.catalog();
    let instance = catalog.nodes().flat_map(|node| node.instances()).next();
    assert_eq!(instance.unwrap().modify_index, Index(1_000));

    new.register("a", NO_AGENT, "db", 80).unwrap();
    assert_eq!(new.index("db"), Index(1_002));

    // The offset survives a restart, and the restore of an older snapshot.
    let read = snapshot::read(&mut &*new.save()).unwrap();
    assert_eq!(read.latest_index(), Index(1_002));
    assert_eq!(read.digest(), new.reader.state().digest());
    new.restore(&Store::new().save()).unwrap();
    assert!(new.index("db") > Index(1_002));
}

#[test]
fn restore_gives_a_new_index_to_exactly_the_keys_that_it_changes() {
    let mut store = Store::new();
    for key in ["same", "undone", "redone"] {
        store.put(key, "old");
    }
    let saved = store.save();
    for (key, value) in [("undone", "new"), ("redone", "new"), ("redone", "old")] {
        store.put(key, value);
    }
    let unchanged = ["same", "redone"].map(|key| store.key_index(key));

    store.restore(&saved).unwrap();

    assert_eq!(["same", "redone"].map(|key| store.key_index(key)), unchanged);
    assert_eq!(store.key_index("undone"), store.reader.state().latest_index());
    let mut empty = Store::new();
    empty.restore(&saved).unwrap();
    assert_eq!(empty.key_index("same"), empty.reader.state().latest_index());
}

#[test]
fn takeover_keeps_the_indexes_of_keys() {
    let mut consul = Store::new();
    consul.put("first", "");
    consul.put("second", "");
    let mut store = Store::new();

    store.apply(Operation::Stage(UPLOAD, 0, consul.save().into())).unwrap();
    let only_if_empty = true;
    store.apply(Operation::Import(UPLOAD, 1, only_if_empty)).unwrap();

    assert_eq!(["first", "second"].map(|key| store.key_index(key)), [Index(1), Index(2)]);
}

#[test]
fn restore_wakes_every_watcher_and_raises_the_serial() {
    let mut store = Store::new();
    let zone = Version { serial: Serial(10), settings: Arc::default() };
    store.apply(crate::Operation::Zone(zone)).unwrap();
    let saved = store.save();
    store.register("a", NO_AGENT, "db", 80).unwrap();
    let scopes = [health_of("db"), health_of("unknown"), kv::Entries::prefix_scope("x").into()];
    let mut watchers = scopes.map(|scope| store.reader.watch(&scope));

    store.restore(&saved).unwrap();

    for watcher in &mut watchers {
        let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
        assert!(std::pin::pin!(watcher.changed()).poll(context).is_ready());
    }
    let state = store.reader.state();
    // The registration made the serial 11, and the restore 12. The restore also clears the journal,
    // so no incremental transfer from 11 is possible.
    assert_eq!(state.zone.version().unwrap().serial, Serial(12));
    assert!(state.zone.since(Serial(11)).is_none());
}

#[test]
fn damaged_or_incomplete_upload_changes_nothing() {
    let mut store = Store::new();
    let saved = store.save();
    store.register("a", NO_AGENT, "db", 80).unwrap();

    let error = store.restore(&saved[..saved.len() - 1]).unwrap_err();
    assert!(error.to_string().contains("cut off"), "{error}");

    // A new upload discards the first one, and has one chunk rather than two.
    store.apply(Operation::Stage(UPLOAD + 1, 0, saved.into())).unwrap();
    for (upload, count) in [(UPLOAD, 1), (UPLOAD + 1, 2)] {
        let error = store.apply(Operation::Restore(upload, count)).unwrap_err();
        assert!(error.to_string().ends_with("was interrupted"), "{error}");
    }

    assert_eq!(store.instances(), ["a/db"]);
    assert_eq!(store.index("db"), Index(1));
}

#[test]
fn removed_instance_returns_only_changed_or_after_a_deregistration() {
    let mut store = Store::new();
    let node: NodeName = "a".parse().unwrap();
    let id: ServiceId = "db".parse().unwrap();
    let remove = Operation::Remove(node.clone(), id.clone());
    let rejected = Err(ClusterError::Removed("db".to_owned()).into());
    store.register("a", 1, "db", 80).unwrap();

    // A second removal does not lift the first.
    for _ in 0..2 {
        store.apply(remove.clone()).unwrap();
        assert_eq!(store.register("A", 1, "db", 80), rejected);
    }
    assert!(store.instances().is_empty());

    // A changed registration is accepted, and lifts the removal.
    store.register("a", 1, "db", 81).unwrap();
    store.register("a", 1, "db", 80).unwrap();

    // A deregistration lifts it too.
    store.apply(remove).unwrap();
    store.apply(catalog::Operation::Deregister(Deregistration::Service(node, id))).unwrap();
    store.register("a", 1, "db", 80).unwrap();
}

#[test]
fn removal_does_not_concern_a_rebuilt_machine() {
    let mut store = Store::new();
    let node: NodeName = "a".parse().unwrap();
    store.register("a", 1, "db", 80).unwrap();
    store.apply(Operation::Remove(node.clone(), "db".parse().unwrap())).unwrap();
    store.apply(catalog::Operation::Deregister(Deregistration::Node(node))).unwrap();

    // The same machine is still blocked. One with another node ID is not.
    store.register("a", 1, "db", 80).unwrap_err();
    store.register("a", 2, "db", 80).unwrap();
}

#[test]
fn format_only_rises_and_a_newer_one_stops_the_server() {
    let mut store = Store::new();
    let format = |kind| Operation::SetFormat(Format { kind, release: "1".into() });
    assert_eq!(store.reader.state().cluster.format_kind(), BASE_FORMAT);

    store.apply(format(KIND)).unwrap();
    store.apply(format(BASE_FORMAT)).unwrap();
    store.restore(&Store::new().save()).unwrap();
    assert_eq!(store.reader.state().cluster.format_kind(), KIND);

    let newer = Command::new(0, [format(LATEST_KIND + 1)]);
    let error = store.writer.apply(vec![(Index(1_000), newer)]).unwrap_err();
    assert!(error.what.contains("later release"), "{error}");
}

#[test]
fn node_is_not_marked_unreachable_until_its_latest_restart_has_ended() {
    let mut store = Store::new();
    store.register("Agent", 1, "web", 80).unwrap();
    let backup = store.save();
    let restart =
        |until| Restart { node: "agent".parse().unwrap(), until: herald_types::Timestamp(until) };
    let can_be_marked = |store: &mut Store| {
        let mark = catalog::Operation::SetUnreachable("Agent".parse().unwrap(), true);
        store.apply(mark).unwrap();
        store.reader.catalog().unreachable_count() == 1
    };

    store.apply(Operation::BeginRestart(restart(1))).unwrap();
    store.apply(Operation::BeginRestart(restart(2))).unwrap();
    store.apply(Operation::EndRestart(restart(1))).unwrap();
    assert!(!can_be_marked(&mut store));

    // The restart is in Raft's snapshots, and outlasts a restore.
    let saved = snapshot::read(&mut &store.save()[..]).unwrap();
    assert!(saved.cluster.restarts().eq([&restart(2)]));
    store.restore(&backup).unwrap();
    assert!(!can_be_marked(&mut store));

    store.apply(Operation::EndRestart(restart(2))).unwrap();
    assert!(can_be_marked(&mut store));
}

fn agent_root(certificate: &str, key: &str) -> AgentRoot {
    AgentRoot { certificate: certificate.to_owned(), key: key.to_owned(), ..AgentRoot::default() }
}

/// Returns the operation that creates a CA with one root, whose key is `secret`.
fn create_agent_ca(name: &str) -> Operation {
    let authority =
        AgentCa { trust_domain: name.to_owned(), roots: vec![agent_root(name, "secret")] };
    Operation::SetAgentCa(Box::new(authority), Index::ZERO)
}

fn agent_roots(store: &Store) -> Vec<AgentRoot> {
    let state = store.reader.state();
    state.cluster.agent_ca().unwrap().value.roots.clone()
}

#[test]
fn restore_keeps_the_running_agent_ca_and_trusts_the_saved_roots() {
    let mut saved = Store::new();
    let without_ca = saved.save();
    saved.apply(create_agent_ca("saved")).unwrap();
    let mut running = Store::new();
    running.apply(create_agent_ca("running")).unwrap();
    // A second CA is ignored, because the cluster already has one.
    running.apply(create_agent_ca("late")).unwrap();

    running.restore(&without_ca).unwrap();
    assert_eq!(agent_roots(&running), [agent_root("running", "secret")]);
    running.restore(&saved.save()).unwrap();
    let expected = [agent_root("running", "secret"), agent_root("saved", "")];
    assert_eq!(agent_roots(&running), expected);
    assert!(!format!("{expected:?}").contains("secret"));
}

#[test]
fn import_into_a_cluster_without_an_agent_ca_takes_the_key() {
    let mut consul = Store::new();
    consul.apply(create_agent_ca("consul")).unwrap();
    let mut new = Store::new();

    new.apply(Operation::Stage(UPLOAD, 0, consul.save().into())).unwrap();
    let only_if_empty = false;
    new.apply(Operation::Import(UPLOAD, 1, only_if_empty)).unwrap();

    assert_eq!(agent_roots(&new), [agent_root("consul", "secret")]);
}

#[test]
fn backup_has_the_roots_of_the_agent_ca_but_no_key() {
    let mut running = Store::new();
    running.apply(create_agent_ca("running")).unwrap();
    let mut backup = Vec::new();
    snapshot::write(&running.reader.state().for_backup(), &mut backup).unwrap();
    assert!(!String::from_utf8_lossy(&backup).contains("secret"));

    let mut new = Store::new();
    new.restore(&backup).unwrap();
    assert_eq!(agent_roots(&new), [agent_root("running", "")]);
    running.restore(&backup).unwrap();
    assert_eq!(agent_roots(&running), [agent_root("running", "secret")]);
}

#[test]
fn root_that_has_signed_elsewhere_is_trusted_again() {
    let expired =
        AgentRoot { trusted_until: Some(herald_types::Timestamp(1)), ..agent_root("consul", "") };
    let mut authority =
        AgentCa { roots: vec![agent_root("running", "secret"), expired], ..AgentCa::default() };

    authority.keep_trusting(&[agent_root("consul", "secret")]);

    assert_eq!(authority.roots[1..], [agent_root("consul", "")]);
}
