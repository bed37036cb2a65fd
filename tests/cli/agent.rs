//! `herald agent`, `validate` and `demo`: banner, signals and exit codes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout};

use herald_dns_client::{Question, send_query};
use herald_runtime::task::Tasks;
use herald_testkit::Directory;
use herald_types::Transport;

use super::{PROCESS_TIMEOUT, command, finish, herald, program, run_cli, signal};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::put;

#[tokio::test]
async fn configuration_is_validated_without_starting_anything() {
    let directory = Directory::new();
    let good = directory.write(
        "good.json",
        r#"{"data_dir": "/nowhere", "bind_addr": "127.0.0.1", "node_name": "n"}"#,
    );
    let finished = herald(&["validate", good.to_str().unwrap()]).await;
    assert_eq!((finished.code, finished.out.as_str()), (0, "Configuration is valid!\n"));

    let bad_file = directory.write("bad.json", "{\n\"datacentre\": \"x\"}");
    let bad = bad_file.to_str().unwrap();
    let finished = herald(&["validate", bad]).await;
    assert_eq!(finished.code, 1);
    assert_eq!(
        finished.err,
        format!(
            "Config validation failed: {bad}:2: invalid config key datacentre, did you mean \
             datacenter?\n"
        )
    );

    assert_eq!(herald(&["validate"]).await.code, 1);
}

