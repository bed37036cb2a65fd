//! A cluster of three etcd servers, which is written to over gRPC.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use itertools::Itertools as _;
use prost::Message as _;
use tokio::net::TcpStream;

use crate::bench::{Bench, require};
use crate::daemon::Daemon;
use crate::http::Connection;
use crate::stats::micros_each;
use crate::throughput::{drive, during};
use crate::time::eventually;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

pub(super) struct Etcd {
    members: Vec<Member>,
}

struct Member {
    ip: Ipv4Addr,
    daemon: Daemon,
}

impl Etcd {
    pub(super) async fn start(bench: &Bench) -> Result<Self> {
        require("etcd", "etcd-server")?;
        let ips = [(); 3].map(|()| bench.new_address());
        let initial_cluster =
            ips.iter().map(|ip| format!("{ip}=http://{ip}:{PEER_PORT}")).join(",");

        let mut members = Vec::new();
        for ip in ips {
            let client_url = format!("http://{ip}:{CLIENT_PORT}");
            let peer_url = format!("http://{ip}:{PEER_PORT}");
            let command = vec![
                "etcd".to_owned(),
                format!("--name={ip}"),
                format!("--initial-cluster={initial_cluster}"),
                format!("--listen-client-urls={client_url}"),
                format!("--advertise-client-urls={client_url}"),
                format!("--listen-peer-urls={peer_url}"),
                format!("--initial-advertise-peer-urls={peer_url}"),
            ];
            members.push(Member { ip, daemon: Daemon::spawn(bench, command)? });
        }

        let cluster = Self { members };
        cluster.leader().await?;
        Ok(cluster)
    }

    /// Waits until a member reports in its metrics that it is the leader, and returns its address.
    async fn leader(&self) -> Result<Ipv4Addr> {
        eventually(async || {
            for member in &self.members {
                let mut connection = Connection::open((member.ip, CLIENT_PORT).into()).await?;
                let metrics = connection.get("/metrics").await?;
                if String::from_utf8_lossy(metrics.body()).contains("etcd_server_is_leader 1") {
                    return Ok(member.ip);
                }
            }
            anyhow::bail!("etcd has no leader")
        })
        .await
    }

    /// Writes to the leader over `count` connections for `time`. `entry` returns the key and the
    /// value of each write. Returns the CPU time of all servers per write, in microseconds.
    pub(super) async fn cpu_per_put(
        &self,
        count: usize,
        time: Duration,
        entry: impl Fn(usize) -> (String, String),
    ) -> Result<f64> {
        let leader = self.leader().await?;
        let mut senders = Vec::new();
        // These tasks drive the sockets, and close them when the set is dropped.
        let mut drivers = tokio::task::JoinSet::new();
        for _ in 0..count {
            let stream = TcpStream::connect((leader, CLIENT_PORT)).await?;
            stream.set_nodelay(true)?;
            let (sender, connection) =
                handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
            drivers.spawn(connection);
            senders.push(sender);
        }

        let request = async |sender: &mut SendRequest<Full<Bytes>>, number| {
            let (key, value) = entry(number);
            put(sender, key, value).await
        };
        let cpu_before = self.cpu_time()?;
        let puts = drive(senders, during(time), request).await?;
        Ok(micros_each(self.cpu_time()?.saturating_sub(cpu_before), puts.len()))
    }

    fn cpu_time(&self) -> Result<Duration> {
        self.members.iter().map(|member| member.daemon.cpu_time()).sum()
    }
}

#[derive(prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

async fn put(sender: &mut SendRequest<Full<Bytes>>, key: String, value: String) -> Result<()> {
    let message = PutRequest { key, value }.encode_to_vec();
    // A gRPC frame is a byte that is 0 without compression, the length, and the message.
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let request = Request::post("http://etcd/etcdserverpb.KV/Put")
        .header("Content-Type", "application/grpc")
        .header("TE", "trailers")
        .body(Full::from(frame))?;

    let response = sender.send_request(request).await?.collect().await?;
    // gRPC reports success in the trailers. A call that is rejected at once has no trailers.
    let trailers = response.trailers().context("etcd has rejected a write")?;
    let is_ok = trailers.get("grpc-status").is_some_and(|status| status == "0");
    ensure!(is_ok, "etcd: {trailers:?}");
    Ok(())
}
