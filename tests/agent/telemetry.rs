//! An agent's telemetry: metrics, the log stream, and host information.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tracing::Level;

use herald_dns_client::Question;
use herald_http as http;
use herald_runtime::clock::Utc;
use herald_runtime::log::Event;
use herald_types::Transport;

use crate::cli::agent::AgentProcess;
use crate::cli::program;
use crate::support::agent::TestAgent;
use crate::support::http::{Connection, Reply, get, put, request};
use crate::support::in_process::{self, InProcessApi};

const PROMETHEUS: &str = "/v1/agent/metrics?format=prometheus";

impl TestAgent {
    async fn get(&self, path: &str) -> Reply {
        get(self.http_address(), path).await
    }

    /// Waits until the metrics contain all of these lines. Waiting is necessary because a request
    /// is counted only after its response has been sent.
    async fn wait_for_metrics(&self, lines: &[&str]) {
        let mut text = String::new();
        let found = tokio::time::timeout(Duration::from_secs(10), async {
            loop {
                text = self.get(PROMETHEUS).await.text();
                if lines.iter().all(|line| text.lines().any(|actual| actual == *line)) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        assert!(found.await.is_ok(), "{lines:?} are not in\n{text}");
    }

    async fn register_web(&self) {
        self.register(json!({"Name": "web", "Port": 80, "Address": "10.0.0.1",
            "Check": {"TTL": "10m", "Status": "warning"}}))
            .await;
    }
}

mod metrics {
    use super::*;

    #[tokio::test]
    async fn dns_queries_are_counted_exactly() {
        let agent = TestAgent::start().await;
        agent.register_web().await;
        for _ in 0..3 {
            agent.query("web.service.consul. SRV").await;
        }
        agent.query("web.service.consul. A").await;
        agent.query("no.service.consul. AAAA").await;
        agent.query("web.service.consul. PTR").await;
        let question: Question = "web.service.consul. A".parse().unwrap();
        agent.query_over(Transport::Tcp, question).await;
        agent
            .wait_for_metrics(&[
                "herald_dns_queries_total{transport=\"udp\"} 6",
                "herald_dns_questions_total{transport=\"udp\",type=\"SRV\"} 3",
                "herald_dns_questions_total{transport=\"udp\",type=\"A\"} 1",
                "herald_dns_questions_total{transport=\"udp\",type=\"AAAA\"} 1",
                "herald_dns_questions_total{transport=\"udp\",type=\"PTR\"} 1",
                "herald_dns_questions_total{transport=\"tcp\",type=\"A\"} 1",
                // RCODE 0 is NOERROR, and 3 is NXDOMAIN, for the service `no`.
                "herald_dns_answers_total{transport=\"udp\",rcode=\"0\"} 5",
                "herald_dns_answers_total{transport=\"udp\",rcode=\"3\"} 1",
                "herald_dns_answers_total{transport=\"tcp\",rcode=\"0\"} 1",
                "herald_dns_query_seconds_count{transport=\"udp\"} 6",
                "herald_dns_query_seconds_count{transport=\"tcp\"} 1",
                "herald_dns_shed_total{transport=\"udp\"} 0",
                "herald_dns_stale_answers_total{transport=\"udp\"} 0",
                "herald_dns_panics_total{transport=\"udp\"} 0",
            ])
            .await;
        agent.stop().await;
    }

    #[tokio::test]
    async fn gauges_show_the_number_of_nodes_services_and_checks_in_the_catalog() {
        let agent = TestAgent::start().await;
        agent.register_web().await;
        // The catalog holds the agent's own node with `serfHealth`, the `consul` service, and `web`
        // with its check.
        agent
            .wait_for_metrics(&[
                "herald_catalog_nodes 1.0",
                "herald_catalog_services 2.0",
                "herald_catalog_instances 2.0",
                "herald_catalog_checks{status=\"passing\"} 1.0",
                "herald_catalog_checks{status=\"warning\"} 1.0",
                "herald_catalog_checks{status=\"critical\"} 0.0",
                "herald_raft_queue_length 0.0",
            ])
            .await;

        agent.put("/v1/agent/check/fail/service:web", Value::Null).await;
        agent.wait_for_metrics(&["herald_catalog_checks{status=\"critical\"} 1.0"]).await;

        agent.put("/v1/agent/service/deregister/web", Value::Null).await;
        agent
            .wait_for_metrics(&[
                "herald_catalog_instances 1.0",
                "herald_catalog_checks{status=\"critical\"} 0.0",
            ])
            .await;
        agent.stop().await;
    }

    #[tokio::test]
    async fn requests_are_counted_by_method_status_and_endpoint_group() {
        let agent = TestAgent::start().await;
        agent.get("/v1/catalog/nodes").await;
        agent.get("/v1/catalog/nodes?index=0").await;
        agent.get("/v1/catalog/service/").await;
        request(agent.http_address(), "BREW", "/v1/catalog/nodes", &[], "").await;

        let group = "herald_http_requests_total{group=\"catalog\"";
        agent
            .wait_for_metrics(&[
                &format!("{group},method=\"GET\",status=\"200\"}} 2"),
                &format!("{group},method=\"GET\",status=\"400\"}} 1"),
                &format!("{group},method=\"other\",status=\"405\"}} 1"),
                // The `waits` label marks possible blocking queries: here, the request with an
                // `index` parameter.
                "herald_http_request_seconds_count{group=\"catalog\",waits=\"No\"} 3",
                "herald_http_request_seconds_count{group=\"catalog\",waits=\"Yes\"} 1",
            ])
            .await;
        agent.stop().await;
    }

    #[tokio::test]
    async fn json_metrics_have_consuls_shape() {
        let agent = TestAgent::start().await;
        agent.query("no.service.consul. A").await;
        agent.wait_for_metrics(&["herald_catalog_nodes 1.0"]).await;
        let reply = agent.get("/v1/agent/metrics").await;
        assert_eq!(reply.header("Content-Type"), Some("application/json"));
        let metrics_json = reply.json();
        let keys: Vec<_> = metrics_json.as_object().unwrap().keys().cloned().collect();
        let expected = ["Counters", "Gauges", "Points", "Samples", "Timestamp"];
        assert_eq!(keys, expected);
        let timestamp = metrics_json["Timestamp"].as_str().unwrap();
        let example = "2024-01-31 12:00:00 +0000 UTC";
        assert!(timestamp.ends_with(" +0000 UTC") && timestamp.len() == example.len());

        let find_metric = |list: &str, name: &str| {
            let rows = metrics_json[list].as_array().unwrap();
            rows.iter().find(|row| row["Name"] == name).cloned()
        };
        let nodes = find_metric("Gauges", "herald_catalog_nodes").unwrap();
        assert_eq!(nodes, json!({"Name": "herald_catalog_nodes", "Value": 1, "Labels": {}}));
        let questions = find_metric("Counters", "herald_dns_questions").unwrap();
        assert_eq!(questions["Count"], 1);
        assert_eq!(questions["Labels"], json!({"transport": "udp", "type": "A"}));
        let durations = find_metric("Samples", "herald_raft_apply_seconds").unwrap();
        assert!(durations["Count"].as_u64().unwrap() > 0);
        let mean = durations["Sum"].as_f64().unwrap() / durations["Count"].as_f64().unwrap();
        assert!((durations["Mean"].as_f64().unwrap() - mean).abs() < 1e-9);
        agent.stop().await;
    }

    #[tokio::test]
    async fn exposition_format_follows_the_accept_header() {
        let agent = TestAgent::start().await;
        let plain = agent.get(PROMETHEUS).await;
        assert_eq!(plain.header("Content-Type"), Some("text/plain; version=0.0.4; charset=utf-8"));
        let text = plain.text();
        assert!(text.contains("# TYPE herald_dns_queries_total counter\n"));
        assert!(text.contains("# TYPE herald_build_info gauge\n"));
        assert!(!text.contains("# EOF"));

        let accept = [("Accept", "application/openmetrics-text;version=1.0.0")];
        let openmetrics = request(agent.http_address(), "GET", PROMETHEUS, &accept, "").await;
        assert_eq!(
            openmetrics.header("Content-Type"),
            Some("application/openmetrics-text; version=1.0.0; charset=utf-8")
        );
        assert!(openmetrics.text().contains("# TYPE herald_dns_queries counter\n"));
        assert!(openmetrics.text().ends_with("# EOF\n"));
        agent.stop().await;
    }

    /// Panics on anything that a strict Prometheus parser rejects: samples without a metric family,
    /// duplicate families or series, and inconsistent histogram buckets.
    fn check_format(text: &str) {
        let mut families = BTreeSet::new();
        let mut series = BTreeSet::new();
        let mut family = "";
        let mut kind = "";
        // State of the current histogram: its total count, the count of the last bucket seen, and
        // whether that was the `+Inf` bucket. A histogram is printed as `_sum`, `_count`, then its
        // buckets, so `_sum` checks that the previous histogram ended with `+Inf`.
        let mut count = 0.0;
        let mut last_bucket_count = 0.0;
        let mut histogram_complete = true;

        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                (family, kind) = rest.split_once(' ').unwrap();
                assert!(families.insert(family), "{family} is duplicated");
                assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
                assert!(kind != "counter" || family.ends_with("_total"), "{line}");
            }
            if line.starts_with('#') {
                continue;
            }

            let (name, number) = line.rsplit_once(' ').unwrap();
            let value: f64 = number.parse().unwrap();
            assert!(series.insert(name), "{name} is duplicated");
            let suffix_and_labels = name.strip_prefix(family).unwrap_or_else(|| panic!("{line}"));
            let suffix = suffix_and_labels.split('{').next().unwrap();
            match (kind, suffix) {
                ("histogram", "_sum") => {
                    assert!(histogram_complete, "no +Inf bucket before {line}");
                }
                ("histogram", "_count") => {
                    count = value;
                    last_bucket_count = 0.0;
                    histogram_complete = false;
                }
                ("histogram", "_bucket") => {
                    assert!(value >= last_bucket_count, "{line}");
                    last_bucket_count = value;
                    histogram_complete = name.contains("le=\"+Inf\"");
                    assert!(
                        !histogram_complete || (value - count).abs() < 0.5,
                        "{line} of {count}"
                    );
                }
                (_, "") => {}
                _ => panic!("{line} is not a valid {kind} sample"),
            }
        }
        // The minimum number of families keeps a nearly empty text from passing.
        assert!(histogram_complete && families.len() > 30);
    }

    #[tokio::test]
    async fn prometheus_output_passes_a_strict_parser() {
        let agent = TestAgent::start().await;
        agent.register_web().await;
        agent.query("web.service.consul. SRV").await;
        agent.wait_for_metrics(&["herald_dns_query_seconds_count{transport=\"udp\"} 1"]).await;
        check_format(&agent.get(PROMETHEUS).await.text());
        agent.stop().await;
    }

    #[tokio::test]
    async fn prometheus_can_be_disabled_and_metric_names_can_be_prefixed_and_filtered() {
        let agent = TestAgent::with_config(
            r#"{"telemetry": {"prometheus_retention_time": "0s", "metrics_prefix": "own",
                "prefix_filter": ["-own.dns"]}}"#,
        )
        .await;
        let reply = agent.get(PROMETHEUS).await;
        let text = "Prometheus is not enabled since its retention time is not positive";
        assert_eq!((reply.status, &*reply.text()), (415, text));
        let metrics_json = agent.get("/v1/agent/metrics").await.text();
        assert!(metrics_json.contains("\"own_catalog_nodes\""), "{metrics_json}");
        assert!(!metrics_json.contains("own_dns"), "{metrics_json}");
        assert!(!metrics_json.contains("herald_"), "{metrics_json}");
        agent.stop().await;
    }

    #[tokio::test]
    async fn unknown_format_is_rejected() {
        let agent = TestAgent::start().await;
        let reply = agent.get("/v1/agent/metrics?format=xml").await;
        let text = "unknown format \"xml\", expected prometheus or no format";
        assert_eq!((reply.status, &*reply.text()), (400, text));
        agent.stop().await;
    }
}

