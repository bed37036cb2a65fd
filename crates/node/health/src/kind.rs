//! The kind of a check and its parameters, validated once at registration.

use std::net::Ipv6Addr;
use std::time::Duration;

use url::Url;

use herald_types::CheckType;

/// Minimum interval between runs. Shorter intervals are raised to it.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Default timeout of a run.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Default timeout of a run that executes a program.
const DEFAULT_SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which an alias check polls the service or node that it mirrors, in case no change
/// notification arrives.
const ALIAS_INTERVAL: Duration = Duration::from_secs(1);
/// The standard HTTP methods (RFC 9110 §9, RFC 5789). They are matched case-insensitively, because
/// many guides write `Get`.
const METHODS: [&str; 9] =
    ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"];

/// The unvalidated check parameters of a registration. Empty strings and zero durations mean that a
/// field is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "mirrors the API's fields")]
pub struct CheckSettings {
    /// Time to live of a TTL check.
    pub ttl: Duration,
    /// Time between runs.
    pub interval: Duration,
    /// Timeout of one run.
    pub timeout: Duration,
    /// URL of an HTTP check.
    pub http: String,
    /// Headers of an HTTP check.
    pub header: Vec<(String, Vec<String>)>,
    /// Method of an HTTP check. Empty means GET.
    pub method: String,
    /// Body of an HTTP check.
    pub body: String,
    /// Whether an HTTP check ignores redirects.
    pub disable_redirects: bool,
    /// Whether any certificate is accepted.
    pub tls_skip_verify: bool,
    /// Server name to verify. Empty means the target's host.
    pub tls_server_name: String,
    /// `host:port` of a TCP check.
    pub tcp: String,
    /// Whether a TCP check also performs a TLS handshake.
    pub tcp_use_tls: bool,
    /// `host:port` of a UDP check.
    pub udp: String,
    /// `host:port[/service]` of a gRPC check.
    pub grpc: String,
    /// Whether a gRPC check uses TLS.
    pub grpc_use_tls: bool,
    /// `host:port` of an HTTP/2 ping.
    pub h2ping: String,
    /// Whether an HTTP/2 ping uses TLS.
    pub h2ping_use_tls: bool,
    /// Program and arguments.
    pub args: Vec<String>,
    /// Container in which the program runs.
    pub docker_container_id: String,
    /// Shell inside the container.
    pub shell: String,
    /// Name of an operating system service.
    pub os_service: String,
    /// Node whose health an alias mirrors.
    pub alias_node: String,
    /// Service whose health an alias mirrors.
    pub alias_service: String,
}

/// The interval and timeout of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// Time between runs: at least 1 s.
    pub interval: Duration,
    /// Timeout of one run. Default 10 s, or 30 s for external programs.
    pub timeout: Duration,
}

/// The request of an HTTP check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpCheck {
    /// URL.
    pub url: Box<str>,
    /// Headers with their values.
    pub header: Vec<(String, Vec<String>)>,
    /// Method. A standard method, such as `GET`, is converted to upper case; any other is kept as
    /// written.
    pub method: Box<str>,
    /// Body.
    pub body: Box<str>,
    /// Whether any certificate is accepted.
    pub tls_skip_verify: bool,
    /// Server name to verify. Empty means the URL's host.
    pub tls_server_name: Box<str>,
    /// Whether to evaluate a redirect response itself instead of following it.
    pub disable_redirects: bool,
}

/// The kind of a check, with its validated parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// The service must report its own status at least this often.
    Ttl(Duration),
    /// HTTP request.
    Http(Schedule, Box<HttpCheck>),
    /// TCP connection.
    Tcp {
        /// Interval and timeout.
        schedule: Schedule,
        /// `host:port`.
        target: Box<str>,
        /// Whether a TLS handshake follows.
        tls: bool,
        /// Whether any certificate is accepted.
        tls_skip_verify: bool,
        /// Server name to verify. Empty means the target's host.
        tls_server_name: Box<str>,
    },
    /// UDP datagram to `host:port`.
    Udp(Schedule, Box<str>),
    /// gRPC health protocol.
    Grpc {
        /// Interval and timeout.
        schedule: Schedule,
        /// `host:port[/service]`.
        target: Box<str>,
        /// Whether TLS is used.
        tls: bool,
        /// Whether any certificate is accepted.
        tls_skip_verify: bool,
        /// Server name to verify. Empty means the target's host.
        tls_server_name: Box<str>,
    },
    /// HTTP/2 ping.
    H2Ping {
        /// Interval and timeout.
        schedule: Schedule,
        /// `host:port`.
        target: Box<str>,
        /// Whether TLS is used.
        tls: bool,
        /// Whether any certificate is accepted.
        tls_skip_verify: bool,
        /// The name to verify the certificate against. Empty means the target's host.
        tls_server_name: Box<str>,
    },
    /// External program with its arguments.
    Script(Schedule, Vec<String>),
    /// Program inside a container.
    Docker {
        /// Interval and timeout.
        schedule: Schedule,
        /// The container.
        container: Box<str>,
        /// The `Shell` field of the registration. It is stored, but not used: programs are started
        /// without a shell.
        shell: Box<str>,
        /// Program and arguments.
        args: Vec<String>,
    },
    /// State of an operating system service.
    OsService(Schedule, Box<str>),
    /// Mirrors the health of another service or node. At least one field is set.
    Alias {
        /// The node. Empty means the local node.
        node: Box<str>,
        /// The service. Empty means the node itself.
        service: Box<str>,
    },
    /// Present while a node or service is in maintenance.
    Maintenance,
}

