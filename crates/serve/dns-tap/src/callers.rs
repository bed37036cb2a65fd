//! Who calls whom: each agent counts its clients' queries by service, and reports the counts that have
//! changed to the [`Leader`], which adds them up for the datacenter.
//!
//! The counts are not replicated. A report carries the agent's totals rather than increments, so
//! sending it twice does no harm. An agent that meets a new leader reports all its totals again.

use std::error::Error;
use std::net::IpAddr;
use std::pin::Pin;
use std::time::Duration;

use parking_lot::Mutex;

use herald_runtime::clock;
use herald_types::NodeName;
use herald_wire::callers::{MAX_REPORT_ROWS, Report, Reported, Table};

use crate::answer::escape_name;
use crate::buffer::Count;
use crate::config::Config;
use crate::schedule::MAX_DELAY;

/// How long the leader regards an agent as counting after a report. The next report may fail, as
/// during an election.
const LIFETIME_MILLIS: u64 = 3 * MAX_DELAY.as_secs() * 1_000;

/// What a name in the catalog's domain asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum Called {
    /// A service, with the name under which its callers are counted, in lower case and escaped. For
    /// a prepared query, that name is `NAME.query`. For a service in another datacenter, it is the
    /// whole name of the question without the domain.
    Service(String),
    /// Something else, such as a node.
    Other,
}

/// Why a report did not reach the leader's table.
pub type ReportError = Box<dyn Error + Send + Sync>;

/// The future of [`Leader::submit`].
pub type Submission<'a> = Pin<Box<dyn Future<Output = Result<u64, ReportError>> + Send + 'a>>;

/// The server that adds up the counts of all agents.
pub trait Leader: Send + Sync + 'static {
    /// Sends `report`. The future returns the ID of the leader's table, which is never 0. A new ID
    /// means that the table lacks the earlier reports.
    fn submit(&self, report: Report) -> Submission<'_>;

    /// Returns about how many agents report to it.
    fn agent_count(&self) -> usize;
}

/// Returns what a name in wire format asks for, or `None` if it is outside the catalog's domain.
type Classify = Box<dyn Fn(&[u8]) -> Option<Called> + Send + Sync>;

/// The queries of one client for one name.
#[derive(Clone, Copy, Debug, Default)]
struct Total {
    queries: u64,
    /// Milliseconds since the Unix epoch.
    last_seen: u64,
    /// The value of `Totals::round` when this total last changed.
    round: u64,
}

#[derive(Debug)]
struct Totals {
    /// The current round. Worker threads count queries in buffers (see the module `buffer`), and
    /// adding the counts of one buffer to the totals is one round.
    round: u64,
    /// The totals by name and client. The table has two parts: one for services, and one for
    /// *missing* names, which were answered with NXDOMAIN.
    table: Table<(String, IpAddr), Total>,
}

/// The totals that have changed, up to and including `round`.
struct Changes {
    round: u64,
    rows: Vec<Reported>,
}

/// What the leader has received.
#[derive(Debug, Default)]
struct Progress {
    /// The ID of the leader's table, or 0 before the first report.
    table_id: u64,
    /// The last round that is in that table.
    round: u64,
    /// The last value of `Callers::since` that is in that table.
    since: Option<u64>,
}

/// The counts of this agent.
#[derive(derive_more::Debug)]
pub(crate) struct Callers {
    totals: Mutex<Totals>,
    /// The lock is held for a whole report, so that reports do not overlap.
    progress: tokio::sync::Mutex<Progress>,
    /// When counting last began, in milliseconds since the Unix epoch. `None` while it is off.
    since: Mutex<Option<u64>>,
    pub(crate) report_interval: Duration,
    #[debug(skip)]
    leader: Box<dyn Leader>,
    node: NodeName,
    #[debug(skip)]
    classify: Classify,
}

impl Callers {
    pub(crate) fn new(
        config: &Config,
        node: NodeName,
        leader: Box<dyn Leader>,
        classify: Classify,
    ) -> Self {
        Self {
            totals: Mutex::new(Totals { round: 0, table: Table::new(config.max_callers) }),
            progress: tokio::sync::Mutex::default(),
            since: Mutex::default(),
            report_interval: config.report_interval,
            leader,
            node,
            classify,
        }
    }

    pub(crate) fn set_counting(&self, is_counting: bool) {
        *self.since.lock() = is_counting.then(|| clock::timestamp().0);
    }

    pub(crate) fn agent_count(&self) -> usize {
        self.leader.agent_count()
    }

    /// Returns whether anything has changed since the last report.
    pub(crate) async fn has_news(&self) -> bool {
        let progress = self.progress.lock().await;
        progress.round != self.totals.lock().round || progress.since != *self.since.lock()
    }

