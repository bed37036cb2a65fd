//! Looks for the faults that are common in practice, from the point of view of one agent.

mod checklist;
mod finding;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools as _;
use nix::sys::resource::{Resource, getrlimit};
use tokio::time::Instant;

use herald_api::methods::operator::{ServerReport, Summary};
use herald_api::methods::problems::{MAX_CLOCK_OFFSET_MILLIS, ProblemList};
use herald_api::{Api, ProblemKind};
use herald_gossip::pool::Pool;
use herald_gossip::tags::Role;
use herald_runtime::clock::{self, Utc};
use herald_tls::{Protocol, Tls};
use herald_types::{Member, MemberStatus, RequestContext, Timestamp};

use self::checklist::Observed;
pub use self::checklist::Setup;
pub use self::finding::{Finding, Status};
use crate::blocking;

/// Maximum number of members that are pinged. Servers come first.
const MAX_PINGED: usize = 32;
/// Maximum number of names in one finding.
const MAX_NAMES: usize = 5;
/// Below this limit, an agent accepts fewer connections than it does by default.
const MIN_DESCRIPTORS: u64 = 4_096;
/// A disk sync (fsync) that takes longer is reported. Every write waits for a sync. So does a Raft
/// vote, which must be complete within an election timeout.
const MAX_SYNC_TIME: Duration = Duration::from_millis(25);
/// The number of syncs that are timed. Their median is reported.
const SYNC_SAMPLES: usize = 5;
/// The size of the write before each timed sync.
const SYNC_BYTES: usize = 4_096;
const SECONDS_PER_DAY: i64 = 24 * 3_600;
/// How long before its expiry a certificate is reported.
const EXPIRY_WARNING_DAYS: i64 = 14;
const DAYS_PER_YEAR: i64 = 365;
/// A certificate that is valid for this long has no real expiry. X.509 requires a date all the
/// same, so issuers use one such as the year 4096 or 9999 (RFC 5280 §4.1.2.5).
const NO_EXPIRY_YEARS: i64 = 100;

/// The parts of an agent that the checks look at.
#[derive(Debug)]
pub struct Doctor {
    /// Queries the servers.
    pub api: Api,
    /// The LAN pool, unless the agent runs without gossip.
    pub lan: Option<Pool>,
    /// The directory of the Raft log, if this is a server that has one.
    pub raft_directory: Option<PathBuf>,
    /// The certificates in use.
    pub certificates: Vec<(Protocol, Tls)>,
    /// The settings that the production checklist is about.
    pub setup: Setup,
    /// When Prometheus last scraped the agent.
    pub scraped_at: parking_lot::Mutex<Option<Instant>>,
    /// Held during a diagnosis, so that many requests cannot multiply its pings and syncs.
    pub running: tokio::sync::Mutex<()>,
}

impl Doctor {
    /// Runs all checks. `context` has the token with which to query the servers. `is_open` says
    /// whether any machine can join the cluster.
    pub async fn diagnose(&self, context: &RequestContext, is_open: bool) -> Vec<Finding> {
        let _running = self.running.lock().await;
        let (mut findings, summary, problems) = tokio::join!(
            self.check_gossip(),
            self.api.summary(context),
            self.api.list_problems(context, None)
        );
        let summary = summary.unwrap_or_default();

        let (reached, unreached): (Vec<_>, Vec<_>) =
            summary.servers.iter().partition(|server| server.error.is_empty());
        findings.push(check_rpc(&reached, &unreached));
        findings.push(check_voters(&summary));
        if !reached.is_empty() {
            findings.push(check_clocks(&reached));
            findings.push(check_disks(&reached));
            findings.push(check_backups(&reached));
        }
        findings.extend(check_problems(&problems));

        findings.extend(check_descriptors());
        if let Some(directory) = self.raft_directory.clone() {
            let sync_time = blocking(move || time_sync(&directory)).await;
            findings.push(check_sync(sync_time));
        }

        let now = clock::since_epoch().as_secs();
        for (protocol, tls) in &self.certificates {
            if let Some(expiry) = tls.expiry() {
                findings.push(check_certificate(*protocol, expiry, now));
            }
        }

        let scrape_age = self.scraped_at.lock().map(|time| time.elapsed());
        let servers = summary.servers.len();
        findings.extend(self.setup.check(Observed { is_open, servers, scrape_age }));
        findings
    }

