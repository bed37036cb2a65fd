//! Compares the responses of a populated server and its client agent with `tests/vectors/answers`.
//!
//! In those files, a line that starts with `> ` is a request and the next line is its response.
//! Raft indexes and loopback addresses are masked.
//!
//! With `HERALD_RECORD=BINARY`, the test runs that herald binary instead of the one that Cargo
//! built, and overwrites the files with its responses. Most responses were recorded from commit
//! def13aa. The exceptions are responses that show keys, the web console, a client agent's list of
//! servers, versions, or the number of the newest type of Raft command that a server supports.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use herald_msgpack::{Reader, Writer};
use herald_rpc::{Pool, PoolConfig};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;

use crate::support::agent::TIMEOUT;
use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::http::{get, put};

/// Fragments of the request paths whose responses depend on the machine or the time. For these,
/// only the top-level JSON keys are compared.
const VOLATILE: [&str; 6] = ["/self", "/host", "/version", "/metrics", "/digest", "/explain"];

/// Patterns of text that differs from run to run, and their replacements.
static MASKS: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let masks = [
        // An index of 0 is not masked.
        (r#"(?i)(index"?[:= ])[1-9]\d*"#, "${1}N"),
        (r"127\.\d+\.\d+\.", "127.x.x."),
        (r#""(ContentHash|build|impl|herald[^"]*)":"[^"]*""#, r#""$1":"…""#),
        // Remove the coordinates of the two agents, which each agent reports at a random time.
        (r#",\{"Node":"(s1|w1)","Segment":"","Coord":\{[^}]*\}\}"#, ""),
        (r#",\{"Coord":\{[^}]*\},"Node":"(s1|w1)","Segment":""\}"#, ""),
        // `/v1/catalog/services` rotates the tags with each instance change, so put them in a fixed
        // order.
        (r#""(web|db)":\["v2","v1"\]"#, r#""$1":["v1","v2"]"#),
    ];
    masks.map(|(pattern, mask)| (Regex::new(pattern).unwrap(), mask)).into()
});

#[tokio::test]
async fn server_and_client_respond_as_recorded() {
    let node_id_flag = |number| format!("-node-id=00000000-0000-4000-8000-00000000000{number}");
    // This flag keeps gossip from declaring either agent failed when the machine is busy.
    let slow_suspicion = "-hcl=gossip_lan { suspicion_mult = 100 }";
    let mut cluster = TestCluster::empty();
    // Start the server `s1` and the client agent `w1`. The numbers select their loopback addresses.
    cluster.add(1, &["-bootstrap", "-ui", slow_suspicion, &node_id_flag(1)]);
    let client = cluster.client_with("w1", 2, &["-ui", slow_suspicion, &node_id_flag(2)]);
    let server = &cluster.servers[0];
    populate(server, &client).await;

    let pool = Pool::new(PoolConfig::default(), &Metrics::new(), &Tasks::new());
    let differences = [
        compare("server.txt", async |path| http_response(server, path).await).await,
        compare("client.txt", async |path| http_response(&client, path).await).await,
        compare("rpc.txt", async |call| rpc_response(&pool, server, call).await).await,
    ]
    .concat();
    assert!(differences.is_empty(), "{differences}");
}

/// Returns the path of a file in `tests/vectors/answers`.
fn vector(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors/answers").join(name)
}

/// Sends the writes of `fill.txt` to both agents, and waits until the catalog has all of them. Each
/// line of that file is the path and the body of a PUT.
async fn populate(server: &Server, client: &Server) {
    let has_rows = async |path: &str, count: usize| {
        let rows = client.get(path).await.unwrap_or_default();
        rows.as_array().is_some_and(|rows| rows.len() == count)
    };

    // Wait for the `serfHealth` checks of both agents.
    wait_until(async || has_rows("/v1/health/state/passing", 2).await).await;

    for line in fs::read_to_string(vector("fill.txt")).unwrap().lines() {
        let (path, body) = line.split_once(' ').unwrap();
        for agent in [client, server] {
            let reply = put((agent.ip, 8500).into(), path, body).await;
            assert_eq!(reply.status, 200, "{line}: {}", reply.text());
        }
    }

    // `fill.txt` registers the service `own` on each agent, and gives the node `b` a coordinate.
    // The `node-meta` query matches the nodes of the two agents once they have synced.
    wait_until(async || {
        has_rows("/v1/health/checks/own", 2).await
            && has_rows("/v1/catalog/nodes?node-meta=consul-network-segment:", 2).await
            && has_rows("/v1/coordinate/node/b", 1).await
    })
    .await;
}

/// Sends each request in a file, and returns a diff against the recorded responses.
async fn compare(file: &str, send: impl AsyncFn(&str) -> String) -> String {
    let recorded = fs::read_to_string(vector(file)).unwrap();
    let lines: Vec<_> = recorded.lines().collect();

    let mut responses = String::new();
    let mut differences = String::new();
    for pair in lines.chunks(2) {
        let request = pair[0].strip_prefix("> ").unwrap();
        let expected = pair[1];

        let mut response = send(request).await.replace('\n', "\\n");
        for (pattern, mask) in &*MASKS {
            response = pattern.replace_all(&response, *mask).into_owned();
        }

        writeln!(responses, "> {request}\n{response}").unwrap();
        if response != expected {
            writeln!(differences, "{file}: {request}\n- {expected}\n+ {response}").unwrap();
        }
    }

    if std::env::var_os("HERALD_RECORD").is_some() {
        fs::write(vector(file), responses).unwrap();
    }
    differences
}

/// Sends a GET, and formats the status, headers and body as they appear in the recordings.
async fn http_response(agent: &Server, path: &str) -> String {
    let reply = get((agent.ip, 8500).into(), path).await;

    let mut headers: Vec<_> = reply
        .headers
        .iter()
        .map(|(name, value)| format!("{name}={value}").to_lowercase())
        .collect();
    headers.retain(|header| !header.starts_with("date=") && !header.starts_with("content-length="));
    // This header was added after the recordings were made.
    headers.retain(|header| header != "x-consul-default-acl-policy=allow");
    headers.sort();

    let is_volatile = VOLATILE.iter().any(|part| path.contains(part));
    let body = if reply.status == 200 && is_volatile {
        let document = reply.json();
        let keys: Vec<_> = document.as_object().unwrap().keys().collect();
        format!("{keys:?}")
    } else {
        reply.text()
    };
    format!("{} [{}] {body}", reply.status, headers.join(", "))
}

/// Makes the RPC call written as `Method {JSON}`, and formats its response.
async fn rpc_response(pool: &Pool, server: &Server, call: &str) -> String {
    let (method, request) = call.split_once(' ').unwrap();
    let mut body = Vec::new();
    write_msgpack(&serde_json::from_str(request).unwrap(), &mut Writer::old_dialect(&mut body));

    let deadline = herald_runtime::clock::now() + TIMEOUT;
    match pool.call((server.ip, 8300).into(), method, &body, deadline).await {
        Ok(response) => format_msgpack(&mut Reader::new(&response)),
        Err(error) => error.to_string(),
    }
}

fn write_msgpack(value: &Value, writer: &mut Writer<'_>) {
    match value {
        Value::Null => writer.nil(),
        Value::Bool(value) => writer.boolean(*value),
        Value::Number(number) => writer.signed(number.as_i64().unwrap()),
        Value::String(text) => writer.string(text),
        Value::Array(items) => {
            writer.array(items.len());
            for item in items {
                write_msgpack(item, writer);
            }
        }
        Value::Object(pairs) => {
            writer.map(pairs.len());
            for (key, value) in pairs {
                writer.string(key);
                write_msgpack(value, writer);
            }
        }
    }
}

/// Formats a msgpack value like JSON, with keys in wire order.
fn format_msgpack(reader: &mut Reader<'_>) -> String {
    // The first byte of a msgpack value gives its type. The arms are nil, booleans, floats,
    // strings, arrays, maps and integers, in this order.
    match reader.remaining()[0] {
        // `nil` is called here to consume the byte.
        0xc0 if reader.nil() => "null".to_owned(),
        0xc2 | 0xc3 => reader.boolean().unwrap().to_string(),
        0xcb => format!("{:?}", reader.float().unwrap()),
        0xa0..=0xbf | 0xda | 0xdb => format!("{:?}", reader.string().unwrap()),
        0x90..=0x9f | 0xdc | 0xdd => {
            let length = reader.array().unwrap();
            let items: Vec<_> = (0..length).map(|_| format_msgpack(reader)).collect();
            format!("[{}]", items.join(","))
        }
        0x80..=0x8f | 0xde | 0xdf => {
            let mut pairs = Vec::new();
            for _ in 0..reader.map().unwrap() {
                let key = format_msgpack(reader);
                let value = format_msgpack(reader);
                pairs.push(format!("{key}:{value}"));
            }
            format!("{{{}}}", pairs.join(","))
        }
        _ => reader.signed::<i64>().unwrap().to_string(),
    }
}