/// The settings do not describe a valid check. The messages are Consul's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckKindError {
    /// The check has neither a target (a URL, an address, a program or an OS service to test) nor a
    /// TTL.
    #[error("TTL must be > 0 for TTL checks")]
    NoTtl,
    /// A check with a target has no interval.
    #[error("Interval must be > 0 for Script, HTTP, or TCP checks")]
    NoInterval,
    /// Both an interval and a TTL are set.
    #[error("Interval and TTL cannot both be specified")]
    IntervalAndTtl,
    /// An alias has a TTL.
    #[error("TTL must be not be set for Alias checks")]
    AliasWithTtl,
    /// An alias also has a target of its own, such as a URL, and an interval.
    #[error("Interval cannot be set for Alias checks")]
    AliasWithInterval,
}

impl CheckKind {
    /// Validates the settings. If several targets are set, the precedence is gRPC, HTTP, TCP, UDP,
    /// HTTP/2 ping, container, program, OS service.
    ///
    /// # Errors
    /// Returns the error of the first rule that the settings violate.
    pub fn from_settings(settings: CheckSettings) -> Result<Self, CheckKindError> {
        let is_alias = !settings.alias_node.is_empty() || !settings.alias_service.is_empty();
        let has_target = settings.has_target();
        let has_interval = !settings.interval.is_zero();
        let has_ttl = !settings.ttl.is_zero();

        if has_interval && has_ttl {
            return Err(CheckKindError::IntervalAndTtl);
        }
        if has_target {
            if !has_interval {
                return Err(CheckKindError::NoInterval);
            }
            if is_alias {
                return Err(CheckKindError::AliasWithInterval);
            }
            return Ok(Self::from_target(settings));
        }
        if is_alias {
            if has_ttl {
                return Err(CheckKindError::AliasWithTtl);
            }
            return Ok(Self::Alias {
                node: settings.alias_node.into(),
                service: settings.alias_service.into(),
            });
        }
        if !has_ttl {
            return Err(CheckKindError::NoTtl);
        }
        Ok(Self::Ttl(settings.ttl))
    }

    /// Returns the check's type in the API.
    pub fn check_type(&self) -> CheckType {
        match self {
            Self::Ttl(_) => CheckType::Ttl,
            Self::Http(..) => CheckType::Http,
            Self::Tcp { .. } => CheckType::Tcp,
            Self::Udp(..) => CheckType::Udp,
            Self::Grpc { .. } => CheckType::Grpc,
            Self::H2Ping { .. } => CheckType::H2Ping,
            Self::Script(..) => CheckType::Script,
            Self::Docker { .. } => CheckType::Docker,
            Self::OsService(..) => CheckType::OsService,
            Self::Alias { .. } => CheckType::Alias,
            Self::Maintenance => CheckType::Maintenance,
        }
    }

    /// Returns the time to live of a TTL check.
    pub fn ttl(&self) -> Option<Duration> {
        match self {
            Self::Ttl(ttl) => Some(*ttl),
            _ => None,
        }
    }

    /// Returns whether the check runs a user-supplied program, on this host or in a container.
    pub fn is_program(&self) -> bool {
        matches!(self, Self::Script(..) | Self::Docker { .. })
    }

    /// Returns whether a run begins with a TLS handshake.
    pub fn uses_tls(&self) -> bool {
        match self {
            Self::Http(_, http) => Url::parse(&http.url).is_ok_and(|url| url.scheme() == "https"),
            Self::Tcp { tls, .. } | Self::Grpc { tls, .. } | Self::H2Ping { tls, .. } => *tls,
            _ => false,
        }
    }

    /// Returns whether a run spawns a process, which costs far more than a network probe.
    pub fn spawns_process(&self) -> bool {
        self.is_program() || matches!(self, Self::OsService(..))
    }

