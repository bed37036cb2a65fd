//! The web console's data and assets, `herald status` and `herald history`, on a single agent.
//!
//! Other tests cover the console with several agents, and its pages in a browser.

use std::process::Stdio;

use regex::Regex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::cli::{PROCESS_TIMEOUT, command, program, run_cli};
use crate::kv::{create_session, send, status_and_text, try_acquire};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{get, request};

/// Builds the registration of an instance of `service` on `node`, with one check.
pub(crate) fn instance(service: &str, node: &str, status: &str, output: &str) -> Value {
    json!({
        "Node": node, "Address": "10.0.0.1", "Service": {"Service": service, "Port": 80},
        "Check": {"CheckID": service, "ServiceID": service, "Status": status, "Output": output},
    })
}

/// Starts an agent whose catalog has the services `db` (down), `web` (degraded) and `mail`
/// (healthy) on the nodes `a`, `b` and `c`. The node `c` has failed. The catalog also has the
/// agent's own node `n1`, with the service `consul`.
async fn start_unhealthy_agent() -> TestAgent {
    let agent = TestAgent::start_registered().await;
    let dead = json!({"CheckID": "serfHealth", "Status": "critical"});
    for registration in [
        instance("db", "a", "critical", "dial tcp 10.0.0.1:80: refused\nmore"),
        instance("db", "b", "critical", "dial tcp 10.0.0.2:80: refused"),
        instance("web", "a", "passing", ""),
        instance("web", "b", "warning", "disk 91 % full"),
        instance("web", "c", "critical", "timeout"),
        instance("mail", "a", "passing", ""),
        json!({"Node": "c", "Address": "10.0.0.1", "Check": dead}),
    ] {
        agent.register_in_catalog(registration).await;
    }
    agent
}

/// Reads `/v1/internal/ui/{path}` as JSON, with timestamps masked.
async fn read(agent: &TestAgent, path: &str) -> Value {
    let reply = send(agent.http_address(), &format!("GET internal/ui/{path}"), "").await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    serde_json::from_str(&mask_times(&reply.text())).unwrap()
}

/// Masks timestamps. One with milliseconds (as in JSON) becomes a single `T`. One without (as in
/// tables) becomes a run of `T`s of the same width.
fn mask_times(text: &str) -> String {
    let time = Regex::new(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{3})?Z").unwrap();
    let masked = time.replace_all(text, |captures: &regex::Captures<'_>| {
        let has_milliseconds = captures.get(1).is_some();
        if has_milliseconds { "T".to_owned() } else { "T".repeat(captures[0].len()) }
    });
    masked.into_owned()
}

/// Returns one field of each row.
pub(crate) fn column(rows: &Value, name: &str) -> Vec<Value> {
    rows.as_array().unwrap().iter().map(|row| row[name].clone()).collect()
}

/// Builds an expected entry of `Causes`. A cause is a fault, with the number of instances of one
/// service that it affects.
fn cause(kind: &str, text: &str, status: &str, service: &str, instances: u32) -> Value {
    json!({
        "Kind": kind, "Text": text, "Status": status, "Instances": instances, "Since": "T",
        "Services": [{"Name": service, "Instances": instances}], "More": 0,
    })
}

#[tokio::test]
async fn overview_counts_instances_and_groups_faults() {
    let agent = start_unhealthy_agent().await;

    let overview = read(&agent, "overview").await;

    let mut node_cause = cause("node", "Node c does not answer", "critical", "web", 1);
    node_cause["Node"] = json!("c");
    let expected = json!({
        "Headline": "db is down", "Status": "critical", "Voters": {"Alive": 1, "All": 1},
        "Services": {"All": 4, "Down": 1, "Degraded": 1}, "Nodes": {"All": 4, "Down": 1},
        "Instances": {"All": 7, "Up": 4, "Troubled": 4, "Maintenance": 0},
        "Causes": [
            cause("output", "dial tcp …: refused", "critical", "db", 2),
            node_cause,
            cause("output", "disk 91 % full", "warning", "web", 1),
        ],
        "Troubled": [
            {"Name": "db", "Status": "critical", "Up": 0, "All": 2, "Since": "T",
             "Output": "dial tcp …: refused", "Count": 2},
            {"Name": "web", "Status": "warning", "Up": 2, "All": 3, "Since": "T",
             "Output": "Node c does not answer", "Count": 1},
        ],
    });
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&overview[name], value, "{name}");
    }

    let services = read(&agent, "overview/services").await;
    // The rows are sorted by name. The services are `consul`, `db`, `mail` and `web`, and the first
    // three nodes are `a`, `b` and `c`. `Up` counts a row's instances that are not critical.
    assert_eq!(column(&services, "Up"), [1, 0, 1, 2]);
    let nodes = read(&agent, "overview/nodes").await;
    assert_eq!(column(&nodes, "Up")[..3], [2, 1, 0]);
    assert_eq!(column(&nodes, "Status")[..3], ["passing", "passing", "critical"]);

    let summary = read(&agent, "catalog-overview").await;
    assert_eq!(summary["Nodes"], json!([{"Total": 4, "Passing": 3, "Warning": 0, "Critical": 1}]));
    // The services are in the same order as above.
    assert_eq!(column(&summary["Services"], "Critical"), [0, 2, 0, 1]);
}

