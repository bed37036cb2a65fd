//! Clock access. No other module reads the time, so tests can see where time enters.
//!
//! **Invariant**: timers and deadlines use the monotonic clock, and the leader's lease uses the time
//! since boot. The wall clock is only for display (the SOA serial, log lines, and the cluster's
//! history of changes), and for expiry times that others have set, such as those of tokens.

#![expect(clippy::disallowed_methods, reason = "this module wraps the clocks")]

use std::time::Duration;

use chrono::{DateTime, FixedOffset, Offset as _, SecondsFormat};
use nix::time::ClockId;

use herald_types::Timestamp;

use crate::simulation;

/// Returns the monotonic time for async code. Tests can pause this clock.
pub fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

/// Returns the monotonic time for plain threads.
pub fn monotonic() -> std::time::Instant {
    std::time::Instant::now()
}

/// Returns the time since the machine booted. Unlike the monotonic clock, this includes the time
/// for which the machine was suspended, so an interval measured here is as long as it is for other
/// machines.
///
/// # Panics
/// The kernel has no such clock. Linux has had it since 2.6.39.
pub fn since_boot() -> Duration {
    if let Some(host) = simulation::host() {
        return host.since_boot();
    }
    #[cfg(target_os = "linux")]
    let clock = ClockId::CLOCK_BOOTTIME;
    // On macOS, this clock keeps running during sleep.
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::CLOCK_MONOTONIC;
    clock.now().expect("the clock exists").into()
}

/// Returns the wall-clock time since the Unix epoch, or zero if the clock is set before it.
pub fn since_epoch() -> Duration {
    if let Some(host) = simulation::host() {
        return host.since_epoch();
    }
    // A DNS worker reads this twice for each batch, and `SystemTime` would add a checked subtraction.
    match ClockId::CLOCK_REALTIME.now() {
        Ok(now) if now.tv_sec() >= 0 => Duration::from(now),
        _ => Duration::ZERO,
    }
}

/// Reads the wall clock.
pub fn timestamp() -> Timestamp {
    Timestamp(since_epoch().as_millis().try_into().unwrap_or(u64::MAX))
}

/// A wall-clock time as a calendar date. Displays as RFC 3339, in UTC with milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}", _0.to_rfc3339_opts(SecondsFormat::Millis, true))]
pub struct Utc(DateTime<chrono::Utc>);

impl Utc {
    /// Converts a duration since the Unix epoch. Saturates at the year 262,142.
    pub fn new(since_epoch: Duration) -> Self {
        let seconds = since_epoch.as_secs().try_into().unwrap_or(i64::MAX);
        let time = DateTime::from_timestamp(seconds, since_epoch.subsec_nanos());
        Self(time.unwrap_or(DateTime::<chrono::Utc>::MAX_UTC))
    }

    /// Converts a timestamp. Returns `None` if the timestamp is 0, which means that the time is
    /// unknown.
    pub fn from_timestamp(time: Timestamp) -> Option<Self> {
        time.known().map(|timestamp| Self::new(Duration::from_millis(timestamp.0)))
    }

    /// Parses an RFC 3339 time into a duration since the Unix epoch. A time before the epoch
    /// becomes zero.
    pub fn parse(text: &str) -> Option<Duration> {
        let time = DateTime::parse_from_rfc3339(text).ok()?;
        let since_epoch = time.signed_duration_since(DateTime::UNIX_EPOCH);
        Some(since_epoch.to_std().unwrap_or_default())
    }

    /// Returns the UTC offset of an RFC 3339 time, in minutes to the east.
    pub fn parse_offset(text: &str) -> Option<i16> {
        let time = DateTime::parse_from_rfc3339(text).ok()?;
        (time.offset().local_minus_utc() / 60).try_into().ok()
    }

    /// Formats as RFC 3339, with as many decimals as the time has, in the zone that is
    /// `offset_minutes` east of UTC. If the offset is a day or more, the time is shown in UTC.
    pub fn to_exact_string(self, offset_minutes: i16) -> String {
        let zone = FixedOffset::east_opt(i32::from(offset_minutes) * 60);
        let time = self.0.with_timezone(&zone.unwrap_or(chrono::Utc.fix()));
        let text = time.to_rfc3339_opts(SecondsFormat::Nanos, false);

        let (local, offset) = text.split_at(text.len() - "+00:00".len());
        // Like Go, leave out the fraction's trailing zeros.
        let local = local.trim_end_matches('0').trim_end_matches('.');
        let offset = if offset == "+00:00" { "Z" } else { offset };
        format!("{local}{offset}")
    }

    /// Formats like Go's `time.String`, in whole seconds: `2026-11-22 10:28:20 +0000 UTC`.
    pub fn to_go_string(self) -> String {
        self.0.format("%F %T +0000 UTC").to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_times_in_utc() {
        for (milliseconds, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_123, "2000-02-29T00:00:00.123Z"),
            (1_795_342_844_406, "2026-11-22T10:20:44.406Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            let time = Utc::new(Duration::from_millis(milliseconds));
            assert_eq!(time.to_string(), text);
        }
        let time = Utc::new(Duration::from_millis(1_795_342_844_406));
        assert_eq!(time.to_go_string(), "2026-11-22 10:20:44 +0000 UTC");
    }
}
