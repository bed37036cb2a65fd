#!/usr/bin/env bash
# In turmoil-net 0.1.0, a client that gives up during the handshake takes the server's port for good. The half-open
# connection is reset but never freed, so the port cannot be bound again after the listener has closed. netstat shows
# no socket.
#
# Output seen:
#   connect completed, then closed: 0 sockets, bind Ok(())
#   connect abandoned: 0 sockets, bind Err(AddrInUse)
#
# Where it matters: a simulated server that restarts after any peer has had a connect timeout.
#
# Needs cargo. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "probe"
edition = "2021"

[dependencies]
turmoil-net = "=0.1.0"

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::future::Future;
use std::net::IpAddr;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use turmoil_net::shim::tokio::net::{TcpListener, TcpStream};
use turmoil_net::{netstat, Net};

const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
const SERVER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

fn poll<F: Future>(future: F) -> Poll<F::Output> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

fn scenario(completes: bool) -> String {
    let mut net = Net::new();
    let client = net.add_host(CLIENT);
    let server = net.add_host(SERVER);
    let net = net.enter();
    let deliver = || {
        for _ in 0..100 {
            let mut packets = Vec::new();
            net.egress_all(&mut packets);
            packets.into_iter().for_each(|packet| net.deliver(packet));
        }
    };

    net.set_current(server);
    let Poll::Ready(Ok(listener)) = poll(TcpListener::bind((SERVER, 80))) else { panic!("bind") };

    net.set_current(client);
    let mut connecting = Box::pin(TcpStream::connect((SERVER, 80)));
    assert!(poll(&mut connecting).is_pending());
    if completes {
        deliver();
        assert!(matches!(poll(&mut connecting), Poll::Ready(Ok(_))));
    }
    drop(connecting);
    deliver();

    net.set_current(server);
    drop(listener);
    deliver();
    let sockets = netstat(SERVER).entries.len();
    let Poll::Ready(bound) = poll(TcpListener::bind((SERVER, 80))) else { panic!("bind") };
    format!("{sockets} sockets, bind {:?}", bound.map(drop).map_err(|error| error.kind()))
}

fn main() {
    let mut has_changed = false;
    for (case, completes, expected) in [
        ("connect completed, then closed", true, "0 sockets, bind Ok(())"),
        ("connect abandoned", false, "0 sockets, bind Err(AddrInUse)"),
    ] {
        let seen = scenario(completes);
        println!("{case}: {seen}");
        has_changed |= seen != expected;
    }
    std::process::exit(has_changed.into());
}
RUST
echo "turmoil-net 0.1.0"
cargo run --quiet
