//! `herald monitor`, against a real agent and against scripted servers.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;

use super::agent::AgentProcess;
use super::{PROCESS_TIMEOUT, command, herald, program, signal};
use crate::support::eventually;
use crate::support::http::get;
use crate::support::script::{ScriptedServer, read_head, status};

/// The status line and headers of a chunked HTTP response.
const HEAD: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

/// The chunk of length 0, which ends a response.
const LAST_CHUNK: &str = "0\r\n\r\n";

/// Encodes `line` as one HTTP chunk.
fn chunk(line: &str) -> String {
    format!("{:x}\r\n{line}\r\n", line.len())
}

/// A running `herald monitor`.
struct Monitor {
    child: Child,
    /// The server's end of the connection.
    stream: TcpStream,
    /// The stdout of `child`.
    out: BufReader<tokio::process::ChildStdout>,
}

/// Starts `monitor` against a server that keeps the stream open, and waits until the first line is
/// printed.
async fn start_monitor() -> Monitor {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("-http-addr={}", listener.local_addr().unwrap());
    let mut child =
        command(program(), &["monitor", &address]).stdout(Stdio::piped()).spawn().unwrap();

    let (mut stream, _) = listener.accept().await.unwrap();
    read_head(&mut stream).await;
    let first = HEAD.to_owned() + &chunk("one\n");
    stream.write_all(first.as_bytes()).await.unwrap();

    let mut out = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    let read = tokio::time::timeout(PROCESS_TIMEOUT, out.read_line(&mut line)).await;
    read.expect("a line is printed immediately").unwrap();
    assert_eq!(line, "one\n");
    Monitor { child, stream, out }
}

async fn exit_code(mut child: Child) -> Option<i32> {
    let status = tokio::time::timeout(PROCESS_TIMEOUT, child.wait()).await;
    status.expect("the command exits in time").unwrap().code()
}

#[tokio::test]
async fn control_characters_are_escaped_except_in_json() {
    let json = "{\"message\":\"\\u001b\u{7f}\"}\n";
    for (format, sent, printed) in
        [(&[][..], "a\u{1b}[2J\tü\r\n", "a\\u{1b}[2J\tü\\r\n"), (&["-log-json"], json, json)]
    {
        let response = HEAD.to_owned() + &chunk(sent) + LAST_CHUNK;
        let script = ScriptedServer::start(vec![response]).await;
        let address = format!("-http-addr={}", script.address);
        let finished = herald(&[&["monitor", &address], format].concat()).await;
        assert_eq!(finished.out, printed);
    }
}

#[tokio::test]
async fn warning_about_rejected_rpc_connection_names_the_setting() {
    let limits = "limits { rpc_max_conns_per_client = 1 }";
    let mut agent = AgentProcess::start(program(), &["-dev", "-hcl", limits]).await;
    let http = ([127, 0, 0, 1], agent.port("HTTP")).into();
    let agent_self = get(http, "/v1/agent/self").await.json();
    let server_port = agent_self["DebugConfig"]["ServerPort"].as_u64().unwrap();
    let port = u16::try_from(server_port).unwrap();

    // Keep more connections open than the limit of one allows.
    let mut connections = Vec::new();
    for _ in 0..3 {
        connections.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
    }

    agent.wait_for_line(&["[WARN]", "127.0.0.1", "limits.rpc_max_conns_per_client"]).await;
    agent.child.kill().await.unwrap();
}

#[tokio::test]
async fn flags_are_sent_as_query_parameters() {
    for (arguments, expected) in [
        (&[][..], "GET /v1/agent/monitor?loglevel=info HTTP/1.1"),
        (
            &["-log-level=DEBUG", "-log-json"],
            "GET /v1/agent/monitor?loglevel=debug&logjson HTTP/1.1",
        ),
    ] {
        let response = HEAD.to_owned() + &chunk("a\n") + &chunk("b\n") + LAST_CHUNK;
        let mut script = ScriptedServer::start(vec![response]).await;
        let address = format!("-http-addr={}", script.address);
        let finished = herald(&[&["monitor", &address], arguments].concat()).await;
        let text = "The log stream ended: the agent has stopped or crashed.\n";
        finished.assert_output(1, "a\nb\n", text);
        let request = script.request().await;
        assert_eq!(request.lines().next(), Some(expected));
    }
}