    /// Pings live members over UDP and TCP. Gossip falls back from one transport to the other, so a
    /// port that is closed for just one of them goes unnoticed until gossip misjudges which members
    /// have failed.
    async fn check_gossip(&self) -> Vec<Finding> {
        let Some(lan) = &self.lan else {
            return Vec::new();
        };
        let members = lan.members();
        let others = members
            .iter()
            .filter(|member| member.status == MemberStatus::Alive && member.name != lan.name())
            // `false` sorts first, so servers are pinged in preference to other agents.
            .sorted_by_key(|member| Role::from_tags(&member.tags) != Role::Server)
            .take(MAX_PINGED)
            .collect_vec();

        let mut pings = Vec::new();
        for member in &others {
            pings.push(Self::ping(lan, member));
        }
        let results = join_all(pings).await;

        vec![
            judge_transport("UDP", &results, |result| result.udp),
            judge_transport("TCP", &results, |result| result.tcp),
        ]
    }

    async fn ping<'a>(lan: &Pool, member: &'a Member) -> PingResult<'a> {
        let (udp, tcp) =
            tokio::join!(lan.responds_to_udp_ping(member), lan.responds_to_ping(member));
        PingResult { member, udp, tcp }
    }
}

/// Over which transports a member has responded.
struct PingResult<'a> {
    member: &'a Member,
    udp: bool,
    tcp: bool,
}

