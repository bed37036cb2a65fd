//! Rate-limits log lines that remote peers can trigger. Each limit applies per name, which is any
//! string that identifies the subject of a line, such as a peer's address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock;

/// Minimum interval between two lines about the same name.
pub const INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of names tracked. At the limit, lines about new names are suppressed.
const MAX_NAMES: usize = 1_024;

/// Allows one log line a minute for each name.
pub type OncePerMinute = OncePer<{ INTERVAL.as_secs() }>;

/// Allows one log line an hour for each name.
pub type OncePerHour = OncePer<3_600>;

/// Allows one log line every `SECONDS` for each name.
#[derive(Debug, Default)]
pub struct OncePer<const SECONDS: u64> {
    /// When each name was last logged, on the clock that the caller passes as `now`.
    last_logged: HashMap<String, Duration>,
}

impl<const SECONDS: u64> OncePer<SECONDS> {
    const INTERVAL: Duration = Duration::from_secs(SECONDS);

    /// Returns whether a line about `name` may be logged, and if so records it. `now` is measured
    /// from any fixed point.
    pub fn should_log(&mut self, now: Duration, name: &str) -> bool {
        if let Some(logged_at) = self.last_logged.get_mut(name) {
            let is_due = now.saturating_sub(*logged_at) >= Self::INTERVAL;
            if is_due {
                *logged_at = now;
            }
            return is_due;
        }

        // Remove expired entries only when the map is full. Other entries are never evicted, or a
        // peer could bypass the limit by cycling through names.
        if self.last_logged.len() >= MAX_NAMES {
            self.last_logged.retain(|_, logged_at| now.saturating_sub(*logged_at) < Self::INTERVAL);
        }
        let has_capacity = self.last_logged.len() < MAX_NAMES;
        if has_capacity {
            self.last_logged.insert(name.to_owned(), now);
        }
        has_capacity
    }
}

/// Allows one log line a minute for each client address, from any thread.
#[derive(Debug, smart_default::SmartDefault)]
pub struct OncePerAddress {
    #[default(clock::now())]
    start: Instant,
    logged: Mutex<OncePerMinute>,
}

impl OncePerAddress {
    /// Returns whether a line about `address` may be logged, and if so records it.
    pub fn should_log(&self, address: IpAddr) -> bool {
        let now = clock::now().saturating_duration_since(self.start);
        let mut logged = self.logged.lock();
        logged.should_log(now, &address.to_canonical().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn each_name_is_logged_once_a_minute() {
        let mut once = OncePerMinute::default();
        assert!(once.should_log(at(0), "a"));
        assert!(!once.should_log(at(59), "a"));
        assert!(once.should_log(at(59), "b"));
        assert!(once.should_log(at(60), "a"));
    }

    #[test]
    fn many_names_flood_neither_log_nor_memory() {
        let mut once = OncePerMinute::default();
        let count_logged = |once: &mut OncePerMinute, now| {
            let names = 0..2_000;
            names.filter(|number| once.should_log(now, &format!("n{number}"))).count()
        };
        assert_eq!(count_logged(&mut once, at(0)), MAX_NAMES);
        assert_eq!(once.last_logged.len(), MAX_NAMES);
        assert_eq!(count_logged(&mut once, at(59)), 0);
    }
}
