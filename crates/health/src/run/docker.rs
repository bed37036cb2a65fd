//! Docker checks: run a program in a container through the engine's API socket.
//!
//! A run makes three requests: create the exec, start it and read all its output, then fetch its
//! exit code. The engine cannot kill an exec, so after a timeout the program keeps running and its
//! result is ignored.

use std::path::Path;

use hyper::Request;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST};
use serde_json::{Value, json};
use tokio::net::UnixStream;

use herald_client::exchange::{self, Body, reason};
use herald_client::http::encode;

use super::program::{judge_code, late};
use super::{Outcome, Run, report};
use crate::subprocess::Tail;

/// Maximum size of a JSON response.
const JSON_OCTETS_MAX: usize = 256 * 1024;
/// Maximum size of an error message from the engine.
const REFUSAL_OCTETS_MAX: usize = 1_024;

pub(super) async fn run(run: Run<'_>, container: &str, args: &[String]) -> Outcome {
    run.deadline.or_late(call(run, container, args), late).await
}

async fn call(run: Run<'_>, container: &str, args: &[String]) -> Outcome {
    let socket = &run.runner.docker_socket;
    let create = format!("/containers/{}/exec", encode(container));
    let body = json!({"AttachStdout": true, "AttachStderr": true, "Cmd": args});
    let created = read_json(ask(socket, &create, Some(body)).await?).await?;
    let id = created.get("Id").and_then(Value::as_str);
    let id = encode(id.ok_or("the container engine returned no exec ID")?);

    let body = json!({"Detach": false, "Tty": false});
    let mut started = ask(socket, &format!("/exec/{id}/start"), Some(body)).await?;
    let mut output = Output::new(run.octets_max);
    while let Some(octets) = started.next().await? {
        output.push(&octets);
    }
    drop(started);

    let state = read_json(ask(socket, &format!("/exec/{id}/json"), None).await?).await?;
    let code = state.get("ExitCode").and_then(Value::as_i64);
    let code = code.ok_or("the container engine returned no exit code")?;
    Ok(report(judge_code(Some(code)), output.tail.into_text()))
}

/// Sends one request on a new connection: POST if there is a body, otherwise GET. An error status
/// fails with the engine's message, if it has one.
async fn ask(socket: &Path, path: &str, body: Option<Value>) -> Result<Body, String> {
    let unreached = |error| format!("dial unix {}: {}", socket.display(), reason(&error));
    let stream = UnixStream::connect(socket).await.map_err(unreached)?;
    let (request, body) = match body {
        Some(body) => (Request::post(path), body.to_string()),
        None => (Request::get(path), String::new()),
    };
    let request = request
        .header(HOST, "docker")
        .header(CONNECTION, "close")
        .header(CONTENT_TYPE, "application/json")
        .body(body.into())
        .map_err(|error| error.to_string())?;
    let answer = exchange::send(Box::new(stream), request, None).await;
    let answer = answer.map_err(|error| format!("container engine: {error}"))?;
    let status = answer.status();
    if status.is_success() {
        return Ok(answer.into_body());
    }
    let refusal = read_json(answer.into_body()).await.unwrap_or_default();
    let message = refusal.get("message").and_then(Value::as_str);
    let message = super::text(message.unwrap_or_default().as_bytes(), REFUSAL_OCTETS_MAX);
    Err(format!("container engine: {status}: {message}"))
}

async fn read_json(body: Body) -> Result<Value, String> {
    let octets = body.collect(JSON_OCTETS_MAX).await;
    let octets = octets.map_err(|error| format!("container engine: {error}"))?;
    serde_json::from_slice(&octets)
        .map_err(|error| format!("cannot read the container engine's answer: {error}"))
}

/// Decodes the engine's multiplexed output. Each frame has an 8-byte header: the first byte selects
/// stdout or stderr, and the last four are the payload length.
struct Output {
    tail: Tail,
    head: Vec<u8>,
    /// Bytes of the current frame that have not arrived yet.
    left: usize,
}

impl Output {
    const HEAD_OCTETS: usize = 8;

    fn new(octets_max: usize) -> Self {
        Self {
            tail: Tail::new(octets_max),
            head: Vec::with_capacity(Self::HEAD_OCTETS),
            left: 0,
        }
    }

    fn push(&mut self, mut octets: &[u8]) {
        while !octets.is_empty() {
            if self.left == 0 {
                let missing = Self::HEAD_OCTETS - self.head.len();
                let (head, rest) = octets.split_at(missing.min(octets.len()));
                self.head.extend_from_slice(head);
                octets = rest;
                if let [_, _, _, _, length @ ..] = self.head.as_slice()
                    && let Ok(length) = <[u8; 4]>::try_from(length)
                {
                    self.left = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                    self.head.clear();
                }
            } else {
                let (part, rest) = octets.split_at(self.left.min(octets.len()));
                self.tail.push(part);
                self.left -= part.len();
                octets = rest;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_put_together_however_it_is_cut() {
        let sent = [
            &[1, 0, 0, 0, 0, 0, 0, 2, b'a', b'b'][..],
            &[2, 0, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 0, 0, 0, 3, b'c', b'd', b'e'],
        ]
        .concat();
        for size in 1..=sent.len() {
            let mut output = Output::new(100);
            for part in sent.chunks(size) {
                output.push(part);
            }
            assert_eq!(output.tail.into_text(), "abcde");
        }
    }
}
