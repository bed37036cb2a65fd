//! A session of the agent RPC (one multiplexed connection to a server), with the requests that
//! agents send.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use herald_msgpack::{Reader, Writer};
use herald_rpc::{Pool, PoolConfig};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;

use crate::time::scaled;

/// The node on which services are registered.
const NODE: &str = "bench-node";
const TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of a blocking query: just below the ten minutes for which it asks the server to wait.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(590);
/// How long a blocking query asks the server to wait: ten minutes.
const MAX_QUERY_NANOS: i64 = 600_000_000_000;

/// One connection to a server, opened by the first call. Clones share it.
#[derive(Clone)]
pub(crate) struct Session {
    pool: Pool,
    server: SocketAddr,
}

impl Session {
    pub(crate) fn new(server: SocketAddr, tasks: &Tasks) -> Self {
        let config = PoolConfig {
            dial_timeout: scaled(Duration::from_secs(10)),
            idle_timeout: Duration::from_secs(3_600),
            max_idle_streams: 256,
            max_calls: 256,
            max_response_bytes: 16 << 20,
            ..PoolConfig::default()
        };
        let pool = Pool::new(config, &Metrics::new(), tasks);
        Self { pool, server }
    }

    /// Registers an instance with a passing check. The service name is the part of `id` before the
    /// last `:`, or all of `id` if it has no `:`.
    pub(crate) async fn register(&self, id: &str, port: u16) -> Result<()> {
        let service = id.rsplit_once(':').map_or(id, |(service, _)| service);
        let body = encode(|writer| {
            // The five fields are the three strings below, `Check` and `Service`.
            writer.map(5);
            write_pairs(writer, &[("Address", "10.0.0.1"), ("Datacenter", "dc1"), ("Node", NODE)]);
            writer.string("Check");
            writer.map(5);
            let check = [
                ("CheckID", &*format!("service:{id}")),
                ("Name", "Service check"),
                ("Output", "TCP connect 10.123.123.123:20000: Success"),
                ("ServiceID", id),
                ("Status", "passing"),
            ];
            write_pairs(writer, &check);
            writer.string("Service");
            writer.map(4);
            write_pairs(writer, &[("ID", id), ("Service", service)]);
            writer.string("Port");
            writer.unsigned(port);
            writer.string("Tags");
            writer.array(1);
            writer.string("bench");
        });
        self.call("Catalog.Register", &body, TIMEOUT).await.map(drop)
    }

    /// Removes everything that [`Self::register`] has registered.
    pub(crate) async fn deregister_all(&self) -> Result<()> {
        let body = encode(|writer| {
            writer.map(2);
            write_pairs(writer, &[("Datacenter", "dc1"), ("Node", NODE)]);
        });
        self.call("Catalog.Deregister", &body, TIMEOUT).await.map(drop)
    }

    /// Calls `Health.ServiceNodes`. If `index` is 0, the call is a stale read that returns at once.
    /// Otherwise it is a blocking query. Checks that the response has `instances` rows, and returns
    /// the index of the response.
    pub(crate) async fn health(&self, service: &str, index: u64, instances: usize) -> Result<u64> {
        let body = encode(|writer| {
            writer.map(5);
            write_pairs(writer, &[("Datacenter", "dc1"), ("ServiceName", service)]);
            writer.string("AllowStale");
            writer.boolean(index == 0);
            writer.string("MaxQueryTime");
            writer.signed(MAX_QUERY_NANOS);
            writer.string("MinQueryIndex");
            writer.unsigned(index);
        });
        let timeout = if index == 0 { TIMEOUT } else { BLOCKING_TIMEOUT };
        let response = self.call("Health.ServiceNodes", &body, timeout).await?;

        let mut reader = Reader::new(&response);
        let mut new_index = 0;
        let mut rows = 0;
        for _ in 0..reader.map()? {
            match reader.string()? {
                "Index" => new_index = reader.unsigned()?,
                "Nodes" => {
                    rows = reader.array()?;
                    for _ in 0..rows {
                        reader.skip()?;
                    }
                }
                _ => reader.skip()?,
            }
        }
        ensure!(rows == instances, "{service} has {rows} instances, not {instances}");
        Ok(new_index)
    }

    async fn call(&self, method: &str, body: &[u8], timeout: Duration) -> Result<Vec<u8>> {
        let deadline = herald_runtime::clock::now() + scaled(timeout);
        let response = self.pool.call(self.server, method, body, deadline).await;
        response.with_context(|| format!("{method} at {}", self.server))
    }
}

/// Returns the msgpack bytes that `write` produces. Uses the old msgpack dialect, which has one
/// type for strings and binary data.
fn encode(write: impl FnOnce(&mut Writer<'_>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut Writer::old_dialect(&mut bytes));
    bytes
}

fn write_pairs(writer: &mut Writer<'_>, pairs: &[(&str, &str)]) {
    for (key, value) in pairs {
        writer.string(key);
        writer.string(value);
    }
}