#[tokio::test]
async fn validate_rejects_a_dangling_symlink() {
    let directory = Directory::new();
    directory.write("a.json", r#"{"data_dir": "/tmp"}"#);
    std::os::unix::fs::symlink("/nowhere/b.json", directory.0.join("b.json")).unwrap();
    // This link is ignored, because its name is not that of a configuration file.
    std::os::unix::fs::symlink("/nowhere/readme", directory.0.join("README")).unwrap();
    let path = directory.0.to_str().unwrap();
    let text = format!(
        "Config validation failed: config: cannot read {path}/b.json: no such file or directory\n"
    );
    herald(&["validate", path]).await.assert_output(1, "", &text);
}

#[tokio::test]
async fn validate_rejects_unusable_zone_files() {
    let directory = Directory::new();
    let zones = directory.0.join("zones");
    // Writes the configuration file and returns its path.
    let write_config = |dns_port: i32| {
        let text = json!({"data_dir": directory.0, "bind_addr": "127.0.0.1", "node_name": "n",
            "ports": {"dns": dns_port, "http": 0}, "zones_dir": zones});
        directory.write("agent.json", &text.to_string())
    };
    let config_path = write_config(8600);
    let file = config_path.to_str().unwrap();
    let validate = async || herald(&["validate", file]).await;
    let valid = "Configuration is valid!\n";

    let missing = format!(
        "zones_dir: cannot read zones in {}: No such file or directory (os error 2)\n",
        zones.display()
    );
    let failed = format!("Config validation failed: {missing}");
    validate().await.assert_output(1, "", &failed);

    std::fs::create_dir(&zones).unwrap();
    validate().await.assert_output(0, valid, "");

    let zone = zones.join("corp.example.zone");
    std::fs::write(&zone, "$TTL 60\n@ IN NONSENSE x\n").unwrap();
    let rejected = validate().await;
    let error_prefix =
        format!("Config validation failed: zones_dir: bad zone file {}:2: ", zone.display());
    assert!(rejected.code == 1 && rejected.err.starts_with(&error_prefix), "{}", rejected.err);

    // Starting an agent fails with the same error.
    let ports = ["-dns-port=0", "-serf-lan-port=0", "-serf-wan-port=0", "-server-port=0"];
    let arguments = [&["agent", "-dev", "-config-file", file][..], &ports].concat();
    let started = herald(&arguments).await;
    let (_, reason) = rejected.err.split_once("zones_dir: ").unwrap();
    assert!(started.code == 1 && started.err.ends_with(reason), "{}", started.err);

    // A minimal valid zone. The SOA record's serial number and four timers are arbitrary.
    let good = "$TTL 60\n@ IN SOA ns h 1 2 3 4 5\n@ IN NS ns\nns IN A 192.0.2.1\n";
    std::fs::write(&zone, good).unwrap();
    validate().await.assert_output(0, valid, "");

    // With DNS off, the zones are not read.
    std::fs::write(&zone, "nonsense").unwrap();
    let disabled_port = -1;
    write_config(disabled_port);
    validate().await.assert_output(0, valid, "");
}

#[tokio::test]
async fn validate_rejects_definitions_that_would_fail_at_startup() {
    let directory = Directory::new();
    let data = directory.0.join("data");
    // An expected error of `None` means that the definitions are valid.
    for (definitions, expected_error) in [
        (r#""service": {"name": "a", "address": "0.0.0.0"}"#, Some("Invalid service address")),
        (
            r#""service": {"name": "a", "check": {"args": ["true"], "interval": "9s"}}"#,
            Some("Scripts are disabled on this agent"),
        ),
        (
            r#""check": {"name": "c", "ttl": "9s", "service_id": "gone"}"#,
            Some("ServiceID \"gone\" does not exist"),
        ),
        (r#""server": true, "service": {"name": "consul"}"#, Some("is managed by the servers")),
        (
            r#""service": {"name": "a"}, "check": {"name": "c", "ttl": "9s", "service_id": "a"}"#,
            None,
        ),
    ] {
        let base_config = json!({"data_dir": data, "bind_addr": "127.0.0.1", "node_name": "n"});
        // Insert the definitions after the opening brace of the JSON object.
        let text = base_config.to_string().replacen('{', &format!("{{{definitions}, "), 1);
        let file = directory.write("agent.json", &text);

        let finished = herald(&["validate", file.to_str().unwrap()]).await;

        if let Some(expected_error) = expected_error {
            let error_prefix = format!("Config validation failed: {}:1: ", file.display());
            assert!(finished.err.starts_with(&error_prefix), "{}", finished.err);
            assert!(finished.err.contains(expected_error), "{}", finished.err);
            assert_eq!(finished.code, 1, "{text}");
        } else {
            assert_eq!(finished.code, 0, "{text}");
        }
    }
    assert!(!data.exists(), "validate writes nothing");
}

/// `config_all_keys.json` sets every Consul configuration key, and `config_all_keys.unsupported`
/// lists the expected errors. When a feature is implemented, remove its errors from that list.
#[tokio::test]
async fn every_key_that_is_not_supported_yet_is_named() {
    let vectors = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors");
    let file = vectors.join("config_all_keys.json");

    let finished = herald(&["validate", file.to_str().unwrap()]).await;

    assert_eq!((finished.code, &*finished.out), (1, ""));
    let report = finished.err.strip_prefix("Config validation failed: ").unwrap();
    let location = format!("{}:1: ", file.display());
    let errors = report.replace(&location, "");
    let expected = std::fs::read_to_string(vectors.join("config_all_keys.unsupported")).unwrap();
    assert_eq!(errors, expected);
}

#[tokio::test]
async fn startup_failures_report_their_cause() {
    let finished = herald(&["agent"]).await;
    assert_eq!((finished.code, finished.err.as_str()), (1, "==> data_dir cannot be empty\n"));

    let finished = herald(&["agent", "-dev", "-config-file=/nowhere/x.json"]).await;
    assert_eq!(finished.code, 1);
    assert!(finished.err.starts_with("==> config: cannot read /nowhere/x.json: no such file"));

    // Each listener fails to start if a running agent already uses its port.
    let agent = TestAgent::start().await;
    let dns = agent.dns().port().to_string();
    let http = agent.http_address().port().to_string();
    let start = async |arguments: &[&str]| {
        let common_arguments =
            ["agent", "-dev", "-serf-lan-port=0", "-serf-wan-port=0", "-server-port=0"];
        herald(&[&common_arguments[..], arguments].concat()).await
    };

    let finished = start(&["-dns-port", &dns, "-http-port=0"]).await;
    assert!(finished.code == 1 && finished.err.contains("127.0.0.1"), "{}", finished.err);
    assert!(finished.err.contains(&dns) && finished.err.contains("in use"), "{}", finished.err);

    let finished = start(&["-dns-port=0", "-http-port", &http]).await;
    assert!(finished.code == 1 && finished.err.contains(&http), "{}", finished.err);

    for (flag, address) in [
        ("-serf-lan-port", agent.lan()),
        ("-serf-wan-port", agent.wan()),
        ("-server-port", agent.rpc()),
    ] {
        let port = address.port().to_string();
        let finished = start(&["-dns-port=0", "-http-port=0", flag, &port]).await;
        let names_address = finished.err.contains(&address.to_string());
        assert!(
            finished.code == 1 && names_address && finished.err.contains("in use"),
            "{}",
            finished.err
        );
    }
    agent.stop().await;
}

/// Reads `output` in the background. A `-dev` agent logs each request, and would block on a full pipe
/// while a test polls it.
fn read_ahead(mut output: ChildStdout) -> DuplexStream {
    const MAX_UNREAD_BYTES: usize = 16 << 20;

    let (mut writer, reader) = tokio::io::duplex(MAX_UNREAD_BYTES);
    Tasks::new().spawn(async move { drop(tokio::io::copy(&mut output, &mut writer).await) });
    reader
}

/// An agent running as a child process.
pub(crate) struct AgentProcess {
    pub(crate) child: Child,
    /// The output after `banner` that has not been read yet.
    lines: Lines<BufReader<DuplexStream>>,
    /// The output up to and including the line that says that the agent is running. It contains any
    /// log lines that were printed before that line.
    pub(crate) banner: Vec<String>,
}

impl AgentProcess {
    /// Starts `program agent` as node `n1` on free ports, and waits for the end of its banner.
    pub(crate) async fn start(program: &Path, arguments: &[&str]) -> Self {
        Self::start_with_env(program, arguments, &[]).await
    }

    /// Like `start`, with environment variables.
    pub(crate) async fn start_with_env(
        program: &Path,
        arguments: &[&str],
        variables: &[(&str, &str)],
    ) -> Self {
        let mut command = command(program, &["agent"]);
        command.envs(variables.iter().copied());
        Self::start_command(command, arguments).await
    }

    /// Starts an agent with `command`, whose last argument must be `agent`.
    pub(crate) async fn start_command(
        mut command: tokio::process::Command,
        arguments: &[&str],
    ) -> Self {
        // The test's arguments come last, so that they override these.
        command
            .args(["-dns-port=0", "-http-port=0", "-node=n1"])
            .args(["-serf-lan-port=0", "-serf-wan-port=0", "-server-port=0"])
            .args(arguments);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(read_ahead(child.stdout.take().unwrap())).lines();

        let mut banner = Vec::new();
        let read = async {
            while let Some(line) = lines.next_line().await.unwrap() {
                let is_last = line == "==> herald agent running!";
                banner.push(line);
                if is_last {
                    return;
                }
            }
            panic!("the agent exited: {banner:?}");
        };
        tokio::time::timeout(PROCESS_TIMEOUT, read).await.expect("the agent starts in time");
        Self { child, lines, banner }
    }

    /// Returns the HTTP and DNS ports from the banner.
    pub(crate) fn ports(&self) -> (u16, u16) {
        (self.port("HTTP"), self.port("DNS"))
    }

    /// Returns the port that the banner shows for `name`: `HTTP`, `DNS`, `LAN` or `WAN`.
    pub(crate) fn port(&self, name: &str) -> u16 {
        // The banner lists ports as in `(LAN: 8301, WAN: 8302)`.
        let label = format!("{name}: ");
        let port = self.banner.iter().find_map(|line| {
            let (_, after_label) = line.split_once(&label)?;
            let (number, _) = after_label.split_once([',', ')'])?;
            number.parse().ok()
        });
        port.unwrap()
    }

    /// Sends a DNS query and returns the sorted record data.
    pub(crate) async fn query(&self, question: &str) -> Vec<String> {
        let server = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port("DNS")));
        let question: Question = question.parse().unwrap();
        let answer = send_query(server, Transport::Udp, &question, PROCESS_TIMEOUT).await;
        answer.unwrap().data()
    }

    /// Reads the log until a line contains all of `parts`.
    pub(crate) async fn wait_for_line(&mut self, parts: &[&str]) {
        let mut lines_read = Vec::new();
        let read = async {
            while let Some(line) = self.lines.next_line().await.unwrap() {
                if parts.iter().all(|part| line.contains(part)) {
                    return true;
                }
                lines_read.push(line);
            }
            false
        };
        let found = tokio::time::timeout(PROCESS_TIMEOUT, read).await;
        assert!(found == Ok(true), "no line has {parts:?}: {lines_read:?}");
    }

    /// Reads the log until every pattern has matched a line, in any order. A pattern matches a line
    /// that contains all of its strings. Lines that were read with the banner count too.
    pub(crate) async fn wait_for_lines(&mut self, patterns: &[&[&str]]) {
        let mut missing = patterns.to_vec();
        let mut lines_read = self.banner.clone();
        let read = async {
            loop {
                missing.retain(|parts| {
                    let has_all = |line: &String| parts.iter().all(|part| line.contains(part));
                    !lines_read.iter().any(has_all)
                });
                if missing.is_empty() {
                    return;
                }
                let line = self.lines.next_line().await.unwrap();
                lines_read.push(line.expect("the agent is still running"));
            }
        };
        let result = tokio::time::timeout(PROCESS_TIMEOUT, read).await;
        assert!(result.is_ok(), "no line has {missing:?}: {lines_read:?}");
    }

    /// Sends the signal `name`, such as `TERM`, and waits for the agent to exit. Returns the exit
    /// code, the time until the exit, and the log lines that have not been read yet.
    pub(crate) async fn stop_with(self, name: &str) -> (i32, Duration, Vec<String>) {
        signal(self.child.id().unwrap(), name);
        self.wait_for_exit().await
    }

    /// Waits for the agent to exit, and returns its exit code, the time waited, and its remaining
    /// log lines.
    pub(crate) async fn wait_for_exit(mut self) -> (i32, Duration, Vec<String>) {
        let started = herald_runtime::clock::monotonic();
        let status = tokio::time::timeout(PROCESS_TIMEOUT, self.child.wait()).await;
        let code = status.expect("the agent exits in time").unwrap().code();
        let elapsed = started.elapsed();

        let mut unread_lines = Vec::new();
        while let Some(line) = self.lines.next_line().await.unwrap() {
            unread_lines.push(line);
        }
        (code.expect("the agent was not killed by a signal"), elapsed, unread_lines)
    }
}

#[tokio::test]
async fn configured_services_and_initially_failing_checks_are_logged() {
    let directory = Directory::new();
    // `my_app` is not a valid host name, and nothing listens on the port of its check.
    let text = r#"{"service": {"name": "my_app", "check": {"id": "alive",
        "tcp": "127.0.0.1:1", "interval": "1h"}}}"#;
    let file = format!("-config-file={}", directory.write("s.json", text).display());
    let mut agent = AgentProcess::start(program(), &["-dev", &file]).await;
    agent
        .wait_for_lines(&[
            &["[INFO]", "loaded this node's services and checks", "services=1", "checks=1"],
            &["[WARN]", "my_app", "use my-app instead"],
            &["[WARN]", "alive", "check is now critical", "connection refused"],
        ])
        .await;
    agent.child.kill().await.unwrap();
}

