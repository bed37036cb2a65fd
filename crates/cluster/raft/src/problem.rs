//! Persistent problems of this server, which a retry does not fix.
//!
//! Each is logged when it begins and when it ends. In between, `herald status` and `herald doctor`
//! show it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use strum::{EnumDiscriminants, IntoDiscriminant as _};

/// A condition that prevents this server from working normally in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display, EnumDiscriminants)]
#[strum_discriminants(name(ProblemKind), vis(pub))]
pub enum Problem {
    /// Raft has stopped, for this reason.
    #[display("Raft has stopped: {_0}")]
    Stopped(String),
    /// A recovery has replaced this server's cluster.
    #[display(
        "the cluster was recovered without this server, which has stood down and keeps its data"
    )]
    LeftOut,
    /// The latest snapshot cannot be read, for this reason.
    #[display("its latest snapshot is damaged, and is being replaced: {_0}")]
    DamagedSnapshot(String),
    /// A snapshot cannot be written or installed, for this reason.
    #[display("a snapshot has failed, and is being retried: {_0}")]
    SnapshotFailed(String),
    /// What the leader sends cannot be accepted, for this reason.
    #[display("it cannot catch up with the leader: {_0}")]
    CannotFollow(String),
    /// The servers with these names respond to this leader's requests, but their own requests do
    /// not reach it.
    #[display("{_0} cannot call this leader, and so cannot forward writes")]
    CannotBeCalled(String),
    /// A write of the log takes this long.
    #[display("its disk is slow: a write of the log takes {} ms", _0.as_millis())]
    SlowDisk(Duration),
    /// This server has started without a complete log, and has been waiting for a while for the
    /// leader to admit it. Until then it accepts no entries.
    #[display("it has started without a complete log, and the leader has not admitted it")]
    NotAdmitted,
    /// A restore, or the installation of the leader's snapshot, has been running for a while.
    #[display("it is restoring a snapshot, and applies no writes meanwhile")]
    Restoring,
    /// The thread with this description makes no progress, and has no reason to wait.
    #[display("it is stuck, and its answers are stale: {_0} makes no progress")]
    Stuck(&'static str),
}

impl Problem {
    /// Returns what an operator can do about it.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Stopped(_) => {
                "this server serves reads from memory, and rejoins the cluster after a restart"
            }
            Self::DamagedSnapshot(_) | Self::SnapshotFailed(_) => {
                "if this lasts, check the disk of the data directory"
            }
            Self::CannotFollow(_) => {
                "if this lasts, compare the servers' releases, and check the disks of both servers"
            }
            Self::CannotBeCalled(_) => {
                "open the server port between all servers, in both directions"
            }
            Self::SlowDisk(_) => "put the data directory on a faster disk, or on one of its own",
            Self::NotAdmitted => {
                "that needs a majority of the voters without this server: start the missing ones"
            }
            Self::LeftOut => {
                "to join the recovered cluster, stop this server, move `raft` out of its data \
                 directory and start it again. To undo the recovery and use this data \
                 instead, see `herald operator raft recover -h`"
            }
            Self::Restoring => "wait for it to finish",
            Self::Stuck(_) => "restart this server, as systemd's watchdog does, and report a bug",
        }
    }

    fn log(&self) {
        let remedy = self.remedy();
        match self {
            Self::Stopped(_)
            | Self::LeftOut
            | Self::Stuck(_)
            | Self::DamagedSnapshot(_)
            | Self::CannotFollow(_) => {
                tracing::error!("{self}; {remedy}");
            }
            Self::SnapshotFailed(_)
            | Self::CannotBeCalled(_)
            | Self::SlowDisk(_)
            | Self::Restoring
            | Self::NotAdmitted => tracing::warn!("{self}; {remedy}"),
        }
    }
}

/// The current problems, at most one of each kind. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Problems(Arc<Mutex<Vec<Problem>>>);

impl Problems {
    /// Records `problem`. It is logged unless it replaces one of the same kind.
    pub(crate) fn report(&self, problem: Problem) {
        let kind = problem.discriminant();
        let mut problems = self.0.lock();
        if let Some(known) = problems.iter_mut().find(|known| known.discriminant() == kind) {
            *known = problem;
            return;
        }
        problems.push(problem.clone());
        drop(problems);
        problem.log();
    }

    /// Ends the problem of this kind, if there is one.
    pub(crate) fn resolve(&self, kind: ProblemKind) {
        let mut problems = self.0.lock();
        let Some(position) = problems.iter().position(|known| known.discriminant() == kind) else {
            return;
        };
        let problem = problems.remove(position);
        drop(problems);
        tracing::info!("resolved: {problem}");
    }

    pub(crate) fn has(&self, kind: ProblemKind) -> bool {
        let problems = self.0.lock();
        problems.iter().any(|known| known.discriminant() == kind)
    }

    pub(crate) fn list(&self) -> Vec<Problem> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_problem_of_each_kind_is_listed_until_it_is_resolved() {
        let problems = Problems::default();
        let stopped = Problem::Stopped("error".to_owned());
        let latest = Problem::CannotFollow("second".to_owned());

        problems.report(Problem::CannotFollow("first".to_owned()));
        problems.report(stopped.clone());
        problems.report(latest.clone());
        assert_eq!(problems.list(), [latest, stopped.clone()]);

        problems.resolve(ProblemKind::CannotFollow);
        problems.resolve(ProblemKind::DamagedSnapshot);
        assert_eq!(problems.list(), [stopped]);
    }
}
