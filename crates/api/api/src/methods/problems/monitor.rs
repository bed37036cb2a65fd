//! Looks for the problems of the clock, Raft and replication, and exports the metric of all problems.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use strum::{EnumCount as _, VariantArray as _};
use tokio::time::sleep;

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::retry::Backoff;
use herald_runtime::task::Tasks;
use herald_types::RequestContext;

use super::report::keep_reporting;
use super::table::Table;
use crate::Api;
use crate::method::Lookup;
use crate::problem::{Problem, ProblemKind};
use crate::server::Server;
use crate::wire::{decode, encode};

/// Clocks that differ by more than this make the history and the expiry of tokens misleading.
pub const MAX_CLOCK_OFFSET_MILLIS: u64 = 1_000;
/// How often an agent compares its clock with a server's, while they agree.
const CLOCK_INTERVAL: Duration = Duration::from_secs(300);
/// The delays between comparisons while the clocks differ, or no server responds.
const CLOCK_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// How often a server looks at Raft and replication.
const SERVER_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the server's time, in milliseconds since the Unix epoch. Only herald has this method.
#[derive(Debug)]
pub(crate) struct Time;

impl Lookup for Time {
    const METHOD: &'static str = "Status.Time";
    const ROUTED_BY_DATACENTER: bool = false;
    type Reply = u64;

    fn respond(_: &Server) -> u64 {
        clock::timestamp().0
    }
}

/// Starts to look for problems and, on a client agent, to report them.
pub(crate) fn start(api: &Api, metrics: &Metrics, tasks: &Tasks) {
    register_metric(api, metrics);
    tasks.spawn_named("clock", watch_clock(api.clone()));
    if let Ok(server) = api.server() {
        tasks.spawn_named("problems", watch_server(server.clone()));
    } else {
        tasks.spawn_named("problems", keep_reporting(api.clone()));
    }
}

fn register_metric(api: &Api, metrics: &Metrics) {
    let own = api.problems().clone();
    let reported = api.server().ok().map(Server::unreplicated_state::<Table>);
    let help = "Problems of this agent and, on a server, of the client agents that report to it";
    metrics.register_gauge_family_fn("agent_problems", help, "kind", move || {
        let mut counts = [0.0; ProblemKind::COUNT];
        let mut count = |problem: &Problem| {
            if let Ok(kind) = problem.kind.parse::<ProblemKind>() {
                counts[kind as usize] += 1.0;
            }
        };
        own.list().iter().for_each(&mut count);
        if let Some(reported) = &reported {
            reported.for_each(count);
        }
        let sample = |kind: usize| (ProblemKind::VARIANTS[kind].into(), counts[kind]);
        std::array::from_fn::<_, { ProblemKind::COUNT }, _>(sample)
    });
}

/// Copies the problems of Raft and of replication into the server's list.
async fn watch_server(server: Server) {
    loop {
        let is_leader = server.raft.status().is_leader();
        let mut problems = Vec::new();
        for found in server.raft.problems() {
            let problem = ProblemKind::Raft.problem(&found.to_string());
            problems.push(Problem { is_leader, fix: found.remedy().to_owned(), ..problem });
        }
        if let Some(reason) = server.replicas().outage_reason() {
            let text = format!("ACL replication fails: {reason}");
            problems.push(Problem { is_leader, ..ProblemKind::Replication.problem(&text) });
        }
        server.config.problems.set("server", problems);
        sleep(SERVER_INTERVAL).await;
    }
}

/// How far the clock of a server is at least ahead of this agent's.
struct ClockSample {
    server: SocketAddr,
    offset_millis: i64,
}

async fn watch_clock(api: Api) {
    let mut backoff = CLOCK_BACKOFF;
    loop {
        sleep(backoff.next_delay()).await;
        let Some(sample) = sample_clock(&api).await else {
            continue;
        };
        let problem = sample.problem();
        let is_in_sync = problem.is_none();
        api.problems().set("clock", problem);
        if is_in_sync {
            backoff.reset();
            // Spread the calls of agents that have started together.
            sleep(CLOCK_INTERVAL.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }
}

/// Compares a client agent's clock with its server's, and a server's with the leader's. Returns
/// `None` if that server is unknown or does not respond.
async fn sample_clock(api: &Api) -> Option<ClockSample> {
    let context = RequestContext::own(None);
    if api.may_reach_consul(&context) {
        return None;
    }
    let servers = api.other_servers()?;
    let server = match api.server().map(|server| server.raft.status()) {
        Ok(status) if status.is_leader() => {
            return Some(ClockSample { server: api.config.address, offset_millis: 0 });
        }
        Ok(status) => status.leader_address?,
        Err(_) => servers.current_server()?,
    };

    let sent = clock::timestamp().0;
    let reply = servers.read_at(server, &context, Time::METHOD, &encode(&())).await.ok()?;
    let offset_millis = clock_offset(decode(&reply).ok()?, sent..=clock::timestamp().0);
    Some(ClockSample { server, offset_millis })
}

/// Returns the least that another clock is ahead, if it showed `time` during a `call` by this
/// agent's clock. All values are in milliseconds.
pub(crate) fn clock_offset(time: u64, call: RangeInclusive<u64>) -> i64 {
    let (sent, received) = call.into_inner();
    // The clock was read at some time during the call, so only the distance to that range is certain
    // to be an offset. The wrapping subtraction makes it negative for a clock that is behind.
    let nearest_own_time = time.clamp(sent, received.max(sent));
    time.wrapping_sub(nearest_own_time).cast_signed()
}

impl ClockSample {
    fn problem(&self) -> Option<Problem> {
        let millis = self.offset_millis.unsigned_abs();
        if millis <= MAX_CLOCK_OFFSET_MILLIS {
            return None;
        }
        let seconds = (millis + 500) / 1_000;
        let direction = if self.offset_millis > 0 { "behind" } else { "ahead of" };
        let server = self.server.ip();
        let text = format!("its clock is {seconds} s {direction} that of the server at {server}");
        Some(ProblemKind::Clock.problem(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_call_is_no_offset() {
        for (time, expected) in [(1_000, -4_000), (5_000, 0), (9_000, 0), (9_500, 500)] {
            assert_eq!(clock_offset(time, 5_000..=9_000), expected);
        }
    }

    #[test]
    fn offset_of_more_than_a_second_is_a_problem() {
        let text = |offset_millis| {
            let sample = ClockSample { server: "10.0.0.1:8300".parse().unwrap(), offset_millis };
            sample.problem().unwrap_or_default().text
        };
        assert_eq!(text(-1_000), "");
        assert_eq!(text(1_900), "its clock is 2 s behind that of the server at 10.0.0.1");
        assert_eq!(text(-1_001), "its clock is 1 s ahead of that of the server at 10.0.0.1");
    }
}
