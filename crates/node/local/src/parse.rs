//! Parses service and check definitions from configuration files, `/v1/agent` request bodies and
//! the journal, in which the agent persists its registrations.
//!
//! A raw definition holds the fields as they were written, and validation turns it into a
//! definition. The `Token` of a request body is ignored, because the request's own token counts.

use std::time::Duration;

use herald_api::wire::{NO_MESH, NodeService, PortsError, discard_token, parse_non_empty};
use herald_document::headers;
use herald_document::{Dialect, Field, Fields, MAX_LIST_LENGTH, quote_truncated};
use herald_health::{CheckKind, CheckKindError, CheckSettings};
use herald_types::{MetaError, NameError, Service, TokenSecret, Weights, WeightsError};

use super::definition::{CheckDefinition, ServiceDefinition};

/// Upper limit for the number of consecutive results that a check needs to change status.
const MAX_THRESHOLD: i64 = 1_000_000;

/// An unvalidated service with its checks. A check without an ID gets one from its position in the
/// list.
#[derive(Debug)]
pub struct RawService {
    service: NodeService<'static>,
    checks: Vec<RawCheck>,
    token: Option<TokenSecret>,
}

/// The unvalidated fields of a [`CheckDefinition`]. Empty strings and zeros stand for missing
/// fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RawCheck {
    id: String,
    name: String,
    notes: String,
    status: String,
    service_id: String,
    pub(super) settings: CheckSettings,
    deregister_after: Duration,
    success_before_passing: u32,
    failures_before_warning: u32,
    failures_before_critical: u32,
    max_output_bytes: usize,
    token: Option<TokenSecret>,
    /// Whether this is a maintenance check. Only the journal sets this.
    pub(super) is_maintenance: bool,
}