#[tokio::test]
async fn service_downtime_starts_at_its_first_fault() {
    let agent = TestAgent::start_registered().await;
    let troubled = async || {
        let overview = get(agent.http_address(), "/v1/internal/ui/overview").await;
        overview.json()["Troubled"][0].clone()
    };
    agent.register_in_catalog(instance("db", "a", "critical", "refused")).await;
    let before = troubled().await;
    let timestamp = herald_runtime::clock::timestamp();
    // Let the clock advance, so that the second fault has a later timestamp.
    eventually(async || herald_runtime::clock::timestamp() > timestamp).await;

    let dead = json!({"CheckID": "serfHealth", "Status": "critical"});
    agent.register_in_catalog(json!({"Node": "a", "Address": "10.0.0.1", "Check": dead})).await;

    let after = troubled().await;
    assert_eq!(after["Output"], "Node a does not answer");
    assert!(before["Since"].is_string());
    assert_eq!(after["Since"], before["Since"]);
}

#[tokio::test]
async fn overview_is_truncated_and_reports_totals() {
    let agent = TestAgent::start_registered().await;
    for number in 0..210 {
        let service = format!("s{number:03}");
        // Each service gets a different output of over 4,000 bytes, so each has its own cause.
        let output = format!("{number} {:4000}.", "");
        agent.register_in_catalog(instance(&service, "a", "critical", &output)).await;
    }

    let overview = read(&agent, "overview").await;

    assert_eq!(overview["Headline"], "s000, s001, s002 and 207 more are down");
    // The overview lists at most 20 causes and 200 troubled (down or degraded) services.
    assert_eq!(overview["Causes"].as_array().unwrap().len(), 20);
    assert_eq!(overview["Troubled"].as_array().unwrap().len(), 200);
    assert_eq!(overview["CauseCount"], 210);
    assert!(overview.to_string().len() < 50_000);

    let printed = run_cli(&agent, "status").await.out;
    // Of the 210 causes and 210 services, the command prints 20 and 200.
    assert!(printed.contains("\nand 190 more\n"));
    assert!(printed.ends_with("\nand 10 more\n"));
}

#[tokio::test]
async fn overview_blocking_query_wakes_on_output_change() {
    let agent = start_unhealthy_agent().await;
    let path = "/v1/internal/ui/overview";
    let index = get(agent.http_address(), path).await.index();
    let blocking_path = format!("{path}?index={index}");

    let change = agent.register_in_catalog(instance("web", "b", "warning", "disk 92 % full"));
    let (reply, ()) = tokio::join!(get(agent.http_address(), &blocking_path), change);

    assert!(reply.index() > index);
    eventually(async || read(&agent, "overview").await["Causes"][2]["Text"] == "disk 92 % full")
        .await;
}

#[tokio::test]
async fn history_filters_by_service_node_kind_and_time() {
    let agent = start_unhealthy_agent().await;
    let texts =
        async |query: &str| column(&read(&agent, &format!("history?{query}")).await, "Text");

    let newest = ["Node c failed", "web on c: new check web is critical"];
    assert_eq!(texts("service=WEB&limit=2").await, newest);
    assert_eq!(texts("service=mail").await, ["mail on a was registered"]);
    let registered = ["web on c was registered", "Node c was registered"];
    assert_eq!(texts("node=c&kind=registration").await, registered);
    // These two times lie before and after all changes.
    assert!(texts("until=1").await.is_empty());
    assert!(texts("since=99999999999999").await.is_empty());

    for (query, error) in [
        (
            "kind=x",
            "Invalid kind \"x\": expected one of status, registration, deregistration, membership, leadership, restore",
        ),
        ("limit=10001", "Invalid limit 10001: at most 10000"),
        ("since=noon", "Invalid since \"noon\": expected a number from 0 to 18446744073709551615"),
    ] {
        let line = format!("GET internal/ui/history?{query}");
        assert_eq!(status_and_text(agent.http_address(), &line, "").await, format!("400 {error}"));
    }
}

