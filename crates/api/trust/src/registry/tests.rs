//! Tests of the decisions, against a real store.

use std::net::SocketAddr;

use herald_pki::ClusterCa;
use herald_store::acl::Kind;
use herald_store::{self as store, Outcome, Reader, Writer, cluster, open_server, snapshot};

use super::*;
use crate::member::Member;
use crate::protocol::{Command, Reply};
use crate::secret::DEFAULT_TTL;

struct Cluster {
    writer: Writer,
    reader: Reader,
    first: Member,
    now: u64,
    origin: Origin,
}

fn application(node: &str, role: Role) -> Application {
    Application {
        node: node.to_owned(),
        datacenter: "dc1".to_owned(),
        domain: "consul.".to_owned(),
        role,
        has_gossip: true,
        address: SocketAddr::from(([10, 0, 0, 1], 8300)),
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Failure>, expected: &str) {
    let failure = result.unwrap_err();
    assert!(
        matches!(&failure, Failure::Refused(reason) if reason.contains(expected)),
        "{failure:?}"
    );
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self::empty(Keys::new(ClusterCa::create().unwrap(), "dc1", None));
        cluster.initialize();
        cluster
    }

    fn empty(keys: Keys) -> Self {
        let (writer, reader) = open_server();
        let first = Member::found(application("s1", Role::Server), keys).unwrap();
        let peer = first.application.address.ip();
        let origin = Origin { peer, datacenter: "dc1".to_owned(), node: NodeStatus::Absent };
        Self { writer, reader, now: first.grant.identity.joined, first, origin }
    }

    fn initialize(&mut self) {
        let first = self.first.clone();
        self.change(|registry| {
            registry.initialize(first.founding.as_ref(), first.grant.keys.version);
        });
    }

    fn apply(&mut self, operations: Vec<Operation>) -> bool {
        let entry = (self.writer.applied().next(), store::Command::new(rand::random(), operations));
        matches!(self.writer.apply(vec![entry]).unwrap()[0], Outcome::Applied { .. })
    }

    fn plan<T>(&self, decide: impl FnOnce(&mut Registry<'_>) -> T) -> (T, Vec<Operation>) {
        let state = self.reader.state();
        let mut registry = Registry::new(&state, self.first.grant.all_keys().unwrap(), self.now);
        (decide(&mut registry), registry.into_operations())
    }

    fn change<T>(&mut self, decide: impl FnOnce(&mut Registry<'_>) -> T) -> T {
        let (result, operations) = self.plan(decide);
        assert!(operations.is_empty() || self.apply(operations));
        result
    }

    fn execute(&mut self, command: &Command) -> Result<Reply, Failure> {
        let origin = self.origin.clone();
        self.change(|registry| registry.execute(command, &origin))
    }

    fn lock_out(&mut self, node: &str) -> Result<Reply, Failure> {
        self.execute(&Command::LockOut {
            node: node.to_owned(),
            datacenter: None,
            is_forced: false,
        })
    }

    fn secret(&mut self, role: Role, uses_left: Option<u32>) -> Secret {
        let secret = self.first.new_join_secret(role);
        self.execute(&Command::CreateSecret(Terms { uses_left, ..secret.terms(DEFAULT_TTL) }))
            .unwrap();
        secret.key
    }

    fn join_with(&mut self, key: &Secret, node: &str, role: Role) -> Result<Credential, Failure> {
        let secret = Secret::random();
        let origin = self.origin.clone();
        let identity =
            self.change(|registry| registry.join(key, &secret, &application(node, role), &origin))?;
        Ok(Credential { secret, voucher: identity.voucher(&self.keys().server.ca), identity })
    }

    fn join(&mut self, node: &str, role: Role) -> Result<Credential, Failure> {
        let key = self.secret(role, None);
        self.join_with(&key, node, role)
    }

    fn renew(&mut self, credential: &Credential) -> Result<Identity, Failure> {
        self.change(|registry| registry.renew(credential))
    }

    fn keys(&self) -> Keys {
        stored_keys(&self.reader.state()).unwrap()
    }

    fn settle(&mut self) {
        while !self.keys().server.is_settled() {
            let version = self.keys().shared.version;
            self.change(|registry| registry.advance(version));
        }
    }

    fn has_tokens(&self, machine: &Credential) -> bool {
        machine.identity.missing_tokens(&machine.secret, &self.reader.state().acl).is_empty()
    }

    fn restore(&mut self, saved: &State, operation: cluster::Operation) {
        let mut encoded = Vec::new();
        snapshot::write(saved, &mut encoded).unwrap();
        assert!(self.apply(vec![cluster::Operation::Stage(1, 0, encoded.into()).into()]));
        assert!(self.apply(vec![operation.into()]));
    }
}

#[test]
fn secret_admits_only_its_role_until_it_ends() {
    let mut cluster = Cluster::new();
    let [used, revoked, expired] = [(); 3].map(|()| cluster.secret(Role::Client, Some(1)));
    assert_refused(cluster.join_with(&used, "a", Role::Server), "not valid for a server");
    assert_refused(cluster.join_with(&Secret::random(), "a", Role::Client), "is not valid");
    assert_refused(cluster.join_with(&used, "a b", Role::Client), "node name may have only");

    cluster.join_with(&used, "a.example.com", Role::Client).unwrap();
    assert_refused(cluster.join_with(&used, "b", Role::Client), "is used up");
    cluster.execute(&Command::RevokeSecret(short_id(&revoked.digest()).to_owned())).unwrap();
    assert_refused(cluster.join_with(&revoked, "b", Role::Client), "is revoked");
    cluster.now += WEEK_MILLIS;
    assert_refused(cluster.join_with(&expired, "b", Role::Client), "is expired");
}

#[test]
fn last_use_goes_to_one_machine_which_may_ask_again() {
    let mut cluster = Cluster::new();
    let key = cluster.secret(Role::Client, Some(1));
    let join = |cluster: &Cluster, node: &str| {
        let secret = Secret(node.to_owned());
        cluster.plan(|registry| {
            registry.join(&key, &secret, &application(node, Role::Client), &cluster.origin)
        })
    };
    let (identity, first) = join(&cluster, "a");
    let (_, second) = join(&cluster, "b");

    assert!(cluster.apply(first));
    assert!(!cluster.apply(second));
    assert_eq!(join(&cluster, "a"), (identity, Vec::new()));
}

#[test]
fn name_passes_to_a_client_only_by_permission_and_to_a_server_once_it_has_failed() {
    let mut cluster = Cluster::new();
    let old = cluster.join("a", Role::Client).unwrap();
    cluster.origin.node = NodeStatus::Alive;
    assert!(matches!(cluster.join("s2", Role::Server), Err(Failure::Unavailable(_))));
    cluster.origin.node = NodeStatus::Failed;
    cluster.join("s2", Role::Server).unwrap();
    let secret = cluster.first.new_join_secret(Role::Client);
    let terms = Terms { replaces: Some("a*".to_owned()), ..secret.terms(DEFAULT_TTL) };
    assert!(terms.may_replace("Ab") && !terms.may_replace("ba"));
    cluster.execute(&Command::CreateSecret(terms)).unwrap();
    assert_refused(cluster.join_with(&secret.key, "A", Role::Client), "force-leave A");

    cluster.origin.node = NodeStatus::Absent;
    assert_refused(cluster.join("s2", Role::Client), "belongs to a server");
    assert_refused(cluster.join("A", Role::Client), "-replace A");
    let new = cluster.join_with(&secret.key, "A", Role::Client).unwrap();

    assert!(cluster.has_tokens(&new) && !cluster.has_tokens(&old));
    assert_refused(cluster.renew(&old), "another machine has since joined");
}

#[test]
fn machine_cannot_claim_more_than_it_has_joined_with() {
    let mut cluster = Cluster::new();
    let machine = cluster.join("a", Role::Client).unwrap();
    assert_refused(
        cluster.change(|registry| registry.authenticate_server(&machine)),
        "only a server",
    );

    let changes: [fn(&mut Credential); 5] = [
        |claim| claim.secret = Secret::random(),
        |claim| claim.identity.role = Role::Server,
        |claim| claim.identity.node.push('b'),
        |claim| claim.identity.joined += 1,
        |claim| claim.identity.services.push("db".to_owned()),
    ];
    for change in changes {
        let mut claim = machine.clone();
        change(&mut claim);
        assert_refused(cluster.renew(&claim), "this machine");
    }
}

#[test]
fn lock_out_ends_the_machine_its_tokens_and_its_secret_but_not_its_name() {
    let mut cluster = Cluster::new();
    let key = cluster.secret(Role::Client, None);
    let stolen = cluster.join_with(&key, "a", Role::Client).unwrap();
    let other = cluster.join_with(&key, "b", Role::Client).unwrap();
    assert_refused(cluster.lock_out("typo"), "no machine has joined");
    // The clock has gone back.
    cluster.now -= 1_000;

    cluster.lock_out("A").unwrap();

    assert!(!cluster.has_tokens(&stolen));
    assert_refused(cluster.join_with(&key, "c", Role::Client), "is revoked");
    cluster.renew(&other).unwrap();
    cluster.settle();
    let successor = cluster.join("a", Role::Client).unwrap();
    cluster.renew(&successor).unwrap();
    assert_refused(cluster.renew(&stolen), "has been locked out");
}

#[test]
fn lock_out_of_a_server_voids_what_it_could_sign() {
    let mut cluster = Cluster::new();
    let mut forged = cluster.join("s2", Role::Server).unwrap();
    forged.identity.node = "s9".to_owned();
    forged.voucher = forged.identity.voucher(&cluster.keys().server.ca);
    let key = cluster.secret(Role::Client, None);
    cluster.origin.node = NodeStatus::Alive;
    assert_refused(cluster.lock_out("s2"), "is a live server");

    cluster.origin.node = NodeStatus::Failed;
    cluster.lock_out("s2").unwrap();

    assert_refused(cluster.renew(&forged), "does not know this machine");
    assert_refused(cluster.join_with(&key, "c", Role::Client), "is revoked");
}

#[test]
fn restore_keeps_the_keys_the_lock_outs_and_the_later_machines() {
    let mut cluster = Cluster::new();
    let stolen = cluster.join("a", Role::Client).unwrap();
    let saved = cluster.reader.state();
    let later = cluster.join("b", Role::Client).unwrap();
    cluster.lock_out("a").unwrap();
    cluster.execute(&Command::ReplaceCa(ClusterCa::create().unwrap())).unwrap();
    let keys = cluster.keys();

    for operation in [cluster::Operation::Restore(1, 1), cluster::Operation::Import(1, 1, false)] {
        cluster.restore(&saved, operation);

        assert_eq!(cluster.keys(), keys);
        assert!(cluster.has_tokens(&later) && !cluster.has_tokens(&stolen));
    }
}

#[test]
fn rebuilt_cluster_recognises_a_machine_that_its_snapshot_lacks() {
    let mut lost = Cluster::new();
    let earlier = lost.join("a", Role::Client).unwrap();
    let saved = lost.reader.state();
    let later = lost.join("b", Role::Client).unwrap();

    let mut rebuilt = Cluster::empty(stored_keys(&saved).unwrap());
    rebuilt.restore(&saved, cluster::Operation::Import(1, 1, true));
    rebuilt.initialize();

    assert!(rebuilt.keys().shared.version > lost.keys().shared.version);
    rebuilt.renew(&later).unwrap();
    assert!(rebuilt.has_tokens(&earlier) && rebuilt.has_tokens(&later));
}

#[test]
fn server_with_an_old_snapshot_changes_no_keys_of_a_running_cluster() {
    let mut cluster = Cluster::new();
    let old = cluster.keys();
    cluster.execute(&Command::ReplaceGossipKey).unwrap();
    let keys = cluster.keys();

    cluster.first = Member::found(application("s2", Role::Server), old).unwrap();
    cluster.initialize();

    assert_eq!(cluster.keys(), keys);
}

#[test]
fn snapshot_without_trust_has_no_keys_and_no_tokens_of_machines() {
    let mut cluster = Cluster::new();
    cluster.join("a", Role::Client).unwrap();
    let state = cluster.reader.state().without_trust();
    assert_eq!(state.trust.count() + state.acl.all(Kind::Token).count(), 0);
}

#[test]
fn forgotten_machine_can_return() {
    let mut cluster = Cluster::new();
    let machine = cluster.join("a", Role::Client).unwrap();
    for (elapsed, rows) in [(WEEK_MILLIS, 3), (FORGET_AFTER_MILLIS, 1)] {
        cluster.now += elapsed;
        cluster.change(|registry| Registry::forget_expired(&mut *registry));
        assert_eq!(cluster.reader.state().trust.count(), rows);
    }
    assert!(!cluster.has_tokens(&machine));

    cluster.renew(&machine).unwrap();
    assert!(cluster.has_tokens(&machine));
}

#[test]
fn server_escapes_its_lock_out_neither_as_a_client_nor_in_another_datacenter() {
    let mut cluster = Cluster::new();
    let mut forged = cluster.join("s2", Role::Server).unwrap();
    let ca = cluster.keys().server.ca;
    forged.identity.joined += 1;
    forged.identity.role = Role::Client;
    forged.voucher = forged.identity.voucher(&ca);
    assert_refused(cluster.renew(&forged), "another machine");

    forged.identity.datacenter = "other".to_owned();
    forged.voucher = forged.identity.voucher(&ca);
    cluster.renew(&forged).unwrap();
    let datacenter = Some("other".to_owned());
    cluster
        .execute(&Command::LockOut { node: "s2".to_owned(), datacenter, is_forced: false })
        .unwrap();
    assert_refused(cluster.renew(&forged), "has been locked out");
}
