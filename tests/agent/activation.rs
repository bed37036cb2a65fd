//! Socket activation: a parent process holds the sockets and passes them to successive agents, as
//! systemd does.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{TcpStream, UdpSocket};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::time::timeout;

use herald_testkit::Directory;

use crate::cli::{PROCESS_TIMEOUT, command, program, signal};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/peers/socket_parent.py");

/// A dedicated address, so that no other program holds a port on it.
const HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 88);

/// A DNS query for `web.service.consul A`, in wire format: a 12-byte header (ID 0x1234, RD set, one
/// question), then the name, the type and the class.
const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x03web\x07service\x06consul\0\0\x01\0\x01";

/// The running `socket_parent.py`, which holds the DNS and HTTP sockets and starts agents on
/// request.
struct Parent {
    _child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    directory: Directory,
    dns: SocketAddr,
    http: SocketAddr,
}

impl Parent {
    async fn start() -> Self {
        let directory = Directory::new();
        let parent = command("python3".as_ref(), &[SCRIPT, &HOST.to_string()])
            .args([directory.0.join("log").as_os_str(), program().as_os_str()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = parent.expect("python3 is installed");
        let input = child.stdin.take().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let ports = output.next_line().await.unwrap().expect("the parent prints its ports");
        let (dns, http) = ports.split_once(' ').unwrap();
        let address = |port: &str| SocketAddr::from((HOST, port.parse().unwrap()));
        Self { _child: child, input, output, directory, dns: address(dns), http: address(http) }
    }

    /// Starts an agent with the service `web`, and returns its process ID.
    async fn run(&mut self) -> u32 {
        let text = json!({"dns_config": {"workers": 2},
            "service": {"name": "web", "address": "10.0.0.1", "port": 80}});
        let file = self.directory.write("agent.json", &text.to_string());
        let arguments = json!([
            "agent",
            "-dev",
            format!("-config-file={}", file.display()),
            format!("-client={HOST}"),
            format!("-dns-port={}", self.dns.port()),
            format!("-http-port={}", self.http.port()),
            "-serf-lan-port=0",
            "-serf-wan-port=0",
            "-server-port=0",
        ]);
        // The parent starts an agent for each line of arguments, and prints its process ID.
        let line = format!("{arguments}\n");
        self.input.write_all(line.as_bytes()).await.unwrap();
        self.line().await.parse().unwrap()
    }

    /// Reads the next line that the parent prints.
    async fn line(&mut self) -> String {
        let line = timeout(PROCESS_TIMEOUT, self.output.next_line()).await;
        line.expect("the parent responds in time").unwrap().unwrap()
    }
}

/// Asserts that the wire-format response `answer` has RCODE NOERROR and one answer record.
fn assert_found(answer: &[u8]) {
    let rcode = answer[3] & 0x0f;
    let answer_count = u16::from_be_bytes([answer[6], answer[7]]);
    assert_eq!(rcode, 0, "{answer:02x?}");
    assert_eq!(answer_count, 1, "{answer:02x?}");
}

#[tokio::test]
#[ignore = "needs python3"]
async fn requests_sent_while_no_agent_runs_are_served_by_the_next_agent() {
    let mut parent = Parent::start().await;
    // Run two agents, one after the other, on the same sockets.
    for _ in 0..2 {
        // No agent is running, so these three requests wait in the sockets' queues.
        let datagram = UdpSocket::bind((HOST, 0)).await.unwrap();
        datagram.connect(parent.dns).await.unwrap();
        datagram.send(QUERY).await.unwrap();
        let mut stream = TcpStream::connect(parent.dns).await.unwrap();
        let length = u16::try_from(QUERY.len()).unwrap().to_be_bytes();
        stream.write_all(&[&length, QUERY].concat()).await.unwrap();
        let mut http = TcpStream::connect(parent.http).await.unwrap();
        let request =
            b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        http.write_all(request).await.unwrap();

        let agent = parent.run().await;
        let mut answer = [0; 512];
        let read = timeout(PROCESS_TIMEOUT, datagram.recv(&mut answer)).await;
        assert_found(&answer[..read.expect("UDP is answered").unwrap()]);
        let read = timeout(PROCESS_TIMEOUT, stream.read(&mut answer)).await;
        // Skip the two bytes of the TCP length prefix.
        assert_found(&answer[2..read.expect("TCP is answered").unwrap()]);
        let mut text = String::new();
        let read = timeout(PROCESS_TIMEOUT, http.read_to_string(&mut text)).await;
        read.expect("HTTP is answered").unwrap();
        assert!(text.starts_with("HTTP/1.1 200 "), "{text}");

        signal(agent, "TERM");
        assert_eq!(parent.line().await, "ended");
    }

    // The parent also passes a socket named `stray`, which matches no listener. Each of the two
    // agents must close it and log that.
    let log = std::fs::read_to_string(parent.directory.0.join("log")).unwrap();
    let closed = "closed an inherited socket because nothing is configured to listen on it: ";
    let lines = log.lines().filter(|line| line.contains(closed));
    let strays = lines.filter(|line| line.ends_with("(udp), named \"stray\""));
    assert_eq!(strays.count(), 2, "{log}");
}

#[tokio::test]
async fn server_without_quorum_reports_readiness_before_joining() {
    let directory = Directory::new();
    let path = directory.0.join("notify");
    let notify_socket = tokio::net::UnixDatagram::bind(&path).unwrap();
    // The join target never responds, so the join does not complete.
    let silent = std::net::TcpListener::bind((HOST, 0)).unwrap();
    let mut agent =
        command(program(), &["agent", "-server", "-bootstrap-expect=3", "-bind=127.0.0.1"]);
    agent
        .args(
            ["dns", "http", "serf-lan", "serf-wan", "server"].map(|name| format!("-{name}-port=0")),
        )
        .arg(format!("-data-dir={}", directory.0.display()))
        .arg(format!("-join={}", silent.local_addr().unwrap()))
        .env("NOTIFY_SOCKET", path);
    let _agent = agent.stdout(Stdio::null()).spawn().unwrap();

    let mut message = [0; 64];
    let length = timeout(PROCESS_TIMEOUT, notify_socket.recv(&mut message)).await.unwrap().unwrap();
    assert_eq!(&message[..length], b"READY=1\n");
}
