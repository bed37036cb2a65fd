//! Looks for the faults that are common in practice, from the point of view of one agent.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools as _;
use nix::sys::resource::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

use herald_api::Api;
use herald_api::methods::operator::{ServerReport, Summary};
use herald_gossip::pool::Pool;
use herald_gossip::tags::Role;
use herald_runtime::clock::{self, Utc};
use herald_tls::{Protocol, Tls};
use herald_types::{Member, MemberStatus, RequestContext, Timestamp};

use crate::blocking;

/// Maximum number of members that are pinged. Servers come first.
const MAX_PINGED: usize = 32;
/// Maximum number of names in one finding.
const MAX_NAMES: usize = 5;
/// Clocks that differ by more than this make the history and the expiry of tokens misleading.
const MAX_CLOCK_OFFSET_MILLIS: u64 = 1_000;
/// Below this limit, an agent accepts fewer connections than it does by default.
const MIN_DESCRIPTORS: u64 = 4_096;
/// Every write waits for a sync, and so does a vote, which must fit into an election timeout.
const MAX_SYNC_TIME: Duration = Duration::from_millis(25);
/// How long before its expiry a certificate is reported.
const EXPIRY_WARNING_DAYS: i64 = 14;

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// What was checked, such as `clock`.
    pub check: String,
    /// How serious the result is.
    pub status: Status,
    /// What was seen.
    pub text: String,
    /// What to do about it; empty if nothing is wrong.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fix: String,
}

/// How serious a finding is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Status {
    /// Nothing is wrong.
    Ok,
    /// Everything works, but is at risk.
    Warning,
    /// Something does not work.
    Failure,
}

impl Status {
    /// Creates a finding with this status.
    pub fn finding(self, check: &str, text: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding { check: check.to_owned(), status: self, text: text.into(), fix: fix.into() }
    }
}

/// The parts of an agent that the checks look at.
#[derive(Debug)]
pub struct Doctor {
    /// Queries the servers.
    pub api: Api,
    /// The LAN pool.
    pub lan: Pool,
    /// The directory of the Raft log, if this is a server that has one.
    pub raft_directory: Option<PathBuf>,
    /// The certificates in use.
    pub certificates: Vec<(Protocol, Tls)>,
    /// Held during a diagnosis, so that many requests cannot multiply its pings and syncs.
    pub running: tokio::sync::Mutex<()>,
}

impl Doctor {
    /// Runs all checks. `context` has the token with which to query the servers.
    pub async fn diagnose(&self, context: &RequestContext) -> Vec<Finding> {
        let _running = self.running.lock().await;
        let (mut findings, summary) = tokio::join!(self.check_gossip(), self.api.summary(context));
        let summary = summary.unwrap_or_default();
        let (reached, unreached): (Vec<_>, Vec<_>) =
            summary.servers.iter().partition(|it| it.error.is_empty());
        findings.extend([check_rpc(&reached, &unreached), check_voters(&summary)]);
        if !reached.is_empty() {
            findings.extend([
                check_clocks(&reached),
                check_disks(&reached),
                check_backups(&reached),
            ]);
            findings.extend(reached.iter().copied().flat_map(check_problems));
        }
        findings.extend(check_descriptors());
        if let Some(directory) = self.raft_directory.clone() {
            findings.push(check_sync(blocking(move || time_sync(&directory)).await));
        }
        let expiries =
            self.certificates.iter().filter_map(|(protocol, tls)| Some((*protocol, tls.expiry()?)));
        let now = clock::since_epoch().as_secs();
        findings
            .extend(expiries.map(|(protocol, expiry)| check_certificate(protocol, expiry, now)));
        findings
    }

