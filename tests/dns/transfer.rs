//! Zone transfers from a running server. The end-to-end tests cover real secondary name servers.

use std::net::SocketAddr;
use std::time::Duration;

use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::RData;
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use herald_runtime::clock;
use herald_testkit::Directory;
use herald_types::Transport;

use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::eventually;

async fn serial(agent: &TestAgent) -> u32 {
    agent.query("consul SOA").await.serial().unwrap()
}

/// Returns the first message of a transfer, which holds the whole of a small zone.
async fn transfer(agent: &TestAgent) -> herald_dns_client::Answer {
    agent.query_over(Transport::Tcp, "consul AXFR".parse().unwrap()).await
}

/// Starts a server with `transfer_config` as its `dns_config.transfer`, and waits until it can
/// transfer the zone.
async fn primary(transfer_config: Value) -> TestAgent {
    let config = json!({"dns_config": {"transfer": transfer_config}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    agent.wait_until_registered().await;
    eventually(async || transfer(&agent).await.code() == ResponseCode::NoError).await;
    agent
}

/// A NOTIFY message that a secondary name server has received.
struct Notify {
    message: Message,
    serial: u32,
    sender: SocketAddr,
}

async fn receive_notify(socket: &UdpSocket) -> Notify {
    let mut buffer = [0; 512];
    let (length, sender) =
        tokio::time::timeout(TIMEOUT, socket.recv_from(&mut buffer)).await.unwrap().unwrap();
    let message = Message::from_vec(&buffer[..length]).unwrap();
    assert!(message.op_code == OpCode::Notify && message.authoritative);
    let RData::SOA(soa) = &message.answers[0].data else {
        panic!("{message}");
    };
    let serial = soa.serial;
    Notify { message, serial, sender }
}

#[tokio::test]
async fn serial_starts_at_the_current_time_and_counts_zone_changes() {
    let start = clock::since_epoch().as_secs();
    let agent = primary(json!({"allow": ["127.0.0.0/8"]})).await;
    let first = serial(&agent).await;
    assert!(u64::from(first) >= start);

    // Of these three writes, only the first registration changes the zone.
    agent.put("/v1/kv/key", json!(1)).await;
    let web = json!({"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "web"}});
    agent.register_in_catalog(web.clone()).await;
    agent.register_in_catalog(web).await;

    let zone = transfer(&agent).await;
    assert_eq!(serial(&agent).await, first + 1);
    assert_eq!(zone.serial(), Some(first + 1));
    assert!(zone.to_string().contains("web.service.consul."), "{zone}");
    agent.stop().await;
}

#[tokio::test]
async fn transfer_is_refused_to_unlisted_addresses_and_by_client_agents() {
    // The cases are a server without `allow`, a server that allows other addresses, and a client
    // agent.
    for config in [
        json!({}),
        json!({"dns_config": {"transfer": {"allow": ["192.0.2.0/24"]}}}),
        json!({"server": false, "dns_config": {"transfer": {"allow": ["127.0.0.0/8"]}}}),
    ] {
        let agent = TestAgent::with_config(&config.to_string()).await;
        let answer = transfer(&agent).await;
        assert_eq!(answer.code(), ResponseCode::Refused, "{config}");
        assert!(answer.message.answers.is_empty(), "{config}");
        agent.stop().await;
    }
}

#[tokio::test]
async fn reload_raises_the_serial_above_that_of_a_secondary_and_applies_soa_settings() {
    // The secondary name server, here another agent with a static zone, holds the zone of an
    // earlier cluster, whose serial ran far ahead of the clock.
    let secondary_serial = u32::try_from(clock::since_epoch().as_secs()).unwrap() + 100_000_000;
    let zones = Directory::new();
    zones.write(
        "consul.zone",
        &format!("@ 0 SOA ns.consul. host.consul. {secondary_serial} 1 1 1 1\n"),
    );
    let secondary =
        TestAgent::with_config(&json!({"domain": "other", "zones_dir": zones.0}).to_string()).await;

    let directory = Directory::new();
    directory.write("c.json", "{}");
    let agent = TestAgent::with_config_dir(&directory).await;

    for refresh in [11, 12] {
        let dns = json!({"soa": {"refresh": refresh}, "transfer": {"notify": [secondary.dns()]}});
        directory.write("c.json", &json!({"dns_config": dns}).to_string());
        agent.put("/v1/agent/reload", Value::Null).await;
        // This is the end of the SOA record: its refresh, retry, expire and minimum TTL fields.
        let timers = format!(" {refresh} 5 2419200 0");
        eventually(async || transfer(&agent).await.to_string().contains(&timers)).await;
        assert!((secondary_serial + 1..secondary_serial + 10).contains(&serial(&agent).await));
    }
    agent.stop().await;
    secondary.stop().await;
}

#[tokio::test]
async fn notify_is_retried_until_acknowledged_and_coalesces_changes() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let config = json!({"notify": [socket.local_addr().unwrap()], "notify_interval": "500ms"});
    let agent = primary(config).await;

    // Leave the messages unacknowledged until one repeats the zone's serial, which shows that the
    // agent retries. A new leader may still change the zone, so the serial is read each time.
    let mut previous = None;
    let current = loop {
        let announced = receive_notify(&socket).await.serial;
        if previous == Some(announced) && announced == serial(&agent).await {
            break announced;
        }
        previous = Some(announced);
    };

    let start = clock::now();
    let mut notify_count = 0;
    let change = async {
        for port in 1..=50 {
            let service = json!({"Service": "web", "Port": port});
            let registration = json!({"Node": "n2", "Address": "10.0.0.2", "Service": service});
            agent.register_in_catalog(registration).await;
        }
    };
    let acknowledge = async {
        loop {
            let Notify { message, serial, sender } = receive_notify(&socket).await;
            socket.send_to(&message.into_response().to_vec().unwrap(), sender).await.unwrap();
            notify_count += 1;
            // Each of the 50 registrations raises the serial by one, so this is the last NOTIFY.
            if serial == current + 50 {
                return;
            }
        }
    };
    tokio::join!(change, acknowledge);

    // The agent sent at most one NOTIFY per `notify_interval`.
    let elapsed = start.elapsed();
    let min_elapsed = Duration::from_millis(500) * (notify_count - 1);
    assert!(elapsed >= min_elapsed, "{notify_count} in {elapsed:?}");
    agent.stop().await;
}

#[tokio::test]
async fn zone_has_only_what_the_dns_token_may_read() {
    let acl = json!({
        "enabled": true, "default_policy": "deny",
        "tokens": {"initial_management": "root", "default": "root"},
    });
    let config = json!({"acl": acl, "dns_config": {"transfer": {"allow": ["127.0.0.0/8"]}}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    for (node, address, service) in
        [("a", "10.0.0.1", "web"), ("b", "10.0.0.2", "web"), ("a", "10.0.0.1", "vault")]
    {
        let registration =
            json!({"Node": node, "Address": address, "Service": {"Service": service}});
        agent.register_in_catalog(registration).await;
    }

    // The policy below allows the first two of these, and hides the other three.
    let names = ["web.service", "10.0.0.1", "vault.service", "b.node", "10.0.0.2"];
    let names_in_zone = async || -> Vec<&'static str> {
        let zone = transfer(&agent).await.to_string();
        names.into_iter().filter(|&name| zone.contains(name)).collect()
    };
    eventually(async || names_in_zone().await == names).await;
    let before = serial(&agent).await;

    let rules = r#"service "web" { policy = "read" } node "a" { policy = "read" }"#;
    agent.put("/v1/acl/policy", json!({"Name": "dns", "Rules": rules})).await;
    let secret = herald_acl::object::new_id();
    agent.put("/v1/acl/token", json!({"SecretID": secret, "Policies": [{"Name": "dns"}]})).await;
    agent.put("/v1/agent/token/dns", json!({"Token": secret})).await;

    eventually(async || names_in_zone().await == ["web.service", "10.0.0.1"]).await;
    // Without a new serial, secondaries would keep the hidden names.
    assert!(serial(&agent).await > before);
    agent.stop().await;
}
