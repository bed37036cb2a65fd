//! The services and checks that configuration files define, and the errors of loading them.

use herald_base::document::Fields;
use herald_base::document::keys::Key;

use super::definition::{CheckDefinition, ServiceDefinition};
use super::draft::{CheckDraft, DraftError, ServiceDraft};
use super::error::RegisterError;

/// The services and checks of all configuration files, in the order in which they were read. If two
/// have the same ID, the later one wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileDefinitions {
    /// Services with their checks.
    pub services: Vec<Placed<ServiceDefinition>>,
    /// Standalone checks, of the node or of the service that they name.
    pub checks: Vec<Placed<CheckDefinition>>,
}

impl FileDefinitions {
    /// Returns whether the files define nothing.
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.checks.is_empty()
    }
}

/// A definition and its source location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed<T> {
    /// File and line for messages, as in `web.json:3`.
    pub place: Box<str>,
    /// The definition.
    pub definition: T,
}

/// The definitions in the files were rejected; nothing changed. The same files will fail again
/// unless the limits or the HTTP registrations change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilesError {
    /// One definition cannot be registered.
    #[error("{place}: {reason}")]
    Refused {
        /// File and line.
        place: Box<str>,
        /// The cause.
        #[source]
        reason: RegisterError,
    },
    /// Together with the HTTP registrations, the files would exceed a limit.
    #[error(
        "with the configuration files this agent would have {count} {what}, {limit} are allowed"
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

impl FileDefinitions {
    /// Declares the four keys that hold definitions; each takes one object or a list.
    pub fn key() -> Key<Self> {
        Key::new("services|service|checks|check", |source| {
            let (read, validate) = (ServiceDraft::from_fields, ServiceDraft::validate);
            let services =
                ["services", "service"].map(|key| placed(source.fields, key, read, validate));
            let (read, validate) = (CheckDraft::from_fields, CheckDraft::validate);
            let checks = ["checks", "check"].map(|key| placed(source.fields, key, read, validate));
            let (services, checks) = (services.concat(), checks.concat());
            Some(Self { services, checks })
        })
    }
}

fn placed<D, T>(
    fields: &mut Fields<'_>,
    key: &'static str,
    read: fn(&mut Fields<'_>) -> D,
    validate: fn(D) -> Result<T, DraftError>,
) -> Vec<Placed<T>> {
    fields.with(key, |all| {
        all.several(|field| {
            let draft = field.object(read)?;
            Some(Placed {
                place: field.node.place.to_string().into(),
                definition: field.accept(validate(draft))?,
            })
        })
    })
}
