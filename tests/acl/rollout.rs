//! Follows the steps of "A running cluster" in `docs/acl.md`.

use herald_testkit::Directory;

use super::*;
use crate::support::cluster::SLOW_ELECTIONS;
use crate::support::load::Load;

/// No lookup and no write may fail. A client may retry a write at another agent only while its own
/// agent is restarting.
#[tokio::test(flavor = "multi_thread")]
async fn dry_run_leads_to_default_deny_under_load() {
    let directory = Directory::new();
    let configure = |acl: Value| directory.write("acl.json", &json!({"acl": acl}).to_string());
    let acl = |policy| json!({"enabled": true, "default_policy": policy, "enable_token_persistence": true});
    let flag = format!("-config-file={}", configure(json!({})).display());
    let mut cluster = TestCluster::start_with(3, &[&flag, SLOW_ELECTIONS]).await;
    let client = cluster.client_with("c1", 9, &[&flag]);
    wait_until_ready(&client).await;
    // As a member of `servers`, the client agent gets load and is restarted too.
    cluster.servers.push(client);
    let load = Load::start_for_restarts(&cluster).await;

    configure(acl("allow"));
    load.roll(&mut cluster).await;
    let first = &cluster.servers[0];
    let bootstrap = json!({"BootstrapSecret": ROOT}).to_string();
    assert_eq!(call(first, "", "PUT /v1/acl/bootstrap", &bootstrap).await.status, 200);

    // The load sends no token, so its requests use the agents' default token. That token plays the
    // part of an application's token.
    let application = grant(first, "").await;
    for agent in &cluster.servers {
        for (kind, body) in [
            ("agent", json!({"NodeIdentities": [{"NodeName": agent.name, "Datacenter": "dc1"}]})),
            ("dns", json!({"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]})),
        ] {
            let token = manage(agent, "PUT /v1/acl/token", body).await;
            set_agent_token(agent, kind, &text(&token["SecretID"])).await;
        }
        set_agent_token(agent, "default", &application.secret).await;
    }

    let suggested = async || suggested_rules(first, &application).await;
    // Review the suggestions, as an operator would. The load keeps inventing names, so write prefix
    // rules for those by hand. Then add the suggested rules until none is missing.
    wait_until(async || suggested().await.contains("service \"at-c1-")).await;
    let mut reviewed = rules("service:write:at-* node:write:node-at-* operator:read");
    wait_until(async || {
        application.set_rules(first, &reviewed).await;
        // These are the three servers and the client agent.
        load.wait_for_progress(&[0, 1, 2, 3]).await;
        let missing = suggested().await;
        reviewed += &missing;
        missing.is_empty()
    })
    .await;

    configure(acl("deny"));
    load.roll(&mut cluster).await;
    let client = cluster.servers.pop().unwrap();
    // `Load::finish` compares the servers' checksums, which takes permission to read everything.
    reviewed += &rules("key:read:* node:read:* query:read:* service:read:* session:read:*");
    application.set_rules(&client, &reviewed).await;
    load.finish(&cluster).await;
    assert_eq!(status(&client, "", "PUT /v1/kv/a").await, 403);
}

#[tokio::test]
async fn dry_run_reports_what_an_agent_in_sync_would_need_after_a_restart() {
    let acl = acl_flag(r#"default_policy = "allow""#);
    let cluster = TestCluster::start_with(1, &[&acl]).await;
    let client = cluster.client_with("c1", 9, &[&acl, r#"-hcl=service { name = "web" }"#]);
    cluster.wait_for_addresses("web", &[client.ip]).await;
    let suggested = async || manage(&client, "GET /v1/acl/dry-run", Value::Null).await.to_string();
    let is_reported = async || {
        let rules = suggested().await;
        rules.contains(r#"service \"web\" { policy = \"write\" }"#)
            && rules.contains("service_prefix")
    };
    wait_until(is_reported).await;

    // Clear the findings. The agent has nothing left to sync, but must report them again.
    manage(&client, "DELETE /v1/acl/dry-run", Value::Null).await;

    wait_until(is_reported).await;
}

#[tokio::test]
async fn dry_run_reports_more_services_than_fit_into_one_report() {
    let acl = acl_flag(r#"default_policy = "allow""#);
    // One report holds at most 256 rules for a token.
    let services: Vec<_> =
        (0..300).map(|number| format!(r#"-hcl=service {{ name = "s{number}" }}"#)).collect();
    let mut flags: Vec<_> = services.iter().map(String::as_str).collect();
    flags.push(&acl);
    let cluster = TestCluster::start_with(1, &flags).await;
    let server = &cluster.servers[0];
    // `s99` is the last of the names in sorted order.
    cluster.wait_for_addresses("s99", &[server.ip]).await;

    manage(server, "DELETE /v1/acl/dry-run", Value::Null).await;

    wait_until(async || {
        let suggested = manage(server, "GET /v1/acl/dry-run", Value::Null).await;
        suggested.to_string().matches(r#"service \"s"#).count() == services.len()
    })
    .await;
}
