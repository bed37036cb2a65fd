//! Helpers that start herald, Consul and serf agents and query them. Each agent is a separate
//! process on its own loopback address.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use herald_dns_client::{Answer, Question, send_query};
use herald_testkit::{Directory, Process};
use herald_types::Transport;

use crate::cli::{Finished, command, finish, program};
use crate::support::http::{self, Reply};

const SERF: &str = "serf";

/// How long an agent may take to start, or to reach the state that a test waits for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The LAN gossip port. All agents can use the same one, because each has its own address.
pub(super) const GOSSIP_PORT: u16 = 8301;

/// Returns the gossip timers for the herald and Consul agents. They match those of
/// `serf agent -profile=local`, so that failures are detected within seconds.
fn gossip_timers() -> Value {
    json!({
        "gossip_interval": "100ms", "gossip_nodes": 3, "retransmit_mult": 2,
        "probe_interval": "1s", "probe_timeout": "200ms", "suspicion_mult": 3
    })
}

/// The fields that Consul has had since 1.10.
const LATER_FIELDS: [&str; 5] = ["ExposedPort", "Interval", "Mode", "ServiceSocketPath", "Timeout"];

/// Removes the [`LATER_FIELDS`] at any depth if they are empty or zero, so that a response of
/// herald can be compared with one of Consul 1.8.
pub(super) fn without_later_fields(value: Value) -> Value {
    match value {
        Value::Array(rows) => rows.into_iter().map(without_later_fields).collect(),
        Value::Object(fields) => {
            let mut kept = serde_json::Map::new();
            for (name, field) in fields {
                let is_empty = field == "" || field == 0;
                if is_empty && LATER_FIELDS.contains(&name.as_str()) {
                    continue;
                }
                kept.insert(name, without_later_fields(field));
            }
            Value::Object(kept)
        }
        other => other,
    }
}

/// Member statuses by member name.
pub(super) type Statuses = BTreeMap<String, String>;

/// The operations that herald, Consul and serf agents all support.
pub(super) trait Agent {
    /// Returns the status of each member.
    async fn statuses(&self) -> Statuses;
    /// Returns a member's tags, or `None` if the agent knows no member with this name.
    async fn tags(&self, name: &str) -> Option<BTreeMap<String, String>>;
    /// Returns the path of the serf snapshot, where the agent persists its peers.
    fn snapshot(&self) -> PathBuf;
}