mod monitor {
    use super::*;

    /// Timeout of each read from the stream.
    const READ_TIMEOUT: Duration = Duration::from_secs(20);

    /// A streaming response of `/v1/agent/monitor`, with the text received so far.
    struct LogStream {
        stream: TcpStream,
        text: String,
    }

    impl LogStream {
        async fn open(address: SocketAddr, query: &str) -> Self {
            Self::open_from([127, 0, 0, 1], address, query).await
        }

        async fn open_from(source: [u8; 4], address: SocketAddr, query: &str) -> Self {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((source, 0).into()).unwrap();
            // Keep the receive buffer small, so that the kernel does not absorb what a slow client
            // leaves unread.
            socket.set_recv_buffer_size(16_384).unwrap();
            let mut stream = socket.connect(address).await.unwrap();
            let request = format!(
                "GET /v1/agent/monitor{query} HTTP/1.1\r\nHost: localhost\r\n\
                 Accept-Encoding: gzip\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let text = String::new();
            Self { stream, text }
        }

        /// Reads more data, and returns false at EOF.
        async fn read_more(&mut self) -> bool {
            let mut bytes = vec![0; 65_536];
            let read = tokio::time::timeout(READ_TIMEOUT, self.stream.read(&mut bytes)).await;
            let length = read.expect("data arrives in time").unwrap_or(0);
            self.text += &String::from_utf8_lossy(&bytes[..length]);
            length > 0
        }

        /// Reads until `text` has arrived, and returns everything received so far.
        async fn read_until(&mut self, text: &str) -> &str {
            let mut search_from = 0;
            while !self.text[search_from..].contains(text) {
                // The stream is ASCII, so any offset is a char boundary. Avoid rescanning long
                // streams from the start.
                search_from = self.text.len().saturating_sub(text.len());
                assert!(self.read_more().await, "the stream ended with {:?}", self.text);
            }
            &self.text
        }

        /// Reads until EOF.
        async fn read_rest(mut self) -> String {
            while self.read_more().await {}
            self.text
        }
    }

