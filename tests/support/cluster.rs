//! Servers that run as separate processes, each on its own loopback address with the default ports,
//! and helpers to control and query them.
//!
//! This file is long because it has a helper for each of the many ways in which tests query a
//! server.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use serde_json::{Value, json};

use herald_agent::GREETING;
use herald_dns_client::{Answer, Question, dig, send_query};
use herald_http_client::{HttpClient, RequestError};
use herald_testkit::{Directory, Process, Signal};
use herald_types::Transport;

use super::agent::EDNS_PAYLOAD_BYTES;
use super::loopback;

/// The default port of the HTTP API.
pub(super) const HTTP_PORT: u16 = 8500;
/// The default port of the DNS server.
pub(super) const DNS_PORT: u16 = 8600;
/// Maximum time for servers to converge. It is long because gossip accepts a known node name at a
/// new address only 30 s after the node failed at its old address.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of a DNS query. It is short, because a server answers DNS without waiting for other
/// servers.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of an HTTP request. It exceeds the time for which a server keeps a request waiting while
/// there is no leader.
const HTTP_TIMEOUT: Duration = Duration::from_secs(20);
/// Configuration that makes servers detect a failed peer quickly.
pub(crate) const FAST_TIMERS: &str = r#"{
    "gossip_lan": {"gossip_interval": "100ms", "probe_interval": "200ms", "probe_timeout": "100ms",
        "suspicion_mult": 3},
    "autopilot": {"server_stabilization_time": "1s"},
    "performance": {"raft_multiplier": 1, "leave_drain_time": "3s", "rpc_hold_timeout": "3s"}
}"#;

/// A flag that keeps gossip from declaring any member dead during a test.
pub(crate) const SLOW_SUSPICION: &str = "-hcl=gossip_lan { suspicion_mult = 100 }";

/// A flag for tests that allow no failed write. It keeps a busy machine from causing an election,
/// which leaves the outcome of the writes in flight unknown.
pub(crate) const SLOW_ELECTIONS: &str = "-hcl=performance { raft_multiplier = 10 }";

/// The flag of a client agent without gossip.
pub(crate) const NO_GOSSIP: &str = "-hcl=gossip = false";

/// An agent process, running or not. It is usually a server, but this type is also used for client
/// agents.
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) ip: Ipv4Addr,
    /// Whether [`TestCluster::client`] started this agent.
    pub(crate) is_client_agent: bool,
    /// The address on which HTTP and DNS listen, as set by the `-client` flag. It may differ from
    /// `ip`.
    pub(crate) client: Ipv4Addr,
    /// The process, or `None` if it has not been started, or the test has killed it or seen it
    /// exit. This field is declared before `directory`, so that the process is dropped before its
    /// files are removed.
    process: Option<Process>,
    /// The server's files, which survive a restart.
    pub(crate) directory: Directory,
    /// A command prefix, such as `ip netns exec`. It must `exec` the server.
    pub(crate) wrapper: Vec<String>,
    /// Extra environment variables.
    pub(crate) env: Vec<(String, String)>,
    /// A counter that is incremented on every start and stop. It is odd while the server is
    /// expected to respond.
    pub(crate) generation: Arc<AtomicU64>,
    program: PathBuf,
    arguments: Vec<String>,
}

impl Server {
    /// Starts a server with exactly these arguments, which must bind it to `ip`.
    pub(crate) fn spawn(
        name: &str,
        ip: Ipv4Addr,
        directory: Directory,
        arguments: &[String],
    ) -> Self {
        let mut server = Self::new(name, ip, directory, arguments);
        server.start();
        server
    }

    /// Creates a server without starting it.
    pub(crate) fn new(
        name: &str,
        ip: Ipv4Addr,
        directory: Directory,
        arguments: &[String],
    ) -> Self {
        Self {
            name: name.to_owned(),
            ip,
            is_client_agent: false,
            client: ip,
            directory,
            wrapper: Vec::new(),
            env: Vec::new(),
            generation: Arc::default(),
            // `HERALD_RECORD` names another herald binary to test instead of the one that Cargo
            // built.
            program: std::env::var_os("HERALD_RECORD")
                .unwrap_or_else(|| env!("CARGO_BIN_EXE_herald").into())
                .into(),
            arguments: arguments.to_vec(),
            process: None,
        }
    }

