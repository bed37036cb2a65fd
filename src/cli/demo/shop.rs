//! The services of the demo cluster. Their health follows a script, but their DNS queries are real:
//! each instance sends them from a loopback address of its own.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use herald_dns_client::Question;
use herald_http_client::HttpClient;
use herald_types::Status;

const ZONES: [&str; 3] = ["a", "b", "c"];
/// Two in each zone.
const NODES: u8 = 6;
/// Seconds between the restarts of two instances in a rolling deployment.
const DEPLOYMENT_STEP: u64 = 12;
/// Seconds between two deployments.
const DEPLOYMENT_PERIOD: u64 = 240;

/// `mailer` is the former name of `mail`, which `orders` still looks up.
const SERVICES: [Service; 12] = [
    Service { name: "web", instances: 6, port: 8080, calls: &["api", "images"] },
    Service { name: "api", instances: 9, port: 9000, calls: &["auth", "cart", "orders", "search"] },
    Service { name: "admin", instances: 1, port: 8081, calls: &["api"] },
    Service { name: "auth", instances: 3, port: 9001, calls: &["redis"] },
    Service { name: "cart", instances: 3, port: 9002, calls: &["redis"] },
    Service {
        name: "orders",
        instances: 4,
        port: 9003,
        calls: &["payments", "postgres", "mail", "mailer"],
    },
    Service { name: "search", instances: 3, port: 9200, calls: &["postgres"] },
    Service { name: "images", instances: 4, port: 9004, calls: &[] },
    Service { name: "payments", instances: 3, port: 9005, calls: &[] },
    Service { name: "mail", instances: 2, port: 25, calls: &[] },
    Service { name: "postgres", instances: 3, port: 5432, calls: &[] },
    Service { name: "redis", instances: 3, port: 6379, calls: &[] },
];

#[derive(Clone, Copy)]
struct Service {
    name: &'static str,
    instances: u8,
    port: u16,
    /// The services that it looks up.
    calls: &'static [&'static str],
}

/// What the script says about an instance at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Condition {
    status: Status,
    /// The body of the response to its health check.
    body: &'static str,
    /// Its minor version.
    release: u64,
}

struct Instance {
    service: Service,
    /// Counts from 1 within the service.
    number: u8,
    /// Counts from 0.
    node: u8,
    address: Ipv4Addr,
    socket: UdpSocket,
    registered: Option<Condition>,
}

pub(super) struct Shop {
    client: HttpClient,
    /// The DNS addresses of the agents.
    resolvers: Vec<SocketAddr>,
    instances: Vec<Instance>,
}

impl Shop {
    /// Registers everything, and plays the script up to the first failures.
    pub(super) async fn open(client: HttpClient, resolvers: Vec<SocketAddr>) -> Result<Self> {
        let mut instances = Vec::new();
        for (subnet, service) in (1..).zip(SERVICES) {
            for number in 1..=service.instances {
                let address = Ipv4Addr::new(127, 10, subnet, number);
                let socket = UdpSocket::bind((address, 0))
                    .await
                    .with_context(|| format!("cannot use the loopback address {address}"))?;
                let node = (subnet + number) % NODES;
                instances.push(Instance {
                    service,
                    number,
                    node,
                    address,
                    socket,
                    registered: None,
                });
            }
        }

        let mut shop = Self { client, resolvers, instances };
        shop.store_settings().await?;
        shop.play(0).await?;
        shop.play(1).await?;
        Ok(shop)
    }

    /// Plays the rest of the script, which has no end.
    pub(super) async fn run(mut self) {
        for second in 2..u64::MAX {
            tokio::time::sleep(Duration::from_secs(1)).await;
            // The user may have caused this, as by forcing an election.
            if let Err(error) = self.play(second).await {
                eprintln!("The shop will retry: {error}");
            }
        }
    }

