#!/usr/bin/env bash
# turmoil-net 0.1.0 does not acknowledge a segment that it has received before. If one acknowledgement is lost and the
# receiver has nothing to send, the sender retransmits in vain over a healthy link, and the connection times out.
# TCP answers a duplicate with an acknowledgement (RFC 9293 §3.10.7.4).
#
# Output seen, after one write of 5 bytes and 100 rounds of delivery:
#   nothing lost: received Ok(5), next write Ok(5)
#   data lost once: received Ok(5), next write Ok(5)
#   acknowledgement lost once: received Ok(5), next write Err(TimedOut)
#
# Where it matters: a simulation with packet loss, whose connections then fail far more often than real ones.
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
use turmoil_net::Net;

fn poll<F: Future>(future: F) -> Poll<F::Output> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Loses the first packet that `lossy_sender` sends after the handshake.
fn scenario(mut lossy_sender: Option<IpAddr>) -> String {
    let mut net = Net::new();
    let client = net.add_host(CLIENT);
    let server = net.add_host(SERVER);
    let net = net.enter();
    let deliver = |lossy_sender: &mut Option<IpAddr>| {
        for _ in 0..100 {
            let mut packets = Vec::new();
            net.egress_all(&mut packets);
            for packet in packets {
                if lossy_sender.take_if(|sender| *sender == packet.src).is_none() {
                    net.deliver(packet);
                }
            }
        }
    };

    net.set_current(server);
    let Poll::Ready(Ok(listener)) = poll(TcpListener::bind((SERVER, 80))) else { panic!("bind") };
    net.set_current(client);
    let mut connecting = pin!(TcpStream::connect((SERVER, 80)));
    assert!(poll(&mut connecting).is_pending());
    deliver(&mut None);
    let Poll::Ready(Ok(sender)) = poll(connecting) else { panic!("connect") };

    sender.try_write(b"hello").unwrap();
    deliver(&mut lossy_sender);
    let next_write = sender.try_write(b"again").map_err(|error| error.kind());
    drop(sender);

    net.set_current(server);
    let Poll::Ready(Ok((receiver, _))) = poll(listener.accept()) else { panic!("accept") };
    let received = receiver.try_read(&mut [0; 16]).map_err(|error| error.kind());
    format!("received {received:?}, next write {next_write:?}")
}

const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
const SERVER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

fn main() {
    let mut has_changed = false;
    for (case, lossy_sender, expected) in [
        ("nothing lost", None, "received Ok(5), next write Ok(5)"),
        ("data lost once", Some(CLIENT), "received Ok(5), next write Ok(5)"),
        ("acknowledgement lost once", Some(SERVER), "received Ok(5), next write Err(TimedOut)"),
    ] {
        let seen = scenario(lossy_sender);
        println!("{case}: {seen}");
        has_changed |= seen != expected;
    }
    std::process::exit(has_changed.into());
}
RUST
echo "turmoil-net 0.1.0"
cargo run --quiet