    /// Starts or restarts the server with its stored arguments.
    pub(crate) fn start(&mut self) {
        assert!(self.process.is_none(), "{} is already running", self.name);
        let program = path(&self.program).to_owned();
        let mut argv = self.wrapper.iter().chain([&program]);
        let mut command =
            herald_testkit::command(argv.next().expect("the command line is not empty"));
        command
            .args(argv)
            .args(&self.arguments)
            .envs(self.env.iter().cloned())
            .current_dir(&self.directory.0);

        self.process = Some(Process::start(command, &self.log_path()).unwrap());
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Marks the server as no longer expected to respond.
    pub(crate) fn mark_down(&self) {
        let is_up = self.generation.load(Ordering::SeqCst) % 2 == 1;
        if is_up {
            self.generation.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Replaces the `-retry-join` addresses, from the next start on.
    pub(crate) fn set_retry_join(&mut self, others: &[Ipv4Addr]) {
        self.arguments.retain(|argument| !argument.starts_with("-retry-join="));
        let joins = others.iter().map(|other| format!("-retry-join={other}"));
        self.arguments.extend(joins);
    }

    /// Adds a flag, from the next start on. It overrides an earlier flag of the same name.
    pub(crate) fn add_flag(&mut self, flag: &str) {
        self.arguments.push(flag.to_owned());
    }

    /// Starts the server on another address.
    pub(crate) fn start_at(&mut self, ip: Ipv4Addr) {
        let old = self.ip.to_string();
        let new = ip.to_string();
        for argument in &mut self.arguments {
            let is_listen_flag = ["-bind", "-client"].iter().any(|flag| argument.starts_with(flag));
            if is_listen_flag {
                *argument = argument.replace(&old, &new);
            }
        }

        self.ip = ip;
        self.client = ip;
        self.start();
    }

    /// Returns whether the server is running, as far as the test knows.
    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Asserts that the process is alive, so that a response from another process on its address is
    /// not mistaken for its own.
    ///
    /// # Panics
    /// Panics if the process has exited unexpectedly.
    #[track_caller]
    fn assert_alive(&self) {
        let alive = self.process.as_ref().is_none_or(Process::is_running);
        assert!(alive, "{} has exited unexpectedly", self.name);
    }

    /// Kills the server with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.mark_down();
        self.process.take().expect("the server is running").kill().unwrap();
    }

    /// Returns the process ID.
    pub(crate) fn process_id(&self) -> u32 {
        self.process.as_ref().expect("the server is running").id()
    }

    /// Sends a signal. After SIGCONT the server is expected to respond again; any other signal
    /// marks it as down.
    pub(crate) fn signal(&self, signal: Signal) {
        if signal == Signal::SIGCONT {
            self.generation.fetch_add(1, Ordering::SeqCst);
        } else {
            self.mark_down();
        }
        let process = self.process.as_ref().expect("the server is running");
        process.signal(signal).unwrap();

        // After SIGSTOP, wait until all threads have stopped. They stop one after another, and a
        // thread that still runs could answer the next request.
        let deadline = herald_runtime::clock::monotonic() + Duration::from_secs(5);
        while signal == Signal::SIGSTOP
            && !is_stopped(process.id())
            && herald_runtime::clock::monotonic() < deadline
        {
            std::thread::yield_now();
        }
    }

    /// Sends SIGTERM, as an operator does for a restart, and waits for the process to exit.
    pub(crate) async fn terminate(&mut self) {
        self.signal(Signal::SIGTERM);
        self.wait_for_exit().await;
    }

    /// Waits for the process to exit.
    pub(crate) async fn wait_for_exit(&mut self) {
        self.mark_down();
        wait_until(async || self.has_exited()).await;
    }

    /// Returns whether the process has exited.
    pub(crate) fn has_exited(&mut self) -> bool {
        let process = self.process.as_mut().expect("the server is running");
        let exited = process.exit_status().unwrap().is_some();
        if exited {
            self.mark_down();
            self.process = None;
        }
        exited
    }

    /// Returns the server's output, across all restarts.
    ///
    /// An agent holds back its log until its banner is printed, and may answer requests before that.
    /// So if the agent is starting, this waits for the banner, for at most 5 s.
    pub(crate) fn log(&self) -> String {
        let deadline = herald_runtime::clock::monotonic() + Duration::from_secs(5);
        loop {
            let bytes = std::fs::read(self.log_path()).unwrap_or_default();
            let log = String::from_utf8_lossy(&bytes).into_owned();
            // The agent is starting if its last greeting comes after its last banner. A missing
            // line is `None`, which is less than any position.
            let is_starting = log.rfind(GREETING) > log.rfind("==> herald agent running!")
                && self.process.as_ref().is_some_and(Process::is_running);
            if !is_starting || herald_runtime::clock::monotonic() >= deadline {
                return log;
            }
            std::thread::yield_now();
        }
    }

    fn log_path(&self) -> PathBuf {
        self.directory.0.join("log")
    }

    /// Returns a client for the server's HTTP API.
    pub(crate) fn http(&self) -> HttpClient {
        self.assert_alive();
        let address = SocketAddr::from((self.client, HTTP_PORT)).to_string().parse();
        HttpClient::new(address.expect("the address parses"), None, HTTP_TIMEOUT)
    }

    /// Sends a GET request that may fail.
    pub(crate) async fn get(&self, path: &str) -> Result<Value, RequestError> {
        self.http().get(path).await
    }

    /// Sends a PUT request that may fail.
    pub(crate) async fn put(&self, path: &str, body: &Value) -> Result<(), RequestError> {
        self.http().put(path, body).await.map(drop)
    }

    /// Registers a service on port 80 of the external node `node-{service}`, which has the address
    /// `ip` and no agent.
    pub(crate) async fn register(&self, service: &str, ip: Ipv4Addr) -> Result<(), RequestError> {
        let body = json!({"Node": format!("node-{service}"), "Address": ip,
            "Service": {"Service": service, "Port": 80}});
        self.put("/v1/catalog/register", &body).await
    }

    /// Sends a DNS query.
    pub(crate) async fn query(&self, question: &str) -> Answer {
        self.assert_alive();
        let question: Question = question.parse().expect("the test's query is well-formed");
        let query = question.with_edns(EDNS_PAYLOAD_BYTES);
        let server = SocketAddr::from((self.client, DNS_PORT));
        let answer = send_query(server, Transport::Udp, &query, DNS_TIMEOUT).await;
        answer.unwrap_or_else(|error| panic!("{}: {error}", self.name))
    }

    /// Resolves a service, or returns `None` if the server is not listening yet.
    pub(crate) async fn try_addresses(&self, service: &str) -> Option<Vec<String>> {
        self.assert_alive();
        let question: Question = format!("{service}.service.consul A").parse().unwrap();
        let query = question.with_edns(EDNS_PAYLOAD_BYTES);
        let server = SocketAddr::from((self.client, DNS_PORT));
        let answer = send_query(server, Transport::Udp, &query, DNS_TIMEOUT).await;
        answer.ok().map(|answer| answer.data())
    }

    /// Resolves the addresses of a service through DNS.
    pub(crate) async fn addresses(&self, service: &str) -> Vec<String> {
        self.query(&format!("{service}.service.consul A")).await.data()
    }

    /// Returns the extended error codes (RFC 8914) in the DNS response for a service.
    pub(crate) async fn extended_errors(&self, service: &str) -> Vec<u16> {
        let answer = self.query(&format!("{service}.service.consul A")).await;
        let errors = answer.message.edns.iter().flat_map(dig::extended_errors);
        errors.map(|(code, _)| code).collect()
    }

    /// Returns the leader's address, or an empty string if the server knows no leader or does not
    /// respond.
    pub(crate) async fn leader(&self) -> String {
        let Ok(Value::String(leader)) = self.get("/v1/status/leader").await else {
            return String::new();
        };
        leader
    }

    /// Returns the integer part of a metric's value, or `None` if the request fails or there is no
    /// such metric.
    pub(crate) async fn metric(&self, name: &str) -> Option<u64> {
        let path = "/v1/agent/metrics?format=prometheus";
        let text = self.http().send(Method::GET, path, Bytes::new()).await.ok()?.text();
        let mut lines = text.lines().filter_map(|line| line.split_once(' '));
        let (_, value) = lines.find(|(actual, _)| *actual == name)?;
        value.split('.').next()?.parse().ok()
    }

    /// Returns the name and address of each voter that this server knows.
    pub(crate) async fn voters(&self) -> Vec<(String, String)> {
        let Ok(configuration) = self.get("/v1/operator/raft/configuration").await else {
            return Vec::new();
        };
        let servers = configuration["Servers"].as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut voters: Vec<_> = servers
            .iter()
            .filter(|server| server["Voter"] == true)
            .map(|server| (text(&server["Node"]), text(&server["Address"])))
            .collect();
        voters.sort();
        voters
    }

    /// Returns the applied Raft index and the digest (a hash) of the catalog, or `None` if the
    /// request fails.
    pub(crate) async fn digest(&self) -> Option<(u64, String)> {
        let digest = self.get("/v1/operator/catalog/digest").await.ok()?;
        Some((digest["Index"].as_u64()?, digest["Digest"].as_str()?.to_owned()))
    }
}

/// Returns whether all threads of a process are stopped by a signal. A process or thread that
/// cannot be inspected counts as stopped.
fn is_stopped(process_id: u32) -> bool {
    /// The state of a stopped thread in `/proc`.
    const STOPPED: char = 'T';

    let Ok(process) = procfs::process::Process::new(process_id.cast_signed()) else {
        return true;
    };
    let Ok(threads) = process.tasks() else {
        return true;
    };
    for thread in threads.flatten() {
        if thread.stat().is_ok_and(|stat| stat.state != STOPPED) {
            return false;
        }
    }
    true
}

impl Drop for Server {
    fn drop(&mut self) {
        // If the test has failed, print the log of a stopped server. For a running server, dropping
        // its `Process` prints the log.
        if std::thread::panicking() && !self.is_running() {
            eprintln!("--- {} at {}\n{}", self.name, self.ip, self.log());
        }
    }
}

/// Several servers of one datacenter.
pub(crate) struct TestCluster {
    pub(crate) servers: Vec<Server>,
}

impl TestCluster {
    /// Starts `count` servers with `-bootstrap-expect`, and waits for a leader.
    pub(crate) async fn start(count: u8) -> Self {
        Self::start_with(count, &[]).await
    }

    /// Like `start`, with extra flags.
    pub(crate) async fn start_with(count: u8, flags: &[&str]) -> Self {
        let mut cluster = Self::empty();
        let expect = format!("-bootstrap-expect={count}");
        for number in 1..=count {
            cluster.add(number, &[&[&*expect], flags].concat());
        }
        cluster.wait_for_leader().await;
        cluster
    }

    /// Starts three servers with [`SLOW_SUSPICION`], and waits until they have a leader.
    pub(crate) async fn with_slow_suspicion() -> Self {
        Self::start_with(3, &[SLOW_SUSPICION]).await
    }

    /// Creates a cluster without servers.
    pub(crate) fn empty() -> Self {
        Self { servers: Vec::new() }
    }

    /// Starts another server, named `s{number}`, which joins the existing servers. `number` is also
    /// the last byte of its IP address.
    pub(crate) fn add(&mut self, number: u8, flags: &[&str]) -> &mut Server {
        self.add_named(&format!("s{number}"), number, flags)
    }

    /// Like `add`, with an explicit node name.
    pub(crate) fn add_named(&mut self, name: &str, number: u8, flags: &[&str]) -> &mut Server {
        let mut server = self.prepare(name, number, flags);
        server.start();
        self.servers.push(server);
        self.servers.last_mut().expect("the server was just added")
    }

    /// Configures a server without starting it or adding it to the cluster.
    pub(crate) fn prepare(&self, name: &str, number: u8, flags: &[&str]) -> Server {
        let directory = Directory::new();
        let ip = loopback(number);
        let file = directory.write("quick.json", FAST_TIMERS);
        let mut arguments = vec![
            "agent".to_owned(),
            "-server".to_owned(),
            format!("-node={name}"),
            format!("-bind={ip}"),
            format!("-client={ip}"),
            format!("-data-dir={}", path(&directory.0.join("data"))),
            format!("-config-file={}", path(&file)),
        ];
        // Retry the join soon, because its target may not be listening yet.
        arguments.push("-retry-interval=1s".to_owned());
        let others = self.servers.iter().map(|server| server.ip);
        let targets = others.filter(|other| *other != ip).take(2);
        arguments.extend(targets.map(|target| format!("-retry-join={target}")));
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Server::new(name, ip, directory, &arguments)
    }

    /// Starts a client agent of these servers. `number` is the last byte of its IP address.
    pub(crate) fn client(&self, name: &str, number: u8) -> Server {
        self.client_with(name, number, &[])
    }

    /// Like `client`, with extra flags.
    pub(crate) fn client_with(&self, name: &str, number: u8, flags: &[&str]) -> Server {
        let directory = Directory::new();
        let ip = loopback(number);
        let file = directory.write("quick.json", FAST_TIMERS);
        let mut arguments = vec![
            "agent".to_owned(),
            format!("-node={name}"),
            format!("-bind={ip}"),
            format!("-client={ip}"),
            format!("-data-dir={}", path(&directory.0.join("data"))),
            format!("-config-file={}", path(&file)),
            "-retry-interval=1s".to_owned(),
        ];
        let servers = self.servers.iter();
        arguments.extend(servers.map(|server| format!("-retry-join={}", server.ip)));
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));

        let mut agent = Server::spawn(name, ip, directory, &arguments);
        agent.is_client_agent = true;
        agent
    }

