//! Reads and validates the watch definitions in configuration files.

use std::time::Duration;

use herald_base::document::{Field, Fields, Value, headers};
use herald_health::subprocess::shell;
use herald_health::{Http, Settings};

use super::handler::Handler;
use super::subject::{Selection, Subject};

/// Maximum watches per agent.
const WATCHES_MAX: usize = 1_024;
/// Default timeout of a script handler.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(600);
/// Default timeout of an HTTP handler.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Default headers of an HTTP handler.
const HEADERS: [(&str, &str); 2] = [
    ("Content-Type", "application/json"),
    ("User-Agent", concat!("herald/", env!("CARGO_PKG_VERSION"))),
];

/// A validated watch. Equivalent definitions compare equal, wherever and however they were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    pub(super) subject: Subject,
    pub(super) handler: Handler,
}

/// The unvalidated handler fields.
struct HandlerDraft {
    kind: Option<String>,
    args: Vec<String>,
    command: String,
    timeout: Duration,
    request: Option<Settings>,
}

impl Definition {
    /// Reads one definition or a list of them.
    pub(crate) fn read_all(field: &mut Field<'_>) -> Option<Vec<Self>> {
        let all = field.several(Self::read)?;
        match all.len() {
            ..=WATCHES_MAX => Some(all),
            count => field.refuse(format!(
                "{count} watches, at most {WATCHES_MAX} are allowed"
            )),
        }
    }

    fn read(field: &mut Field<'_>) -> Option<Self> {
        let (selection, handler) = field.object(|it| (selection(it), HandlerDraft::read(it)))?;
        let subject = field.accept(selection.validate(""));
        let handler = field.accept(handler.validate());
        Some(Self {
            subject: subject?,
            handler: handler?,
        })
    }
}

fn selection(fields: &mut Fields<'_>) -> Selection {
    // The token is accepted, but not used.
    fields.get::<String>("token");
    Selection {
        kind: fields.get("type"),
        key: fields.get("key"),
        prefix: fields.get("prefix"),
        service: fields.get("service"),
        tags: fields.with("tag", |field| match field.node.value {
            Value::Text(_) => Some(vec![field.filled()?.get()?]),
            _ => field.get(),
        }),
        passing_only: fields.get("passingonly"),
        state: fields.get("state"),
        name: fields.get("name"),
        datacenter: fields.get("datacenter"),
        stale: fields.get("stale"),
    }
}

impl HandlerDraft {
    fn read(fields: &mut Fields<'_>) -> Self {
        Self {
            kind: fields.get("handler_type"),
            args: fields.get("args"),
            command: fields.get("handler"),
            timeout: fields.get("timeout"),
            request: fields.object("http_handler_config", |fields| Settings {
                http: fields.get("path"),
                method: fields.get("method"),
                header: fields.with("header", headers),
                timeout: fields.get("timeout"),
                tls_skip_verify: fields.get("tls_skip_verify"),
                ..Settings::default()
            }),
        }
    }

    fn validate(self) -> Result<Handler, String> {
        let limit = or(self.timeout, PROGRAM_TIMEOUT);
        let (has_args, has_command) = (!self.args.is_empty(), !self.command.is_empty());
        let complaint = match (self.kind.as_deref().unwrap_or("script"), self.request) {
            ("script", Some(_)) => "http_handler_config needs handler_type=http",
            ("script", None) => match (has_args, has_command) {
                (true, false) => return Ok(Handler::Program(self.args, limit)),
                (false, true) => return Ok(Handler::Program(shell(&self.command), limit)),
                (true, true) => "a watch takes args or handler, not both",
                (false, false) => "a watch needs args, handler or handler_type=http",
            },
            ("http", _) if has_args || has_command || !self.timeout.is_zero() => {
                "args, handler and timeout are not for handler_type=http"
            }
            ("http", Some(settings)) if !settings.http.is_empty() => return request(settings),
            ("http", _) => "handler_type=http needs http_handler_config.path",
            (kind, _) => return Err(format!("handler_type={kind}: expected script or http")),
        };
        Err(complaint.to_owned())
    }
}

fn request(mut settings: Settings) -> Result<Handler, String> {
    if settings.method.is_empty() {
        "POST".clone_into(&mut settings.method);
    }
    let header = &mut settings.header;
    for (name, value) in HEADERS {
        if !header.iter().any(|(own, _)| own.eq_ignore_ascii_case(name)) {
            header.push((name.to_owned(), vec![value.to_owned()]));
        }
    }
    // Sort, so that header order does not affect equality.
    header.sort();
    let limit = or(settings.timeout, REQUEST_TIMEOUT);
    let http = Http::new(settings);
    let valid = http.validate();
    valid.map_err(|reason| format!("http_handler_config: {reason}"))?;
    Ok(Handler::Request(http, limit))
}

/// Returns `default` if `given` is zero, which means unset.
fn or(given: Duration, default: Duration) -> Duration {
    if given.is_zero() { default } else { given }
}
