//! The one reader of service and check definitions: for files, bodies of `/v1/agent` and the journal.
//!
//! A draft has the fields as they were written; validation says what they mean. A `token` is accepted
//! and has no effect, since herald has no access control lists.

use std::time::Duration;

use herald_api::wire::{NodeService, parse_filled};
use herald_base::document::headers;
use herald_base::document::{Dialect, Field, Fields, FromField as _, LIST_LENGTH_MAX, cut};
use herald_health::{Mechanism, MechanismError, Settings};
use herald_types::{MetaError, NameError, Service, Weights, WeightsError};

use super::definition::{CheckDefinition, ServiceDefinition};

/// Most consecutive results that a check may need before it changes.
const RESULTS_MAX: i64 = 1_000_000;

/// A service with its checks, in the order in which those are numbered.
#[derive(Debug)]
pub struct ServiceDraft {
    service: NodeService<'static>,
    checks: Vec<CheckDraft>,
}

/// The fields of a [`CheckDefinition`]. Empty texts and zeros stand for missing fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CheckDraft {
    id: String,
    name: String,
    notes: String,
    status: String,
    service_id: String,
    pub(super) settings: Settings,
    deregister_after: Duration,
    success_before_passing: u32,
    failures_before_warning: u32,
    failures_before_critical: u32,
    output_octets_max: usize,
    /// Whether the check stands for a maintenance; only the journal says so.
    pub(super) is_maintenance: bool,
}