    /// Returns the running servers.
    pub(crate) fn running(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.is_running())
    }

    /// Waits until all running servers agree that one of them is the leader, and returns the
    /// leader's position in `servers`.
    pub(crate) async fn wait_for_leader(&self) -> usize {
        let mut leader = None;
        wait_until(async || {
            leader = self.agreed_leader().await;
            leader.is_some()
        })
        .await;
        leader.expect("`wait_until` saw a leader")
    }

    /// Returns the leader's position in `servers`, if all running servers name the same running
    /// server as leader.
    async fn agreed_leader(&self) -> Option<usize> {
        let mut leaders = Vec::new();
        for server in self.running() {
            leaders.push(server.leader().await);
        }
        // Exactly one entry remains if all servers agree.
        leaders.dedup();
        let [leader] = &*leaders else {
            return None;
        };
        let is_leader =
            |server: &Server| server.is_running() && *leader == format!("{}:8300", server.ip);
        self.servers.iter().position(is_leader)
    }

    /// Waits until every running server resolves `service` to exactly these addresses.
    pub(crate) async fn wait_for_addresses(&self, service: &str, expected: &[Ipv4Addr]) {
        let mut expected: Vec<_> = expected.iter().map(ToString::to_string).collect();
        expected.sort();
        wait_until(async || {
            for server in self.running() {
                let mut actual = server.try_addresses(service).await;
                if let Some(actual) = &mut actual {
                    actual.sort();
                }
                if actual.as_ref() != Some(&expected) {
                    return false;
                }
            }
            true
        })
        .await;
    }

    /// Waits until all running servers have the same catalog, and returns the applied Raft index.
    pub(crate) async fn wait_for_same_catalog(&self) -> u64 {
        let mut common_index = None;
        wait_until(async || {
            let mut digests = Vec::new();
            for server in self.running() {
                digests.push(server.digest().await);
            }
            // Exactly one entry remains if all servers agree.
            digests.dedup();
            common_index = match &*digests {
                [Some((index, _))] => Some(*index),
                _ => None,
            };
            common_index.is_some()
        })
        .await;
        common_index.expect("`wait_until` saw equal digests")
    }

    /// Waits until every running server knows exactly these voters. `names` must be sorted.
    pub(crate) async fn wait_for_voters(&self, names: &[&str]) {
        wait_until(async || {
            for server in self.running() {
                let voters = server.voters().await;
                if !voters.iter().map(|(name, _)| name).eq(names.iter()) {
                    return false;
                }
            }
            true
        })
        .await;
    }
}

fn path(path: &Path) -> &str {
    path.to_str().expect("test directories are valid UTF-8")
}

/// Polls `condition` until it returns true. The timeout is longer than that of
/// [`super::eventually`], since processes must start and failures must be detected first.
pub(crate) async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(CONVERGENCE_TIMEOUT, poll)
        .await
        .expect("the condition was not met within two minutes");
}