    /// Returns the interval between runs, or `None` if the check does not run.
    pub fn interval(&self) -> Option<Duration> {
        match self {
            Self::Alias { .. } => Some(ALIAS_INTERVAL),
            _ => Some(self.schedule()?.interval),
        }
    }

    /// Returns the schedule that the check was registered with.
    pub fn schedule(&self) -> Option<Schedule> {
        match self {
            Self::Ttl(_) | Self::Maintenance | Self::Alias { .. } => None,
            Self::Http(schedule, _)
            | Self::Tcp { schedule, .. }
            | Self::Udp(schedule, _)
            | Self::Grpc { schedule, .. }
            | Self::H2Ping { schedule, .. }
            | Self::Script(schedule, _)
            | Self::Docker { schedule, .. }
            | Self::OsService(schedule, _) => Some(*schedule),
        }
    }

    /// Builds the full URL of an HTTP check that has only a path, from its service's `host` and
    /// `port`. Returns `None` for any other check.
    pub fn resolve_path(&self, host: &str, port: u16) -> Option<Self> {
        let Self::Http(schedule, http) = self else {
            return None;
        };
        let path = &http.url;
        if !path.starts_with('/') {
            return None;
        }

        // An IPv6 address needs brackets in a URL.
        let host = match host.parse::<Ipv6Addr>() {
            Ok(ip) => format!("[{ip}]"),
            Err(_) => host.to_owned(),
        };
        // Port 0 means that the service has no port, so the scheme's default applies.
        let port = match port {
            0 => String::new(),
            port => format!(":{port}"),
        };
        let url = format!("http://{host}{port}{path}").into();
        let http = HttpCheck { url, ..HttpCheck::clone(http) };
        Some(Self::Http(*schedule, Box::new(http)))
    }

    /// Builds the kind of a check whose settings have a target, such as a URL, an address or a
    /// program.
    fn from_target(settings: CheckSettings) -> Self {
        let schedule = settings.schedule();
        // gRPC takes precedence over HTTP. HTTP is still handled first, because it needs all of
        // `settings`, and the code below moves fields out.
        if !settings.http.is_empty() && settings.grpc.is_empty() {
            return Self::Http(schedule, Box::new(HttpCheck::new(settings)));
        }
        if !settings.grpc.is_empty() {
            Self::Grpc {
                schedule,
                target: settings.grpc.into(),
                tls: settings.grpc_use_tls,
                tls_skip_verify: settings.tls_skip_verify,
                tls_server_name: settings.tls_server_name.into(),
            }
        } else if !settings.tcp.is_empty() {
            Self::Tcp {
                schedule,
                target: settings.tcp.into(),
                tls: settings.tcp_use_tls,
                tls_skip_verify: settings.tls_skip_verify,
                tls_server_name: settings.tls_server_name.into(),
            }
        } else if !settings.udp.is_empty() {
            Self::Udp(schedule, settings.udp.into())
        } else if !settings.h2ping.is_empty() {
            Self::H2Ping {
                schedule,
                target: settings.h2ping.into(),
                tls: settings.h2ping_use_tls,
                tls_skip_verify: settings.tls_skip_verify,
                tls_server_name: settings.tls_server_name.into(),
            }
        } else if !settings.docker_container_id.is_empty() {
            Self::Docker {
                schedule,
                container: settings.docker_container_id.into(),
                shell: settings.shell.into(),
                args: settings.args,
            }
        } else if !settings.args.is_empty() {
            Self::Script(schedule, settings.args)
        } else {
            // The caller has checked `has_target`, and this is the only target left.
            Self::OsService(schedule, settings.os_service.into())
        }
    }
}

impl CheckSettings {
    /// Returns whether the settings name something to test: a URL, an address, an OS service or a
    /// program. A container alone is no target, because it needs a program to run.
    fn has_target(&self) -> bool {
        let targets =
            [&self.http, &self.tcp, &self.udp, &self.grpc, &self.h2ping, &self.os_service];
        !self.args.is_empty() || targets.iter().any(|target| !target.is_empty())
    }

    /// Returns the schedule, with the default timeout and the minimum interval applied.
    fn schedule(&self) -> Schedule {
        // If both are set, the URL takes precedence over the program.
        let is_program = !self.args.is_empty() && self.http.is_empty();
        let timeout = match self.timeout {
            Duration::ZERO if is_program => DEFAULT_SCRIPT_TIMEOUT,
            Duration::ZERO => DEFAULT_TIMEOUT,
            configured => configured,
        };
        if self.interval < MIN_INTERVAL {
            let configured = self.interval;
            tracing::warn!("check interval {configured:?} is too short, using {MIN_INTERVAL:?}");
        }
        Schedule { interval: self.interval.max(MIN_INTERVAL), timeout }
    }
}