    /// Pings live members over both transports. Gossip falls back from one to the other, so a port that
    /// is closed for just one of them goes unnoticed until failures are misjudged.
    async fn check_gossip(&self) -> Vec<Finding> {
        let members = self.lan.members();
        let others = members
            .iter()
            .filter(|it| it.status == MemberStatus::Alive && it.name != self.lan.name());
        let others = others
            .sorted_by_key(|member| Role::from_tags(&member.tags) != Role::Server)
            .take(MAX_PINGED)
            .collect_vec();
        let mut pings = Vec::new();
        for member in &others {
            pings.push(async {
                <[bool; 2]>::from(tokio::join!(
                    self.lan.responds_to_udp_ping(member),
                    self.lan.responds_to_ping(member)
                ))
            });
        }
        let results = join_all(pings).await;
        let describe = |it: &Member| {
            format!("{} ({})", it.name, std::net::SocketAddr::new(it.address, it.port))
        };
        let finding = |(position, transport): (usize, &str)| {
            let silent = others.iter().zip(&results).filter(|(_, acks)| !acks[position]);
            let check = format!("gossip over {transport}");
            match list(silent.map(|(it, _)| describe(it))) {
                None => Status::Ok.finding(&check, format!("{0} of {0} other live agents respond", others.len()), ""),
                Some(names) => Status::Failure.finding(
                    &check,
                    format!("no response from {names}"),
                    format!("if the agent is running, open the gossip port for {transport} between all agents, in both directions"),
                ),
            }
        };
        ["UDP", "TCP"].into_iter().enumerate().map(finding).collect()
    }
}

/// Joins the first few of `items`. Returns `None` if there are none.
fn list(items: impl Iterator<Item = String>) -> Option<String> {
    let items = items.collect_vec();
    let more =
        items.get(MAX_NAMES..).filter(|it| !it.is_empty()).map(|it| format!("{} more", it.len()));
    (!items.is_empty()).then(|| items.into_iter().take(MAX_NAMES).chain(more).join(", "))
}

fn check_rpc(reached: &[&ServerReport], unreached: &[&ServerReport]) -> Finding {
    const CHECK: &str = "server port";
    match list(
        unreached
            .iter()
            .map(|it| format!("{} ({})", it.address, it.error)),
    ) {
        Some(names) => Status::Failure.finding(
            CHECK,
            format!("cannot call {names}"),
            "if the server is running, open that TCP port from every agent to every server, and compare their TLS settings",
        ),
        None if reached.is_empty() => Status::Failure.finding(
            CHECK,
            "this agent knows no live herald server",
            "set retry_join, or run `herald join` with the address of a server",
        ),
        None => Status::Ok.finding(
            CHECK,
            format!("{0} of {0} live servers respond", reached.len()),
            "",
        ),
    }
}

fn check_voters(summary: &Summary) -> Finding {
    const CHECK: &str = "voters";
    let Some(health) = &summary.health else {
        let fix = "start the servers that `herald status` misses; if they are lost, see `herald operator raft recover -h`";
        return Status::Failure.finding(CHECK, "no leader responds", fix);
    };
    let (voters, spare) =
        (health.servers.iter().filter(|it| it.is_voter).count(), health.failure_tolerance);
    let unhealthy = health.servers.iter().filter(|it| !it.is_healthy);
    if let Some(names) = list(unhealthy.map(|it| format!("{}: {}", it.name, it.problem))) {
        let fix =
            "bring the server back, or start a replacement and `herald force-leave` the old one";
        Status::Warning.finding(CHECK, format!("{names}; {spare} more may fail"), fix)
    } else if voters.is_multiple_of(2) {
        let text = format!("{voters} voters survive no more failures than {}", voters - 1);
        Status::Warning.finding(CHECK, text, "add a server, so that their number is odd")
    } else if voters == 1 {
        Status::Warning.finding(
            CHECK,
            "writes stop whenever the only voter does",
            "run three or five servers",
        )
    } else {
        Status::Ok.finding(CHECK, format!("{voters} voters, of which {spare} may fail"), "")
    }
}

fn check_clocks(servers: &[&ServerReport]) -> Finding {
    let skewed =
        servers.iter().filter(|it| it.clock_offset.unsigned_abs() > MAX_CLOCK_OFFSET_MILLIS);
    let describe = |it: &&ServerReport| {
        let direction = if it.clock_offset > 0 { "ahead of" } else { "behind" };
        format!(
            "{} is {} s {direction} this host",
            it.name,
            (it.clock_offset.unsigned_abs() + 500) / 1_000
        )
    };
    match list(skewed.map(describe)) {
        Some(text) => Status::Warning.finding(
            "clock",
            text,
            "run an NTP client, such as chrony, on every host",
        ),
        None => Status::Ok.finding("clock", "the servers are within a second of this host", ""),
    }
}

fn check_disks(servers: &[&ServerReport]) -> Finding {
    match list(servers.iter().filter(|it| it.is_disk_low).map(|it| it.name.clone())) {
        Some(names) => Status::Failure.finding(
            "disk space",
            format!("only the reserve is left on {names}, so new data is rejected there"),
            "free space on the disk of the data directory",
        ),
        None => Status::Ok.finding("disk space", "every server has more than its reserve", ""),
    }
}

