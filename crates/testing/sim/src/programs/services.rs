//! Registers, drains and removes service instances at every agent, and updates their checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde::Deserialize;
use serde_json::{Value, json};

use super::client::{CallError, Client};
use crate::checks::residents::{RESIDENT, RESIDENTS_KEY};
use crate::cluster::PRIMARY;
use crate::report::{Property, Violation};
use crate::world::{Phase, World};

/// Each agent has at most one instance of each of these services, whose ID is the name.
pub(super) const SERVICES: [&str; 2] = ["web", "api"];
/// The token with which the instances are registered.
pub(super) const SERVICES_TOKEN: &str = "00000000-0000-4000-8000-000000000003";
/// Each agent has a range of ports of this size.
const PORTS_PER_AGENT: usize = 1_000;
const MAX_PAUSE_MS: u64 = 2_000;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Service {
    port: u16,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    #[serde(rename = "ServiceID")]
    service_id: String,
    status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    node: String,
}

/// A row of `/v1/health/service`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthRow {
    node: Node,
    service: Service,
    checks: Vec<Check>,
}

/// An instance, as far as DNS depends on it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Instance {
    node: String,
    port: u16,
    is_healthy: bool,
}

/// The program that owns one instance.
struct Owner<'a> {
    world: &'a World,
    client: Client<'a>,
    service: &'static str,
    /// The ports that the agent may have for the instance, where `None` means that it has none.
    /// There are several after a request whose outcome is unknown.
    possible_ports: BTreeSet<Option<u16>>,
    /// How often the agent's machine had been replaced when `possible_ports` was last right.
    replacements: u32,
    next_port: u16,
}

/// Registers the service that never changes at each agent of the primary datacenter.
pub(super) async fn register_residents(world: &World) -> Result<(), Violation> {
    for agent in 0..world.cluster.primary_agents() {
        let mut client = Client::new(world, agent);
        client.token = SERVICES_TOKEN;
        let service = json!({"Name": RESIDENT, "Port": first_port(agent)});
        client.put("/v1/agent/service/register", &service).await.map_err(failed)?;
    }
    let expected = agents_instances(world, PRIMARY, RESIDENT).await.map_err(failed)?;
    let catalog = catalog_instances(world, PRIMARY, RESIDENT).await.map_err(failed)?;
    check_catalog(RESIDENT, &catalog, &expected)?;
    let path = format!("/v1/kv/{RESIDENTS_KEY}");
    Client::of_live_agent(world).put(&path, &Value::Null).await.map_err(failed)?;
    Ok(())
}

/// Starts the owners of all instances, which run until the faults end.
pub(super) fn start(world: &World) {
    for agent in 0..world.cluster.agents() {
        for service in SERVICES {
            let world = world.clone();
            world.tasks.clone().spawn(async move {
                let mut client = Client::local(&world, agent);
                client.token = SERVICES_TOKEN;
                let owner = Owner {
                    world: &world,
                    client,
                    service,
                    possible_ports: BTreeSet::from([None]),
                    replacements: 0,
                    // No port is used twice, so a port identifies a registration.
                    next_port: first_port(agent),
                };
                owner.run().await;
            });
        }
    }
}

fn first_port(agent: usize) -> u16 {
    u16::try_from((agent + 1) * PORTS_PER_AGENT).expect("a cluster is small")
}