#[tokio::test]
async fn misspelt_field_in_a_catalog_registration_is_logged() {
    let mut agent = AgentProcess::start(program(), &["-dev"]).await;
    let http = (Ipv4Addr::LOCALHOST, agent.port("HTTP")).into();
    let body = json!({"Node": "n9", "Address": "10.0.0.9", "Service": {"Service": "a", "Prot": 1}});
    let response = put(http, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!((response.status, response.text().trim()), (200, "true"));
    agent
        .wait_for_line(&[
            "[WARN]",
            "node \"n9\" by 127.0.0.1:",
            "the unknown field Service.Prot (did you mean Port?)",
        ])
        .await;
    agent.child.kill().await.unwrap();
}

#[tokio::test]
async fn banner_has_consuls_layout() {
    let id = "11111111-2222-3333-4444-555555555555";
    let agent = AgentProcess::start(program(), &["-dev", "-node-id", id]).await;
    let lines: Vec<&str> = agent.banner.iter().map(String::as_str).collect();
    let version = format!("           Version: '{}'", env!("CARGO_PKG_VERSION"));
    let (http, dns) = agent.ports();
    let client =
        format!("       Client Addr: [127.0.0.1] (HTTP: {http}, HTTPS: -1, gRPC: -1, DNS: {dns})");
    let lan = agent.port("LAN");
    let wan = agent.port("WAN");
    let cluster = format!("      Cluster Addr: 127.0.0.1 (LAN: {lan}, WAN: {wan})");
    assert_eq!(
        lines[..12],
        [
            "==> Starting herald agent...",
            &version,
            "           Node ID: '11111111-2222-3333-4444-555555555555'",
            "         Node name: 'n1'",
            "        Datacenter: 'dc1' (Segment: '<all>')",
            "            Server: true (Bootstrap: false)",
            &client,
            &cluster,
            "           Encrypt: Gossip: false, TLS-Outgoing: false, TLS-Incoming: false, \
             Auto-Encrypt-TLS: false",
            &format!("           Console: http://127.0.0.1:{http}/ui/"),
            "",
            "==> Log data will now stream in as it occurs:",
        ]
    );
    agent.stop_with("TERM").await;
}

#[tokio::test]
async fn addresses_are_chosen_by_template_or_by_the_name_of_an_interface() {
    let directory = Directory::new();
    let data = directory.0.to_str().unwrap();
    let arguments = ["-server", "-data-dir", data];
    let variables = [("CONSUL_BIND_INTERFACE", "lo"), ("HERALD_CLIENT_INTERFACE", "lo")];
    let agent = AgentProcess::start_with_env(program(), &arguments, &variables).await;
    let assert_banner_has = |agent: &AgentProcess, text: &str| {
        let found = agent.banner.iter().any(|line| line.contains(text));
        assert!(found, "{text} in {:?}", agent.banner);
    };
    assert_banner_has(&agent, "Client Addr: [127.0.0.1] ");
    assert_banner_has(&agent, "Cluster Addr: 127.0.0.1 ");
    agent.stop_with("TERM").await;

    let template =
        "{{ GetAllInterfaces | include \"network\" \"127.0.0.0/8\" | attr \"address\" }}";
    let arguments = ["-server", "-data-dir", data, "-bind", template];
    // The `-bind` flag overrides the environment variable.
    let variables = [("CONSUL_BIND_INTERFACE", "none0")];
    let agent = AgentProcess::start_with_env(program(), &arguments, &variables).await;
    assert_banner_has(&agent, "Cluster Addr: 127.0.0.1 ");
    agent.stop_with("TERM").await;

    // An interface that does not exist is an error, which names the variable.
    let mut command = command(program(), &["agent", "-dev"]);
    command.env("CONSUL_CLIENT_INTERFACE", "none0");
    let finished = finish(command).await;
    let expected_error =
        "==> flag -client (CONSUL_CLIENT_INTERFACE): client_addr: address template";
    assert!(finished.code == 1 && finished.err.starts_with(expected_error), "{}", finished.err);
}

#[tokio::test]
async fn hcl_flag_and_config_format_are_honoured() {
    let directory = Directory::new();
    let file = directory.write("c.conf", "datacenter = \"dc8\"");
    let fragment = "ports { serf_wan = -1 }";
    let arguments = ["-dev", "-config-format=hcl", "-config-file", file.to_str().unwrap()];
    let agent =
        AgentProcess::start(program(), &[&arguments[..], &["-hcl", fragment]].concat()).await;
    let banner = agent.banner.join("\n");
    assert!(banner.contains("Datacenter: 'dc8'") && banner.contains(", WAN: -1)"), "{banner}");
    agent.stop_with("TERM").await;

    let finished = herald(&["agent", "-dev", "-config-format=yaml"]).await;
    let expected_error = "invalid value \"yaml\" for flag -config-format: expected hcl or json";
    assert!(finished.code == 1 && finished.err.starts_with(expected_error), "{}", finished.err);
}

/// Maximum time from a signal to the agent's exit.
const MAX_SHUTDOWN_TIME: Duration = Duration::from_secs(2);

/// Number of times that the shutdown is timed. Only the shortest time counts, because a busy
/// machine may delay a single attempt.
const SHUTDOWN_ATTEMPTS: usize = 3;

#[tokio::test]
async fn signals_stop_a_server_cleanly_within_two_seconds() {
    for name in ["TERM", "INT"] {
        let mut shortest = Duration::MAX;
        for _ in 0..SHUTDOWN_ATTEMPTS {
            let agent = AgentProcess::start(program(), &["-dev"]).await;
            let (code, elapsed, lines) = agent.stop_with(name).await;
            assert_eq!(code, 0, "a requested shutdown exits with 0");
            assert!(lines.last().unwrap().ends_with("agent: Exit code: code=0"), "{lines:?}");
            let error_line = lines.iter().find(|line| line.contains("[ERROR]"));
            assert_eq!(error_line, None, "no error is logged");
            shortest = shortest.min(elapsed);
        }
        assert!(shortest < MAX_SHUTDOWN_TIME, "{shortest:?}");
    }
}

#[tokio::test]
async fn blocked_queries_and_idle_connections_do_not_delay_shutdown() {
    // The catalog never reaches this index, so the query blocks.
    let request = "GET /v1/catalog/nodes?index=1000000&wait=5m HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut shortest = Duration::MAX;
    for _ in 0..SHUTDOWN_ATTEMPTS {
        let agent = AgentProcess::start(program(), &["-dev"]).await;
        let (http, dns) = agent.ports();
        let mut blocked = TcpStream::connect(("127.0.0.1", http)).await.unwrap();
        blocked.write_all(request.as_bytes()).await.unwrap();
        let idle_http = TcpStream::connect(("127.0.0.1", http)).await.unwrap();
        let idle_dns = TcpStream::connect(("127.0.0.1", dns)).await.unwrap();

        let (code, elapsed, _) = agent.stop_with("TERM").await;
        assert_eq!(code, 0);
        shortest = shortest.min(elapsed);
        drop((blocked, idle_http, idle_dns));
    }
    assert!(shortest < MAX_SHUTDOWN_TIME, "{shortest:?}");
}

#[tokio::test]
async fn an_agent_that_leaves_on_a_signal_exits_with_0() {
    let directory = Directory::new();
    let text = r#"{"leave_on_terminate": true, "skip_leave_on_interrupt": false}"#;
    let file = directory.write("leave.json", text);
    for name in ["TERM", "INT"] {
        let arguments = ["-dev", "-config-file", file.to_str().unwrap()];
        let agent = AgentProcess::start(program(), &arguments).await;
        let (code, _, _) = agent.stop_with(name).await;
        assert_eq!(code, 0);
    }
}

#[tokio::test]
async fn sighup_reloads_the_configuration() {
    let directory = Directory::new();
    let file = directory.write("a.json", r#"{"log_level": "info"}"#);
    let arguments = ["-dev", "-config-file", file.to_str().unwrap()];
    let mut agent = AgentProcess::start(program(), &arguments).await;
    let id = agent.child.id().unwrap();

    // The previous reload may still be reading the file, and must not find it truncated: an empty
    // file is valid, and resets the log level.
    let replace_file = |text| std::fs::rename(directory.write("next", text), &file).unwrap();

    replace_file(r#"{"log_level": "error", "datacenter": "other"}"#);
    signal(id, "HUP");
    agent.wait_for_line(&["[INFO]  agent: ", "hangup"]).await;

    // The reload has set the log level to `error`, so no more INFO lines are logged. The next
    // reload sets it to `warn`, which lets the warning about `datacenter` through.
    replace_file(r#"{"log_level": "warn", "datacenter": "other"}"#);
    signal(id, "HUP");
    agent.wait_for_line(&["[WARN]  agent: ", "require a restart: datacenter"]).await;

    replace_file("{\n\"serevr\": true}");
    signal(id, "HUP");
    agent
        .wait_for_line(&[
            "[ERROR] agent: ",
            "nothing changed",
            "a.json:2: invalid config key serevr",
        ])
        .await;

    let (code, _, lines) = agent.stop_with("TERM").await;
    assert_eq!(code, 0);
    // At level `warn`, not even the agent's exit line is logged.
    assert!(!lines.iter().any(|line| line.contains("[INFO]")), "{lines:?}");
}

#[tokio::test]
async fn reload_command_rereads_the_configuration_files() {
    let directory = Directory::new();
    directory.write("web.json", r#"{"service": {"name": "web", "port": 80}}"#);
    let agent = TestAgent::with_config_dir(&directory).await;

    directory.write("db.json", r#"{"service": {"name": "db", "port": 5432}}"#);
    let finished = run_cli(&agent, "reload").await;
    assert_eq!((finished.code, &*finished.err), (0, ""));
    assert_eq!(finished.out, "Configuration reload triggered\n");
    eventually(async || run_cli(&agent, "catalog services").await.out == "consul\ndb\nweb\n").await;

    directory.write("db.json", r#"{"service": {"name": "db", "port": "5432"}}"#);
    let finished = run_cli(&agent, "reload").await;
    assert_eq!((finished.code, &*finished.out), (1, ""));
    let expected_error =
        "db.json:1: service.port: expected a whole number from 0 to 65535, found string";
    assert!(
        finished.err.starts_with("Error reloading: Unexpected response code: 500 (")
            && finished.err.contains(expected_error),
        "{}",
        finished.err
    );
    agent.stop().await;
}

#[tokio::test]
async fn the_log_is_written_to_a_file_too() {
    let directory = Directory::new();
    let path = directory.0.join("agent.log");
    let arguments = ["-dev", "-log-file", path.to_str().unwrap(), "-log-rotate-max-files=3"];
    let agent = AgentProcess::start(program(), &arguments).await;
    let (code, _, lines) = agent.stop_with("TERM").await;
    assert_eq!(code, 0);

    // The agent has created exactly one log file. It has the same lines as stdout, but without
    // their indentation.
    let mut files = std::fs::read_dir(&directory.0).unwrap();
    let file = files.next().unwrap().unwrap().path();
    assert!(files.next().is_none());
    let written = std::fs::read_to_string(file).unwrap();
    let last = lines.last().unwrap().trim_start();
    assert_eq!(written.lines().last(), Some(last));
    assert!(written.lines().all(|line| !line.starts_with(' ')));

    // A log file in a directory that does not exist prevents the start.
    let missing = format!("{}/none/agent.log", directory.0.display());
    let finished = herald(&["agent", "-dev", "-log-file", &missing]).await;
    assert!(
        finished.code == 1 && finished.err.contains("log_file: cannot write "),
        "{}",
        finished.err
    );
}

#[tokio::test]
async fn flags_that_disable_unsupported_features_are_accepted() {
    let flags =
        ["-dev", "-grpc-port=-1", "-https-port=-1", "-syslog=false", "-non-voting-server=false"];
    AgentProcess::start(program(), &flags).await.stop_with("TERM").await;

    // A flag that enables an unsupported feature is rejected.
    let finished = herald(&["agent", "-dev", "-primary-gateway=192.0.2.1"]).await;
    finished.assert_output(
        1,
        "",
        "==> flag -primary-gateway: primary_gateways: is not supported yet\n",
    );
}

#[tokio::test]
async fn pid_file_exists_while_the_agent_runs() {
    let directory = Directory::new();
    let file = directory.0.join("herald.pid");
    let agent =
        AgentProcess::start(program(), &["-dev", "-pid-file", file.to_str().unwrap()]).await;
    let id = agent.child.id().unwrap().to_string();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), id);
    agent.stop_with("TERM").await;
    assert!(!file.exists());
}

#[tokio::test]
async fn bootstrap_expect_of_two_logs_a_warning() {
    let directory = Directory::new();
    let data = directory.0.to_str().unwrap();
    let arguments = [
        "--server=true",
        "--bootstrap-expect=2",
        "-bind=127.0.0.1",
        "-data-dir",
        data,
        "-log-json",
    ];
    let agent = AgentProcess::start(program(), &arguments).await;

    let reported = agent.banner.iter().any(|line| line.starts_with("==> bootstrap_expect is 2"));
    assert!(reported, "{:?}", agent.banner);

    // The warning is logged too, and `banner` includes the first log lines.
    let json_line = agent
        .banner
        .iter()
        .find(|line| line.starts_with('{') && line.contains("bootstrap_expect is 2"))
        .unwrap();
    let logged: serde_json::Value = serde_json::from_str(json_line).unwrap();
    assert_eq!(logged["@level"], "warn");
    assert_eq!(logged["@module"], "agent");
    agent.stop_with("TERM").await;
}

#[tokio::test]
async fn server_warns_if_its_name_is_not_a_valid_host_name() {
    for (name, warned) in [("a_b", true), ("a.b", true), ("ünï", true), ("a-b1", false)] {
        let agent = AgentProcess::start(program(), &["-dev", "-node", name]).await;

        let warning = format!("The node name {name:?} is not a valid DNS label");
        let banner_warning = format!("==> {warning}");
        let is_in_banner = agent.banner.iter().any(|line| line.starts_with(&banner_warning));
        assert_eq!(is_in_banner, warned, "{:?}", agent.banner);
        let is_logged = agent
            .banner
            .iter()
            .any(|line| line.contains("[WARN]  agent: ") && line.contains(&warning));
        assert_eq!(is_logged, warned, "{:?}", agent.banner);

        // Wait until the server is in the catalog. From then on, only an invalid name keeps it out
        // of the NS records.
        eventually(async || !agent.query("consul.service.consul A").await.is_empty()).await;
        assert_eq!(agent.query("consul NS").await.is_empty(), warned, "{name}");
        agent.stop_with("TERM").await;
    }
}

#[tokio::test]
async fn only_a_link_named_consul_prints_the_lines_that_tools_wait_for() {
    let directory = Directory::new();
    for name in ["consul", "my-consul"] {
        let link = directory.0.join(name);
        std::os::unix::fs::symlink(program(), &link).unwrap();
        let is_consul = name == "consul";

        let agent = AgentProcess::start(&link, &["-dev"]).await;
        assert_eq!(agent.banner[0], "==> Starting herald agent...");
        // The banner ends with herald's own line.
        let before_last = &agent.banner[agent.banner.len() - 2];
        assert_eq!(before_last == "==> Consul agent running!", is_consul);
        agent.stop_with("INT").await;

        let text = finish(command(&link, &["version"])).await.out;
        assert_eq!(text.starts_with("Consul v2.1.0\n"), is_consul, "{text}");
        assert!(text.contains("herald v"), "{text}");

        let json = finish(command(&link, &["version", "-format=json"])).await;
        let version: serde_json::Value = serde_json::from_str(&json.out).unwrap();
        assert_eq!(version["Version"], "2.1.0");
        assert_eq!(version["HeraldVersion"], env!("CARGO_PKG_VERSION"));
    }
}

#[tokio::test]
async fn demo_succeeds_and_prints_its_dns_answers() {
    let finished = herald(&["demo"]).await;
    assert_eq!(finished.code, 0, "{}{}", finished.out, finished.err);
    for part in [
        ";hello.service.consul.",
        // The demo queries a service with three instances, and later only two of them are left.
        "ANSWER: 3, AUTHORITY: 0, ADDITIONAL: ",
        "ANSWER: 2, AUTHORITY: 0, ADDITIONAL: ",
        "\tIN\tSRV\t1 1 8002 0a000002.addr.dc1.consul.",
        "0a000003.addr.dc1.consul.",
    ] {
        assert!(finished.out.contains(part), "{part} is missing in {}", finished.out);
    }
}

#[tokio::test]
async fn demo_with_the_stay_flag_keeps_running_and_prints_example_commands() {
    let mut child = command(program(), &["demo", "-stay"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let read = async {
        while let Some(line) = lines.next_line().await.unwrap() {
            if line.starts_with("curl -X PUT http://127.0.0.1:") {
                return;
            }
        }
        panic!("the demo exited");
    };
    tokio::time::timeout(PROCESS_TIMEOUT, read)
        .await
        .expect("the demo reaches its last step in time");

    signal(child.id().unwrap(), "TERM");
    let status = tokio::time::timeout(PROCESS_TIMEOUT, child.wait()).await;
    assert!(status.expect("the demo exits in time").unwrap().success());
}

#[tokio::test]
async fn duplicate_signal_still_shuts_down_gracefully() {
    let agent = AgentProcess::start(program(), &["-dev"]).await;
    let id = agent.child.id().unwrap();
    signal(id, "TERM");
    // A second signal makes the agent exit without waiting for its tasks, unless it follows the
    // first so closely that it counts as a duplicate.
    let (code, _, lines) = agent.stop_with("TERM").await;
    assert_eq!(code, 0);
    assert!(!lines.iter().any(|line| line.contains("without waiting")), "{lines:?}");
}