    /// Publishes an INFO log event to the monitor streams.
    fn publish(api: &InProcessApi, message: &str) {
        api.monitor.publish(&Event {
            time: Utc::new(Duration::ZERO),
            level: Level::INFO,
            module: "test",
            message,
            fields: &[],
        });
    }

    #[tokio::test]
    async fn response_headers_are_sent_before_any_log_line() {
        let api = InProcessApi::start().await;
        let mut stream = LogStream::open(api.address, "").await;
        let head = stream.read_until("\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        let head = head.to_ascii_lowercase();
        assert!(head.contains("content-type: text/plain; charset=utf-8\r\n"));
        // With compression, a line would be buffered until more lines follow.
        assert!(!head.contains("content-encoding"), "{head}");
        publish(&api, "first");
        // Streamed lines lack the indentation of the agent's own log.
        let line = "\n1970-01-01T00:00:00.000Z [INFO]  test: first\n";
        stream.read_until(line).await;
    }

    #[tokio::test]
    async fn lines_are_json_on_request() {
        let api = InProcessApi::start().await;
        let mut stream = LogStream::open(api.address, "?logjson&loglevel=INFO").await;
        stream.read_until("\r\n\r\n").await;
        publish(&api, "first");
        let line = r#"{"@level":"info","@message":"first","@module":"test","#;
        stream.read_until(line).await;
    }

    #[tokio::test]
    async fn slow_client_loses_lines_without_blocking_others() {
        let config = http::Config {
            write_timeout: Duration::from_secs(600), // Do not time out on a busy machine.
            ..in_process::config()
        };
        let development = false;
        let api = InProcessApi::start_with(config, development).await;
        let mut slow = LogStream::open(api.address, "").await;
        slow.read_until("\r\n\r\n").await;
        let mut fast = LogStream::open(api.address, "").await;
        fast.read_until("\r\n\r\n").await;

        let long = "x".repeat(200_000);
        // Publish more than the sockets can buffer. The fast client reads each line before the next
        // line is published.
        for number in 0..100 {
            publish(&api, &format!("{number} {long}"));
            fast.read_until(&format!("test: {number} ")).await;
            fast.text.clear();
        }

        let dropped_notice = "lines were dropped: lines=";
        slow.read_until(dropped_notice).await;
        // Read to the end of the notice, which gives the number of dropped lines.
        let lost = loop {
            let (_, rest) = slow.text.split_once(dropped_notice).unwrap();
            if let Some((lost, _)) = rest.split_once('\n') {
                break lost.parse::<usize>().unwrap();
            }
            assert!(slow.read_more().await, "the stream ended early");
        };
        let received = slow.text.matches("[INFO]  test: ").count();
        assert!(lost > 0);
        assert_eq!(received + lost, 100);

        publish(&api, "goes on");
        slow.read_until("test: goes on\n").await;
    }

    #[tokio::test]
    async fn stream_ends_when_the_agent_stops() {
        let api = InProcessApi::start().await;
        let mut stream = LogStream::open(api.address, "").await;
        stream.read_until("\r\n\r\n").await;
        assert!(api.tasks.stop(READ_TIMEOUT).await);
        let rest = stream.read_rest().await;
        // The response ends cleanly, with the last chunk of the chunked encoding.
        assert!(rest.ends_with("\r\n0\r\n\r\n"), "{rest}");
    }

    #[tokio::test]
    async fn number_of_streams_is_limited_and_disconnecting_frees_a_slot() {
        let api = InProcessApi::start().await;
        let mut streams = Vec::new();
        for source in [[127, 0, 0, 1], [127, 0, 0, 2]] {
            for _ in 0..8 {
                let mut stream = LogStream::open_from(source, api.address, "").await;
                stream.read_until("200 OK").await;
                streams.push(stream);
            }
            // Each address is limited to 8 streams, so that it cannot use up the slots of other
            // addresses.
            let mut more = LogStream::open_from(source, api.address, "").await;
            more.read_until("429 Too Many Requests").await;
        }

        // All 16 slots are now in use, so a third address is rejected too.
        let mut more = LogStream::open_from([127, 0, 0, 3], api.address, "").await;
        more.read_until("429 Too Many Requests").await;
        let reply = get(api.address, "/v1/agent/monitor").await;
        let text = "too many log streams from this address, the limit is 8";
        assert_eq!((reply.status, &*reply.text()), (429, text));
        assert_eq!(reply.header("Retry-After"), Some("1"));

        // Close a stream from 127.0.0.1, the address that `LogStream::open` uses.
        streams.remove(0);
        let can_open = async || {
            let mut stream = LogStream::open(api.address, "").await;
            stream.read_until("\r\n\r\n").await.contains("200 OK")
        };
        crate::support::eventually(can_open).await;
    }

    #[tokio::test]
    async fn unknown_level_is_rejected() {
        let api = InProcessApi::start().await;
        let reply = get(api.address, "/v1/agent/monitor?loglevel=bogus").await;
        let text = "Bad request: Unknown log level: bogus";
        assert_eq!((reply.status, &*reply.text()), (400, text));
    }

    #[tokio::test]
    async fn stream_can_be_more_verbose_than_the_agents_log_level() {
        let agent = AgentProcess::start(program(), &["-dev", "-log-level=error"]).await;
        let (http, dns) = agent.ports();
        let local = |port| SocketAddr::new(IpAddr::from(Ipv4Addr::LOCALHOST), port);
        let mut info = LogStream::open(local(http), "").await;
        let mut trace = LogStream::open(local(http), "?loglevel=trace").await;
        for stream in [&mut info, &mut trace] {
            stream.read_until("\r\n\r\n").await;
        }

        // The underscore makes the name an invalid host name, which causes a warning.
        let body = r#"{"Name": "no_host"}"#;
        let reply = put(local(http), "/v1/agent/service/register", body).await;
        assert_eq!(reply.status, 200);
        let line = "[WARN]  local: the service name is not a valid host name";
        info.read_until(line).await;
        trace.read_until(line).await;

        // A connection that sends garbage is only logged at trace level. The bytes are the length
        // prefix 1 and a message of one byte.
        let mut connection = Connection::open(local(dns)).await;
        connection.send(&[0, 1, 0]).await;
        trace.read_until("[TRACE] dns: DNS connection closed").await;

        let (_, _, printed) = agent.stop_with("TERM").await;
        assert_eq!(
            printed,
            Vec::<String>::new(),
            "at level error, the agent's own log stays empty"
        );
        let seen = info.read_rest().await;
        assert!(!seen.contains("[TRACE]"), "{seen}");
        assert!(seen.contains("Caught signal: signal=terminated"), "{seen}");
    }
}

mod host_info {
    use super::*;

