//! The services and checks that configuration files define, and the errors of loading them.

use herald_document::Fields;
use herald_document::keys::Key;

use super::definition::{CheckDefinition, ServiceDefinition};
use super::error::RegisterError;
use super::parse::{DefinitionError, RawCheck, RawService};

/// The services and checks of all configuration files, in the order in which they were read. If two
/// have the same ID, the later one wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileDefinitions {
    /// Services with their checks.
    pub services: Vec<Located<ServiceDefinition>>,
    /// Standalone checks, of the node or of the service that they name.
    pub checks: Vec<Located<CheckDefinition>>,
}

impl FileDefinitions {
    /// Returns whether the files define nothing.
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.checks.is_empty()
    }

    /// Declares the four configuration keys that hold definitions; each takes one object or a list.
    pub fn key() -> Key<Self> {
        Key::new("services|service|checks|check", |source| {
            let mut definitions = Self::default();
            for key in ["services", "service"] {
                let services = read_definitions(
                    source.fields,
                    key,
                    RawService::from_fields,
                    RawService::validate,
                );
                definitions.services.extend(services);
            }
            for key in ["checks", "check"] {
                let checks =
                    read_definitions(source.fields, key, RawCheck::from_fields, RawCheck::validate);
                definitions.checks.extend(checks);
            }
            Some(definitions)
        })
    }
}

/// A definition and its source location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located<T> {
    /// File and line for messages, as in `web.json:3`.
    pub location: Box<str>,
    /// The definition.
    pub definition: T,
}

/// The definitions in the files were rejected; nothing changed. The same files will fail again
/// unless the limits or the HTTP registrations change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilesError {
    /// One definition cannot be registered.
    #[error("{location}: {reason}")]
    Rejected {
        /// File and line.
        location: Box<str>,
        /// The cause.
        #[source]
        reason: RegisterError,
    },
    /// Together with the HTTP registrations, the files would exceed a limit.
    #[error(
        "with the configuration files this agent would have {count} {what}, but only {limit} are allowed"
    )]
    TooMany {
        /// `services` or `checks`.
        what: &'static str,
        /// How many there would be.
        count: usize,
        /// The limit.
        limit: usize,
    },
}

/// Reads and validates the definition or list of definitions under `key`. Errors are reported
/// through `fields`.
fn read_definitions<D, T>(
    fields: &mut Fields<'_>,
    key: &'static str,
    read: fn(&mut Fields<'_>) -> D,
    validate: fn(D) -> Result<T, DefinitionError>,
) -> Vec<Located<T>> {
    fields.get_with(key, |list| {
        list.one_or_many(|field| {
            let raw = field.object(read)?;
            Some(Located {
                location: field.node.location.to_string().into(),
                definition: field.ok_or_reject(validate(raw))?,
            })
        })
    })
}
