//! What agents listen on and advertise: IPv6 alone, and an address that nobody can reach.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};

use herald_dns_client::{Question, send_query};
use herald_http_client::HttpClient;
use herald_testkit::Directory;
use herald_types::Transport;

use crate::support::cluster::{FAST_TIMERS, SLOW_SUSPICION, Server, TestCluster, wait_until};
use crate::support::loopback;
use crate::support::network::{Network, run};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the address of machine `number` on the bridge `servers`.
fn ipv6(number: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number.into())
}

/// Replaces the IPv4 addresses of machine `number` with one IPv6 address, and starts an agent there.
fn start_on_ipv6(network: &Network, number: u8, flags: &str) -> Server {
    let namespace = network.namespace(number);
    let setup =
        format!("ip -4 address flush up && ip address add {}/64 dev servers nodad", ipv6(number));
    run(&["ip", "netns", "exec", &namespace, "sh", "-c", &setup]).unwrap();

    let directory = Directory::new();
    directory.write("timers.json", FAST_TIMERS);
    let name = format!("n{number}");
    let line = format!(
        "agent -node={name} -data-dir=data -config-file=timers.json -client=0.0.0.0 \
         -retry-join=fd00::1 -retry-join=[fd00::2]:8301 -retry-interval=200ms {flags}"
    );
    let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    // `Server` requires an IPv4 address, which this agent does not have.
    let mut agent = Server::new(&name, Ipv4Addr::UNSPECIFIED, directory, &arguments);
    agent.wrapper = ["ip", "netns", "exec", &namespace].map(str::to_owned).into();
    agent.start();
    agent
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn cluster_works_on_ipv6_alone() {
    let network = Network::new("ipv6", 4);
    // Give the test itself an address on the bridge, so that it can reach the agents. `nodad` skips
    // duplicate address detection, so the address is usable at once.
    run(&["ip", "address", "add", "fd00::ff/64", "dev", "servers", "nodad"]).unwrap();
    let _agents = [
        start_on_ipv6(&network, 1, "-server -bootstrap-expect=3 -advertise=fd00::1"),
        start_on_ipv6(&network, 2, "-server -bootstrap-expect=3 -bind=::"),
        start_on_ipv6(&network, 3, "-server -bootstrap-expect=3 -bind=fd00::3"),
        start_on_ipv6(&network, 4, "-advertise=fd00::4"),
    ];
    let client_agent = HttpClient::new("[fd00::4]:8500".parse().unwrap(), None, TIMEOUT);

    wait_until(async || client_agent.put("/v1/kv/key", &json!(1)).await.is_ok()).await;
    let service = json!({"Name": "web", "Port": 80});
    client_agent.put("/v1/agent/service/register", &service).await.unwrap();

    let peers: Value = client_agent.get("/v1/status/peers").await.unwrap();
    assert!(peers.as_array().unwrap().contains(&json!("[fd00::2]:8300")), "{peers}");
    let question: Question = "web.service.consul AAAA".parse().unwrap();
    for number in 1..=4 {
        let server = SocketAddr::from((ipv6(number), 8600));
        for transport in [Transport::Udp, Transport::Tcp] {
            wait_until(async || {
                let answer = send_query(server, transport, &question, TIMEOUT).await;
                answer.is_ok_and(|answer| answer.data() == ["fd00::4"])
            })
            .await;
        }
    }
}

#[tokio::test]
async fn agent_that_nobody_reaches_says_so() {
    // An agent warns that no member reaches it only after 30 probes. With short probes, that takes
    // only a few seconds.
    let probes = r#"-hcl=gossip_lan { probe_interval = "100ms", probe_timeout = "20ms" }"#;
    let cluster = TestCluster::start(1).await;
    // The agent advertises this address, but listens on the one that ends in 9.
    let elsewhere = loopback(99);

    let advertise = format!("-advertise={elsewhere}");
    let agent = cluster.client_with("lost", 9, &[&advertise, probes, SLOW_SUSPICION]);

    let warning = format!("none reaches it over UDP at {elsewhere}:8301");
    wait_until(async || agent.log().contains(&warning)).await;
    assert!(agent.log().contains(&format!("advertises {elsewhere}, but listens only on")));
}
