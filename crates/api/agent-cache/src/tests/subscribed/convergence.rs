//! A view that was built from any sequence of changes, reconnects and changes of server equals one
//! that is fetched whole.

use proptest::prelude::*;

use herald_store::catalog::{Deregistration, Operation, Registration};
use herald_types::{NodeId, Status};

use super::*;
use crate::catalog::tests as model;

/// The number of nodes, services, instance IDs and check IDs. Few, so that they collide.
const COUNT: u8 = 3;

#[derive(Clone, Debug)]
enum Step {
    /// Only the leader applies the operation, so the followers fall behind.
    Commit(Operation),
    CatchUp {
        server: usize,
    },
    /// The server catches up, and loses its change log.
    InstallSnapshot {
        server: usize,
    },
    SetHasLeader {
        server: usize,
        has_leader: bool,
    },
    Reconnect {
        server: u16,
    },
    LookUp(CacheKey),
    /// Reads a service from the leader, which may be ahead of the subscription.
    LookUpFresh {
        service: u8,
    },
    Wait {
        millis: u64,
    },
}

fn on_node(node: u8) -> Registration {
    Registration {
        node: model::node(node, 1),
        skip_node_update: true,
        service: None,
        checks: Vec::new(),
    }
}

fn operations() -> impl Strategy<Value = Operation> {
    let number = || 0..COUNT;
    let status = prop::sample::select(vec![Status::Passing, Status::Warning, Status::Critical]);
    let deregistration = prop_oneof![
        number().prop_map(|node| Deregistration::Node(model::node_name(node))),
        (number(), number())
            .prop_map(|(node, id)| Deregistration::Service(model::node_name(node), model::id(id))),
        (number(), number()).prop_map(|(node, id)| Deregistration::Check(
            model::node_name(node),
            model::check_id(id)
        )),
    ];
    prop_oneof![
        // An ID that another node has renames that node.
        2 => (number(), 1..3_u8, prop::option::of(1..3_u128)).prop_map(|(name, address, id)| {
            let node = Node { id: id.map(NodeId::from_u128), ..model::node(name, address) };
            Registration { node, skip_node_update: false, ..on_node(name) }.into()
        }),
        6 => (number(), number(), number(), 80..82_u16).prop_map(|(node, name, id, port)| {
            Registration { service: Some(model::service(name, id, port)), ..on_node(node) }.into()
        }),
        6 => (number(), number(), prop::option::of(number()), status).prop_map(|(node, id, owner, status)| {
            Registration { checks: vec![model::check(id, owner, status)], ..on_node(node) }.into()
        }),
        1 => (number(), any::<bool>())
            .prop_map(|(node, is_set)| Operation::SetUnreachable(model::node_name(node), is_set)),
        4 => deregistration.prop_map(Operation::Deregister),
    ]
}

fn all_keys() -> Vec<CacheKey> {
    let keys_of = |number| {
        [
            CacheKey::Service(model::service_name(number)),
            CacheKey::Node(model::node_name(number)),
            CacheKey::Address([10, 0, number, 1].into()),
        ]
    };
    (0..COUNT).flat_map(keys_of).collect()
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let follower = || 1..3_usize;
    let step = prop_oneof![
        20 => operations().prop_map(Step::Commit),
        4 => follower().prop_map(|server| Step::CatchUp { server }),
        1 => follower().prop_map(|server| Step::InstallSnapshot { server }),
        1 => (follower(), any::<bool>())
            .prop_map(|(server, has_leader)| Step::SetHasLeader { server, has_leader }),
        2 => (0..3_u16).prop_map(|server| Step::Reconnect { server }),
        6 => prop::sample::select(all_keys()).prop_map(Step::LookUp),
        2 => (0..COUNT).prop_map(|service| Step::LookUpFresh { service }),
        8 => (1..1_000_u64).prop_map(|millis| Step::Wait { millis }),
    ];
    prop::collection::vec(step, 1..150)
}

/// Describes all that a catalog knows about a name, but for its indexes.
fn describe(reader: &Reader, key: &CacheKey) -> Vec<String> {
    let catalog = reader.catalog();
    let name = match key {
        CacheKey::Service(name) => name,
        CacheKey::Node(name) => {
            return vec![format!("{:?}", catalog.node(name).map(|entry| &entry.node.address))];
        }
        CacheKey::Address(ip) => return vec![format!("{:?}", reader.dns().owner_of(*ip))],
        CacheKey::Read(_) => unreachable!("only names are looked up"),
    };

    let mut lines = model::dns_entry(reader, name).unwrap_or_default();
    for instance in catalog.service(name).into_iter().flat_map(|service| service.instances()) {
        let node = catalog.node(&instance.node).unwrap();
        let flags = (node.unreachable, instance.never_healthy);
        lines.push(format!("{} {:?} {flags:?}", instance.service.id, node.node.address));
        for entry in node.node_checks().chain(&instance.checks) {
            lines.push(format!("{} {:?}", entry.check.id, entry.check.status));
        }
    }
    lines
}

async fn run(steps: Vec<Step>) {
    let (cluster, world) = TestCache::subscribed().await;
    for step in steps {
        match step {
            Step::Commit(operation) => cluster.commit(operation),
            Step::CatchUp { server } => cluster.servers[server].replica.apply_log(),
            Step::InstallSnapshot { server } => cluster.install_snapshot(server),
            Step::SetHasLeader { server, has_leader } => {
                cluster.servers[server].set_has_leader(has_leader);
            }
            Step::Reconnect { server } => cluster.move_agents_to(server),
            Step::LookUp(key) => drop(world.cache.fetch(key).await),
            Step::LookUpFresh { service } => {
                world
                    .cache
                    .fetch_fresh(CacheKey::Service(model::service_name(service)))
                    .await
                    .unwrap();
            }
            Step::Wait { millis } => advance(Duration::from_millis(millis)).await,
        }
    }

    for server in &cluster.servers {
        server.set_has_leader(true);
        server.replica.apply_log();
    }
    let newcomer = TestCache::with_servers(Config::default(), SubscribedServers::new(&cluster));
    advance(SECOND * 3).await;
    for key in all_keys() {
        assert_eq!(world.cache.fetch(key.clone()).await, newcomer.cache.fetch(key.clone()).await);
        let expected = describe(&cluster.servers[0].replica.reader, &key);
        assert_eq!(describe(&world.reader, &key), expected, "{key}, from changes");
        assert_eq!(describe(&newcomer.reader, &key), expected, "{key}, fetched whole");
    }
}

proptest! {
    #[test]
    fn view_from_changes_equals_one_fetched_whole(steps in steps()) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(run(steps));
    }
}