#[tokio::test]
async fn locks_are_listed_with_their_sessions() {
    let agent = TestAgent::start_registered().await;
    let id = create_session(agent.http_address(), json!({})).await;
    assert!(try_acquire(agent.http_address(), "a/b", &id).await);
    assert_eq!(read(&agent, "locks").await, json!([{"Key": "a/b", "Session": id}]));
}

#[tokio::test]
async fn status_prints_what_is_down_and_why() {
    let agent = start_unhealthy_agent().await;
    let leader = read(&agent, "overview").await["Leader"].clone();

    let finished = run_cli(&agent, "status").await;

    let template = "\
db is down

Servers:    1 of 1 alive, quorum is 1, leader is LEADER
Services:   1 down, 1 degraded, 4 total
Instances:  4 of 7 up
Nodes:      3 of 4 up
Tolerance:  1 of 1 servers, none may fail
Backup:     none is scheduled

Cause                   Instances  Since                 Services
dial tcp …: refused     2          TTTTTTTTTTTTTTTTTTTT  db
Node c does not answer  1          TTTTTTTTTTTTTTTTTTTT  web
disk 91 % full          1          TTTTTTTTTTTTTTTTTTTT  web

Service  State     Up      Since                 Why
db       down      0 of 2  TTTTTTTTTTTTTTTTTTTT  dial tcp …: refused
web      degraded  2 of 3  TTTTTTTTTTTTTTTTTTTT  Node c does not answer
";
    let expected = template.replace("LEADER", leader.as_str().unwrap());
    // The exit code 3 reports an outage.
    assert_eq!((finished.code, mask_times(&finished.out)), (3, expected));
}