    #[tokio::test]
    async fn the_host_is_described_in_the_shape_that_clients_decode() {
        let directory = herald_testkit::Directory::new();
        let data_dir = directory.0.join("data");
        let config = json!({"data_dir": data_dir.to_str().unwrap()}).to_string();
        let agent = TestAgent::with_config(&config).await;
        let host = agent.get("/v1/agent/host").await.json();
        let keys: Vec<_> = host.as_object().unwrap().keys().cloned().collect();
        let expected = ["CPU", "CollectionTime", "Disk", "Errors", "Host", "Memory"];
        assert_eq!(keys, expected);
        assert_eq!(host["Errors"], Value::Null);
        let positive = |value: &Value| value.as_f64().is_some_and(|value| value > 0.0);
        for key in ["total", "available", "used", "usedPercent", "free"] {
            assert!(positive(&host["Memory"][key]), "Memory.{key} of {host}");
        }
        for key in ["total", "used", "usedPercent", "free"] {
            assert!(positive(&host["Disk"][key]), "Disk.{key} of {host}");
        }
        assert_eq!(host["Disk"]["path"], data_dir.to_str().unwrap());
        for key in ["hostname", "os", "kernelVersion", "kernelArch"] {
            let text = host["Host"][key].as_str().unwrap();
            assert!(!text.is_empty() && !text.ends_with('\n'), "Host.{key} of {host}");
        }
        for key in ["uptime", "bootTime", "procs"] {
            assert!(host["Host"][key].as_u64().unwrap() > 0, "Host.{key} of {host}");
        }
        let processors = host["CPU"].as_array().unwrap();
        assert!(!processors.is_empty());
        for processor in processors {
            assert!(processor["modelName"].is_string() && processor["mhz"].is_number());
            assert!(processor["cpu"].is_u64() && processor["flags"].is_array());
        }
        agent.stop().await;
    }