/// Returns the finding for one transport. `has_responded` reads that transport's field of a result.
fn judge_transport(
    transport: &str,
    results: &[PingResult<'_>],
    has_responded: fn(&PingResult<'_>) -> bool,
) -> Finding {
    let check = format!("gossip over {transport}");
    let silent = results.iter().filter(|result| !has_responded(result)).map(|result| {
        let member = result.member;
        let address = SocketAddr::new(member.address, member.port);
        format!("{} ({address})", member.name)
    });
    let Some(names) = list(silent) else {
        let text = format!("{0} of {0} other live agents respond", results.len());
        return Status::Ok.finding(&check, text, "");
    };
    let fix = format!(
        "if the agent is running, open the gossip port for {transport} between all agents, in both \
         directions"
    );
    Status::Failure.finding(&check, format!("no response from {names}"), fix)
}

/// Joins the first [`MAX_NAMES`] of `items`, and counts the rest. Returns `None` if there are none.
fn list(items: impl Iterator<Item = String>) -> Option<String> {
    let mut shown = items.collect_vec();
    if shown.is_empty() {
        return None;
    }
    if shown.len() > MAX_NAMES {
        let more = shown.len() - MAX_NAMES;
        shown.truncate(MAX_NAMES);
        shown.push(format!("{more} more"));
    }
    Some(shown.join(", "))
}

fn check_rpc(reached: &[&ServerReport], unreached: &[&ServerReport]) -> Finding {
    const CHECK: &str = "server port";
    let failures = unreached.iter().map(|server| format!("{} ({})", server.address, server.error));
    if let Some(names) = list(failures) {
        let fix = "if the server is running, open that TCP port from every agent to every server, \
                   and compare their TLS settings";
        return Status::Failure.finding(CHECK, format!("cannot call {names}"), fix);
    }
    if reached.is_empty() {
        let fix = "set retry_join, or run `herald join` with the address of a server";
        return Status::Failure.finding(CHECK, "this agent knows no live herald server", fix);
    }
    Status::Ok.finding(CHECK, format!("{0} of {0} live servers respond", reached.len()), "")
}

fn check_voters(summary: &Summary) -> Finding {
    const CHECK: &str = "voters";
    let Some(health) = &summary.health else {
        let fix = "start the servers that `herald status` misses; if they are lost, see \
                   `herald operator raft recover -h`";
        return Status::Failure.finding(CHECK, "no leader responds", fix);
    };
    let tolerance = health.failure_tolerance;

    let problems = health
        .servers
        .iter()
        .filter(|server| !server.is_healthy)
        .map(|server| format!("{}: {}", server.name, server.problem));
    if let Some(names) = list(problems) {
        let fix =
            "bring the server back, or start a replacement and `herald force-leave` the old one";
        return Status::Warning.finding(CHECK, format!("{names}; {tolerance} more may fail"), fix);
    }

    let voters = health.servers.iter().filter(|server| server.is_voter).count();
    if voters == 0 {
        let fix = "compare with `herald operator raft list-peers`";
        Status::Failure.finding(CHECK, "the leader reports no voter", fix)
    } else if voters.is_multiple_of(2) {
        let text = format!("{voters} voters survive no more failures than {}", voters - 1);
        Status::Warning.finding(CHECK, text, "add a server, so that their number is odd")
    } else if voters == 1 {
        let text = "writes stop whenever the only voter does";
        Status::Warning.finding(CHECK, text, "run three or five servers")
    } else {
        Status::Ok.finding(CHECK, format!("{voters} voters, of which {tolerance} may fail"), "")
    }
}

fn check_clocks(servers: &[&ServerReport]) -> Finding {
    const CHECK: &str = "clock";
    let skews = servers
        .iter()
        .filter(|server| server.clock_offset.unsigned_abs() > MAX_CLOCK_OFFSET_MILLIS)
        .map(|server| describe_skew(server));
    let Some(text) = list(skews) else {
        return Status::Ok.finding(CHECK, "the servers are within a second of this host", "");
    };
    Status::Warning.finding(CHECK, text, ProblemKind::Clock.fix())
}

fn describe_skew(server: &ServerReport) -> String {
    let direction = if server.clock_offset > 0 { "ahead of" } else { "behind" };
    let millis = server.clock_offset.unsigned_abs();
    let rounded_seconds = (millis + 500) / 1_000;
    format!("{} is {rounded_seconds} s {direction} this host", server.name)
}

fn check_disks(servers: &[&ServerReport]) -> Finding {
    const CHECK: &str = "disk space";
    let low = servers.iter().filter(|server| server.is_disk_low).map(|server| server.name.clone());
    let Some(names) = list(low) else {
        return Status::Ok.finding(CHECK, "every server has more than its reserve", "");
    };
    let text = format!("only the reserve is left on {names}, so new data is rejected there");
    Status::Failure.finding(CHECK, text, ProblemKind::Disk.fix())
}

/// Returns a finding for each problem that an agent reports about itself.
fn check_problems(problems: &ProblemList) -> Vec<Finding> {
    const CHECK: &str = "agents";
    if problems.is_clear() {
        return vec![Status::Ok.finding(CHECK, "no problem is reported", "")];
    }

    let mut findings = Vec::new();
    for problem in &problems.listed {
        // With the other kinds, lookups still get the right answers.
        let is_failure = problem.is_about_entries() || problem.is(ProblemKind::DnsToken);
        let status = if is_failure { Status::Failure } else { Status::Warning };
        findings.push(status.finding(CHECK, problem.to_string(), &problem.fix));
    }
    if problems.is_incomplete {
        let text = "problems may be missing, because a server does not respond";
        findings.push(Status::Warning.finding(CHECK, text, "run `herald doctor` on the servers"));
    }
    if problems.omitted > 0 {
        let text = format!("{} more problems of these kinds", problems.omitted);
        findings.push(Status::Warning.finding(CHECK, text, "fix those above, and look again"));
    }
    findings
}

/// Checks the scheduled snapshots. The result is a failure only if the most recent snapshot among
/// all servers is overdue. If a server merely cannot save, it is a warning.
fn check_backups(servers: &[&ServerReport]) -> Finding {
    const CHECK: &str = "backup";
    let backups = servers
        .iter()
        .filter_map(|server| Some((&server.name, server.backup.as_ref()?)))
        .collect_vec();
    let Some((name, newest)) = backups.iter().max_by_key(|(_, backup)| backup.last_success) else {
        let fix =
            "set snapshots { dir = \"…\" } on a server, unless a job runs `herald snapshot save`";
        return Status::Warning.finding(CHECK, "no server saves snapshots on a schedule", fix);
    };
    let last_saved = match Utc::from_timestamp(Timestamp(newest.last_success)) {
        Some(time) => format!("{name} saved the last at {time}"),
        None => "none has been saved yet".to_owned(),
    };

    let errors = backups
        .iter()
        .filter(|(_, backup)| !backup.error.is_empty())
        .map(|(name, backup)| format!("{name}: {}", backup.error));
    let text = match list(errors) {
        Some(errors) => format!("{last_saved}; {errors}"),
        None if newest.is_overdue => last_saved,
        None => return Status::Ok.finding(CHECK, last_saved, ""),
    };
    let status = if newest.is_overdue { Status::Failure } else { Status::Warning };
    status.finding(CHECK, text, ProblemKind::Backup.fix())
}

/// Checks this process's use of file descriptors. Returns `None` if their limit cannot be read.
fn check_descriptors() -> Option<Finding> {
    let (soft_limit, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    let open = fs::read_dir("/dev/fd").map_or(0, Iterator::count) as u64;
    Some(judge_descriptors(open, soft_limit))
}

fn judge_descriptors(open: u64, limit: u64) -> Finding {
    const CHECK: &str = "file descriptors";
    let text = format!("{open} of {limit} are in use");
    if limit < MIN_DESCRIPTORS || open > limit / 2 {
        let fix = "raise LimitNOFILE (or ulimit -n) to 65536, and restart the agent";
        Status::Warning.finding(CHECK, text, fix)
    } else {
        Status::Ok.finding(CHECK, text, "")
    }
}

/// Returns the median time to write and sync a page in `directory`.
fn time_sync(directory: &Path) -> io::Result<Duration> {
    let path = directory.join("sync-test");
    let mut file = File::create(&path)?;
    let measured: io::Result<Vec<_>> =
        (0..SYNC_SAMPLES).map(|_| time_one_sync(&mut file)).collect();
    // The file is removed even after a failure.
    fs::remove_file(path)?;

    let mut times = measured?;
    times.sort_unstable();
    Ok(times[SYNC_SAMPLES / 2])
}

fn time_one_sync(file: &mut File) -> io::Result<Duration> {
    let start = clock::monotonic();
    file.write_all(&[0; SYNC_BYTES])?;
    file.sync_data()?;
    Ok(start.elapsed())
}

fn check_sync(measured: io::Result<Duration>) -> Finding {
    const CHECK: &str = "fsync";
    let time = match measured {
        Ok(time) => time,
        Err(error) => {
            let text = format!("cannot sync a file: {error}");
            return Status::Failure.finding(CHECK, text, "check the disk of data_dir");
        }
    };

    let text = format!("a sync takes {time:.1?}");
    if time <= MAX_SYNC_TIME {
        Status::Ok.finding(CHECK, text, "")
    } else {
        let fix = "move data_dir to a local SSD that nothing else keeps busy";
        Status::Warning.finding(CHECK, text, fix)
    }
}

/// Judges a certificate that expires at `expiry`. `expiry` and `now` are in seconds since the Unix
/// epoch.
fn check_certificate(protocol: Protocol, expiry: i64, now: u64) -> Finding {
    let check = format!("certificate for {}", <&str>::from(protocol));
    let seconds_left = expiry.saturating_sub_unsigned(now);
    let whole_days = seconds_left / SECONDS_PER_DAY;
    let whole_years = whole_days / DAYS_PER_YEAR;
    let fix = "replace its files; the agent loads them without a restart";
    if seconds_left <= 0 {
        Status::Failure.finding(&check, "it has expired", fix)
    } else if whole_days < EXPIRY_WARNING_DAYS {
        Status::Warning.finding(&check, format!("it expires within {} days", whole_days + 1), fix)
    } else if whole_years >= NO_EXPIRY_YEARS {
        Status::Ok.finding(&check, "it does not expire", "")
    } else if whole_years > 1 {
        Status::Ok.finding(&check, format!("it is valid for {whole_years} more years"), "")
    } else {
        Status::Ok.finding(&check, format!("it is valid for {whole_days} more days"), "")
    }
}

#[cfg(test)]
mod tests;