#[tokio::test]
async fn exit_code_and_watch_output_of_status_command_follow_service_health() {
    let agent = TestAgent::start_registered().await;
    let address = format!("-http-addr={}", agent.http_address());
    let mut watch =
        command(program(), &["status", "-watch", &address]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();

    // Each case is the status of the check of `web` (`None` before `web` is registered), and the
    // expected exit code and first line. The second of the "2 services" is `consul`.
    for (status, code, headline) in [
        (None, 0, "Nothing is registered yet"),
        (Some("passing"), 0, "All 2 services are healthy"),
        (Some("warning"), 2, "No service is down, but 1 service is degraded"),
        (Some("critical"), 3, "web is down"),
    ] {
        if let Some(status) = status {
            // The check's output is a terminal escape sequence, which `herald status` must not
            // print.
            agent.register_in_catalog(instance("web", "a", status, "\u{1b}[2J")).await;
        }

        let finished = run_cli(&agent, "status").await;
        assert_eq!((finished.code, finished.out.lines().next()), (code, Some(headline)));
        assert!(!finished.out.contains('\u{1b}'));

        let watch_prints_headline = async {
            loop {
                let line = lines.next_line().await.unwrap().expect("the watch keeps running");
                if line == headline {
                    break;
                }
            }
        };
        tokio::time::timeout(PROCESS_TIMEOUT, watch_prints_headline).await.unwrap();
    }

    let unreachable = run_cli(&agent, "status -http-addr=127.0.0.1:1").await;
    assert_eq!((unreachable.code, unreachable.out.as_str()), (1, ""));
}

#[tokio::test]
async fn history_prints_the_oldest_change_first() {
    let agent = start_unhealthy_agent().await;
    agent.register_in_catalog(instance("mail", "a", "critical", "no route\nmore")).await;

    let finished = run_cli(&agent, "history -service=mail -since=1h").await;
    let expected = "\
Time                  Service  Change                                 From     To           Output
TTTTTTTTTTTTTTTTTTTT  mail     mail on a was registered                        10.0.0.1:80
TTTTTTTTTTTTTTTTTTTT  mail     mail on a: check mail turned critical  passing  critical     no route
";
    assert_eq!((finished.code, mask_times(&finished.out).as_str()), (0, expected));

    // No change is older than an hour.
    run_cli(&agent, "history -until=1h -format=json").await.assert_output(0, "[]\n", "");

    let limited = run_cli(&agent, "history -limit=1").await;
    assert_eq!(limited.err, "Showing the newest 1; raise -limit to see more.\n");
}

#[tokio::test]
async fn assets_have_csp_etag_and_compression() {
    let config = r#"{"ui": true, "ui_config": {"content_path": "a/b"}}"#;
    let agent = TestAgent::with_config(config).await;
    let fetch = async |path, headers| request(agent.http_address(), "GET", path, headers, "").await;

    let page = fetch("/a/b/", &[]).await;
    // The page embeds the relative path to the server's root, as HTML-escaped JSON.
    assert!(page.text().contains("&#34;root&#34;:&#34;../../&#34;"));
    let policy = page.header("Content-Security-Policy").unwrap();
    assert!(policy.starts_with("default-src 'none'; script-src 'self';"));

    let plain = fetch("/a/b/pages/keys.js", &[]).await;
    let gzipped = fetch("/a/b/pages/keys.js", &[("Accept-Encoding", "gzip")]).await;
    let unzipped = std::io::read_to_string(flate2::read::GzDecoder::new(&gzipped.body[..]));
    assert_eq!(unzipped.unwrap(), plain.text());

    let if_none_match = [("If-None-Match", plain.header("ETag").unwrap())];
    assert_eq!(fetch("/a/b/pages/keys.js", &if_none_match).await.status, 304);
    // Another file has another ETag.
    assert_eq!(fetch("/a/b/main.js", &if_none_match).await.status, 200);
    assert_eq!(fetch("/ui/", &[]).await.status, 404);

    // Each of these paths redirects to a relative URL.
    for (path, target) in
        [("/", "a/b/"), ("/a/b", "b/"), ("/a/b/dc1/nodes/n", "./../../#/dc1/nodes/n")]
    {
        assert_eq!(fetch(path, &[]).await.header("Location"), Some(target));
    }
}

#[tokio::test]
async fn headline_leads_with_the_node_that_explains_an_outage() {
    let agent = TestAgent::start_registered().await;
    for (service, node) in [("db", "a"), ("web", "a"), ("web", "b")] {
        agent.register_in_catalog(instance(service, node, "passing", "")).await;
    }
    let headline = async || read(&agent, "overview/catalog").await["Headline"].take();

    let dead = json!({"CheckID": "serfHealth", "Status": "critical"});
    agent.register_in_catalog(json!({"Node": "a", "Address": "10.0.0.1", "Check": dead})).await;
    assert_eq!(headline().await, "Node a does not answer, so db is down");

    agent.register_in_catalog(instance("db", "b", "passing", "")).await;
    assert_eq!(headline().await, "Node a does not answer, so 2 services are degraded");

    agent.register_in_catalog(instance("mail", "b", "critical", "refused")).await;
    assert_eq!(headline().await, "mail is down");

    agent.register_in_catalog(instance("mail", "a", "passing", "")).await;
    agent.register_in_catalog(json!({"Node": "b", "Address": "10.0.0.1", "Check": dead})).await;
    assert_eq!(headline().await, "db, mail and web are down");
}

#[tokio::test]
async fn history_shows_what_an_update_has_changed_and_each_restore() {
    let agent = TestAgent::start_registered().await;
    for (version, tag_override) in [("1", false), ("2", false), ("2", true)] {
        let service = json!({"Service": "web", "Meta": {"v": version, "team": "a"}, "EnableTagOverride": tag_override});
        agent
            .register_in_catalog(json!({"Node": "a", "Address": "10.0.0.1", "Service": service}))
            .await;
    }
    let directory = herald_testkit::Directory::new();
    for verb in ["save", "restore"] {
        let line = format!("snapshot {verb} {}/saved", directory.0.display());
        assert_eq!(run_cli(&agent, &line).await.code, 0);
    }

    let changes = read(&agent, "history?service=web").await;

    assert_eq!(changes[0]["Text"], "A snapshot was restored");
    assert_eq!(changes[0]["Time"], "T");
    assert_eq!(column(&changes, "From"), ["", "", "v=1", ""]);
    assert_eq!(column(&changes, "To"), ["", "", "v=2", "10.0.0.1:0"]);
}