impl HttpCheck {
    /// Builds an HTTP check from its settings. The method defaults to `GET`.
    pub fn new(settings: CheckSettings) -> Self {
        let standard = METHODS.iter().find(|method| method.eq_ignore_ascii_case(&settings.method));
        let method = match standard {
            Some(standard) => (*standard).into(),
            None if settings.method.is_empty() => "GET".into(),
            // Methods are case-sensitive, so any other one is sent as written.
            None => settings.method.into(),
        };
        Self {
            url: settings.http.into(),
            header: settings.header,
            method,
            body: settings.body.into(),
            tls_skip_verify: settings.tls_skip_verify,
            tls_server_name: settings.tls_server_name.into(),
            disable_redirects: settings.disable_redirects,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN_SECONDS: Duration = Duration::from_secs(10);

    /// Returns settings with only an interval.
    fn with_interval() -> CheckSettings {
        CheckSettings { interval: TEN_SECONDS, ..CheckSettings::default() }
    }

    #[test]
    fn each_invalid_combination_has_its_own_error() {
        let error = |settings| CheckKind::from_settings(settings).unwrap_err();
        let unset = CheckSettings::default;

        assert_eq!(error(unset()), CheckKindError::NoTtl);
        assert_eq!(error(with_interval()), CheckKindError::NoTtl);

        let http = CheckSettings { http: "x".into(), ..unset() };
        assert_eq!(error(http), CheckKindError::NoInterval);

        let script = CheckSettings { args: vec!["x".into()], ..unset() };
        assert_eq!(error(script), CheckKindError::NoInterval);

        let ttl = CheckSettings { ttl: TEN_SECONDS, ..with_interval() };
        assert_eq!(error(ttl), CheckKindError::IntervalAndTtl);

        let alias_with_ttl = CheckSettings { ttl: TEN_SECONDS, alias_node: "n".into(), ..unset() };
        assert_eq!(error(alias_with_ttl), CheckKindError::AliasWithTtl);

        let alias_with_target =
            CheckSettings { tcp: "t".into(), alias_node: "n".into(), ..with_interval() };
        assert_eq!(error(alias_with_target), CheckKindError::AliasWithInterval);
    }

    #[test]
    fn http_takes_precedence_over_tcp() {
        let both = CheckSettings { http: "http://a/".into(), tcp: "a:1".into(), ..with_interval() };
        assert_eq!(CheckKind::from_settings(both).unwrap().check_type(), CheckType::Http);
    }

    #[test]
    fn grpc_takes_precedence_over_http() {
        let both =
            CheckSettings { http: "http://a/".into(), grpc: "a:1".into(), ..with_interval() };
        assert_eq!(CheckKind::from_settings(both).unwrap().check_type(), CheckType::Grpc);
    }

    #[test]
    fn short_interval_is_raised_and_missing_timeout_gets_default() {
        let short = CheckSettings {
            tcp: "a:1".into(),
            interval: Duration::from_millis(1),
            ..CheckSettings::default()
        };
        let Ok(CheckKind::Tcp { schedule, .. }) = CheckKind::from_settings(short) else {
            panic!("not a TCP check");
        };
        assert_eq!(schedule.interval, Duration::from_secs(1));
        assert_eq!(schedule.timeout, TEN_SECONDS);
    }

    #[test]
    fn bare_path_resolves_against_service_address() {
        // Returns the resolved URL, or an empty string if the check needs no resolving.
        let resolve = |url: &str, host, port| {
            let http = CheckSettings { http: url.into(), ..with_interval() };
            match CheckKind::from_settings(http).unwrap().resolve_path(host, port) {
                Some(CheckKind::Http(_, http)) => http.url.to_string(),
                _ => String::new(),
            }
        };
        assert_eq!(
            resolve("/q/health/live?a=1", "10.0.0.1", 8080),
            "http://10.0.0.1:8080/q/health/live?a=1"
        );
        assert_eq!(resolve("/x", "2001:db8::1", 80), "http://[2001:db8::1]:80/x");
        assert_eq!(resolve("/x", "web.example", 0), "http://web.example/x");
        assert_eq!(resolve("http://a/x", "10.0.0.1", 80), "");
    }

    #[test]
    fn standard_methods_are_upper_cased() {
        for (configured, expected) in [("Get", "GET"), ("", "GET"), ("purge", "purge")] {
            let settings = CheckSettings {
                http: "http://a/".into(),
                method: configured.into(),
                ..with_interval()
            };
            let Ok(CheckKind::Http(_, http)) = CheckKind::from_settings(settings) else {
                panic!("not an HTTP check");
            };
            assert_eq!(*http.method, *expected);
        }
    }
}
