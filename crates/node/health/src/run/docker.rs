//! Docker checks: run a program in a container through the container engine's API socket.
//!
//! The engine calls such an execution an exec. A run of the check makes three requests: create the
//! exec, start it and read all its output, then fetch its exit code. The engine cannot kill an
//! exec, so after a timeout the program keeps running and its result is ignored.

use std::io;
use std::path::{Path, PathBuf};

use hyper::header::{CONNECTION, CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use serde_json::{Value, json};
use tokio::net::UnixStream;

use herald_http_client::encode;
use herald_http_client::exchange::{self, Body, ExchangeError, format_io_error};
use herald_types::excerpt::truncate_lossy;

use super::script::{TimedOut, status_from_exit_code};
use super::{RunContext, report};
use crate::CheckResult;
use crate::subprocess::TailBuffer;

/// Maximum size of a JSON response.
const MAX_JSON_BYTES: usize = 256 * 1024;
/// Maximum size of an error message from the engine.
const MAX_ERROR_BYTES: usize = 1_024;

/// Why the program of a Docker check has no exit code.
#[derive(Debug, thiserror::Error)]
pub(super) enum DockerError {
    #[error("dial unix {}: {}", .socket.display(), format_io_error(.source))]
    Connect { socket: PathBuf, source: io::Error },
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error("container engine: {0}")]
    Exchange(#[source] ExchangeError),
    /// The engine has refused a request. `message` is its explanation, or empty.
    #[error("container engine: {status}: {message}")]
    Refused { status: StatusCode, message: String },
    #[error("cannot parse the container engine's response: {0}")]
    Json(#[source] serde_json::Error),
    #[error("the container engine returned no exec ID")]
    NoExecId,
    /// The stream of the program's output has broken.
    #[error(transparent)]
    Output(ExchangeError),
    #[error("the container engine returned no exit code")]
    NoExitCode,
    #[error(transparent)]
    TimedOut(TimedOut),
}

pub(super) async fn run(
    run: RunContext<'_>,
    container: &str,
    args: &[String],
) -> Result<CheckResult, DockerError> {
    let execution = exec(run, container, args);
    run.deadline.within_or_else(execution, |limit| DockerError::TimedOut(TimedOut(limit))).await
}

async fn exec(
    run: RunContext<'_>,
    container: &str,
    args: &[String],
) -> Result<CheckResult, DockerError> {
    let socket = &run.runner.docker_socket;
    let id = create_exec(socket, container, args).await?;
    let output = start_exec(socket, &id, run.max_output_bytes).await?;
    // The exit code is available only after the output stream has ended.
    let code = read_exit_code(socket, &id).await?;
    Ok(report(status_from_exit_code(Some(code)), output))
}

/// Creates an exec, and returns its ID, encoded for use in a path.
async fn create_exec(
    socket: &Path,
    container: &str,
    args: &[String],
) -> Result<String, DockerError> {
    let path = format!("/containers/{}/exec", encode(container));
    let body = json!({"AttachStdout": true, "AttachStderr": true, "Cmd": args});
    let response = send_request(socket, &path, Some(body)).await?;
    let created = read_json(response).await?;
    let id = created.get("Id").and_then(Value::as_str).ok_or(DockerError::NoExecId)?;
    Ok(encode(id))
}

/// Starts an exec, reads all its output, and returns the last `max_bytes` of it.
async fn start_exec(socket: &Path, id: &str, max_bytes: usize) -> Result<String, DockerError> {
    // Without a TTY the engine multiplexes stdout and stderr, which `OutputDecoder` expects.
    let body = json!({"Detach": false, "Tty": false});
    let mut output_stream = send_request(socket, &format!("/exec/{id}/start"), Some(body)).await?;
    let mut output = OutputDecoder::new(max_bytes);
    while let Some(bytes) = output_stream.next().await.map_err(DockerError::Output)? {
        output.push(&bytes);
    }
    Ok(output.tail.into_string())
}

async fn read_exit_code(socket: &Path, id: &str) -> Result<i64, DockerError> {
    let response = send_request(socket, &format!("/exec/{id}/json"), None).await?;
    let state = read_json(response).await?;
    let code = state.get("ExitCode").and_then(Value::as_i64);
    code.ok_or(DockerError::NoExitCode)
}

/// Sends one request on a new connection: POST if there is a body, otherwise GET. If the response
/// has an error status, returns an error with the engine's message, if there is one.
async fn send_request(socket: &Path, path: &str, body: Option<Value>) -> Result<Body, DockerError> {
    let stream = UnixStream::connect(socket)
        .await
        .map_err(|source| DockerError::Connect { socket: socket.to_owned(), source })?;

    let (builder, body) = match body {
        Some(body) => (Request::post(path), body.to_string()),
        None => (Request::get(path), String::new()),
    };
    let request = builder
        // HTTP/1.1 requires a host, even on a Unix socket.
        .header(HOST, "docker")
        .header(CONNECTION, "close")
        .header(CONTENT_TYPE, "application/json")
        .body(http_body_util::Full::<hyper::body::Bytes>::from(body))?;
    let max_head_bytes = None;
    let response = exchange::send(Box::new(stream), request, max_head_bytes)
        .await
        .map_err(DockerError::Exchange)?;

    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }
    // The status is sufficient as an error message, so ignore a body that cannot be read.
    let error_body = read_json(response.into_body()).await.unwrap_or_default();
    let full_message = error_body.get("message").and_then(Value::as_str).unwrap_or_default();
    let message = truncate_lossy(full_message.as_bytes(), MAX_ERROR_BYTES);
    Err(DockerError::Refused { status, message })
}

async fn read_json(body: Body) -> Result<Value, DockerError> {
    let bytes = body.collect(MAX_JSON_BYTES).await.map_err(DockerError::Exchange)?;
    serde_json::from_slice(&bytes).map_err(DockerError::Json)
}

/// Decodes the engine's multiplexed output. Each frame has an 8-byte header: the first byte selects
/// stdout or stderr, and the last four are the payload length.
struct OutputDecoder {
    tail: TailBuffer,
    /// The bytes of the next frame's header that have arrived so far.
    header: Vec<u8>,
    /// Bytes of the current frame that have not arrived yet.
    remaining: usize,
}

impl OutputDecoder {
    const HEADER_BYTES: usize = 8;

    fn new(max_bytes: usize) -> Self {
        Self {
            tail: TailBuffer::new(max_bytes),
            header: Vec::with_capacity(Self::HEADER_BYTES),
            remaining: 0,
        }
    }

    fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.remaining == 0 {
                // A header may be split across chunks, so collect it first.
                let missing = Self::HEADER_BYTES - self.header.len();
                let (head, rest) = bytes.split_at(missing.min(bytes.len()));
                self.header.extend_from_slice(head);
                bytes = rest;
                // This matches only once all eight header bytes are there.
                if let [_, _, _, _, length @ ..] = self.header.as_slice()
                    && let Ok(length) = <[u8; 4]>::try_from(length)
                {
                    self.remaining =
                        usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                    self.header.clear();
                }
            } else {
                let (part, rest) = bytes.split_at(self.remaining.min(bytes.len()));
                self.tail.push(part);
                self.remaining -= part.len();
                bytes = rest;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_frames_split_at_any_point() {
        // Three frames: "ab" on stdout (1), then an empty frame and "cde" on stderr (2).
        let sent = [
            &[1, 0, 0, 0, 0, 0, 0, 2, b'a', b'b'][..],
            &[2, 0, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 0, 0, 0, 3, b'c', b'd', b'e'],
        ]
        .concat();
        for size in 1..=sent.len() {
            let mut output = OutputDecoder::new(100);
            for part in sent.chunks(size) {
                output.push(part);
            }
            assert_eq!(output.tail.into_string(), "abcde");
        }
    }
}
