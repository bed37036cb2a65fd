//! TCP and UDP checks.
//!
//! `run` runs a check once, and `summary` formats the result as its status, a space and its output.

use std::time::Duration;

use tokio::net::UdpSocket;

use herald_health::CheckSettings;
use herald_types::Status;

use super::{assert_critical, run, settings, summary};
use crate::support::peers::{Peer, closed_port};

fn tcp(target: String) -> CheckSettings {
    settings(|settings| settings.tcp = target)
}

fn udp(target: String) -> CheckSettings {
    settings(|settings| settings.udp = target)
}

#[tokio::test]
async fn tcp_check_passes_if_the_target_accepts_the_connection() {
    // A peer without TLS that accepts connections and closes them.
    let peer = Peer::start(None, |_| async {}).await;
    let address = peer.address;
    assert_eq!(
        summary(&run(tcp(address.to_string())).await),
        format!("passing TCP connect {address}: Success")
    );

    let port = address.port();
    let by_name = run(tcp(format!("localhost:{port}"))).await;
    assert_eq!(summary(&by_name), format!("passing TCP connect localhost:{port}: Success"));
}

#[tokio::test]
async fn unreachable_tcp_target_is_critical() {
    let address = closed_port();
    assert_eq!(
        summary(&run(tcp(address.to_string())).await),
        format!("critical dial tcp {address}: connect: connection refused")
    );

    assert_critical(&run(tcp("127.0.0.1".to_owned())).await, "missing port");
    let unknown = run(tcp("no-such-host.invalid:80".to_owned())).await;
    assert_critical(&unknown, "lookup no-such-host.invalid");
}

#[tokio::test]
async fn unresponsive_tcp_target_times_out() {
    // Fill the accept backlog, so that further connections are neither accepted nor refused.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut waiting = Vec::new();
    for _ in 0..8 {
        let connect = tokio::net::TcpStream::connect(address);
        match tokio::time::timeout(Duration::from_millis(300), connect).await {
            Ok(stream) => waiting.push(stream.unwrap()),
            Err(_) => break,
        }
    }

    let mut check = tcp(address.to_string());
    check.timeout = Duration::from_millis(300);
    assert_eq!(summary(&run(check).await), format!("critical dial tcp {address}: i/o timeout"));
}

#[tokio::test]
async fn udp_check_fails_only_on_connection_refused() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let result = run(udp(address.to_string())).await;
    assert_eq!(summary(&result), format!("passing UDP connect {address}: Success"));

    let mut bytes = [0; 16];
    let (length, from) = silent.recv_from(&mut bytes).await.unwrap();
    assert_eq!(length, 0, "the datagram is empty");
    assert!(from.ip().is_loopback());

    drop(silent);
    let refused = run(udp(address.to_string())).await;
    assert_critical(&refused, "connection refused");
}

#[tokio::test]
async fn udp_check_passes_if_the_target_responds() {
    let peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = peer.local_addr().unwrap();
    let respond = async {
        let (_, from) = peer.recv_from(&mut [0; 16]).await.unwrap();
        peer.send_to(b"pong", from).await.unwrap();
    };

    let (result, ()) = tokio::join!(run(udp(address.to_string())), respond);
    assert_eq!(result.status, Status::Passing);
}

#[tokio::test]
async fn credentials_in_a_target_are_not_quoted() {
    let target = "app:secret@127.0.0.1:1";
    for check in [
        settings(|check| check.tcp = target.into()),
        settings(|check| check.udp = target.into()),
        settings(|check| check.grpc = target.into()),
    ] {
        let result = run(check).await;

        assert_critical(&result, "xxxxx@127.0.0.1:1");
        assert!(!result.output.contains("secret"), "{}", result.output);
    }
}
