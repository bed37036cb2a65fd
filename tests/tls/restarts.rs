//! Restarts of every agent of a cluster with TLS and ACLs, as its consumers see them.

use std::net::TcpListener;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hyper::Method;

use herald_acl::object::new_id;
use herald_dns_client::{Question, send_query};
use herald_http_client::{HttpClient, RequestError};
use herald_runtime::task::Tasks;
use herald_types::Transport;

use super::*;
use crate::acl::ROOT;
use crate::cluster::restart::{RESTARTED, restart_signal};
use crate::support::cluster::SLOW_ELECTIONS;

/// The names of three servers and two client agents.
const AGENTS: [&str; 5] = ["s1", "s2", "s3", "c1", "c2"];
/// The number of instances of `web`. Each agent has one with a TTL check, and one with a TCP check.
const INSTANCES: usize = 2 * AGENTS.len();
const PASSING: &str = "/v1/health/service/web?passing";
const TIMEOUT: Duration = Duration::from_secs(20);
/// The delay between two requests of a consumer.
const INTERVAL: Duration = Duration::from_millis(20);

/// Looks up and watches `web` at one agent.
struct Consumer {
    name: String,
    dns: SocketAddr,
    http: HttpClient,
    /// The agent's [`Server::generation`], which is incremented on every stop and start.
    generation: Arc<AtomicU64>,
    /// The value of `generation` when the agent last finished starting. The two differ while the
    /// agent restarts.
    ready: AtomicU64,
    /// The number of DNS answers that had all instances.
    lookups: AtomicU64,
    violations: Mutex<Vec<String>>,
}

impl Consumer {
    fn start(agent: &Server, tasks: &Tasks) -> Arc<Self> {
        let consumer = Arc::new(Self {
            name: agent.name.clone(),
            dns: SocketAddr::from((agent.client, 8600)),
            http: as_root(agent),
            generation: Arc::clone(&agent.generation),
            ready: agent.generation.load(Ordering::SeqCst).into(),
            lookups: AtomicU64::new(0),
            violations: Mutex::default(),
        });
        tasks.spawn(Arc::clone(&consumer).look_up());
        tasks.spawn(Arc::clone(&consumer).watch());
        consumer
    }