/// Returns a finding for each problem that a server reports about itself.
fn check_problems(server: &ServerReport) -> impl Iterator<Item = Finding> {
    let problems = server.problems.iter();
    problems.map(|problem| Status::Warning.finding("Raft", &problem.text, &problem.fix))
}

fn check_backups(servers: &[&ServerReport]) -> Finding {
    const CHECK: &str = "backup";
    let backups = || servers.iter().filter_map(|it| Some((&it.name, it.backup.as_ref()?)));
    let Some((name, newest)) = backups().max_by_key(|(_, it)| it.last_success) else {
        let fix =
            "set snapshots { dir = \"…\" } on a server, unless a job runs `herald snapshot save`";
        return Status::Warning.finding(CHECK, "no server saves snapshots on a schedule", fix);
    };
    let last = Utc::from_timestamp(Timestamp(newest.last_success));
    let text = last.map_or("none has been saved yet".to_owned(), |it| {
        format!("{name} saved the last at {it}")
    });
    let failing = backups().filter(|(_, it)| !it.error.is_empty());
    let errors = list(failing.map(|(name, it)| format!("{name}: {}", it.error)));
    let status = match (newest.is_overdue, &errors) {
        (true, _) => Status::Failure,
        (false, Some(_)) => Status::Warning,
        (false, None) => return Status::Ok.finding(CHECK, text, ""),
    };
    let text = [text].into_iter().chain(errors).join("; ");
    status.finding(CHECK, text, "make sure that snapshots.dir is writable and has space")
}

fn check_descriptors() -> Option<Finding> {
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    let open = fs::read_dir("/dev/fd").map_or(0, Iterator::count) as u64;
    Some(judge_descriptors(open, limit))
}

fn judge_descriptors(open: u64, limit: u64) -> Finding {
    const CHECK: &str = "file descriptors";
    let text = format!("{open} of {limit} are in use");
    if limit < MIN_DESCRIPTORS || open > limit / 2 {
        Status::Warning.finding(
            CHECK,
            text,
            "raise LimitNOFILE (or ulimit -n) to 65536, and restart the agent",
        )
    } else {
        Status::Ok.finding(CHECK, text, "")
    }
}

/// Returns the median time to write and sync a page in `directory`.
fn time_sync(directory: &Path) -> io::Result<Duration> {
    let path = directory.join("sync-test");
    let mut file = File::create(&path)?;
    let time_one = |_| {
        let start = clock::monotonic();
        file.write_all(&[0; 4_096]).and_then(|()| file.sync_data()).map(|()| start.elapsed())
    };
    let times: io::Result<Vec<_>> = (0..5).map(time_one).collect();
    fs::remove_file(path)?;
    Ok(times?.into_iter().sorted().nth(2).unwrap_or_default())
}

fn check_sync(time: io::Result<Duration>) -> Finding {
    const CHECK: &str = "fsync";
    match time.map(|it| (it, format!("a sync takes {it:.1?}"))) {
        Ok((time, text)) if time <= MAX_SYNC_TIME => Status::Ok.finding(CHECK, text, ""),
        Ok((_, text)) => Status::Warning.finding(
            CHECK,
            text,
            "move data_dir to a local SSD that nothing else keeps busy",
        ),
        Err(error) => Status::Failure.finding(
            CHECK,
            format!("cannot sync a file: {error}"),
            "check the disk of data_dir",
        ),
    }
}

/// Judges a certificate that expires at `expiry`. Both times are in seconds since the Unix epoch.
fn check_certificate(protocol: Protocol, expiry: i64, now: u64) -> Finding {
    let check = format!("certificate for {}", <&str>::from(protocol));
    let seconds = expiry.saturating_sub_unsigned(now);
    let fix = "replace its files; the agent loads them without a restart";
    match seconds / (24 * 3_600) {
        _ if seconds <= 0 => Status::Failure.finding(&check, "it has expired", fix),
        days @ ..EXPIRY_WARNING_DAYS => {
            Status::Warning.finding(&check, format!("it expires within {} days", days + 1), fix)
        }
        days => Status::Ok.finding(&check, format!("it is valid for {days} more days"), ""),
    }
}

#[cfg(test)]
mod tests;
