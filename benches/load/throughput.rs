//! A closed-loop load for request/response protocols: each client sends its next request as soon as
//! it has a response.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use nix::time::ClockId;

use herald_runtime::clock::monotonic;

use crate::agent::{Agent, total_cpu};
use crate::stats::{Latencies, micros_each, per_second};

/// The result of one load.
pub(crate) struct Throughput {
    /// One latency for each request, so its length is the number of requests.
    pub(crate) latencies: Latencies,
    pub(crate) elapsed: Duration,
    /// The CPU time of all servers together.
    pub(crate) server_cpu: Duration,
    /// The CPU time of this program, which generates the load.
    pub(crate) load_cpu: Duration,
}

impl Throughput {
    /// Runs `load`, and counts the CPU that `servers` and this program use meanwhile.
    pub(crate) async fn measure(
        servers: &[Agent],
        load: impl Future<Output = Result<Latencies>>,
    ) -> Result<Self> {
        let own_cpu = || ClockId::CLOCK_PROCESS_CPUTIME_ID.now().map(Duration::from);
        let server_cpu_before = total_cpu(servers)?;
        let load_cpu_before = own_cpu()?;
        let start = monotonic();
        let latencies = load.await?;
        Ok(Self {
            latencies,
            elapsed: start.elapsed(),
            server_cpu: total_cpu(servers)?.saturating_sub(server_cpu_before),
            load_cpu: own_cpu()?.saturating_sub(load_cpu_before),
        })
    }

    /// Returns the requests per second.
    pub(crate) fn rate(&self) -> f64 {
        per_second(self.latencies.len(), self.elapsed)
    }

    /// Returns the servers' CPU time per request, in microseconds.
    pub(crate) fn server_micros(&self) -> f64 {
        micros_each(self.server_cpu, self.latencies.len())
    }

    /// Returns the load generator's CPU time per request, in microseconds.
    pub(crate) fn load_micros(&self) -> f64 {
        micros_each(self.load_cpu, self.latencies.len())
    }
}

/// Sends requests from all `clients` concurrently, and returns their latencies. Requests are
/// numbered from 0, and sending stops when `proceed` returns false for the next number.
pub(crate) async fn drive<C>(
    clients: Vec<C>,
    proceed: impl Fn(usize) -> bool,
    request: impl AsyncFn(&mut C, usize) -> Result<()>,
) -> Result<Latencies> {
    let next_number = Cell::new(0);
    let latencies = RefCell::new(Latencies::default());
    let run_client = async |mut client: C| {
        while proceed(next_number.get()) {
            let number = next_number.get();
            next_number.set(number + 1);
            let sent_at = monotonic();
            request(&mut client, number).await?;
            latencies.borrow_mut().push(sent_at.elapsed());
        }
        anyhow::Ok(())
    };

    try_join_all(clients.into_iter().map(run_client)).await?;
    Ok(latencies.take())
}

/// Returns a `proceed` condition for [`drive`] that is true until `time` has elapsed. It always
/// allows the first request.
pub(crate) fn during(time: Duration) -> impl Fn(usize) -> bool {
    let start = monotonic();
    move |number| number == 0 || start.elapsed() < time
}