/// A definition is invalid; nothing was changed. The messages match Consul's, since clients display
/// them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionError {
    /// The service has no name.
    #[error("Missing service name")]
    ServiceName,
    /// The check has no name.
    #[error("Missing check name")]
    CheckName,
    /// A standalone check has an invalid status.
    #[error("Bad check status")]
    Status,
    /// A service's check has an invalid status.
    #[error("Status for checks must 'passing', 'warning', 'critical'")]
    ServiceCheckStatus,
    /// The service has too many tags or checks.
    #[error("{count} {what}, at most {MAX_LIST_LENGTH} are allowed")]
    Length {
        /// `tags` or `checks`.
        what: &'static str,
        /// Its length.
        count: usize,
    },
    /// The settings do not describe a valid check.
    #[error("Invalid check: {0}")]
    Kind(#[from] CheckKindError),
    /// The URL of an HTTP check is unusable, so the check would always be critical. Only
    /// [`CheckDefinition::validate_url`] returns this.
    #[error("Invalid check: HTTP must begin with http:// or https://, as in {example:?}")]
    Url {
        /// The URL that was probably meant, with any credentials removed.
        example: String,
    },
    /// The metadata is not acceptable.
    #[error("Invalid Service Meta: {0}")]
    Meta(#[from] MetaError),
    /// The named ports are invalid.
    #[error(transparent)]
    Ports(#[from] PortsError),
    /// The weights are out of their range.
    #[error(transparent)]
    Weights(#[from] WeightsError),
    /// A name or ID is too long, or could never appear in a DNS answer.
    #[error(transparent)]
    Name(#[from] NameError),
}

impl RawService {
    /// Reads a service from a configuration file or a request body.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        // `Name` is the field that holds the service's name.
        let mut service = NodeService::from_fields(fields, "Name");
        // An empty list is the same as no tags.
        service.tags.take_if(|tags| tags.is_empty());
        let mut checks =
            fields.get_with("Checks", |field| field.one_or_many(RawCheck::from_service_field));
        let token = read_token(fields);

        // In a file, `check` may also be a list. A request body takes only one object there.
        if fields.dialect() == Dialect::File {
            let singular_checks =
                fields.get_with("Check", |field| field.one_or_many(RawCheck::from_service_field));
            checks.extend(singular_checks);
            fields.reject_unsupported(&["connect", "kind", "namespace", "partition", "proxy"]);
            service.locality = fields.get("Locality");
            service.socket_path = fields.get("SocketPath");
            service.meta.take_if(|meta| meta.0.is_empty());
        } else {
            let single_check =
                fields.get_with("Check", |field| Some(RawCheck::from_service_field(field)));
            checks.extend(single_check);
            fields.get_with("Namespace", require_default);
            fields.get_with("Partition", require_default);
            service = service.with_passthrough(fields);
            // A client may send back a service as the agent returned it, with its name under `Service`.
            if let Some(name) = fields.get::<Option<String>>("Service") {
                fields.skip(&["ContentHash", "Datacenter"]);
                if service.service.is_empty() {
                    service.service = name.into();
                }
            }
        }
        Self { service, checks, token }
    }

    /// Validates the service and its checks.
    ///
    /// # Errors
    /// [`DefinitionError`] if the name is missing, there are too many tags or checks, or the
    /// service or a check is invalid.
    pub fn validate(self) -> Result<ServiceDefinition, DefinitionError> {
        if self.service.service.is_empty() {
            return Err(DefinitionError::ServiceName);
        }
        let tag_count = self.service.tags.as_ref().map_or(0, Vec::len);
        for (what, count) in [("tags", tag_count), ("checks", self.checks.len())] {
            if count > MAX_LIST_LENGTH {
                return Err(DefinitionError::Length { what, count });
            }
        }

        let checks = self.checks.into_iter().map(RawCheck::into_definition);
        Ok(ServiceDefinition {
            checks: checks.collect::<Result<_, _>>()?,
            service: validate_service(self.service)?,
            token: self.token,
        })
    }
}

/// Validates names, weights and metadata by the agent's rules, which are stricter than the
/// catalog's.
pub(super) fn validate_service(raw: NodeService<'_>) -> Result<Service, DefinitionError> {
    if let Some(weights) = &raw.weights {
        Weights::validated(weights.passing, weights.warning)?;
    }
    raw.validate_ports()?;
    let service = raw.into_model()?;
    service.meta.validate_for_service()?;
    Ok(service)
}

/// Consumes a string field that has no effect, and returns its value if it comes from a file. In a
/// request body, any type of value is accepted.
fn ignored_field(fields: &mut Fields<'_>, name: &'static str) -> String {
    fields.get_with(name, |field| match field.dialect() {
        Dialect::File => field.get(),
        _ => None,
    })
}

/// Reads the token of a definition in a file or in the journal.
pub(super) fn read_token(fields: &mut Fields<'_>) -> Option<TokenSecret> {
    if matches!(fields.dialect(), Dialect::File | Dialect::Journal) {
        return fields.get("Token");
    }
    discard_token(fields);
    None
}

/// Rejects any namespace or partition other than the default. The error is recorded in `field`; the
/// result is always `None`.
fn require_default(field: &mut Field<'_>) -> Option<()> {
    let name: String = field.non_empty()?.get()?;
    if name == "default" {
        return None;
    }
    let quoted = quote_truncated(&name);
    field.reject(format!("{quoted} is not known, there is only \"default\""))
}

impl RawCheck {
    /// Reads a standalone check. In a file, its name defaults to its ID.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        let token = read_token(fields);
        let mut raw = Self::read(fields, "ID");
        raw.token = token;
        raw.service_id = fields.get("ServiceID");
        if fields.dialect() == Dialect::File && raw.name.is_empty() {
            raw.name.clone_from(&raw.id);
        }
        raw
    }

    /// Reads a check nested in a service. An empty object is ignored.
    fn from_service_field(field: &mut Field<'_>) -> Option<Self> {
        let is_file = field.dialect() == Dialect::File;
        let id_field = if is_file { "ID" } else { "CheckID" };
        let (service_id, raw) = field.object(|fields| {
            // A nested check belongs to the enclosing service, regardless of its own `ServiceID`.
            let service_id = ignored_field(fields, "ServiceID");
            let raw = Self::read(fields, id_field);
            (service_id, raw)
        })?;
        // `ServiceID` has no effect, but an object that contains it does not count as empty.
        if service_id.is_empty() && raw == Self::default() {
            return None;
        }

        if is_file {
            // The check is validated again with its service, but an error here reports the check's
            // own line.
            field.ok_or_reject(raw.clone().into_definition())?;
        }
        Some(raw)
    }

    /// Reads the fields that standalone and nested checks share.
    fn read(fields: &mut Fields<'_>, id_field: &'static str) -> Self {
        let is_file = fields.dialect() == Dialect::File;
        if is_file {
            fields.alias("CheckID", "ID");
            fields.alias("ScriptArgs", "Args");
            fields.reject_unsupported(&["proxy_grpc", "proxy_http"]);
        } else {
            fields.discard("ProxyHTTP", NO_MESH);
            fields.discard("ProxyGRPC", NO_MESH);
        }

        let threshold = |field: &mut Field<'_>| field.integer(0..=MAX_THRESHOLD);
        Self {
            id: fields.get(id_field),
            name: fields.get("Name"),
            notes: fields.get("Notes"),
            status: fields.get("Status"),
            settings: read_settings(fields),
            deregister_after: fields.get("DeregisterCriticalServiceAfter"),
            success_before_passing: fields.get_with("SuccessBeforePassing", threshold),
            failures_before_warning: fields.get_with("FailuresBeforeWarning", threshold),
            failures_before_critical: fields.get_with("FailuresBeforeCritical", threshold),
            max_output_bytes: fields
                .get_with("OutputMaxSize", |field| field.integer(0..=i32::MAX.into())),
            // A nested check has a token of its own only in a file.
            token: if is_file { read_token(fields) } else { None },
            ..Self::default()
        }
    }

    /// Validates a standalone check.
    ///
    /// # Errors
    /// [`DefinitionError`] if the name is missing or the check is invalid.
    pub fn validate(self) -> Result<CheckDefinition, DefinitionError> {
        if self.name.is_empty() {
            return Err(DefinitionError::CheckName);
        }
        // Consul words this error differently for standalone checks.
        self.into_definition().map_err(|error| match error {
            DefinitionError::ServiceCheckStatus => DefinitionError::Status,
            other => other,
        })
    }

    /// Validates a check without requiring a name.
    pub(super) fn into_definition(self) -> Result<CheckDefinition, DefinitionError> {
        // Zero stands for a missing field.
        let reap_after = (!self.deregister_after.is_zero()).then_some(self.deregister_after);
        let max_output_bytes = (self.max_output_bytes > 0).then_some(self.max_output_bytes);
        Ok(CheckDefinition {
            service_id: parse_non_empty(&self.service_id)?,
            status: parse_non_empty(&self.status)
                .map_err(|_| DefinitionError::ServiceCheckStatus)?,
            kind: if self.is_maintenance {
                CheckKind::Maintenance
            } else {
                CheckKind::from_settings(self.settings)?
            },
            id: parse_non_empty(&self.id)?,
            name: self.name.into(),
            notes: self.notes.into(),
            deregister_critical_service_after: reap_after,
            success_before_passing: self.success_before_passing,
            failures_before_warning: self.failures_before_warning,
            failures_before_critical: self.failures_before_critical,
            max_output_bytes,
            token: self.token,
        })
    }
}

fn read_settings(fields: &mut Fields<'_>) -> CheckSettings {
    let args: Vec<_> = fields.get("Args");
    let script_args = fields.get("ScriptArgs");
    let h2ping: String = fields.get("H2PING");
    let h2ping_use_tls: Option<bool> = fields.get("H2PingUseTLS");
    CheckSettings {
        // `ScriptArgs` is the fallback for `Args`.
        args: if args.is_empty() { script_args } else { args },
        // Of all check types, only H2PING uses TLS by default.
        h2ping_use_tls: h2ping_use_tls.unwrap_or(!h2ping.is_empty()),
        h2ping,
        header: fields.get_with("Header", headers),
        http: fields.get("HTTP"),
        method: fields.get("Method"),
        body: fields.get("Body"),
        disable_redirects: fields.get("DisableRedirects"),
        tls_skip_verify: fields.get("TLSSkipVerify"),
        tls_server_name: fields.get("TLSServerName"),
        tcp: fields.get("TCP"),
        tcp_use_tls: fields.get("TCPUseTLS"),
        udp: fields.get("UDP"),
        grpc: fields.get("GRPC"),
        grpc_use_tls: fields.get("GRPCUseTLS"),
        docker_container_id: fields.get("DockerContainerID"),
        shell: fields.get("Shell"),
        os_service: fields.get("OSService"),
        alias_node: fields.get("AliasNode"),
        alias_service: fields.get("AliasService"),
        ttl: fields.get("TTL"),
        interval: fields.get("Interval"),
        timeout: fields.get("Timeout"),
    }
}

impl CheckDefinition {
    /// Checks that an HTTP check has a usable URL. This is separate from the other validation
    /// because it must not apply to files: an API client can fix its request, but a file that
    /// Consul accepts must not stop the agent from starting.
    ///
    /// # Errors
    /// [`DefinitionError::Url`].
    pub fn validate_url(&self) -> Result<(), DefinitionError> {
        let CheckKind::Http(_, http) = &self.kind else {
            return Ok(());
        };
        let url = http.url.trim_start();
        // A URL that is just a path refers to the service's own address and port.
        if url.starts_with('/') || has_http_scheme(url) {
            return Ok(());
        }
        Err(DefinitionError::Url { example: suggest_url(url) })
    }
}

fn has_http_scheme(url: &str) -> bool {
    let Some((scheme, _)) = url.split_once(':') else {
        return false;
    };
    scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
}

/// Returns `url` with `http://` in place of any other scheme. The result is logged, so it omits the
/// credentials, the query and the fragment.
fn suggest_url(url: &str) -> String {
    let without_scheme = match url.split_once("://") {
        Some((_scheme, rest)) => rest,
        None => url,
    };
    let path_start = without_scheme.find('/').unwrap_or(without_scheme.len());
    let (authority, path) = without_scheme.split_at(path_start);

    // After a mistyped scheme, or with a slash in the password, the credentials look like a path.
    // Fall back to a generic example, so that they are not logged.
    if path.contains('@') && !authority.contains('@') {
        return "http://host:8080/health".to_owned();
    }
    let host = match authority.rsplit_once('@') {
        Some((_credentials, host)) => host,
        None => authority,
    };

    let mut suggestion = format!("http://{host}{path}");
    if let Some(query_start) = suggestion.find(['?', '#']) {
        suggestion.truncate(query_start);
    }
    suggestion
}

#[cfg(any(test, feature = "test-support"))]
pub(crate) mod fixture {
    /// Every field that a check may have in files and request bodies, with a sample value.
    pub const CHECK_FIELDS: &[(&str, &str)] = &[
        ("alias_node", r#""""#),
        ("alias_service", r#""""#),
        ("args", "[]"),
        ("body", r#""x""#),
        ("deregister_critical_service_after", r#""2m""#),
        ("disable_redirects", "true"),
        ("docker_container_id", r#""""#),
        ("failures_before_critical", "3"),
        ("failures_before_warning", "2"),
        ("grpc", r#""""#),
        ("grpc_use_tls", "true"),
        ("h2ping", r#""""#),
        ("h2ping_use_tls", "true"),
        ("header", r#"{"X-A":["b"]}"#),
        ("http", r#""http://127.0.0.1/""#),
        ("interval", r#""5s""#),
        ("method", r#""PUT""#),
        ("name", r#""n""#),
        ("notes", r#""x""#),
        ("os_service", r#""""#),
        ("output_max_size", "100"),
        ("script_args", "[]"),
        ("service_id", r#""web""#),
        ("shell", r#""""#),
        ("status", r#""passing""#),
        ("success_before_passing", "2"),
        ("tcp", r#""""#),
        ("tcp_use_tls", "true"),
        ("timeout", r#""1s""#),
        ("tls_server_name", r#""x""#),
        ("tls_skip_verify", "true"),
        ("udp", r#""""#),
    ];
}
