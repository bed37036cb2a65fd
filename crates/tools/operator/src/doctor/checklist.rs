//! Checks an agent's settings against the checklist in `docs/production.md`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use itertools::Itertools as _;

use super::finding::{Finding, Status};

/// Prometheus regards a series as stale after this long without a scrape.
const MAX_SCRAPE_AGE: Duration = Duration::from_secs(300);

/// The settings that the checklist is about. None of them changes while the agent runs.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Whether ACLs are enabled, with the default policy `deny`.
    pub denies_by_default: bool,
    /// The addresses of HTTP without TLS.
    pub http_addresses: Vec<SocketAddr>,
    /// The entries of `retry_join`. `None` if the agent needs none because it remembers its servers,
    /// as in a closed cluster.
    pub retry_join: Option<Vec<String>>,
    /// Whether systemd's watchdog is on, as it is under herald's unit.
    pub has_watchdog: bool,
    /// Whether the agent pushes its metrics to `StatsD`.
    pub pushes_metrics: bool,
}

/// What the agent has seen while it runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    /// Whether this agent or a server lets any machine in.
    pub(super) is_open: bool,
    /// The number of live servers.
    pub(super) servers: usize,
    /// The time since Prometheus last scraped this agent, if it has.
    pub(super) scrape_age: Option<Duration>,
}

impl Setup {
    pub(super) fn check(&self, observed: Observed) -> Vec<Finding> {
        vec![
            check_closed(observed.is_open),
            self.check_acls(),
            self.check_http(),
            self.check_retry_join(observed.servers),
            self.check_supervisor(),
            self.check_monitoring(observed.scrape_age),
        ]
    }

    fn check_acls(&self) -> Finding {
        const CHECK: &str = "ACLs";
        if self.denies_by_default {
            return Status::Ok.finding(CHECK, "they deny by default", "");
        }
        let fix = "set acl.enabled and acl.default_policy = \"deny\"; see docs/acl.md";
        Status::Warning.finding(CHECK, "a caller without a token may read and write", fix)
    }

    fn check_http(&self) -> Finding {
        const CHECK: &str = "HTTP";
        let is_exposed = |address: &&SocketAddr| !address.ip().to_canonical().is_loopback();
        let exposed = self.http_addresses.iter().filter(is_exposed).join(", ");
        if exposed.is_empty() {
            return Status::Ok.finding(CHECK, "other hosts cannot use it without TLS", "");
        }
        let text = format!("other hosts can use it without TLS, on {exposed}");
        let fix = "set addresses.http = \"127.0.0.1\", and give other hosts HTTPS; see docs/tls.md";
        Status::Warning.finding(CHECK, text, fix)
    }

    fn check_retry_join(&self, servers: usize) -> Finding {
        const CHECK: &str = "retry_join";
        // A host name, a cloud or a program can stand for any number of servers.
        let is_one_address =
            |entry: &str| entry.parse::<IpAddr>().is_ok() || entry.parse::<SocketAddr>().is_ok();
        let Some(entries) = &self.retry_join else {
            return Status::Ok.finding(CHECK, "the agent remembers its servers", "");
        };
        let text = match &entries[..] {
            _ if servers <= 1 => return Status::Ok.finding(CHECK, "no second server is known", ""),
            [] => "it is not set",
            [entry] if is_one_address(entry) => "it lists only one address",
            _ => return Status::Ok.finding(CHECK, "it can find several servers", ""),
        };
        let fix = "list all servers, so that this agent can join while one is down";
        Status::Warning.finding(CHECK, text, fix)
    }

    fn check_supervisor(&self) -> Finding {
        const CHECK: &str = "systemd";
        if self.has_watchdog {
            return Status::Ok.finding(CHECK, "its watchdog is on", "");
        }
        let fix = "use the unit in docs/systemd.md, unless something else restarts the agent";
        Status::Info.finding(CHECK, "its watchdog does not supervise this agent", fix)
    }

    fn check_monitoring(&self, scrape_age: Option<Duration>) -> Finding {
        const CHECK: &str = "monitoring";
        let fix = "scrape /v1/agent/metrics, and install the alerts; see docs/production.md";
        match scrape_age {
            Some(age) if age <= MAX_SCRAPE_AGE => {
                Status::Ok.finding(CHECK, "Prometheus scrapes this agent", "")
            }
            _ if self.pushes_metrics => Status::Ok.finding(CHECK, "the metrics go to StatsD", ""),
            Some(age) => {
                let text = format!("the last scrape was {} minutes ago", age.as_secs() / 60);
                Status::Warning.finding(CHECK, text, fix)
            }
            None => Status::Info.finding(CHECK, "Prometheus has not scraped this agent yet", fix),
        }
    }
}

fn check_closed(is_open: bool) -> Finding {
    const CHECK: &str = "cluster";
    if !is_open {
        return Status::Ok.finding(CHECK, "it is closed", "");
    }
    let text = "it is open: any machine that reaches it can join or change it";
    Status::Warning.finding(CHECK, text, "close it as docs/closed-cluster.md says")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn production() -> Setup {
        Setup {
            denies_by_default: true,
            http_addresses: vec!["127.0.0.1:8500".parse().unwrap(), "[::1]:8500".parse().unwrap()],
            retry_join: Some(vec!["10.0.0.1".to_owned(), "10.0.0.2".to_owned()]),
            has_watchdog: true,
            pushes_metrics: false,
        }
    }

    #[test]
    fn setup_that_follows_the_checklist_is_ok() {
        let observed = Observed { is_open: false, servers: 3, scrape_age: Some(Duration::ZERO) };
        for finding in production().check(observed) {
            assert_eq!(finding.status, Status::Ok, "{finding:?}");
        }
    }

    #[test]
    fn http_beyond_loopback_is_a_warning() {
        for address in ["0.0.0.0:8500", "[::]:8500", "10.0.0.1:8500"] {
            let mut setup = production();
            setup.http_addresses.push(address.parse().unwrap());
            let finding = setup.check_http();
            assert_eq!(finding.status, Status::Warning);
            assert!(finding.text.ends_with(&format!("on {address}")), "{finding:?}");
        }
    }

    #[test]
    fn one_address_to_join_is_too_few_if_there_are_more_servers() {
        for (entries, servers, expected) in [
            ("", 1, Status::Ok),
            ("", 3, Status::Warning),
            ("10.0.0.1", 3, Status::Warning),
            ("[fd00::1]:8301", 3, Status::Warning),
            ("servers.example.com", 3, Status::Ok),
        ] {
            let retry_join = Some(entries.split_whitespace().map(str::to_owned).collect());
            let setup = Setup { retry_join, ..production() };
            assert_eq!(setup.check_retry_join(servers).status, expected, "{entries}");
        }
    }

    #[test]
    fn scrapes_that_have_stopped_are_a_warning() {
        let long_ago = Some(2 * MAX_SCRAPE_AGE);
        assert_eq!(production().check_monitoring(None).status, Status::Info);
        assert_eq!(production().check_monitoring(long_ago).status, Status::Warning);

        let with_statsd = Setup { pushes_metrics: true, ..production() };
        assert_eq!(with_statsd.check_monitoring(long_ago).status, Status::Ok);
    }
}