impl Owner<'_> {
    async fn run(mut self) {
        let last_change = self.world.draw_last_change();
        loop {
            self.world.pause(MAX_PAUSE_MS).await;
            self.verify().await;
            if self.world.phase() != Phase::Faults {
                return;
            }
            if self.world.now() >= last_change {
                continue;
            }
            match self.change().await {
                Ok(()) => self.world.count("a change of a service succeeds"),
                Err(_) => self.world.count("a change of a service fails"),
            }
        }
    }

    async fn change(&mut self) -> Result<(), CallError> {
        let id = self.service;
        let path = match self.world.random(0..=11) {
            0..=2 => return self.register().await,
            3 => return self.deregister().await,
            4 => format!("/v1/agent/check/fail/service:{id}"),
            5 => format!("/v1/agent/service/maintenance/{id}?enable=true"),
            6 => format!("/v1/agent/service/maintenance/{id}?enable=false"),
            7 => format!("/v1/agent/check/pass/service:{id}"),
            8 => format!("/v1/agent/service/drain/{id}?enable=true"),
            _ => return self.look_up().await,
        };
        self.client.put(&path, &Value::Null).await.map(drop)
    }

    /// Makes the agent cache the service in each datacenter, and keep it current.
    async fn look_up(&self) -> Result<(), CallError> {
        let mut client = self.client.clone();
        for datacenter in self.world.cluster.datacenters() {
            client.datacenter = datacenter;
            client.lookup(self.service).await?;
        }
        Ok(())
    }

    async fn register(&mut self) -> Result<(), CallError> {
        self.next_port += 1;
        let check = json!({"TTL": "1h", "Status": "passing"});
        let body = json!({"Name": self.service, "Port": self.next_port, "Check": check});
        self.set_port(Some(self.next_port), "/v1/agent/service/register", &body).await
    }

    async fn deregister(&mut self) -> Result<(), CallError> {
        let path = format!("/v1/agent/service/deregister/{}", self.service);
        self.set_port(None, &path, &Value::Null).await
    }

    async fn set_port(
        &mut self,
        port: Option<u16>,
        path: &str,
        body: &Value,
    ) -> Result<(), CallError> {
        self.possible_ports.insert(port);
        self.client.put(path, body).await?;
        self.possible_ports = BTreeSet::from([port]);
        Ok(())
    }

    /// Checks that the agent has what it has acknowledged.
    async fn verify(&mut self) {
        let Ok(services) = own_services(&self.client).await else {
            return;
        };
        let replacements = self.world.state().agents[self.client.agent].replacements;
        if replacements != self.replacements {
            self.replacements = replacements;
            self.possible_ports.insert(None);
        }

        let port = services.get(self.service).map(|service| service.port);
        self.world.check(self.check_port(port));
    }

    fn check_port(&self, port: Option<u16>) -> Result<(), Violation> {
        if self.possible_ports.contains(&port) {
            return Ok(());
        }
        let details = format!(
            "{} has {} at port {port:?}, instead of one of {:?}",
            self.client.name(),
            self.service,
            self.possible_ports
        );
        Err(Property::RegistrationsLast.violated(details))
    }
}

/// Checks that the catalog has what the agents have, and that every agent's DNS answers with it.
pub(super) async fn check_converged(world: &World) -> Result<(), Violation> {
    for datacenter in world.cluster.datacenters() {
        for service in SERVICES {
            check_service(world, datacenter, service).await?;
        }
    }
    check_service(world, PRIMARY, RESIDENT).await
}

async fn check_service(
    world: &World,
    datacenter: &'static str,
    service: &str,
) -> Result<(), Violation> {
    // The instances of an agent with a permanent fault may be in any state.
    let impaired = world.state().impaired;
    let is_live = |port: &u16| impaired != Some(usize::from(*port) / PORTS_PER_AGENT - 1);

    let expected = agents_instances(world, datacenter, service).await.map_err(failed)?;
    let mut catalog = catalog_instances(world, datacenter, service).await.map_err(failed)?;
    catalog.retain(|instance| is_live(&instance.port));
    check_catalog(service, &catalog, &expected)?;

    for agent in world.live_agents() {
        let mut client = Client::new(world, agent);
        client.datacenter = datacenter;
        let mut answer = client.lookup(service).await;
        if let Ok(ports) = &mut answer {
            ports.retain(is_live);
        }
        check_answer(
            &format!("{service} in {datacenter} at {}", client.name()),
            &answer,
            &catalog,
        )?;
    }
    Ok(())
}

fn failed(error: impl Display) -> Violation {
    Property::CatalogConverges.violated(error.to_string())
}

