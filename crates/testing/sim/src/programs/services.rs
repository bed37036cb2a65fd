//! Registers, drains and removes service instances at every agent, and updates their checks.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};

use super::client::{CallError, Client};
use crate::report::{Property, Violation};
use crate::world::{Phase, World};

/// Each agent has at most one instance of each of these services, whose ID is the name.
const SERVICES: [&str; 2] = ["web", "api"];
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

/// Starts the owners of all instances, which run until the faults end.
pub(super) fn start(world: &World) {
    for agent in 0..world.cluster.agents() {
        for service in SERVICES {
            let world = world.clone();
            world.tasks.clone().spawn(async move {
                let owner = Owner {
                    world: &world,
                    client: Client::new(&world, agent),
                    service,
                    possible_ports: BTreeSet::from([None]),
                    replacements: 0,
                    // No port is used twice, so a port identifies a registration.
                    next_port: u16::try_from((agent + 1) * 1_000).expect("a cluster is small"),
                };
                owner.run().await;
            });
        }
    }
}

impl Owner<'_> {
    async fn run(mut self) {
        loop {
            self.world.pause(MAX_PAUSE_MS).await;
            self.verify().await;
            if self.world.phase() != Phase::Faults {
                return;
            }
            match self.change().await {
                Ok(()) => self.world.count("a change of a service succeeds"),
                Err(_) => self.world.count("a change of a service fails"),
            }
        }
    }

    async fn change(&mut self) -> Result<(), CallError> {
        let id = self.service;
        let path = match self.world.random(0..=9) {
            0..=2 => return self.register().await,
            3 => return self.deregister().await,
            4 => format!("/v1/agent/check/fail/service:{id}"),
            5 => format!("/v1/agent/service/maintenance/{id}?enable=true"),
            6 => format!("/v1/agent/service/maintenance/{id}?enable=false"),
            7 => format!("/v1/agent/check/pass/service:{id}"),
            // A lookup makes a client agent cache the service, and keep it current.
            _ => return self.client.lookup(id).await.map(drop),
        };
        self.client.put(&path, &Value::Null).await.map(drop)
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
        if !self.possible_ports.contains(&port) {
            let details = format!(
                "{} has {} at port {port:?}, instead of one of {:?}",
                self.client.name(),
                self.service,
                self.possible_ports
            );
            self.world.check(Err(Property::RegistrationsLast.violated(details)));
        }
    }
}

/// Checks that the catalog has what the agents have, and that every agent's DNS answers with it.
pub(super) async fn check_converged(world: &World) -> Result<(), Violation> {
    let catalog_error = |error: CallError| Property::CatalogConverges.violated(error.to_string());
    for service in SERVICES {
        let expected = agents_instances(world, service).await.map_err(catalog_error)?;
        let catalog = catalog_instances(world, service).await.map_err(catalog_error)?;
        if catalog != expected {
            let missing: Vec<_> = expected.difference(&catalog).collect();
            let extra: Vec<_> = catalog.difference(&expected).collect();
            let details = format!("for {service}, the catalog lacks {missing:?} and has {extra:?}");
            return Err(Property::CatalogConverges.violated(details));
        }

        let healthy = catalog.iter().filter(|instance| instance.is_healthy);
        let mut ports: Vec<_> = healthy.map(|instance| instance.port).collect();
        ports.sort_unstable();
        for agent in 0..world.cluster.agents() {
            let client = Client::new(world, agent);
            let answer = client.lookup(service).await;
            if answer.as_ref().ok() != Some(&ports) {
                let name = client.name();
                let details = format!("{name} answers {service} with {answer:?}, not {ports:?}");
                return Err(Property::DnsConverges.violated(details));
            }
        }
    }
    Ok(())
}

async fn own_services(client: &Client<'_>) -> Result<BTreeMap<String, Service>, CallError> {
    client.get("/v1/agent/services").await
}

async fn agents_instances(world: &World, service: &str) -> Result<BTreeSet<Instance>, CallError> {
    let mut instances = BTreeSet::new();
    for agent in 0..world.cluster.agents() {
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
async fn catalog_instances(world: &World, service: &str) -> Result<BTreeSet<Instance>, CallError> {
    let path = format!("/v1/health/service/{service}?consistent");
    let rows: Vec<HealthRow> = Client::new(world, 0).get(&path).await?;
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