/// A definition is invalid; nothing was changed. The texts are those
/// of Consul, which clients show.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DraftError {
    /// The service has no name.
    #[error("Missing service name")]
    ServiceName,
    /// The check has no name.
    #[error("Missing check name")]
    CheckName,
    /// The status of a check registered by itself is none of the three.
    #[error("Bad check status")]
    Status,
    /// The status of a check of a service is none of the three.
    #[error("Status for checks must 'passing', 'warning', 'critical'")]
    StatusOfService,
    /// A list of the service is too long.
    #[error("{count} {what}, at most {LIST_LENGTH_MAX} are allowed")]
    Length {
        /// `tags` or `checks`.
        what: &'static str,
        /// Its length.
        count: usize,
    },
    /// The settings describe no check.
    #[error("Invalid check: {0}")]
    Mechanism(#[from] MechanismError),
    /// An HTTP check asks for something that no request can be sent to, and would be critical for
    /// ever. Only [`CheckDefinition::validate_url`] says so.
    #[error("Invalid check: HTTP must begin with http:// or https://, as in {example:?}")]
    Url {
        /// What was probably meant, without a password.
        example: String,
    },
    /// The metadata is not acceptable.
    #[error("Invalid Service Meta: {0}")]
    Meta(#[from] MetaError),
    /// The weights are out of their range.
    #[error(transparent)]
    Weights(#[from] WeightsError),
    /// A name or id that could never be answered, or is too long.
    #[error(transparent)]
    Name(#[from] NameError),
}

impl ServiceDraft {
    /// Reads a service of a file or a body.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        let mut service = NodeService::from_fields(fields, "Name");
        service.tags.take_if(|tags| tags.is_empty());
        let mut checks = fields.with("Checks", |it| it.several(CheckDraft::of_service));
        unused(fields, "Token");
        if fields.dialect() == Dialect::File {
            checks.extend(fields.with("Check", |it| it.several(CheckDraft::of_service)));
            fields.unsupported(&["connect", "kind", "namespace", "partition", "proxy"]);
            // Of a file nothing is kept that would only be given back.
            fields.with("Locality", |it| it.map(String::from_field));
            fields.get::<String>("SocketPath");
            service.meta.take_if(|meta| meta.0.is_empty());
        } else {
            checks.extend(fields.with("Check", |it| Some(CheckDraft::of_service(it))));
            fields.with("Namespace", only_default);
            fields.with("Partition", only_default);
            service = service.with_extras(fields);
        }
        Self { service, checks }
    }

    /// Validates the service and its checks.
    pub fn validate(self) -> Result<ServiceDefinition, DraftError> {
        if self.service.service.is_empty() {
            return Err(DraftError::ServiceName);
        }
        let tags = self.service.tags.as_ref().map_or(0, Vec::len);
        for (what, count) in [("tags", tags), ("checks", self.checks.len())] {
            if count > LIST_LENGTH_MAX {
                return Err(DraftError::Length { what, count });
            }
        }
        let checks = self.checks.into_iter().map(CheckDraft::into_definition);
        Ok(ServiceDefinition {
            checks: checks.collect::<Result<_, _>>()?,
            service: validate_service(self.service)?,
        })
    }
}

/// Validates names, weights and metadata by the rules of an agent, which are stricter than a catalog's.
pub(super) fn validate_service(row: NodeService<'_>) -> Result<Service, DraftError> {
    if let Some(weights) = &row.weights {
        Weights::validated(weights.passing, weights.warning)?;
    }
    let service = row.into_model()?;
    service.meta.validate_of_service()?;
    Ok(service)
}

/// Takes a text that has no effect. In a body any value will do.
fn unused(fields: &mut Fields<'_>, name: &'static str) -> String {
    fields.with(name, |field| match field.dialect() {
        Dialect::File => field.get(),
        _ => None,
    })
}

/// Refuses a namespace or partition other than the default one.
fn only_default(field: &mut Field<'_>) -> Option<()> {
    let name: String = field.filled()?.get().filter(|name| name != "default")?;
    let name = cut(&name);
    field.refuse(format!("{name} is not known, there is only \"default\""))
}

impl CheckDraft {
    /// Reads a check that stands by itself. In a file its id may stand for its name.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        unused(fields, "Token");
        let mut draft = Self::read(fields, "ID");
        draft.service_id = fields.get("ServiceID");
        if fields.dialect() == Dialect::File && draft.name.is_empty() {
            draft.name.clone_from(&draft.id);
        }
        draft
    }

    /// Reads a check within its service. An empty object is ignored.
    fn of_service(field: &mut Field<'_>) -> Option<Self> {
        let is_file = field.dialect() == Dialect::File;
        let (owner, draft) = field.object(|fields| {
            // The check belongs to the service that it comes with, whatever it says itself.
            let id = if is_file { "ID" } else { "CheckID" };
            (unused(fields, "ServiceID"), Self::read(fields, id))
        })?;
        if owner.is_empty() && draft == Self::default() {
            return None;
        }
        if is_file {
            // Its service validates it again, but here a complaint has the check's own line.
            field.accept(draft.clone().into_definition())?;
        }
        Some(draft)
    }

    fn read(fields: &mut Fields<'_>, id: &'static str) -> Self {
        if fields.dialect() == Dialect::File {
            fields.alias("CheckID", "ID");
            fields.alias("ScriptArgs", "Args");
            unused(fields, "Token");
            fields.unsupported(&["proxy_grpc", "proxy_http"]);
        } else {
            fields.skip(&["ProxyHTTP", "ProxyGRPC"]);
        }
        let results = |field: &mut Field<'_>| field.integer(0..=RESULTS_MAX);
        Self {
            id: fields.get(id),
            name: fields.get("Name"),
            notes: fields.get("Notes"),
            status: fields.get("Status"),
            settings: read_settings(fields),
            deregister_after: fields.get("DeregisterCriticalServiceAfter"),
            success_before_passing: fields.with("SuccessBeforePassing", results),
            failures_before_warning: fields.with("FailuresBeforeWarning", results),
            failures_before_critical: fields.with("FailuresBeforeCritical", results),
            output_octets_max: fields.with("OutputMaxSize", |it| it.integer(0..=i32::MAX.into())),
            ..Self::default()
        }
    }

    /// Validates a check that is registered by itself.
    pub fn validate(self) -> Result<CheckDefinition, DraftError> {
        if self.name.is_empty() {
            return Err(DraftError::CheckName);
        }
        self.into_definition().map_err(|error| match error {
            DraftError::StatusOfService => DraftError::Status,
            other => other,
        })
    }

    /// Validates a check that needs no name.
    pub(super) fn into_definition(self) -> Result<CheckDefinition, DraftError> {
        let reap_after = Some(self.deregister_after).filter(|after| !after.is_zero());
        Ok(CheckDefinition {
            service_id: parse_filled(&self.service_id)?,
            status: parse_filled(&self.status).map_err(|_| DraftError::StatusOfService)?,
            mechanism: if self.is_maintenance {
                Mechanism::Maintenance
            } else {
                Mechanism::validated(self.settings)?
            },
            id: parse_filled(&self.id)?,
            name: self.name.into(),
            notes: self.notes.into(),
            deregister_critical_service_after: reap_after,
            success_before_passing: self.success_before_passing,
            failures_before_warning: self.failures_before_warning,
            failures_before_critical: self.failures_before_critical,
            output_octets_max: Some(self.output_octets_max).filter(|octets| *octets > 0),
        })
    }
}

fn read_settings(fields: &mut Fields<'_>) -> Settings {
    let (args, script_args): (Vec<_>, _) = (fields.get("Args"), fields.get("ScriptArgs"));
    let (h2ping, h2ping_use_tls): (String, Option<_>) =
        (fields.get("H2PING"), fields.get("H2PingUseTLS"));
    Settings {
        args: if args.is_empty() { script_args } else { args },
        // Only a ping uses TLS by default.
        h2ping_use_tls: h2ping_use_tls.unwrap_or(!h2ping.is_empty()),
        h2ping,
        header: fields.with("Header", headers),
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
    /// Whether an HTTP check asks for something that a request can be sent to. A client that registers it
    /// now can mend it; a file that Consul takes must not keep an agent from starting.
    ///
    /// # Errors
    /// [`DraftError::Url`].
    pub fn validate_url(&self) -> Result<(), DraftError> {
        match &self.mechanism {
            Mechanism::Http(_, http) => validate_url(&http.url),
            _ => Ok(()),
        }
    }
}

/// Refuses what is neither a URL for HTTP nor a path of the service itself.
fn validate_url(url: &str) -> Result<(), DraftError> {
    let url = url.trim_start();
    let scheme = url.split_once(':').map(|(scheme, _)| scheme);
    let is_http = |scheme: &str| {
        ["http", "https"]
            .iter()
            .any(|it| it.eq_ignore_ascii_case(scheme))
    };
    if url.starts_with('/') || scheme.is_some_and(is_http) {
        return Ok(());
    }
    let (_, rest) = url.split_once("://").unwrap_or(("", url));
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (_, host) = host.rsplit_once('@').unwrap_or(("", host));
    let example = format!("http://{host}{path}");
    Err(DraftError::Url { example })
}

#[cfg(any(test, feature = "test-support"))]
pub(crate) mod fixture {
    /// Every field that a check may have, in files and in bodies, with a value.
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