    async fn look_up(self: Arc<Self>) {
        let question: Question = "web.service.consul A".parse().unwrap();
        loop {
            let ready = self.ready.load(Ordering::SeqCst);
            match send_query(self.dns, Transport::Tcp, &question, TIMEOUT).await {
                Ok(answer) if answer.data().len() == INSTANCES => {
                    self.lookups.fetch_add(1, Ordering::SeqCst);
                }
                Ok(answer) if answer.code() == ResponseCode::ServFail => {
                    self.record_failure(ready, "SERVFAIL");
                }
                Ok(answer) => self.record_violation(&format!("DNS has {:?}", answer.data())),
                Err(error) => self.record_failure(ready, &error.to_string()),
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn watch(self: Arc<Self>) {
        let mut index = 0;
        loop {
            let ready = self.ready.load(Ordering::SeqCst);
            match passing(&self.http, index).await {
                Ok(seen) if seen.instances == INSTANCES => index = seen.index,
                Ok(seen) => {
                    self.record_violation(&format!("?passing has {} instances", seen.instances));
                }
                Err(error) => self.record_failure(ready, &error.to_string()),
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Records a failed request as a violation, unless the consumer's own agent was restarting at
    /// some point during the request. `ready` is the value of `self.ready` from before the request.
    fn record_failure(&self, ready: u64, error: &str) {
        if self.generation.load(Ordering::SeqCst) == ready {
            self.record_violation(error);
        }
    }

    fn record_violation(&self, description: &str) {
        let mut violations = self.violations.lock().unwrap();
        violations.push(format!("at {}: {description}", self.name));
    }

    fn assert_no_violation(&self) {
        let violations = self.violations.lock().unwrap().clone();
        assert!(violations.is_empty(), "{violations:#?}");
    }
}

/// A response to [`PASSING`].
#[derive(Debug, PartialEq, Eq)]
struct Passing {
    instances: usize,
    index: u64,
}

/// Reads [`PASSING`], after waiting up to 5 s for its index to rise above `index`. An `index` of 0
/// does not wait.
async fn passing(http: &HttpClient, index: u64) -> Result<Passing, RequestError> {
    let path = format!("{PASSING}&index={index}&wait=5s");
    let request = http.send_and_decode::<Vec<Value>>(Method::GET, &path, String::new());
    let (headers, rows) = request.await?;
    let index = headers.get("X-Consul-Index").unwrap().to_str().unwrap();
    Ok(Passing { instances: rows.len(), index: index.parse().unwrap() })
}

fn as_root(agent: &Server) -> HttpClient {
    agent.http().with_token(Some(ROOT))
}

/// Starts the [`AGENTS`], each with a token for its own node only. `target` is what the TCP checks
/// connect to.
async fn start(pki: &Pki, target: SocketAddr) -> TestCluster {
    let mut cluster = TestCluster::empty();
    let mut clients = Vec::new();
    let mut tokens = Vec::new();
    for (number, name) in (1..).zip(AGENTS) {
        let is_server = name.starts_with('s');
        let secret = new_id();
        let mut config = pki.settings(if is_server { SERVER } else { CLIENT }, mutual());
        config["acl"] = json!({"enabled": true, "default_policy": "deny",
            "tokens": {"initial_management": ROOT, "dns": ROOT, "agent": secret}});
        // A busy machine must not make a running agent unreachable.
        config["gossip_lan"] = json!({"probe_interval": "5s", "probe_timeout": "3s"});
        config["service"] = json!({"id": "tcp", "name": "web", "address": format!("10.0.1.{number}"),
            "token": ROOT, "checks": [{"tcp": target, "interval": "10s"}, {"alias_node": "s1"}]});
        let flag = pki.config_flag(name, &config);
        if is_server {
            cluster.add(number, &["-bootstrap-expect=3", SLOW_ELECTIONS, &flag]);
        } else {
            clients.push(cluster.client_with(name, number, &[&flag]));
        }
        let identity = json!({"NodeName": name, "Datacenter": "dc1"});
        tokens.push(json!({"SecretID": secret, "NodeIdentities": [identity]}));
    }
    // From here on, `servers` holds all agents, in the order of `AGENTS` and of `tokens`.
    cluster.servers.extend(clients);
    cluster.wait_for_leader().await;

    for (number, agent) in cluster.servers.iter().enumerate() {
        let http = as_root(agent);
        wait_until(async || http.put("/v1/acl/token", &tokens[number]).await.is_ok()).await;
        let web = json!({"ID": "ttl", "Name": "web", "Address": format!("10.0.2.{number}"),
            "Check": {"TTL": "10m"}});
        http.put("/v1/agent/service/register", &web).await.unwrap();
        http.put("/v1/agent/check/pass/service:ttl", &Value::Null).await.unwrap();
    }

    for agent in &cluster.servers {
        wait_until(async || is_complete(agent).await).await;
    }
    cluster
}

/// Returns whether DNS and HTTP at `agent` have all instances, and each agent has registered its node.
async fn is_complete(agent: &Server) -> bool {
    let Ok(rows) = as_root(agent).get::<Vec<Value>>(PASSING).await else {
        return false;
    };
    let addresses = agent.try_addresses("web").await.unwrap_or_default();
    // Only the agent itself adds this metadata to its node.
    let is_registered = |row: &Value| row["Node"]["Meta"]["consul-network-segment"].is_string();
    rows.len() == INSTANCES && rows.iter().all(is_registered) && addresses.len() == INSTANCES
}

#[tokio::test(flavor = "multi_thread")]
async fn no_instance_is_missing_while_all_agents_restart_in_turn() {
    let pki = Pki::new().await;
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut cluster = start(&pki, target.local_addr().unwrap()).await;
    let before = passing(&as_root(&cluster.servers[0]), 0).await.unwrap();
    let tasks = Tasks::new();
    let consumers: Vec<_> =
        cluster.servers.iter().map(|agent| Consumer::start(agent, &tasks)).collect();

    for (agent, own_consumer) in cluster.servers.iter_mut().zip(&consumers) {
        agent.signal(restart_signal());
        agent.wait_for_exit().await;
        agent.start();
        wait_until(async || {
            for consumer in &consumers {
                consumer.assert_no_violation();
            }
            agent.log().contains(RESTARTED) && is_complete(agent).await
        })
        .await;
        let generation = agent.generation.load(Ordering::SeqCst);
        own_consumer.ready.store(generation, Ordering::SeqCst);

        // Let every consumer complete another lookup before the next agent restarts.
        for consumer in &consumers {
            let lookups = consumer.lookups.load(Ordering::SeqCst);
            wait_until(async || {
                consumer.assert_no_violation();
                consumer.lookups.load(Ordering::SeqCst) > lookups
            })
            .await;
        }
    }

    // A change that was too brief for the consumers would still have raised the index.
    let after = passing(&as_root(&cluster.servers[0]), 0).await.unwrap();
    assert_eq!(after, before);
    assert!(tasks.stop(TIMEOUT).await);
    for consumer in &consumers {
        consumer.assert_no_violation();
    }
}
