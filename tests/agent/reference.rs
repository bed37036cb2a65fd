//! Generates the table in `docs/metrics.md` from the metrics that a server and a client agent
//! register.

use std::collections::BTreeMap;

use serde_json::json;

use herald_agent::Agent;
use herald_config::{Config, Flags};
use herald_document::page::{assert_sections, table};
use herald_runtime::metrics::Description;
use herald_testkit::Directory;

#[tokio::test]
async fn metrics_page_is_current() {
    // The table row of each metric, with the columns of `headings` below.
    let mut metrics: BTreeMap<String, [String; 4]> = BTreeMap::new();
    for (role, server) in [("servers", true), ("client agents", false)] {
        let directory = Directory::new();
        // Do not use development mode. It has no journal (the file in which an agent stores its
        // registrations), and so lacks the journal's metrics.
        let settings = json!({
            "server": server, "data_dir": directory.0.join("data"), "disable_remote_exec": false,
            "node_name": "n1", "bind_addr": "127.0.0.1",
            "ports": {"dns": 0, "http": 0, "serf_lan": 0, "serf_wan": 0, "server": 0},
        });
        let flags = Flags {
            files: vec![directory.write("agent.json", &settings.to_string())],
            ..Flags::default()
        };
        let agent = Agent::start(&Config::load(&flags).unwrap()).await.unwrap();

        for Description { name, kind, help } in agent.metrics().descriptions() {
            // Use the names and types that the Prometheus text format shows.
            let (suffix, kind) = match kind.as_str() {
                "counter" => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                kind => ("", kind),
            };
            let is_on_both_roles = metrics.contains_key(&name);
            let row = metrics.entry(name).or_insert_with_key(|name| {
                [format!("`{name}{suffix}`"), kind.to_owned(), role.to_owned(), help]
            });
            if is_on_both_roles {
                let [_, _, on, _] = row;
                "all".clone_into(on);
            }
        }
        agent.stop().await;
    }

    let headings = ["metric", "type", "on", "description"];
    // Compare the table with the generated section of the page.
    assert_sections("metrics.md", &[("metrics", table(headings, metrics.into_values()))]);
}
