//! Checks that sessions last for their TTL, and that a lock has one holder.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::plan::MAX_DRIFT_PERCENT;
use crate::report::{Property, Violation};

/// The TTL of every session.
pub(crate) const SESSION_TTL: Duration = Duration::from_secs(3);

/// The sessions that compete for one lock. All times are true times.
#[derive(Debug, Default)]
pub(crate) struct Lock {
    /// For each session that its owner has not given up, the time before which it cannot expire.
    valid_until: BTreeMap<String, Duration>,
    /// The session that was the last to acquire the lock.
    holder: Option<String>,
}

impl Lock {
    /// Records that a session was created or renewed by a request that had started at `sent`.
    pub(crate) fn renewed(&mut self, session: &str, sent: Duration) {
        let least_ttl = SESSION_TTL * 100 / (100 + MAX_DRIFT_PERCENT);
        self.valid_until.insert(session.to_owned(), sent + least_ttl);
    }

    /// Records that the owner is about to release the lock or to destroy the session.
    pub(crate) fn give_up(&mut self, session: &str) {
        self.valid_until.remove(session);
    }

    /// Records that the cluster has reported a session as missing.
    pub(crate) fn found_missing(&self, session: &str, now: Duration) -> Result<(), Violation> {
        if self.is_valid(session, now) {
            let early = self.valid_until[session].saturating_sub(now);
            let details = format!("session {session} was gone {early:?} early");
            return Err(Property::SessionsLast.violated(details));
        }
        Ok(())
    }

    /// Records that a session has been told that it holds the lock.
    pub(crate) fn acquired(&mut self, session: &str, now: Duration) -> Result<(), Violation> {
        // The response may be so late that the session has expired, and another has the lock.
        if !self.is_valid(session, now) {
            return Ok(());
        }
        if let Some(holder) = self.holder.replace(session.to_owned())
            && holder != session
            && self.is_valid(&holder, now)
        {
            let details = format!("session {session} acquired the lock that {holder} holds");
            return Err(Property::OneLockHolder.violated(details));
        }
        Ok(())
    }

    fn is_valid(&self, session: &str, now: Duration) -> bool {
        self.valid_until.get(session).is_some_and(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_secs(1);

    /// Returns a lock that the session `a` has acquired at time 0.
    fn held() -> Lock {
        let mut lock = Lock::default();
        lock.renewed("a", Duration::ZERO);
        lock.acquired("a", Duration::ZERO).unwrap();
        lock
    }

    #[test]
    fn session_may_be_missing_only_after_its_ttl() {
        let lock = held();
        assert_eq!(lock.found_missing("a", SOON).unwrap_err().property, Property::SessionsLast);
        lock.found_missing("a", SESSION_TTL).unwrap();
    }

    #[test]
    fn second_holder_is_a_violation() {
        let mut lock = held();
        lock.renewed("b", SOON);
        assert_eq!(lock.acquired("b", SOON).unwrap_err().property, Property::OneLockHolder);
    }

    #[test]
    fn lock_is_free_once_its_holder_has_given_up_or_may_have_expired() {
        let mut released = held();
        released.give_up("a");
        released.renewed("b", SOON);
        released.acquired("b", SOON).unwrap();

        let mut expired = held();
        expired.renewed("b", SESSION_TTL);
        expired.acquired("b", SESSION_TTL).unwrap();
    }
}
