//! The problems that client agents have reported to one server.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_types::NodeName;

use crate::problem::Problem;

/// How long a report counts. Its agent may have stopped, or moved to another server.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum size of all reports, in bytes. That is enough for 10,000 agents with typical problems.
const MAX_BYTES: u64 = 32 << 20;
/// The number of reports for which the cache is tuned.
const EXPECTED_REPORTS: usize = 1_024;

/// The sender of a report. Two machines may claim one name, which is a problem of just one of them.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Sender {
    pub(super) node: NodeName,
    pub(super) address: Option<IpAddr>,
}

/// The latest report of each agent that has problems.
#[derive(derive_more::Debug)]
#[debug("Table")]
pub(super) struct Table(Mutex<Cache<Sender, Entry, BySize>>);

struct Entry {
    problems: Vec<Problem>,
    expires: Instant,
}

struct BySize;

impl Table {
    /// Replaces the previous report of `sender`.
    pub(super) fn store(&self, sender: Sender, problems: Vec<Problem>) {
        let mut entries = self.0.lock();
        if problems.is_empty() {
            entries.remove(&sender);
        } else {
            entries.insert(sender, Entry { problems, expires: clock::now() + REPORT_LIFETIME });
        }
    }

    /// Drops the reports that have expired, and calls `visit` with each problem of the others.
    pub(super) fn for_each(&self, visit: impl FnMut(&Problem)) {
        let now = clock::now();
        let mut entries = self.0.lock();
        entries.retain(|_, entry| now < entry.expires);
        entries.iter().flat_map(|(_, entry)| &entry.problems).for_each(visit);
    }
}

impl Default for Table {
    fn default() -> Self {
        Self(Mutex::new(Cache::with_weighter(EXPECTED_REPORTS, MAX_BYTES, BySize)))
    }
}

impl Weighter<Sender, Entry> for BySize {
    fn weight(&self, _: &Sender, entry: &Entry) -> u64 {
        let mut bytes = size_of::<(Sender, Entry)>();
        for Problem { node, kind, text, fix, services, .. } in &entry.problems {
            let strings = [node, kind, text, fix].into_iter().chain(services);
            bytes += strings.map(|string| size_of::<String>() + string.len()).sum::<usize>();
        }
        bytes as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::ProblemKind;

    fn sender(host: u8) -> Sender {
        Sender { node: "n1".parse().unwrap(), address: Some([10, 0, 0, host].into()) }
    }

    fn count(table: &Table) -> usize {
        let mut count = 0;
        table.for_each(|_| count += 1);
        count
    }

    #[tokio::test(start_paused = true)]
    async fn report_expires_unless_it_is_repeated() {
        let table = Table::default();
        for _ in 0..3 {
            table.store(sender(1), vec![ProblemKind::Disk.problem("full")]);
            tokio::time::advance(REPORT_LIFETIME / 2).await;
            assert_eq!(count(&table), 1);
        }
        tokio::time::advance(REPORT_LIFETIME / 2).await;
        assert_eq!(count(&table), 0);
    }

    #[tokio::test]
    async fn namesake_does_not_end_the_problems_of_another_machine() {
        let table = Table::default();
        table.store(sender(1), vec![ProblemKind::Registration.problem("the name is taken")]);

        table.store(sender(2), Vec::new());
        assert_eq!(count(&table), 1);

        table.store(sender(1), Vec::new());
        assert_eq!(count(&table), 0);
    }
}
