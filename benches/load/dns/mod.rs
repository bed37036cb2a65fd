//! Measurements of DNS, mostly over UDP. Unless a measurement says otherwise, each server runs one
//! worker thread on one core, and the load generator runs on another core.

pub(crate) mod engine;
pub(crate) mod floods;
pub(crate) mod generator;
pub(crate) mod growth;
pub(crate) mod instructions;
pub(crate) mod kernel;
pub(crate) mod paths;
pub(crate) mod peers;
pub(crate) mod routing;
pub(crate) mod saturation;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use herald_runtime::clock::monotonic;

use self::generator::Generator;
use crate::daemon::{number_after, output};
use crate::stats::{micros_each, per_second, percent_of_core};

/// The question that most measurements send.
pub(crate) const QUESTION: &str = "web.service.consul SRV";

/// Number of queries in flight when servers are compared. This many fit in a socket buffer of the
/// default size.
const WINDOW: usize = 200;

/// A load with [`WINDOW`] queries in flight from 16 sockets.
#[derive(Clone, Copy)]
pub(crate) enum Load<'a> {
    /// Repeats one question using [`Generator`]. The generator is faster than any of the servers,
    /// so queries are always waiting.
    Saturating(&'a str),
    /// Sends the questions in a file using dnsperf. dnsperf needs more CPU per query than a fast
    /// server, so it cannot saturate such a server.
    Dnsperf(&'a Path),
}

/// A server's CPU cost for the responses to one load.
pub(crate) struct Cost {
    responses: usize,
    elapsed: Duration,
    cpu: Duration,
}

impl Cost {
    /// Puts `server` under load for `time`. `cpu_time` reads the server's CPU time so far.
    pub(crate) fn measure(
        server: SocketAddr,
        load: Load<'_>,
        time: Duration,
        cpu_time: impl Fn() -> Result<Duration>,
    ) -> Result<Self> {
        let cpu_before = cpu_time()?;
        let (responses, elapsed) = match load {
            Load::Saturating(question) => {
                let mut generator = Generator::new(server, question)?;
                let start = monotonic();
                let mut stats = generator.closed_loop(time, WINDOW)?;
                let elapsed = start.elapsed();
                // The CPU time includes the queries that are still in flight, so count them too.
                generator.drain(&mut stats);
                (stats.responses(), elapsed)
            }
            Load::Dnsperf(questions) => (dnsperf(server, questions, time)?, time),
        };
        ensure!(responses > 0, "{server} answered no query");
        Ok(Self { responses, elapsed, cpu: cpu_time()?.saturating_sub(cpu_before) })
    }

    /// Returns the responses per second.
    pub(crate) fn rate(&self) -> f64 {
        per_second(self.responses, self.elapsed)
    }

    /// Returns the CPU per response, in microseconds.
    pub(crate) fn micros(&self) -> f64 {
        micros_each(self.cpu, self.responses)
    }

    pub(crate) fn percent_of_core(&self) -> f64 {
        percent_of_core(self.cpu, self.elapsed)
    }
}

/// Runs dnsperf, and returns the number of responses.
fn dnsperf(server: SocketAddr, questions: &Path, time: Duration) -> Result<usize> {
    let ip = server.ip();
    let port = server.port();
    let seconds = time.as_secs_f64();
    // 16 sockets (-c), one thread (-T) and a timeout of 1 s (-t). The input file follows -d.
    let line = format!("dnsperf -s {ip} -p {port} -l {seconds} -q {WINDOW} -c 16 -T 1 -t 1 -d");
    let file = questions.to_string_lossy();
    let mut arguments: Vec<&str> = line.split(' ').collect();
    arguments.push(&file);

    let report = output(&arguments)?;
    let responses = number_after("Queries completed:", &report)
        .with_context(|| format!("dnsperf printed: {report}"))?;
    Ok(responses as usize)
}