    /// Adds the counts of a buffer.
    pub(crate) fn add<'a>(&self, counts: impl Iterator<Item = (&'a [u8], &'a Count)>) {
        let mut totals = self.totals.lock();
        let last_seen = clock::timestamp().0;
        totals.round += 1;
        let round = totals.round;

        for (wire, count) in counts {
            let name = match (self.classify)(wire) {
                // A missing name in the domain is counted under its full name, whatever it asks
                // for.
                Some(_) if count.is_missing => escape_name(wire),
                Some(Called::Service(name)) => name,
                Some(Called::Other) | None => continue,
            };
            let part = totals.table.part(count.is_missing);
            let key = (name, count.client);
            let earlier = part.get(&key).map_or(0, |total| total.queries);
            part.insert(key, Total { queries: earlier + count.queries, last_seen, round });
        }
    }

    /// Returns the totals that have changed after the round `after`.
    fn changes(&self, after: u64) -> Changes {
        let mut totals = self.totals.lock();
        let mut rows = Vec::new();
        for is_missing in [false, true] {
            let part = totals.table.part(is_missing);
            let changed = part.iter().filter(|(_, total)| total.round > after);
            rows.extend(changed.map(|((name, client), total)| Reported {
                name: name.clone(),
                client: client.to_string(),
                is_missing,
                queries: total.queries,
                last_seen: total.last_seen,
            }));
        }
        Changes { round: totals.round, rows }
    }

    /// Sends the totals that the leader lacks. `has_dropped` says that some queries were not counted.
    pub(crate) async fn report(&self, has_dropped: bool) -> Result<(), ReportError> {
        let mut progress = self.progress.lock().await;
        let since = *self.since.lock();
        if since.is_none() && progress.since.is_none() {
            return Ok(());
        }
        let header = Report {
            node: self.node.to_string(),
            since: since.unwrap_or(0),
            // The last report says that the counting has stopped.
            lifetime: if since.is_some() { LIFETIME_MILLIS } else { 0 },
            is_incomplete: has_dropped || self.totals.lock().table.is_service_part_full(),
            rows: Vec::new(),
        };
        // If the first pass finds a new table, it resets the progress, and the second pass sends
        // all totals to that table.
        for _ in 0..2 {
            let Changes { round, rows } = self.changes(progress.round);
            let table_id = self.submit(&header, &rows, progress.table_id).await?;
            if table_id == progress.table_id {
                *progress = Progress { table_id, round, since };
                break;
            }
            *progress = Progress { table_id, round: 0, ..*progress };
        }
        Ok(())
    }

    /// Sends `rows` in as many reports as they need, and returns the ID of the leader's table.
    /// Stops as soon as the leader returns an ID other than `known_table_id`.
    async fn submit(
        &self,
        header: &Report,
        rows: &[Reported],
        known_table_id: u64,
    ) -> Result<u64, ReportError> {
        let mut chunks: Vec<&[Reported]> = rows.chunks(MAX_REPORT_ROWS).collect();
        if chunks.is_empty() {
            // An empty report shows the leader that this agent is still counting callers.
            chunks.push(&[]);
        }
        for chunk in chunks {
            let report = Report { rows: chunk.to_vec(), ..header.clone() };
            let table_id = self.leader.submit(report).await?;
            if table_id != known_table_id {
                return Ok(table_id);
            }
        }
        Ok(known_table_id)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use super::*;
    use crate::fixtures::{FOUND, MISSING, response};
    use crate::{Tap, Transport};

    /// What the leader has received, and the ID of its table. If `table` is `None`, there is no
    /// leader and every report fails.
    struct Inbox {
        table: Option<u64>,
        reports: Vec<Report>,
    }

    struct RecordingLeader(Arc<Mutex<Inbox>>);

    impl Leader for RecordingLeader {
        fn agent_count(&self) -> usize {
            1
        }

        fn submit(&self, report: Report) -> Submission<'_> {
            let mut inbox = self.0.lock();
            inbox.reports.push(report);
            Box::pin(std::future::ready(inbox.table.ok_or_else(|| ReportError::from("no leader"))))
        }
    }

    struct Agent {
        tap: Tap,
        inbox: Arc<Mutex<Inbox>>,
    }

    impl Agent {
        /// Returns an agent that counts, and has already reported to the leader's table 1.
        async fn new(max_callers: usize) -> Self {
            let classify = |wire: &[u8]| {
                let name = escape_name(wire);
                let called = match name.strip_suffix(".consul")?.strip_suffix(".service") {
                    Some(service) => Called::Service(service.to_owned()),
                    None => Called::Other,
                };
                Some(called)
            };
            let inbox = Arc::new(Mutex::new(Inbox { table: Some(1), reports: Vec::new() }));
            let leader = Box::new(RecordingLeader(Arc::clone(&inbox)));
            let config = Config { max_callers, ..Config::default() };
            let callers = Callers::new(&config, "n1".parse().unwrap(), leader, Box::new(classify));
            let agent = Self { tap: Tap::default(), inbox };
            *agent.tap.0.callers.lock() = Some(Arc::new(callers));
            // The tap now has a place for the totals, but counting must also be switched on.
            agent.tap.set_counting(true);
            agent.report().await;
            agent
        }

        /// Records an answer to the client whose IPv4 address is the number `client`.
        fn answer(&self, flags: u16, name: &str, client: u32) {
            let address = SocketAddr::from((client.to_be_bytes(), 53));
            self.tap.record(&response(flags, name), address, Transport::Udp, Duration::ZERO);
        }

        async fn report(&self) -> Vec<Report> {
            self.tap.report_callers().await.unwrap();
            std::mem::take(&mut self.inbox.lock().reports)
        }

        /// Reports, and describes the rows of the last report.
        async fn rows(&self) -> Vec<String> {
            let describe = |row: &Reported| {
                let existence = if row.is_missing { "missing" } else { "found" };
                format!("{} {} {existence} {}", row.client, row.name, row.queries)
            };
            let reports = self.report().await;
            let mut rows: Vec<_> = reports.last().unwrap().rows.iter().map(describe).collect();
            rows.sort_unstable();
            rows
        }
    }

    #[tokio::test]
    async fn services_and_missing_names_of_the_domain_are_counted() {
        let agent = Agent::new(1_000).await;
        agent.answer(FOUND, "web.service.consul", 1);
        agent.answer(FOUND, "n1.node.consul", 1);
        agent.answer(MISSING, "n2.node.consul", 1);
        agent.answer(MISSING, "example.com", 1);
        assert_eq!(agent.rows().await, ["0.0.0.1 n2.node.consul missing 1", "0.0.0.1 web found 1"]);
    }

    #[tokio::test]
    async fn report_has_the_totals_that_have_changed() {
        let agent = Agent::new(1_000).await;
        agent.answer(FOUND, "web.service.consul", 1);
        agent.answer(FOUND, "db.service.consul", 1);
        agent.report().await;
        agent.answer(FOUND, "web.service.consul", 1);
        assert_eq!(agent.rows().await, ["0.0.0.1 web found 2"]);
    }

    #[tokio::test]
    async fn empty_report_lasts_for_three_of_the_longest_delays() {
        let reports = Agent::new(1_000).await.report().await;
        assert_eq!(reports.len(), 1);
        assert_eq!(reports[0].node, "n1");
        assert_eq!(reports[0].lifetime, 1_800_000);
        assert!(reports[0].rows.is_empty());
        assert!(!reports[0].is_incomplete);
    }

    #[tokio::test]
    async fn new_leader_gets_all_totals_at_once() {
        let agent = Agent::new(1_000).await;
        agent.answer(FOUND, "web.service.consul", 1);
        agent.report().await;
        agent.inbox.lock().table = Some(2);
        assert_eq!(agent.rows().await, ["0.0.0.1 web found 1"]);
        assert!(agent.rows().await.is_empty());
    }

    #[tokio::test]
    async fn totals_of_a_failed_report_are_sent_again() {
        let agent = Agent::new(1_000).await;
        agent.answer(FOUND, "web.service.consul", 1);
        agent.inbox.lock().table = None;
        assert_eq!(agent.tap.report_callers().await.unwrap_err().to_string(), "no leader");
        agent.inbox.lock().table = Some(1);
        assert_eq!(agent.rows().await, ["0.0.0.1 web found 1"]);
    }

    #[tokio::test]
    async fn report_has_at_most_500_rows() {
        let agent = Agent::new(1_000).await;
        for client in 0..501 {
            agent.answer(FOUND, "web.service.consul", client);
        }
        let sizes: Vec<_> = agent.report().await.iter().map(|report| report.rows.len()).collect();
        assert_eq!(sizes, [500, 1]);
    }

    #[tokio::test]
    async fn full_table_of_services_but_not_of_missing_names_makes_a_report_incomplete() {
        for (flags, is_incomplete) in [(FOUND, true), (MISSING, false)] {
            let agent = Agent::new(16).await;
            for client in 0..100 {
                agent.answer(flags, "web.service.consul", client);
            }
            assert_eq!(agent.report().await[0].is_incomplete, is_incomplete);
        }
    }

    #[tokio::test]
    async fn query_that_was_not_counted_makes_a_report_incomplete() {
        let agent = Agent::new(1_000).await;
        agent.tap.0.uncounted.inc();
        assert!(agent.report().await[0].is_incomplete);
    }

    #[tokio::test]
    async fn end_of_the_counting_is_reported_once() {
        let agent = Agent::new(1_000).await;

        agent.tap.set_counting(false);
        agent.answer(FOUND, "web.service.consul", 1);

        let reports = agent.report().await;
        assert!(reports[0].lifetime == 0 && reports[0].rows.is_empty());
        assert!(agent.report().await.is_empty());
    }
}