/// Waits at most 30 s until `agent` sees `name` with this status.
pub(super) async fn wait_for_status(agent: &impl Agent, name: &str, status: &str) {
    let wait = tokio::time::timeout(WAIT_TIMEOUT, async {
        loop {
            if agent.statuses().await.get(name).is_some_and(|actual| actual == status) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });

    let in_time = wait.await.is_ok();
    let actual = agent.statuses().await;
    assert!(in_time, "{name} is not {status} but {actual:?}");
}

/// Waits at most 30 s until `agent` no longer knows `name`.
pub(super) async fn wait_until_forgotten(agent: &impl Agent, name: &str) {
    let wait = tokio::time::timeout(WAIT_TIMEOUT, async {
        while agent.statuses().await.contains_key(name) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });

    let in_time = wait.await.is_ok();
    let actual = agent.statuses().await;
    assert!(in_time, "{name} is still known: {actual:?}");
}

/// Waits at most 30 s until `agent` has written the member `name` to its serf snapshot, so that it
/// rejoins that member after `kill -9`.
///
/// Consul and serf flush their snapshot only when they next write to it. To cause such writes, this
/// function keeps firing user events through the agent `herald`. That agent must be in the same
/// pool, and may be `agent` itself.
pub(super) async fn wait_until_persisted(agent: &impl Agent, name: &str, herald: &HttpAgent) {
    let line = format!("alive: {name} ");
    let wait = tokio::time::timeout(WAIT_TIMEOUT, async {
        while !std::fs::read_to_string(agent.snapshot()).is_ok_and(|text| text.contains(&line)) {
            let fired = http::put(herald.http(), "/v1/event/fire/news", "").await;
            assert_eq!(fired.status, 200, "{}", fired.text());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    wait.await.expect("the member is persisted within 30 s");
}

/// A herald or Consul agent with its HTTP API on port 8500.
pub(super) struct HttpAgent {
    pub(super) process: Process,
    pub(super) directory: Directory,
    pub(super) address: Ipv4Addr,
    program: PathBuf,
}

/// The role of an agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Server,
    Client,
}

impl HttpAgent {
    /// Starts a herald agent. The keys of `extra` are added to its configuration.
    pub(super) async fn herald(name: &str, address: Ipv4Addr, role: Role, extra: Value) -> Self {
        Self::start(program(), name, address, role, extra).await
    }

    /// Starts a Consul agent. The keys of `extra` are added to its configuration.
    pub(super) async fn consul(name: &str, address: Ipv4Addr, role: Role, extra: Value) -> Self {
        Self::start(&consul(), name, address, role, extra).await
    }

    async fn start(
        program: &Path,
        name: &str,
        address: Ipv4Addr,
        role: Role,
        extra: Value,
    ) -> Self {
        let directory = Directory::new();
        let mut config = json!({
            "node_name": name,
            "bind_addr": address.to_string(),
            "client_addr": address.to_string(),
            "data_dir": directory.0.join("data"),
            "log_level": "debug",
            "gossip_lan": gossip_timers(),
            "gossip_wan": gossip_timers(),
        });
        if role == Role::Server {
            config["server"] = json!(true);
            config["bootstrap_expect"] = json!(1);
        }
        for (key, value) in extra.as_object().unwrap() {
            config[key] = value.clone();
        }

        let file = directory.write("agent.json", &config.to_string());
        let arguments = ["agent", "-config-file", file.to_str().unwrap()];

        let agent = Self {
            process: start_in(&directory, program, &arguments),
            directory,
            address,
            program: program.to_owned(),
        };
        agent.wait_until_ready().await;
        agent
    }

    /// Restarts the agent after it has exited.
    pub(super) async fn restart(&mut self) {
        self.process.restart().unwrap();
        self.wait_until_ready().await;
    }

    /// Waits until the agent accepts HTTP connections.
    async fn wait_until_ready(&self) {
        let wait = tokio::time::timeout(WAIT_TIMEOUT, async {
            while tokio::net::TcpStream::connect(self.http()).await.is_err() {
                assert!(self.process.is_running(), "the agent has exited");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        wait.await.expect("the agent responds within 30 s");
    }

    /// Returns the address of the HTTP API.
    pub(super) fn http(&self) -> SocketAddr {
        (self.address, 8500).into()
    }

    pub(super) async fn get(&self, path: &str) -> Reply {
        http::get(self.http(), path).await
    }

    pub(super) async fn put(&self, path: &str, body: &Value) -> Reply {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        http::put(self.http(), path, &body).await
    }

    /// Sends the DNS query `NAME TYPE`.
    pub(super) async fn query(&self, question: &str) -> Answer {
        let question: Question = question.parse().expect("the test's query is well-formed");
        let server = (self.address, 8600).into();
        let question = question.with_edns(1232);
        let answer = send_query(server, Transport::Udp, &question, Duration::from_secs(10)).await;
        answer.expect("the agent responds to the query")
    }

    /// Runs a CLI command against this agent, using the same binary (herald or Consul) as the
    /// agent.
    pub(super) async fn run(&self, arguments: &[&str]) -> Finished {
        let mut command = command(&self.program, arguments);
        command.env("CONSUL_HTTP_ADDR", self.http().to_string());
        finish(command).await
    }

    /// Joins the agent at `address`.
    pub(super) async fn join(&self, address: Ipv4Addr) -> Finished {
        self.run(&["join", &address.to_string()]).await
    }

    /// Returns whether the catalog has a node with this name.
    pub(super) async fn has_node(&self, name: &str) -> bool {
        let nodes = self.get("/v1/catalog/nodes").await.json();
        nodes.as_array().unwrap().iter().any(|node| node["Node"] == name)
    }

    /// Waits until the agent reports a leader, which in these tests is the agent itself.
    pub(super) async fn wait_for_leader(&self) {
        let wait = tokio::time::timeout(WAIT_TIMEOUT, async {
            // Without a leader, the response is just `""`.
            while self.get("/v1/status/leader").await.text().len() < 5 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        wait.await.expect("a leader is elected within 30 s");
    }
}

impl Agent for HttpAgent {
    async fn statuses(&self) -> Statuses {
        let members = self.get("/v1/agent/members").await.json();
        let mut statuses = Statuses::new();
        for member in members.as_array().unwrap() {
            let name = member["Name"].as_str().unwrap();
            let status = match member["Status"].as_u64().unwrap() {
                0 => "none",
                1 => "alive",
                2 => "leaving",
                3 => "left",
                _ => "failed",
            };
            statuses.insert(name.to_owned(), status.to_owned());
        }
        statuses
    }

    async fn tags(&self, name: &str) -> Option<BTreeMap<String, String>> {
        let members = self.get("/v1/agent/members").await.json();
        let member = members.as_array().unwrap().iter().find(|member| member["Name"] == name)?;
        Some(serde_json::from_value(member["Tags"].clone()).unwrap())
    }

    fn snapshot(&self) -> PathBuf {
        self.directory.0.join("data/serf/local.snapshot")
    }
}

/// A plain serf agent.
pub(super) struct SerfAgent {
    pub(super) process: Process,
    directory: Directory,
    pub(super) address: Ipv4Addr,
}

impl SerfAgent {
    pub(super) async fn start(name: &str, address: Ipv4Addr, extra: &[&str]) -> Self {
        let directory = Directory::new();
        let mut arguments = vec![
            "agent".to_owned(),
            "-profile=local".to_owned(),
            format!("-node={name}"),
            format!("-bind={address}:{GOSSIP_PORT}"),
            format!("-rpc-addr={address}:7373"),
            "-snapshot=snapshot".to_owned(),
        ];
        arguments.extend(extra.iter().map(|argument| (*argument).to_owned()));
        let agent =
            Self { process: start_in(&directory, SERF.as_ref(), &arguments), directory, address };
        agent.wait_until_ready().await;
        agent
    }

    /// Restarts the agent after it has exited.
    pub(super) async fn restart(&mut self) {
        self.process.restart().unwrap();
        self.wait_until_ready().await;
    }

    async fn wait_until_ready(&self) {
        let wait = tokio::time::timeout(WAIT_TIMEOUT, async {
            while self.run(&["members"], &[]).await.code != 0 {
                assert!(self.process.is_running(), "the agent has exited");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        wait.await.expect("the agent responds within 30 s");
    }

    /// Runs a serf command against the agent. `extra` holds further arguments, which need not be
    /// UTF-8.
    pub(super) async fn run(&self, arguments: &[&str], extra: &[&OsStr]) -> Finished {
        let (name, flags) = arguments.split_first().unwrap();
        let mut command = command(SERF.as_ref(), &[name]);
        command.arg(format!("-rpc-addr={}:7373", self.address)).args(flags).args(extra);
        finish(command).await
    }

    async fn members(&self) -> Vec<Value> {
        let listed = self.run(&["members", "-format=json"], &[]).await;
        assert_eq!(listed.code, 0, "{}", listed.err);
        let document: Value = serde_json::from_str(&listed.out).unwrap();
        document["members"].as_array().unwrap().clone()
    }
}

impl Agent for SerfAgent {
    async fn statuses(&self) -> Statuses {
        let members = self.members().await.into_iter();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        members.map(|member| (text(&member["name"]), text(&member["status"]))).collect()
    }

    async fn tags(&self, name: &str) -> Option<BTreeMap<String, String>> {
        let members = self.members().await;
        let member = members.iter().find(|member| member["name"] == name)?;
        Some(serde_json::from_value(member["tags"].clone()).unwrap())
    }

    fn snapshot(&self) -> PathBuf {
        self.directory.0.join("snapshot")
    }
}

/// Starts `program` in `directory`, with its log there.
fn start_in(directory: &Directory, program: &Path, arguments: &[impl AsRef<OsStr>]) -> Process {
    let mut command = herald_testkit::command(program);
    command.args(arguments).current_dir(&directory.0);
    Process::start(command, &directory.0.join("log")).unwrap()
}

/// Returns the path of Consul, where `.ci/run install` puts it.
pub(crate) fn consul() -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/peers/usr/bin/consul");
    assert!(path.is_file(), "run .ci/fetch-consul target/peers");
    path
}
