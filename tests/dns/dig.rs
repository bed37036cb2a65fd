//! Runs the real `dig` (bind9-dnsutils) against an agent: the commands that operators type must
//! work unchanged.

use std::net::SocketAddr;
use std::process::Stdio;

use serde_json::json;
use tokio::process::Command;

use crate::support::agent::TestAgent;
use crate::support::eventually;

/// Runs `dig` and returns its output.
async fn dig(server: SocketAddr, arguments: &str) -> String {
    let output = Command::new("dig")
        .args([
            // `-r` makes `dig` ignore `~/.digrc`.
            "-r",
            &format!("@{}", server.ip()),
            "-p",
            &server.port().to_string(),
        ])
        .args(["+time=1", "+tries=5"])
        .args(arguments.split_whitespace())
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await;
    String::from_utf8(output.expect("dig is installed").stdout).unwrap()
}

/// Starts an agent with three instances of `web` and an IPv6 node `six`, and waits until the
/// agent's own node is registered.
async fn agent() -> TestAgent {
    let agent = TestAgent::start().await;
    for number in 1..=3 {
        agent
            .register(json!({"ID": format!("web-{number}"), "Name": "web",
                "Address": format!("10.0.0.{number}"), "Port": 8000 + number}))
            .await;
    }
    agent
        .register_in_catalog(json!({"Node": "six", "Address": "2001:db8::6",
            "NodeMeta": {"rack": "7"}}))
        .await;
    eventually(async || !agent.query("consul NS").await.data().is_empty()).await;
    agent
}

/// Runs each query and asserts that its output has the expected lines, ignoring differences in
/// whitespace.
async fn assert_dig_output(cases: &[(&str, &[&str])]) {
    let agent = agent().await;
    for (arguments, expected) in cases {
        let output = dig(agent.dns(), arguments).await;
        let normalized: Vec<String> = output
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        for line in *expected {
            let found = normalized.iter().any(|output_line| output_line.contains(line));
            assert!(found, "dig {arguments}: {line:?} is missing in\n{output}");
        }

        // `dig` requests recursion by default, and warns that it is not available. Any other
        // warning is a bug in herald.
        let has_warning = output.replace("WARNING: recursion requested", "").contains("WARNING");
        assert!(!has_warning, "dig {arguments} prints a warning:\n{output}");
    }
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs dig"]
async fn services_are_answered() {
    assert_dig_output(&[
        (
            "web.service.consul SRV",
            &[
                "status: NOERROR",
                "flags: qr aa rd;",
                "ANSWER: 3, AUTHORITY: 0, ADDITIONAL:",
                "web.service.consul. 0 IN SRV 1 1 8002 0a000002.addr.dc1.consul.",
                "0a000003.addr.dc1.consul. 0 IN A 10.0.0.3",
            ],
        ),
        ("web.service.consul A", &["web.service.consul. 0 IN A 10.0.0.1", "ANSWER: 3"]),
        ("+tcp web.service.consul A", &["web.service.consul. 0 IN A 10.0.0.2", "(TCP)"]),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs dig"]
async fn nodes_are_answered() {
    assert_dig_output(&[
        ("six.node.consul AAAA", &["six.node.consul. 0 IN AAAA 2001:db8::6"]),
        ("six.node.consul TXT", &["six.node.consul. 0 IN TXT \"rack=7\""]),
        ("-x 2001:db8::6", &["IN PTR six.node.dc1.consul."]),
        ("-x 10.0.0.2", &["2.0.0.10.in-addr.arpa. 0 IN PTR web.service.dc1.consul."]),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs dig"]
async fn apex_has_soa_and_ns() {
    assert_dig_output(&[
        ("consul SOA", &["consul. 0 IN SOA ns.consul. hostmaster.consul."]),
        ("consul NS", &["consul. 0 IN NS n1.node.dc1.consul.", "n1.node.dc1.consul. 0 IN A"]),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs dig"]
async fn negative_answers_have_the_right_rcode_and_soa() {
    assert_dig_output(&[
        (
            "none.service.consul A",
            &["status: NXDOMAIN", "service.consul. 0 IN SOA ns.consul.", "AUTHORITY: 1"],
        ),
        (
            "web.service.consul AAAA",
            &["status: NOERROR", "ANSWER: 0, AUTHORITY: 1", "service.consul. 0 IN SOA ns.consul."],
        ),
        ("example.com A", &["status: REFUSED"]),
        // `-c CH` queries the class CHAOS instead of IN.
        ("web.service.consul A -c CH", &["status: REFUSED"]),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs dig"]
async fn edns_options_are_honoured() {
    assert_dig_output(&[
        ("+noedns web.service.consul A", &["ADDITIONAL: 0"]),
        ("+bufsize=600 web.service.consul SRV", &["; EDNS: version: 0, flags:; udp: 1232"]),
        // `+noednsneg` keeps `dig` from retrying with EDNS version 0.
        ("+edns=1 +noednsneg web.service.consul A", &["status: BADVERS"]),
        ("+dnssec web.service.consul A", &["; EDNS: version: 0, flags:; udp: 1232"]),
    ])
    .await;
}
