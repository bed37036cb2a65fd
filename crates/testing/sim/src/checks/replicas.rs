//! Checks that the servers apply the same log to the same effect.

use std::collections::BTreeMap;

use herald_store::zone::Serial;

use crate::report::{Property, Violation};

/// What has been seen of the servers' states.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    progress: BTreeMap<String, Progress>,
    /// For some log indexes, the digest of the state, and the first server that had it.
    digests: BTreeMap<u64, (u64, String)>,
}

/// How far one process of a server has come.
#[derive(Debug, Default)]
struct Progress {
    process: u32,
    applied: u64,
    serial: Option<Serial>,
    /// The latest index at which its digest was taken.
    compared: Option<u64>,
}

impl Replicas {
    /// Records the applied index of a server. A new `process` may start at a lower index.
    pub(crate) fn record_index(
        &mut self,
        server: &str,
        process: u32,
        index: u64,
    ) -> Result<(), Violation> {
        let Some(progress) = self.progress.get_mut(server).filter(|known| known.process == process)
        else {
            self.progress.insert(
                server.to_owned(),
                Progress { process, applied: index, ..Progress::default() },
            );
            return Ok(());
        };
        if index < progress.applied {
            let details = format!("{server} went from {} to {index}", progress.applied);
            return Err(Property::IndexesRise.violated(details));
        }
        progress.applied = index;
        Ok(())
    }

    /// Records the serial of a server's zone, which is `None` until the zone is published.
    pub(crate) fn record_serial(
        &mut self,
        server: &str,
        serial: Option<Serial>,
    ) -> Result<(), Violation> {
        let Some(progress) = self.progress.get_mut(server) else {
            return Ok(());
        };
        if let Some(previous) = progress.serial
            && serial.is_none_or(|serial| previous.is_after(serial))
        {
            let details = format!("the serial of {server} went from {previous} to {serial:?}");
            return Err(Property::IndexesRise.violated(details));
        }
        progress.serial = serial;
        Ok(())
    }

    /// Returns whether some server's digest at `index` is known.
    pub(crate) fn has_digest(&self, index: u64) -> bool {
        self.digests.contains_key(&index)
    }

    /// Returns whether the server's digest at `index` has yet to be recorded.
    pub(crate) fn needs_digest(&self, server: &str, index: u64) -> bool {
        self.progress.get(server).is_some_and(|progress| progress.compared != Some(index))
    }

    /// Records the digest of a server's state at `index`.
    pub(crate) fn record_digest(
        &mut self,
        server: &str,
        index: u64,
        digest: u64,
    ) -> Result<(), Violation> {
        if let Some(progress) = self.progress.get_mut(server) {
            progress.compared = Some(index);
        }
        let (expected, first) =
            self.digests.entry(index).or_insert_with(|| (digest, server.to_owned()));
        if *expected != digest {
            let details = format!("{server} differs from {first} at index {index}");
            return Err(Property::EqualStates.violated(details));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_may_go_back_only_in_a_new_process() {
        let mut replicas = Replicas::default();
        replicas.record_index("s1", 1, 10).unwrap();
        replicas.record_index("s1", 2, 8).unwrap();

        let violation = replicas.record_index("s1", 2, 7).unwrap_err();
        assert_eq!(violation.property, Property::IndexesRise);
    }

    #[test]
    fn serial_may_wrap_around_but_not_go_back() {
        let mut replicas = Replicas::default();
        replicas.record_index("s1", 1, 10).unwrap();
        replicas.record_serial("s1", Some(Serial(u32::MAX))).unwrap();
        replicas.record_serial("s1", Some(Serial(1))).unwrap();

        assert!(replicas.record_serial("s1", Some(Serial(0))).is_err());
        assert!(replicas.record_serial("s1", None).is_err());
    }

    #[test]
    fn different_digests_at_one_index_are_a_violation() {
        let mut replicas = Replicas::default();
        replicas.record_digest("s1", 10, 0xaa).unwrap();
        replicas.record_digest("s2", 10, 0xaa).unwrap();
        replicas.record_digest("s2", 11, 0xbb).unwrap();

        let violation = replicas.record_digest("s3", 10, 0xbb).unwrap_err();
        assert_eq!(violation.property, Property::EqualStates);
    }
}
