//! `herald demo`: registers services over HTTP and looks them up over DNS, step by step. It
//! verifies each answer and fails if one is wrong.

mod cluster;
mod shop;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use herald_agent::Agent;
use herald_config::{Config, Flags, Setting, SettingValue};
use herald_dns_client::{Answer, Question, send_query};
use herald_http_client::HttpClient;
use herald_types::Transport;

use super::interrupt::InterruptListener;
use super::{VERSION, print};

/// Timeout for one DNS query or HTTP request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The EDNS payload size that the queries advertise, as resolvers do.
const EDNS_PAYLOAD_BYTES: u16 = 1232;
const INSTANCES: [Instance; 3] = [
    Instance { id: "hello-1", address: "10.0.0.1", port: 8001 },
    Instance { id: "hello-2", address: "10.0.0.2", port: 8002 },
    Instance { id: "hello-3", address: "10.0.0.3", port: 8003 },
];

/// An instance of the demo's service.
#[derive(Clone, Copy)]
struct Instance {
    id: &'static str,
    address: &'static str,
    port: u16,
}

/// Starts an agent on free ports, registers three instances of a service, and queries them over
/// DNS. It then fails the check of one instance and queries again.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// Instead, run three servers and a client agent with a dozen services that call each other, some
    /// of them failing, and print the address of the console. It runs until you press ^C.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    cluster: bool,
    /// Keep the agent running afterwards, and print more commands to try.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    stay: bool,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    if options.cluster {
        return runtime.block_on(Box::pin(cluster::run()));
    }
    runtime.block_on(demonstrate(options))
}

async fn demonstrate(options: &Options) -> Result<()> {
    // Port 0 lets the system choose a free port, so that the demo can run next to a real agent.
    let any_port = |flag, key| Setting { flag, key, value: SettingValue::Number(0) };
    let config = Config::load(&Flags {
        development: true,
        settings: vec![
            any_port("dns-port", "ports.dns"),
            any_port("http-port", "ports.http"),
            any_port("serf-lan-port", "ports.serf_lan"),
            any_port("serf-wan-port", "ports.serf_wan"),
            any_port("server-port", "ports.server"),
        ],
        ..Flags::default()
    })?;
    let agent = Agent::start(&config).await.context("cannot start an agent")?;

    // Stop the agent even if a step failed.
    let result = show(&agent, options).await;
    agent.stop().await;
    result
}

/// Runs the steps of the demo against `agent`. With `-stay`, it then waits for an interrupt.
async fn show(agent: &Agent, options: &Options) -> Result<()> {
    let dns = *agent.dns_addresses().first().context("DNS is disabled")?;
    let http = *agent.http_addresses().first().context("HTTP is disabled")?;
    announce(&format!("An agent is running: HTTP on {http}, DNS on {dns} (UDP and TCP)."));

    let demo = Demo { dns, client: HttpClient::new(http.to_string().parse()?, None, TIMEOUT) };
    demo.register().await?;
    demo.show_all().await?;
    demo.show_failure().await?;
    if options.stay {
        demo.stay_running(http).await?;
    } else {
        announce("All answers were as expected. (herald demo -stay keeps the agent running.)");
    }
    Ok(())
}

/// Prints a heading for the next step.
fn announce(text: &str) {
    print(&format!("\n==> {text}\n"));
}

struct Demo {
    dns: SocketAddr,
    client: HttpClient,
}

impl Demo {
    async fn register(&self) -> Result<()> {
        announce(
            "Three instances of \"hello\" register over HTTP, each with a TTL check that passes:",
        );
        for Instance { id, address, port } in INSTANCES {
            let body = json!({
                "ID": id, "Name": "hello", "Address": address, "Port": port,
                "Check": {"TTL": "10m", "Status": "passing"},
            });
            self.put("/v1/agent/service/register", &body).await?;
        }
        Ok(())
    }

    async fn show_all(&self) -> Result<()> {
        announce("DNS returns all three immediately:");
        let answer = self.dig("hello.service.consul SRV").await?;
        expect("ports", &answer.ports(), &INSTANCES.map(|instance| instance.port))?;
        expect_glue(&answer, INSTANCES.len())?;

        let answer = self.dig("hello.service.consul A").await?;
        let addresses = INSTANCES.map(|instance| instance.address);
        expect("addresses", &answer.data(), &addresses)
    }

    async fn show_failure(&self) -> Result<()> {
        let [Instance { id: failed, .. }, healthy @ ..] = INSTANCES;
        announce(&format!("The check of {failed} fails:"));
        // The check of a service has the ID `service:<service ID>` by default.
        let path = format!("/v1/agent/check/fail/service:{failed}?note=out%20of%20order");
        self.put(&path, &Value::Null).await?;

        announce("DNS no longer returns that instance:");
        let answer = self.dig("hello.service.consul SRV").await?;
        expect("ports", &answer.ports(), &healthy.map(|instance| instance.port))?;
        expect_glue(&answer, healthy.len())
    }

    /// Prints and sends a request.
    async fn put(&self, path: &str, body: &Value) -> Result<()> {
        let body_text = match body {
            Value::Null => String::new(),
            body => format!("  {body}"),
        };
        print(&format!("PUT {path}{body_text}\n"));
        self.client.put(path, body).await?;
        Ok(())
    }

    /// Sends a DNS query and prints it with its answer.
    async fn dig(&self, name_and_type: &str) -> Result<Answer> {
        let ip = self.dns.ip();
        let port = self.dns.port();
        print(&format!("\n; <<>> herald {VERSION} <<>> @{ip} -p {port} {name_and_type}\n"));

        let question = name_and_type.parse::<Question>()?.with_edns(EDNS_PAYLOAD_BYTES);
        let answer = send_query(self.dns, Transport::Udp, &question, TIMEOUT).await?;
        print(&answer.to_string());
        Ok(answer)
    }

    async fn stay_running(&self, http: SocketAddr) -> Result<()> {
        let ip = self.dns.ip();
        let port = self.dns.port();
        let mut interruption = InterruptListener::listen()?;
        announce("The agent keeps running until you press ^C. Try these commands:");
        print(&format!(
            "dig @{ip} -p {port} hello.service.consul SRV\n\
             dig @{ip} -p {port} hello.service.consul A +tcp\n\
             dig @{ip} -p {port} -x 10.0.0.2\n\
             curl http://{http}/v1/health/service/hello?pretty\n\
             curl -X PUT http://{http}/v1/agent/check/pass/service:hello-1\n"
        ));
        interruption.wait().await;
        Ok(())
    }
}

/// Fails unless `found` equals `expected`.
fn expect<T, E>(what: &str, found: &[T], expected: &[E]) -> Result<()>
where
    T: PartialEq<E> + std::fmt::Debug,
    E: std::fmt::Debug,
{
    if found != expected {
        bail!("wrong answer: {what} {found:?}, expected {expected:?}");
    }
    Ok(())
}

/// Fails unless `count` SRV targets have a glue address (an address in the additional section),
/// which saves clients a second query.
fn expect_glue(answer: &Answer, count: usize) -> Result<()> {
    let targets = answer.targets();
    let glue_count = targets.iter().filter(|target| answer.glue(target).is_some()).count();
    ensure!(
        glue_count == count,
        "wrong answer: {glue_count} targets have a glue address, expected {count}"
    );
    Ok(())
}
