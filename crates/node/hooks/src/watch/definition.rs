//! Reads and validates the watch definitions in configuration files.

use std::time::Duration;

use herald_document::{Field, Fields, Value, headers};
use herald_health::subprocess::shell_command;
use herald_health::{CheckSettings, HttpCheck, HttpCheckError};
use herald_types::TokenSecret;

use super::handler::Handler;
use super::subject::{Subject, WatchOptions};

/// Maximum watches per agent.
const MAX_WATCHES: usize = 1_024;
/// Default timeout of a script handler.
const DEFAULT_SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
/// Default timeout of an HTTP handler.
const DEFAULT_HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Default headers of an HTTP handler.
const DEFAULT_HEADERS: [(&str, &str); 2] = [
    ("Content-Type", "application/json"),
    ("User-Agent", concat!("herald/", env!("CARGO_PKG_VERSION"))),
];

/// A validated watch. Equivalent definitions compare equal, wherever and however they were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchDefinition {
    pub(super) subject: Subject,
    pub(super) handler: Handler,
    /// The token of the watch's reads. `None` uses the agent's default token.
    pub(super) token: Option<TokenSecret>,
}

/// The unvalidated fields of a watch.
struct RawWatch {
    options: WatchOptions,
    handler: RawHandler,
    token: Option<TokenSecret>,
}

/// The unvalidated handler fields.
struct RawHandler {
    /// The key `handler_type`.
    kind: Option<String>,
    args: Vec<String>,
    /// The key `handler`: a shell command.
    command: String,
    /// The timeout of a script; zero if unset.
    timeout: Duration,
    /// The key `http_handler_config`, in the form of an HTTP check, whose code sends the request.
    request: Option<CheckSettings>,
}

/// Why the handler fields of a watch do not define a handler.
#[derive(Debug, thiserror::Error)]
enum InvalidHandler {
    #[error("handler_type={0}: expected script or http")]
    UnknownType(String),
    #[error("http_handler_config needs handler_type=http")]
    UnusedHttpConfig,
    #[error("a watch takes args or handler, not both")]
    ArgsAndCommand,
    #[error("a watch needs args, handler or handler_type=http")]
    Missing,
    #[error("args, handler and timeout are not for handler_type=http")]
    UnusedScriptFields,
    #[error("handler_type=http needs http_handler_config.path")]
    MissingPath,
    #[error("http_handler_config: {0}")]
    Http(#[source] HttpCheckError),
}

impl WatchDefinition {
    /// Reads one definition or a list of them. Errors are recorded in `field`.
    pub fn read_all(field: &mut Field<'_>) -> Option<Vec<Self>> {
        let definitions = field.one_or_many(Self::read)?;
        let count = definitions.len();
        if count > MAX_WATCHES {
            return field.reject(format!("{count} watches, at most {MAX_WATCHES} are allowed"));
        }
        Some(definitions)
    }

    fn read(field: &mut Field<'_>) -> Option<Self> {
        let raw = field.object(|fields| RawWatch {
            options: read_watch_options(fields),
            handler: RawHandler::read(fields),
            token: fields.get("token"),
        })?;
        // Validate both the subject and the handler before returning, so that both errors are
        // reported. The argument `""` is the prefix of option names in error messages; for
        // command-line flags it would be `-`.
        let subject = field.ok_or_reject(raw.options.validate(""));
        let handler = field.ok_or_reject(raw.handler.validate());
        Some(Self { subject: subject?, handler: handler?, token: raw.token })
    }
}

fn read_watch_options(fields: &mut Fields<'_>) -> WatchOptions {
    WatchOptions {
        kind: fields.get("type"),
        key: fields.get("key"),
        prefix: fields.get("prefix"),
        service: fields.get("service"),
        // A single tag may be written without a list.
        tags: fields.get_with("tag", |field| match field.node.value {
            Value::Text(_) => Some(vec![field.non_empty()?.get()?]),
            _ => field.get(),
        }),
        passing_only: fields.get("passingonly"),
        state: fields.get("state"),
        name: fields.get("name"),
        filter: fields.get("filter"),
        datacenter: fields.get("datacenter"),
        stale: fields.get("stale"),
    }
}

impl RawHandler {
    fn read(fields: &mut Fields<'_>) -> Self {
        Self {
            kind: fields.get("handler_type"),
            args: fields.get("args"),
            command: fields.get("handler"),
            timeout: fields.get("timeout"),
            request: fields.object("http_handler_config", |fields| CheckSettings {
                http: fields.get("path"),
                method: fields.get("method"),
                header: fields.get_with("header", headers),
                timeout: fields.get("timeout"),
                tls_skip_verify: fields.get("tls_skip_verify"),
                ..CheckSettings::default()
            }),
        }
    }

    fn validate(self) -> Result<Handler, InvalidHandler> {
        match self.kind.as_deref() {
            None | Some("script") => self.validate_script(),
            Some("http") => self.validate_http(),
            Some(kind) => Err(InvalidHandler::UnknownType(kind.to_owned())),
        }
    }

    fn validate_script(self) -> Result<Handler, InvalidHandler> {
        if self.request.is_some() {
            return Err(InvalidHandler::UnusedHttpConfig);
        }
        let has_args = !self.args.is_empty();
        let has_command = !self.command.is_empty();
        if has_args && has_command {
            return Err(InvalidHandler::ArgsAndCommand);
        }
        if !has_args && !has_command {
            return Err(InvalidHandler::Missing);
        }

        let args = if has_args { self.args } else { shell_command(&self.command) };
        Ok(Handler::Script(args, or_default(self.timeout, DEFAULT_SCRIPT_TIMEOUT)))
    }

    fn validate_http(self) -> Result<Handler, InvalidHandler> {
        if !self.args.is_empty() || !self.command.is_empty() || !self.timeout.is_zero() {
            return Err(InvalidHandler::UnusedScriptFields);
        }
        match self.request {
            Some(settings) if !settings.http.is_empty() => http_handler(settings),
            _ => Err(InvalidHandler::MissingPath),
        }
    }
}

fn http_handler(mut settings: CheckSettings) -> Result<Handler, InvalidHandler> {
    if settings.method.is_empty() {
        "POST".clone_into(&mut settings.method);
    }
    let header = &mut settings.header;
    for (name, value) in DEFAULT_HEADERS {
        let is_set = header.iter().any(|(existing, _)| existing.eq_ignore_ascii_case(name));
        if !is_set {
            header.push((name.to_owned(), vec![value.to_owned()]));
        }
    }
    // Sort, so that header order does not affect equality.
    header.sort();
    let timeout = or_default(settings.timeout, DEFAULT_HTTP_TIMEOUT);
    let http = HttpCheck::new(settings);
    http.validate().map_err(InvalidHandler::Http)?;
    Ok(Handler::Request(http, timeout))
}

/// Returns `default` if `configured` is zero, which means unset.
fn or_default(configured: Duration, default: Duration) -> Duration {
    if configured.is_zero() { default } else { configured }
}