fn check_catalog(
    service: &str,
    catalog: &BTreeSet<Instance>,
    expected: &BTreeSet<Instance>,
) -> Result<(), Violation> {
    if catalog == expected {
        return Ok(());
    }
    let missing: Vec<_> = expected.difference(catalog).collect();
    let extra: Vec<_> = catalog.difference(expected).collect();
    let details = format!("for {service}, the catalog lacks {missing:?} and has {extra:?}");
    Err(Property::CatalogConverges.violated(details))
}

fn check_answer(
    lookup: &str,
    answer: &Result<Vec<u16>, CallError>,
    catalog: &BTreeSet<Instance>,
) -> Result<(), Violation> {
    let healthy = catalog.iter().filter(|instance| instance.is_healthy);
    let mut ports: Vec<_> = healthy.map(|instance| instance.port).collect();
    ports.sort_unstable();
    if answer.as_ref().ok() == Some(&ports) {
        return Ok(());
    }
    Err(Property::DnsConverges.violated(format!("{lookup} is {answer:?}, not {ports:?}")))
}

async fn own_services(client: &Client<'_>) -> Result<BTreeMap<String, Service>, CallError> {
    client.get("/v1/agent/services").await
}

async fn agents_instances(
    world: &World,
    datacenter: &str,
    service: &str,
) -> Result<BTreeSet<Instance>, CallError> {
    let mut instances = BTreeSet::new();
    for agent in world.live_agents() {
        if world.cluster.datacenter(agent) != datacenter {
            continue;
        }
        let client = Client::new(world, agent);
        let Some(Service { port }) = own_services(&client).await?.remove(service) else {
            continue;
        };
        let checks: BTreeMap<String, Check> = client.get("/v1/agent/checks").await?;
        let is_healthy = all_pass(checks.values().filter(|check| check.service_id == service));
        instances.insert(Instance { node: client.name(), port, is_healthy });
    }
    Ok(instances)
}

/// Reads the catalog. An instance there also has its node's checks, so a node that the servers
/// still take for dead makes it differ from the agent's.
async fn catalog_instances(
    world: &World,
    datacenter: &'static str,
    service: &str,
) -> Result<BTreeSet<Instance>, CallError> {
    let path = format!("/v1/health/service/{service}?consistent");
    let mut client = Client::of_live_agent(world);
    client.datacenter = datacenter;
    let rows: Vec<HealthRow> = client.get(&path).await?;
    let instance = |row: HealthRow| Instance {
        node: row.node.node,
        port: row.service.port,
        is_healthy: all_pass(row.checks.iter()),
    };
    Ok(rows.into_iter().map(instance).collect())
}

fn all_pass<'a>(mut checks: impl Iterator<Item = &'a Check>) -> bool {
    checks.all(|check| check.status == "passing")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_instance(is_healthy: bool) -> BTreeSet<Instance> {
        [Instance { node: "c1".to_owned(), port: 80, is_healthy }].into()
    }

    #[test]
    fn catalog_must_have_the_health_that_the_agent_has() {
        check_catalog("web", &one_instance(true), &one_instance(true)).unwrap();
        let violation =
            check_catalog("web", &one_instance(false), &one_instance(true)).unwrap_err();
        assert_eq!(violation.property, Property::CatalogConverges);
    }

    #[test]
    fn answer_must_have_exactly_the_healthy_instances() {
        check_answer("web", &Ok(vec![80]), &one_instance(true)).unwrap();
        assert!(check_answer("web", &Ok(vec![80]), &one_instance(false)).is_err());
        assert!(check_answer("web", &Ok(vec![]), &one_instance(true)).is_err());
        assert!(check_answer("web", &Err(CallError::NotRunning), &one_instance(false)).is_err());
    }

    #[test]
    fn agent_must_have_a_port_that_it_may_have_acknowledged() {
        let world = World::example();
        let owner = Owner {
            world: &world,
            client: Client::new(&world, 0),
            service: "web",
            possible_ports: [Some(80), Some(81)].into(),
            replacements: 0,
            next_port: 82,
        };
        owner.check_port(Some(81)).unwrap();
        for port in [None, Some(79)] {
            assert_eq!(owner.check_port(port).unwrap_err().property, Property::RegistrationsLast);
        }
    }
}
