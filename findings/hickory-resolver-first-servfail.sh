#!/usr/bin/env bash
# hickory-resolver fails a lookup at the first SERVFAIL or REFUSED, although its other name server has the answer.
#
# It asks two name servers at once by default, and takes the first response, also if that is an error. Its retries meet
# the same race. A broken server usually responds sooner than one that has to resolve the name, so it wins each time.
# RFC 1034 §5.3.3 has a resolver drop such a server and go on, and glibc does.
#
# Where it matters: a list of recursors, one of which has lost its uplink or refuses this client. A resolver for each
# address, asked in turn, cures it.
#
# Needs cargo. Exits with 1 if the behaviour has changed.
set -euo pipefail

version=0.26.3
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

mkdir src
cat >Cargo.toml <<TOML
[package]
name = "probe"
edition = "2024"

[dependencies]
hickory-net = "=$version"
hickory-proto = "=$version"
hickory-resolver = { version = "=$version", default-features = false, features = ["tokio"] }
once_cell = "1" # without its feature std, hickory-proto does not link
tokio = { version = "1", features = ["macros", "rt"] }
TOML
cat >src/main.rs <<'RUST'
use std::net::UdpSocket;
use std::time::Duration;

use hickory_resolver::Resolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::{RData, Record, rdata::A};

/// Starts a name server that gives an address after 20 ms, or an error at once.
fn serve(code: ResponseCode) -> NameServerConfig {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || loop {
        let mut buffer = [0; 512];
        let (length, client) = socket.recv_from(&mut buffer).unwrap();
        let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
        message.metadata.response_code = code;
        if code == ResponseCode::NoError {
            std::thread::sleep(Duration::from_millis(20));
            let name = message.queries[0].name().clone();
            message.add_answer(Record::from_rdata(name, 0, RData::A(A::new(192, 0, 2, 1))));
        }
        socket.send_to(&message.to_vec().unwrap(), client).unwrap();
    });
    let mut config = NameServerConfig::udp(address.ip());
    config.connections[0].port = address.port();
    config
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    for other in [ResponseCode::NoError, ResponseCode::ServFail, ResponseCode::Refused] {
        let config = ResolverConfig::from_name_servers(vec![serve(ResponseCode::NoError), serve(other)]);
        let resolver = Resolver::builder_with_config(config, TokioRuntimeProvider::new()).build().unwrap();
        let mut answered = 0;
        for host in 0..10 {
            answered += usize::from(resolver.ipv4_lookup(format!("h{host}.example.org.")).await.is_ok());
        }
        println!("the first server has the address, the second says {other:?}: {answered} of 10 lookups succeed");
        if (answered == 10) != (other == ResponseCode::NoError) {
            std::process::exit(1);
        }
    }
}
RUST
echo "hickory-resolver $version"
cargo run --quiet
