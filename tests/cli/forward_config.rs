//! `herald forward-config`, which prints the configuration that makes a DNS resolver forward
//! queries to agents. The end-to-end tests feed its output to real resolvers.

use std::net::TcpListener;

use serde_json::json;

use super::{Finished, herald, run_cli};
use crate::support::agent::TestAgent;

async fn forward_config(arguments: &str) -> Finished {
    let line = format!("forward-config {arguments}");
    herald(&line.split_whitespace().collect::<Vec<_>>()).await
}

/// Asserts that the command succeeded, and returns the printed lines that are not comments. A
/// comment starts with `#`, or with `--` in Lua.
#[track_caller]
fn settings(finished: &Finished) -> Vec<&str> {
    assert_eq!((finished.code, finished.err.as_str()), (0, ""));
    let lines = finished.out.lines().map(str::trim);
    lines.filter(|line| !line.starts_with(['#', '-'])).collect()
}

#[track_caller]
fn assert_rejected(finished: &Finished, reason: &str) {
    assert_eq!((finished.code, finished.out.as_str()), (1, ""));
    assert!(finished.err.contains(reason), "{}", finished.err);
}

#[tokio::test]
async fn address_and_domains_are_read_from_the_agent() {
    // `forward-config` rejects an agent whose DNS port is 0, so pick a free port. Retry if another
    // test binds that port first.
    let agent = loop {
        let free_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let config = json!({
            "ports": {"dns": free_port}, "addresses": {"dns": "0.0.0.0"},
            "domain": "Example.Internal.", "alt_domain": "consul",
        });
        match TestAgent::try_with_config(&config.to_string()).await {
            Ok(agent) => break agent,
            Err(error) => assert!(format!("{error:?}").contains("AddrInUse"), "{error}"),
        }
    };

    let server = format!("DNS=127.0.0.1:{}", agent.dns().port());
    let both_domains = run_cli(&agent, "forward-config systemd-resolved").await;
    let domains = "Domains=~example.internal ~consul";
    assert_eq!(settings(&both_domains), ["[Resolve]", &server, domains]);

    let single_domain = run_cli(&agent, "forward-config systemd-resolved -domain consul").await;
    assert_eq!(settings(&single_domain), ["[Resolve]", &server, "Domains=~consul"]);
}

#[tokio::test]
async fn agent_without_a_fixed_dns_port_is_rejected_with_advice() {
    for (port, reason) in [(-1, "DNS is disabled"), (0, "a new DNS port at each start")] {
        let agent = TestAgent::with_config(&json!({"ports": {"dns": port}}).to_string()).await;
        assert_rejected(&run_cli(&agent, "forward-config unbound").await, reason);
    }
}

#[tokio::test]
async fn each_resolver_gets_its_own_file_and_address_syntax() {
    // Columns: the resolver, a part of the path in the first line of the output, and a part of the
    // output that names the agents.
    for (resolver, file, servers) in [
        ("systemd-resolved", "/etc/systemd/", "=10.0.0.1:53 [::1]:53"),
        ("dnsmasq", "/etc/dnsmasq.d/", "#53\nserver=/consul/::1#53"),
        ("unbound", "/etc/unbound/", "@53\n    stub-addr: ::1@53"),
        ("bind", "/etc/bind/", "{ 10.0.0.1 port 53; ::1 port 53; }"),
        ("coredns", "Corefile", "forward . 10.0.0.1:53 [::1]:53"),
        ("knot-resolver", "kresd.conf", "{'10.0.0.1@53', '::1@53'}"),
        ("pdns-recursor", "/etc/powerdns/", "=10.0.0.1:53;[::1]:53"),
        ("resolv.conf", "/etc/resolv.conf", ".1\nnameserver ::1\n"),
    ] {
        let arguments = format!("{resolver} -dns-addr 10.0.0.1:53 -dns-addr [::1]:53");
        let Finished { out, err, .. } = forward_config(&arguments).await;
        let first_line = out.lines().next().unwrap_or_default();
        assert!(first_line.contains(file) && out.contains(servers), "{out}{err}");
    }
}

#[tokio::test]
async fn failover_settings_appear_only_for_several_agents() {
    for (resolver, line) in [("dnsmasq", "all-servers"), ("coredns", "failover SERVFAIL REFUSED")] {
        // The default port is 8600, so `[::1]:8600` is the same agent as `::1`.
        for (second, expected) in [("[::1]:8600", false), ("10.0.0.2", true)] {
            let arguments = format!("{resolver} -dns-addr ::1 -dns-addr {second}");
            let finished = forward_config(&arguments).await;
            assert_eq!(settings(&finished).contains(&line), expected, "{arguments}");
        }
    }
}

#[tokio::test]
async fn reverse_zones_cover_exactly_the_network() {
    for (network, zones) in [
        ("10.0.0.0/8", "~10.in-addr.arpa"),
        ("172.16.0.0/15", "~16.172.in-addr.arpa ~17.172.in-addr.arpa"),
        ("10.1.2.3/32", "~3.2.1.10.in-addr.arpa"),
        ("fc00::/7", "~c.f.ip6.arpa ~d.f.ip6.arpa"),
        ("2001:db8::/32", "~8.b.d.0.1.0.0.2.ip6.arpa"),
    ] {
        let arguments = format!("systemd-resolved -dns-addr ::1 -reverse {network}");
        let finished = forward_config(&arguments).await;
        // `Domains=` follows the lines `[Resolve]` and `DNS=`.
        assert_eq!(settings(&finished)[2], format!("Domains=~consul {zones}"));
    }
}

#[tokio::test]
async fn bad_input_is_rejected_with_the_reason() {
    for (arguments, reason) in [
        ("", "needs a resolver: systemd-resolved, dnsmasq"),
        ("named", "expected one of systemd-resolved, dnsmasq"),
        ("bind unbound", "unexpected argument \"unbound\""),
        ("bind -http-addr 127.0.0.1:1", "with -dns-addr, no agent"),
        ("bind -dns-addr agent.example", "needs an IP address"),
        ("bind -dns-addr 0.0.0.0", "wildcard"),
        ("bind -dns-addr 10.0.0.1:0", "port 0"),
        ("bind -dns-addr [fe80::1%2]:53", "needs no interface"),
        ("bind -domain a\";b", "must consist of labels"),
        ("bind -domain .", "must consist of labels"),
        ("bind -reverse 10.0.0.0", "invalid CIDR address"),
        ("bind -reverse 10.1.2.3/8", "did you mean 10.0.0.0/8?"),
        ("bind -reverse ::/0", "all reverse lookups"),
        ("-secondary unbound", "expected one of bind, knot, nsd"),
        ("-secondary bind unbound", "no resolver or -reverse"),
        ("bind -key-name k", "need -secondary"),
        ("-secondary nsd -dns-addr ::1 -key-name k", "the key k needs -key-file"),
        ("-secondary nsd -dns-addr ::1 -key-file /none", "needs -key-name"),
        ("-secondary nsd -dns-addr ::1 -key-name k -key-file /none", "Cannot read /none"),
        ("-secondary nsd -dns-addr ::1 -key-name k -key-file /dev/null", "at least 16 are needed"),
        ("resolv.conf -dns-addr ::1", "agent with -dns-port=53"),
        (
            "resolv.conf -dns-addr [::1]:53 -dns-addr [::2]:53 -dns-addr [::3]:53",
            "at most 2 agents, but 3 were given",
        ),
    ] {
        assert_rejected(&forward_config(arguments).await, reason);
    }
}