#[tokio::test]
async fn monitor_exits_with_0_on_a_signal() {
    for name in ["INT", "TERM"] {
        let Monitor { child, stream, mut out } = start_monitor().await;
        signal(child.id().unwrap(), name);
        assert_eq!(exit_code(child).await, Some(0));
        let mut rest = String::new();
        out.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "");
        drop(stream);
    }
}

#[tokio::test]
async fn monitor_exits_when_its_stdout_is_closed() {
    let Monitor { mut child, mut stream, out } = start_monitor().await;
    drop(out);
    let more = chunk("two\n");
    eventually(async || {
        // The command may have exited already.
        drop(stream.write_all(more.as_bytes()).await);
        child.try_wait().unwrap().is_some()
    })
    .await;
    assert_eq!(exit_code(child).await, Some(0));
}

#[tokio::test]
async fn error_response_is_printed() {
    let text = "Bad request: Unknown log level: bogus";
    let script = ScriptedServer::start(vec![status("400 Bad Request", text)]).await;
    let address = format!("-http-addr={}", script.address);
    let finished = herald(&["monitor", "-log-level", "bogus", &address]).await;
    let printed = format!("Error starting monitor: Unexpected response code: 400 ({text})\n");
    finished.assert_output(1, "", &printed);
}

#[tokio::test]
async fn a_connection_that_breaks_is_an_error() {
    // The server closes the connection without sending the final chunk.
    let script = ScriptedServer::start(vec![HEAD.to_owned() + &chunk("a\n")]).await;
    let address = format!("-http-addr={}", script.address);
    let finished = herald(&["monitor", &address]).await;
    assert_eq!((finished.code, finished.out.as_str()), (1, "a\n"));
    assert!(finished.err.starts_with("Error starting monitor: Get "), "{}", finished.err);
}

#[tokio::test]
async fn log_of_a_real_agent_is_streamed_at_the_requested_level() {
    // The agent's own log omits warnings, but the monitor requests them.
    let agent = AgentProcess::start(program(), &["-dev", "-log-level=error"]).await;
    let address = format!("-http-addr=127.0.0.1:{}", agent.port("HTTP"));
    let mut child = command(program(), &["monitor", &address, "-log-level=info"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();

    // The name `a_b.c` is not a valid host name, so registering it logs a warning. The monitor may
    // not have subscribed yet, so repeat the registration until the monitor prints the warning.
    let first_warning = tokio::time::timeout(PROCESS_TIMEOUT, async {
        loop {
            let name = "-name=a_b.c";
            herald(&["services", "register", &address, name]).await;
            herald(&["services", "deregister", &address, "-id=a_b.c"]).await;
            let poll_timeout = std::time::Duration::from_millis(500);
            while let Ok(read) = tokio::time::timeout(poll_timeout, lines.next_line()).await {
                let line = read.unwrap().unwrap();
                if line.contains("[WARN]") {
                    return line;
                }
            }
        }
    });
    let line = first_warning.await.expect("the agent logs something");
    let fragment = "[WARN]  local: the service name is not a valid host name";
    assert!(line.contains(fragment), "{line}");

    agent.stop_with("TERM").await;
    let result = tokio::time::timeout(PROCESS_TIMEOUT, child.wait_with_output()).await;
    let finished = result.expect("monitor exits with the agent").unwrap();
    assert_eq!(finished.status.code(), Some(1));
    let stderr = String::from_utf8(finished.stderr).unwrap();
    assert_eq!(stderr, "The log stream ended: the agent has stopped or crashed.\n");
}