    async fn store_settings(&self) -> Result<()> {
        let settings =
            json!({"timeout": "2s", "retries": 3, "features": ["wishlist", "one-click"]});
        self.client.put("/v1/kv/shop/api/config", &settings).await?;
        self.client.put("/v1/kv/shop/api/rate-limit", &json!(500)).await?;
        self.client.put("/v1/kv/shop/search/replicas", &json!(3)).await?;
        Ok(())
    }

    async fn play(&mut self, second: u64) -> Result<()> {
        for instance in &mut self.instances {
            let condition = script(instance.service.name, instance.number, second);
            if instance.registered != Some(condition) {
                self.client.put("/v1/catalog/register", &instance.registration(condition)).await?;
                instance.registered = Some(condition);
            }
        }
        for instance in &self.instances {
            let resolver = *self.resolvers.choose(&mut rand::rng()).context("DNS is disabled")?;
            instance.look_up(resolver).await?;
        }
        Ok(())
    }
}

impl Instance {
    fn registration(&self, condition: Condition) -> Value {
        let Service { name, port, .. } = self.service;
        let id = format!("{name}-{}", self.number);
        let status_line = match condition.status {
            Status::Passing => "200 OK",
            Status::Warning => "429 Too Many Requests",
            Status::Critical => "503 Service Unavailable",
        };
        let url = format!("http://{}:{port}/health", self.address);
        json!({
            "Node": format!("vm-{}", self.node + 1),
            "Address": Ipv4Addr::new(127, 10, 0, self.node + 1),
            "NodeMeta": {"zone": ZONES[usize::from(self.node) % ZONES.len()]},
            "Service": {
                "ID": id, "Service": name, "Address": self.address, "Port": port,
                "Meta": {"version": format!("1.{}.0", condition.release)},
            },
            "Check": {
                "CheckID": format!("service:{id}"), "Name": "health", "ServiceID": id,
                "Status": condition.status.as_str(),
                "Output": format!("HTTP GET {url}: {status_line} Output: {}", condition.body),
            },
        })
    }

    /// Sends a query for each service that this instance calls. The answers do not matter.
    async fn look_up(&self, resolver: SocketAddr) -> Result<()> {
        let mut names: Vec<_> =
            self.service.calls.iter().map(|name| format!("{name}.service.consul")).collect();
        if self.service.name == "payments" {
            // The agents have no recursor, so this shows up as an error.
            names.push("bank.example".to_owned());
        }
        for name in names {
            let question: Question = format!("{name} A").parse()?;
            self.socket.send_to(&question.encode()?, resolver).await?;
        }
        Ok(())
    }
}

/// Returns the condition of an instance at this `second` of the demo.
fn script(service: &str, number: u8, second: u64) -> Condition {
    let healthy = Condition { status: Status::Passing, body: "ok", release: 4 };
    let failing = |status, body| Condition { status, body, ..healthy };
    match (service, number) {
        _ if second == 0 => healthy,
        ("payments", _) => failing(Status::Critical, "cannot resolve bank.example"),
        ("images", 1 | 2) => failing(Status::Warning, "the resize queue is 91 % full"),
        ("search", 2) if second % 40 < 15 => failing(Status::Critical, "out of memory"),
        ("api", _) => {
            let Some(since_turn) = second.checked_sub(u64::from(number) * DEPLOYMENT_STEP) else {
                return healthy;
            };
            let release = healthy.release + 1 + since_turn / DEPLOYMENT_PERIOD;
            if since_turn % DEPLOYMENT_PERIOD < DEPLOYMENT_STEP {
                return Condition { release, ..failing(Status::Critical, "starting") };
            }
            Condition { release, ..healthy }
        }
        _ => healthy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_restarts_one_instance_at_a_time() {
        for second in 0..2 * DEPLOYMENT_PERIOD {
            let conditions = (1..=9).map(|number| script("api", number, second));
            assert!(
                conditions.filter(|condition| condition.status != Status::Passing).count() <= 1
            );
        }
        assert_eq!(script("api", 9, DEPLOYMENT_PERIOD).release, script("api", 9, 0).release + 1);
    }
}
