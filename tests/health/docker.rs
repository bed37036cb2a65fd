//! Docker checks, against a fake Docker Engine and against a real one.
//!
//! `run` runs a check once against the engine at a given socket, with at most 4,096 bytes of
//! output. `summary` formats the result as its status, a space and its output.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;

use herald_health::{CheckResult, CheckSettings, RunnerConfig};
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_testkit::Directory;
use herald_types::Status;

use super::{assert_critical, run_with, settings, summary};
use crate::support::peers::{http_response, read_request};

/// Returns the settings of a check that runs `args` in `container`.
fn in_container(container: &str, args: &[&str]) -> CheckSettings {
    settings(|settings| {
        container.clone_into(&mut settings.docker_container_id);
        settings.args = args.iter().map(ToString::to_string).collect();
    })
}

async fn run(socket: &Path, settings: CheckSettings) -> CheckResult {
    let config = RunnerConfig { docker_socket: socket.to_owned(), ..RunnerConfig::default() };
    run_with(config, settings).await
}

/// A fake Docker Engine with one container, `web`. It treats the two arguments of a check's command
/// as `output` and `code`. The simulated command prints `output` to stdout and `!` to stderr, and
/// exits with `code`.
struct FakeEngine {
    tasks: Tasks,
    socket: PathBuf,
    _directory: Directory,
}

impl FakeEngine {
    fn start() -> Self {
        let directory = Directory::new();
        let socket = directory.0.join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let tasks = Tasks::new();
        tasks.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let request = read_request(&mut stream).await;
                let bytes = reply(&request);
                let _ = stream.write_all(&bytes).await;
                let _ = stream.shutdown().await;
            }
        });
        Self { tasks, socket, _directory: directory }
    }
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

/// Builds the fake engine's response to `request`, in the format of Docker Engine API 1.41.
fn reply(request: &str) -> Vec<u8> {
    let (head, body) = request.split_once("\r\n\r\n").unwrap_or((request, ""));
    let mut request_line = head.split(' ');
    let method = request_line.next().unwrap();
    let path = request_line.next().unwrap();
    match (method, path) {
        ("POST", "/containers/web/exec") => {
            let body: serde_json::Value = serde_json::from_str(body).unwrap();
            // The exec ID is `{output}-{code}`, so that later requests can be answered without
            // keeping state.
            let id = format!("{}-{}", body["Cmd"][0], body["Cmd"][1]).replace('"', "");
            http_response("201 Created", &format!("{{\"Id\":\"{id}\"}}")).into()
        }
        // Starts the command, and streams its output.
        ("POST", path) if path.starts_with("/exec/") => {
            let output = path.trim_start_matches("/exec/").split('-').next().unwrap();
            let mut bytes = b"HTTP/1.1 200 OK\r\n\
                Content-Type: application/vnd.docker.raw-stream\r\n\r\n"
                .to_vec();
            // Each frame has an 8-byte header with the stream (1 is stdout, 2 is stderr) and the
            // length.
            for (stream, text) in [(1, output), (2, "!")] {
                let length = u8::try_from(text.len()).unwrap();
                bytes.extend([stream, 0, 0, 0, 0, 0, 0, length]);
                bytes.extend(text.as_bytes());
            }
            bytes
        }
        // Inspects the finished command.
        ("GET", path) => {
            let code = path.trim_end_matches("/json").rsplit('-').next().unwrap();
            http_response("200 OK", &format!("{{\"Running\":false,\"ExitCode\":{code}}}")).into()
        }
        _ => http_response("404 Not Found", r#"{"message":"No such container: db"}"#).into(),
    }
}

#[tokio::test]
async fn container_exit_code_determines_the_status() {
    let engine = FakeEngine::start();
    for (code, expected) in
        [("0", "passing up!"), ("1", "warning up!"), ("2", "critical up!"), ("137", "critical up!")]
    {
        let result = run(&engine.socket, in_container("web", &["up", code])).await;
        assert_eq!(summary(&result), expected);
    }

    let missing = run(&engine.socket, in_container("db", &["up", "0"])).await;
    assert_critical(&missing, "No such container: db");
}

#[tokio::test]
async fn without_an_engine_the_check_is_critical() {
    let check = in_container("web", &["true"]);
    let result = run(Path::new("/no/such/docker.sock"), check).await;
    assert_critical(&result, "dial unix /no/such/docker.sock");
}

/// A container in the real engine, removed on drop.
struct Container(String);

impl Container {
    /// Starts a container that holds only a static busybox. The error says why that was not
    /// possible.
    fn start() -> anyhow::Result<Self> {
        let candidates = ["/bin/busybox", "/usr/bin/busybox"];
        let Some(busybox) = candidates.into_iter().find(|path| is_static_program(path)) else {
            anyhow::bail!("there is no static busybox (package busybox-static)");
        };
        docker(&["version"])?;

        let directory = Directory::new();
        std::fs::copy(busybox, directory.0.join("busybox"))?;
        directory.write(
            "Dockerfile",
            "FROM scratch\nCOPY busybox /bin/busybox\nCOPY busybox /bin/sh\n\
             CMD [\"/bin/busybox\", \"sleep\", \"600\"]\n",
        );

        let name = format!("herald-test-{}", std::process::id());
        let path = directory.0.to_string_lossy().into_owned();
        docker(&["build", "-q", "-t", &name, &path])?;
        docker(&["run", "-d", "--rm", "--network", "none", "--name", &name, &name])?;
        Ok(Self(name))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = docker(&["rm", "-f", &self.0]);
        let _ = docker(&["rmi", "-f", &self.0]);
    }
}

fn is_static_program(path: &str) -> bool {
    // `ldd` fails for a statically linked program.
    let ldd = Command::new("ldd").arg(path).output();
    Path::new(path).exists() && ldd.is_ok_and(|output| !output.status.success())
}

fn docker(args: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("docker")
        .args(args)
        .output()
        .map_err(|error| anyhow::anyhow!("docker: {error}"))?;
    if !output.status.success() {
        anyhow::bail!("docker {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs a Docker engine and a static busybox"]
async fn the_real_engine_runs_programs_in_a_container() {
    let socket = Path::new("/var/run/docker.sock");
    let started = spawn_blocking(Container::start).await;
    let container = started.unwrap().expect("a container starts");
    let script = |script| in_container(&container.0, &["/bin/sh", "-c", script]);

    for (text, expected) in [
        ("echo fine", "passing fine\n"),
        ("echo hm; exit 1", "warning hm\n"),
        ("echo bad >&2; exit 3", "critical bad\n"),
    ] {
        assert_eq!(summary(&run(socket, script(text)).await), expected);
    }

    let long = run(socket, script("busybox yes x | busybox head -c 10000")).await;
    assert_eq!(long.status, Status::Passing);
    let head = "Captured 4096 of 10000 bytes\n...\n";
    assert!(long.output.starts_with(head), "{}", long.output);

    let mut hanging = script("busybox sleep 30");
    hanging.timeout = Duration::from_millis(500);
    let result = run(socket, hanging).await;
    assert_eq!(summary(&result), "critical Timed out (500ms) running check");

    let missing = run(socket, in_container("herald-no-such", &["true"])).await;
    assert_critical(&missing, "No such container");
}