    #[tokio::test]
    async fn version_has_consuls_keys() {
        let agent = TestAgent::start().await;
        let version = agent.get("/v1/agent/version").await.json();
        let keys: Vec<_> = version.as_object().unwrap().keys().cloned().collect();
        assert_eq!(keys, ["BuildDate", "FIPS", "HeraldVersion", "HumanVersion", "SHA"]);
        assert_eq!(version["HeraldVersion"], env!("CARGO_PKG_VERSION"));
        agent.stop().await;
    }

    #[tokio::test]
    async fn one_consul_version_is_reported_everywhere() {
        // Each entry is a path below `/v1/`, and a JSON pointer to the version in its response.
        const PLACES: [(&str, &str); 8] = [
            ("agent/self", "/Config/Version"),
            ("agent/self", "/DebugConfig/Version"),
            ("agent/self", "/Stats/build/version"),
            ("agent/self", "/Meta/consul-version"),
            ("agent/version", "/HumanVersion"),
            ("operator/autopilot/health", "/Servers/0/Version"),
            ("catalog/node/n1", "/Node/Meta/consul-version"),
            ("catalog/service/consul", "/0/ServiceMeta/version"),
        ];
        for (config, expected) in [("{}", "2.1.0"), (r#"{"version": "1.21.5"}"#, "1.21.5")] {
            let agent = TestAgent::with_config(config).await;
            agent.wait_until_registered().await;
            for (path, pointer) in PLACES {
                let body = agent.get(&format!("/v1/{path}")).await.json();
                assert_eq!(body.pointer(pointer), Some(&json!(expected)), "{path}");
            }
            agent.stop().await;
        }
    }
}
