//! Warns about client agents that use Consul's streaming backend, which herald lacks.
//!
//! From 1.10 on, Consul agents serve blocking queries from a change stream by default. If the
//! server has no such stream, they may report that a service has no instances.

use std::collections::BTreeSet;
use std::time::Duration;

use herald_base::task::Tasks;
use herald_gossip::pool::Pool;
use herald_gossip::tags::{self, Build};
use herald_types::Member;

/// The first release that uses streaming by default.
const FIRST_STREAMING_RELEASE: Build = Build {
    major: 1,
    minor: 10,
    patch: 0,
};
/// Minimum interval between two scans of the members.
pub(super) const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Logs one warning for each member of the LAN pool that uses streaming by default, and another if
/// that member's version changes.
pub(super) fn spawn_warnings(lan: &Pool, tasks: &Tasks) {
    let lan = lan.clone();
    tasks.spawn(async move {
        let mut changed = lan.members_changed();
        let mut already_warned = BTreeSet::new();
        loop {
            changed.mark_unchanged();
            let current = streaming_members(&lan.members());
            for (name, build) in current.difference(&already_warned) {
                tracing::warn!(
                    target: "herald::agent",
                    "{name} runs Consul {build}: set use_streaming_backend = false in its \
                     configuration, or its blocking queries may report that a service has \
                     no instances"
                );
            }
            already_warned = current;
            // Sleep first, so that a burst of member changes causes one scan.
            tokio::time::sleep(MIN_SCAN_INTERVAL).await;
            if changed.changed().await.is_err() {
                return;
            }
        }
    });
}

/// Returns the names and versions of the members that use streaming by default.
fn streaming_members(members: &[Member]) -> BTreeSet<(String, String)> {
    let non_herald = members.iter().filter(|it| !tags::is_herald(&it.tags));
    let builds = non_herald.filter_map(|member| {
        let build = Build::find(member.tags.get("build")?)?;
        (build >= FIRST_STREAMING_RELEASE).then(|| (member.name.clone(), build.to_string()))
    });
    builds.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use herald_types::MemberStatus;

    fn member(name: &str, tags: &[(&str, &str)]) -> Member {
        let tags = tags
            .iter()
            .map(|(key, value)| ((*key).into(), (*value).into()));
        Member {
            name: name.to_owned(),
            address: [127, 0, 0, 1].into(),
            port: 8301,
            tags: std::sync::Arc::new(tags.collect()),
            status: MemberStatus::Alive,
            // The protocol versions of memberlist and serf, which do not matter here.
            versions: [1, 5, 2, 2, 5, 4],
        }
    }

    #[test]
    fn consul_agents_from_1_10_are_reported() {
        let members = [
            member("old", &[("build", "1.9.17:abc")]),
            member("first", &[("build", "1.10.0:27de64da")]),
            member("new", &[("build", "1.21.4:")]),
            member("herald", &[("build", "1.21.4:"), ("impl", "herald/0.1.0")]),
            member("serf", &[("role", "web")]),
        ];
        let found: Vec<_> = streaming_members(&members).into_iter().collect();
        let expected = [("first", "1.10.0"), ("new", "1.21.4")];
        assert_eq!(
            found,
            expected.map(|(name, build)| (name.to_owned(), build.to_owned()))
        );
    }
}
