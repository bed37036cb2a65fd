//! Limits the rate of API requests from each client address (`limits.request_limits`).
//!
//! An address has four separate budgets: for reads and for writes, over HTTP and over RPC.

use std::net::IpAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;

use herald_document::{Field, keys};

use super::table::{Rate, RateTable};
use crate::log::OncePerAddress;
use crate::metrics::{Metrics, metrics};

/// The size of a burst: after a pause, a client may send this many seconds' worth of requests at
/// once, as in Consul.
const BURST_SECONDS: u32 = 10;
/// Number of budgets that can be partly used at the same time. They take 128 KiB.
const CAPACITY: usize = 16_384;
/// Maximum configurable rate, in requests per second.
const MAX_RATE: f64 = 1_000_000.0;

keys! {
    /// Limits on the rate of requests from one client address.
    #[derive(Clone, Copy, Debug)]
    pub struct RequestLimits {
        /// What happens to a request that exceeds `read_rate` or `write_rate`: `enforcing` rejects
        /// it with status 429, `permissive` only counts and logs it, and `disabled` does nothing.
        mode: Mode => key_with("limits.request_limits.mode", read_mode).reloads(),
        /// Reads per second that one client address may send to the HTTP API, and also to the
        /// server port. 0 and -1 mean no limit.
        read_rate: u32 => key_with("limits.request_limits.read_rate", read_per_second).reloads(),
        /// Writes per second that one client address may send to the HTTP API, and also to the
        /// server port. 0 and -1 mean no limit.
        write_rate: u32 => key_with("limits.request_limits.write_rate", read_per_second).reloads(),
    }
}

/// The string is not a [`Mode`].
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not disabled, permissive or enforcing")]
struct UnknownMode {
    text: String,
}

fn read_mode(field: &mut Field<'_>) -> Option<Mode> {
    field.parse("a mode as a string", |text| {
        text.parse::<Mode>().map_err(|_| UnknownMode { text: text.to_owned() })
    })
}

/// Reads a rate. Consul's rates are floating-point numbers, so `100.0` is accepted too.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the number is whole and in range, and -1 saturates to 0"
)]
fn read_per_second(field: &mut Field<'_>) -> Option<u32> {
    let rate: f64 = field.get()?;
    let is_valid = (-1.0..=MAX_RATE).contains(&rate) && rate.fract() == 0.0;
    if !is_valid {
        let message = format!("rate of {rate}, it must be a whole number from -1 to {MAX_RATE}");
        return field.reject(message);
    }
    Some(rate as u32)
}

/// What happens to a request that exceeds its rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Mode {
    /// Nothing: requests are not counted.
    #[default]
    Disabled,
    /// The request is logged and served.
    Permissive,
    /// The request is logged and rejected.
    Enforcing,
}

/// The rate that applies to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum RequestKind {
    /// `read_rate`.
    Read,
    /// `write_rate`.
    Write,
}

/// Where a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum RequestPort {
    /// The HTTP API, with or without TLS.
    Http,
    /// The server port.
    Rpc,
}

/// A client sent too many requests. Nothing changed, and a retry may succeed after a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{client} may send {per_second} {kind}s per second (limits.request_limits.{kind}_rate)")]
pub struct RateExceeded {
    client: IpAddr,
    kind: RequestKind,
    per_second: u32,
}

metrics! {
    struct LimiterMetrics {
        exceeded: Counter[port, kind, mode] = "requests_rate_limited",
            "Requests over the rate limit of their address; they were rejected if the label mode is enforcing";
    }
}

/// Applies [`RequestLimits`] to the requests of one agent.
#[derive(Debug)]
pub struct RequestLimiter {
    /// Whether the mode is not `Disabled`. While it is false, a request costs only this one load.
    is_enabled: AtomicBool,
    limits: RwLock<RequestLimits>,
    /// Allocated on first use, since most agents have no limits.
    table: OnceLock<RateTable>,
    log: OncePerAddress,
    metrics: LimiterMetrics,
}

impl RequestLimiter {
    /// Creates a limiter and registers its metric.
    pub fn new(limits: RequestLimits, metrics: &Metrics) -> Self {
        Self {
            is_enabled: AtomicBool::new(limits.mode != Mode::Disabled),
            limits: RwLock::new(limits),
            table: OnceLock::new(),
            log: OncePerAddress::default(),
            metrics: LimiterMetrics::new(metrics),
        }
    }

    /// Replaces the limits. This does not refill the budgets: a client that has used half of its
    /// burst has used half of the new burst too.
    pub fn set_limits(&self, limits: RequestLimits) {
        *self.limits.write() = limits;
        self.is_enabled.store(limits.mode != Mode::Disabled, Ordering::Relaxed);
    }

    /// Returns whether requests are counted. If not, a caller need not classify them.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Counts a request from `client`. `is_exempt` is called only for a request over the limit, and
    /// an exempt request is neither rejected nor logged.
    ///
    /// # Errors
    /// [`RateExceeded`], in the mode `Enforcing` only.
    pub fn check(
        &self,
        client: IpAddr,
        port: RequestPort,
        kind: RequestKind,
        is_exempt: impl FnOnce() -> bool,
    ) -> Result<(), RateExceeded> {
        if !self.is_enabled() {
            return Ok(());
        }

        let limits = *self.limits.read();
        let client = client.to_canonical();
        let per_second = match kind {
            RequestKind::Read => limits.read_rate,
            RequestKind::Write => limits.write_rate,
        };
        // A rate of 0 means no limit.
        let Some(rate) = Rate::per_second(per_second, BURST_SECONDS) else {
            return Ok(());
        };
        let table = self.table.get_or_init(|| RateTable::new(CAPACITY));
        if table.try_acquire((client, port, kind), rate) || is_exempt() {
            return Ok(());
        }

        let exceeded = RateExceeded { client, kind, per_second };
        let port: &'static str = port.into();
        let mode: &'static str = limits.mode.into();
        self.metrics.exceeded.with([port, kind.into(), mode]).inc();
        if self.log.should_log(client) {
            tracing::warn!(port, mode, "rate limit exceeded: {exceeded}");
        }
        match limits.mode {
            Mode::Enforcing => Err(exceeded),
            Mode::Disabled | Mode::Permissive => Ok(()),
        }
    }
}
