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
use tokio::net::TcpStream;

use crate::bench::{Bench, require};
use crate::daemon::Daemon;
use crate::http::Connection;
use crate::stats::micros_each;
use crate::throughput::{drive, during};
use crate::time::eventually;

const CLIENT_PORT: u16 = 2379;

pub(super) struct Etcd(Vec<(Ipv4Addr, Daemon)>);

impl Etcd {
    pub(super) async fn start(bench: &Bench) -> Result<Self> {
        require("etcd", "etcd-server")?;
        let ips = [(); 3].map(|()| bench.new_address());
        let members = ips.iter().map(|ip| format!("{ip}=http://{ip}:2380")).join(",");
        let start = |ip: Ipv4Addr| {
            let client = format!("http://{ip}:{CLIENT_PORT}");
            let peer = format!("http://{ip}:2380");
            let line = format!(
                "etcd --name={ip} --initial-cluster={members} --listen-client-urls={client} \
                 --advertise-client-urls={client} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
            );
            Ok((ip, Daemon::spawn(bench, line.split(' ').map(String::from).collect())?))
        };
        let cluster = Self(ips.into_iter().map(start).collect::<Result<_>>()?);
        cluster.leader().await?;
        Ok(cluster)
    }

    async fn leader(&self) -> Result<Ipv4Addr> {
        eventually(async || {
            for (ip, _) in &self.0 {
                let metrics =
                    Connection::open((*ip, CLIENT_PORT).into()).await?.get("/metrics").await?;
                if String::from_utf8_lossy(metrics.body()).contains("etcd_server_is_leader 1") {
                    return Ok(*ip);
                }
            }
            anyhow::bail!("etcd has no leader")
        })
        .await
    }

    /// Writes the keys and values of `entry` over `count` connections to the leader for `time`. Returns
    /// the CPU time of all servers for each, in microseconds.
    pub(super) async fn cpu_per_put(
        &self,
        count: usize,
        time: Duration,
        entry: impl Fn(usize) -> (String, String),
    ) -> Result<f64> {
        let (leader, mut senders) = (self.leader().await?, Vec::new());
        let mut drivers = tokio::task::JoinSet::new();
        for _ in 0..count {
            let stream = TcpStream::connect((leader, CLIENT_PORT)).await?;
            stream.set_nodelay(true)?;
            let (sender, connection) =
                handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
            drivers.spawn(connection);
            senders.push(sender);
        }
        let cpu_time = || self.0.iter().map(|it| it.1.cpu_time()).sum::<Result<Duration>>();
        let before = cpu_time()?;
        let puts =
            drive(senders, during(time), async |it, number| put(it, entry(number)).await).await?;
        Ok(micros_each(cpu_time()?.saturating_sub(before), puts.len()))
    }
}

async fn put(sender: &mut SendRequest<Full<Bytes>>, (key, value): (String, String)) -> Result<()> {
    // Fields 1 and 2 of `PutRequest`, each with a length in a varint of two bytes.
    let field = |tag: u8, text: &str| {
        let length = [text.len() as u8 | 0x80, (text.len() >> 7) as u8];
        [&[tag][..], &length, text.as_bytes()].concat()
    };
    let message = [field(0x0a, &key), field(0x12, &value)].concat();
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let request = Request::post("http://etcd/etcdserverpb.KV/Put")
        .header("Content-Type", "application/grpc")
        .header("TE", "trailers")
        .body(Full::from(frame))?;
    let response = sender.send_request(request).await?.collect().await?;
    let trailers = response.trailers().context("etcd has rejected a write")?;
    ensure!(trailers.get("grpc-status").is_some_and(|it| it == "0"), "etcd: {trailers:?}");
    Ok(())
}
