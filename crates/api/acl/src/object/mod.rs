//! The objects of access control, with the fields of Consul's Go structs.
//!
//! Each object is stored in the agent RPC encoding. A link to a policy or role is stored by ID.
//! When an object is read, each link gets its target's current name, or is dropped if the target
//! has been deleted.

mod auth_method;
mod auth_validation;
mod builtins;
mod grants;
mod policy;
mod token;
mod value;

use std::error::Error;
use std::fmt::Debug;

use serde::Serialize;

use herald_document::{Fields, quote_truncated};
use herald_store::acl::{self as store, Acl, Kind, Mode, ObjectRow, Operation};
use herald_wire::{Decode, Encode, decode, encode};

use crate::rule::RuleParser;

pub use self::auth_method::{AuthMethod, BindingRule, SelectorError};
pub use self::auth_validation::{AuthMethodError, BindingRuleError};
pub use self::builtins::missing_builtins;
pub use self::grants::{
    IdentityError, Link, LinkError, NodeIdentity, ServiceIdentity, TemplateVariables,
    TemplatedPolicy,
};
pub use self::policy::{MANAGEMENT_POLICY_ID, Policy, PolicyError, Role, RoleError};
pub use self::token::{
    ANONYMOUS_ID, ANONYMOUS_SECRET, EffectivePoliciesError, HIDDEN_SECRET, Token, TokenError,
};
pub use self::value::{AnyValue, ContentHash, Digest, Time};

/// The start of the IDs of built-in objects.
const RESERVED_ID_PREFIX: &str = "00000000-0000-0000-0000-0000000000";

/// Why a policy, a role or an auth method cannot have a name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty.
    #[error("no Name is set")]
    Empty,
    /// The name has more than this many bytes.
    #[error("invalid Name. Length must not exceed {0} characters")]
    TooLong(usize),
    /// The name has a character that is not allowed.
    #[error("invalid Name. Only alphanumeric characters, '-' and '_' are allowed")]
    Character,
    /// The name may have one slash, but has more, a misplaced one, or a character that is not
    /// allowed.
    #[error("invalid Name. Only alphanumeric characters, a single '/', '-' and '_' are allowed")]
    CharacterOrSlash,
    /// Another object of the same kind has the name.
    #[error("A {kind:?} with Name {} already exists", quote_truncated(.name))]
    Taken {
        /// The kind of both objects.
        kind: Kind,
        /// The name, as it was requested.
        name: String,
    },
}

/// The fields that identify the version of an [`Object`].
#[derive(Debug)]
pub struct VersionFields<'a> {
    /// The index at which the object was created.
    pub create_index: &'a mut u64,
    /// The index at which it was last changed.
    pub modify_index: &'a mut u64,
    /// The hash of its content.
    pub hash: &'a mut ContentHash,
}

/// A token, policy, role, auth method or binding rule.
pub trait Object:
    Clone + Debug + Default + Encode + for<'a> Decode<'a> + Serialize + Send + Sync + 'static
{
    /// The kind under which it is stored.
    const KIND: Kind;

    /// Why a write is invalid.
    type PrepareError: Error + Send + Sync;

    /// Reads the object from a request body.
    fn from_fields(fields: &mut Fields<'_>) -> Self;

    /// Returns the field that identifies the object. It is empty for a new object whose ID the
    /// server generates.
    fn id(&self) -> &str;

    /// Sets the field that identifies the object.
    fn set_id(&mut self, id: String);

    /// Returns the create index, the modify index and the hash.
    fn versions(&mut self) -> VersionFields<'_>;

    /// Validates a write except for its rules, and fills in what the server determines. `old` is
    /// the object that it replaces.
    ///
    /// # Errors
    /// The write is invalid.
    fn prepare(&mut self, old: Option<&Self>, acl: &Acl) -> Result<(), Self::PrepareError>;

    /// Validates the rules of a policy that is being written. Other objects have none.
    ///
    /// # Errors
    /// The rules are too large or invalid.
    fn validate_rules(&self, _: RuleParser) -> Result<(), Self::PrepareError> {
        Ok(())
    }

    /// Returns the fields by which the store finds, expires and deletes the object. The ID and the
    /// body are left empty, for [`Object::to_operation`] to fill in.
    fn keys(&self) -> store::Object;

    /// Adds the current names to the object's links, and drops those whose target is gone.
    fn name_links(&mut self, _: &Acl) {}

    /// Returns whether this is a token that links to a policy or role which `acl` lacks. Other
    /// kinds of objects always return `false`.
    fn has_broken_link(&self, _: &Acl) -> bool {
        false
    }

    /// Removes the large fields that lists do not show.
    fn summarize(&mut self) {}

    /// Decodes a stored object.
    fn from_row(acl: &Acl, row: &ObjectRow) -> Self {
        // The body should always decode, since this release or an earlier one wrote it. If it does
        // not, the empty object is a safe substitute: it grants nothing.
        let mut object: Self = decode(&row.value.content.body).unwrap_or_default();
        let versions = object.versions();
        *versions.create_index = row.value.create_index.0;
        *versions.modify_index = row.modify_index.0;
        object.name_links(acl);
        object
    }

    /// Finds an object by ID, ignoring case.
    fn find(acl: &Acl, id: &str) -> Option<Self> {
        let row = acl.find(Self::KIND, &id.to_ascii_lowercase())?;
        Some(Self::from_row(acl, row))
    }

    /// Updates the hash after a change, and returns the operation that stores the object.
    fn seal(&mut self, mode: Mode) -> Operation {
        // The hash covers the content alone, so the indexes and the old hash are cleared first.
        let versions = self.versions();
        *versions.create_index = 0;
        *versions.modify_index = 0;
        *versions.hash = ContentHash::default();
        let content = encode(self);

        *self.versions().hash = ContentHash::of(&content);
        self.to_operation(mode)
    }

    /// Returns the operation that stores the object as it is.
    fn to_operation(&self, mode: Mode) -> Operation {
        let object = store::Object {
            id: self.id().to_ascii_lowercase().into(),
            body: encode(self).into(),
            ..self.keys()
        };
        Operation::Put(Self::KIND, object, mode)
    }
}

/// Returns whether `id` is that of a built-in object, which cannot be deleted.
pub fn is_builtin(id: &str) -> bool {
    id.starts_with(RESERVED_ID_PREFIX)
}

/// Returns a random UUID.
pub fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Returns whether `text` is a UUID with hyphens.
pub fn is_uuid(text: &str) -> bool {
    text.parse::<uuid::fmt::Hyphenated>().is_ok()
}

/// Skips the fields that the server determines, since clients send back what they have read. Also
/// rejects the fields of Consul's enterprise edition.
fn skip_versions(fields: &mut Fields<'_>) {
    fields.skip(&["CreateIndex", "ModifyIndex", "Hash"]);
    fields.reject_unsupported(&["Namespace", "Partition"]);
}

/// Whether a name may contain a slash.
#[derive(Clone, Copy)]
enum Slash {
    Forbidden,
    /// A single slash may separate two parts that are not empty.
    AllowedOnce,
}

/// Validates a name of at most `max_bytes`.
fn validate_name(name: &str, max_bytes: usize, slash: Slash) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty);
    }
    if name.len() > max_bytes {
        return Err(NameError::TooLong(max_bytes));
    }

    let is_valid = match (slash, name.split_once('/')) {
        (Slash::AllowedOnce, Some((before, after))) => is_name_part(before) && is_name_part(after),
        _ => is_name_part(name),
    };
    if is_valid {
        return Ok(());
    }
    match slash {
        Slash::Forbidden => Err(NameError::Character),
        Slash::AllowedOnce => Err(NameError::CharacterOrSlash),
    }
}

/// Returns whether `part` is a valid name without a slash.
fn is_name_part(part: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    !part.is_empty() && part.bytes().all(is_allowed)
}

/// Rejects a name that belongs to another object than the one with `id`.
fn require_unique_name(acl: &Acl, kind: Kind, id: &str, name: &str) -> Result<(), NameError> {
    match acl.find_by_name(kind, &name.to_ascii_lowercase()) {
        Some(row) if *row.value.content.id != *id => {
            Err(NameError::Taken { kind, name: name.to_owned() })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Objects, policy};

    #[test]
    fn name_is_limited_in_length_and_characters() {
        for name in ["a", "A-1_b", "a/b"] {
            validate_name(name, 5, Slash::AllowedOnce).unwrap();
        }
        assert_eq!(validate_name("", 5, Slash::AllowedOnce), Err(NameError::Empty));
        assert_eq!(validate_name("abcdef", 5, Slash::AllowedOnce), Err(NameError::TooLong(5)));
        assert_eq!(validate_name("a/b", 5, Slash::Forbidden), Err(NameError::Character));
        for name in ["a b", "ä", "/a", "a/", "a/b/c"] {
            assert_eq!(
                validate_name(name, 5, Slash::AllowedOnce),
                Err(NameError::CharacterOrSlash)
            );
        }
    }

    #[test]
    fn name_error_says_what_is_allowed() {
        for (error, expected) in [
            (NameError::Empty, "no Name is set"),
            (NameError::TooLong(5), "must not exceed 5 characters"),
            (NameError::Character, "characters, '-' and '_' are allowed"),
            (NameError::CharacterOrSlash, "characters, a single '/', '-' and '_'"),
        ] {
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn new_id_is_a_uuid_with_hyphens_and_not_reserved() {
        let id = new_id();
        assert!(is_uuid(&id));
        assert!(!is_uuid(&id.replace('-', "")));
        assert!(!is_builtin(&id));
        assert!(is_builtin(ANONYMOUS_ID));
        assert_ne!(id, new_id());
    }

    #[test]
    fn only_missing_builtins_are_created() {
        let mut objects = Objects::empty();
        // The built-in objects are two policies and the anonymous token.
        for remaining in [3, 2, 1] {
            let mut missing = missing_builtins(&objects.acl);
            assert_eq!(missing.len(), remaining);
            objects.apply(missing.remove(0));
        }
        assert!(missing_builtins(&objects.acl).is_empty());
        assert_eq!(Token::find(&objects.acl, ANONYMOUS_ID).unwrap().secret, "anonymous");
    }

    #[test]
    fn stored_object_is_found_in_any_case_with_its_indexes() {
        let mut objects = Objects::empty();
        objects.put(policy("Web", ""));
        objects.put(policy("Web", "# changed"));
        let found = Policy::find(&objects.acl, "WEB-ID").unwrap();
        assert_eq!(found.rules.as_deref(), Some("# changed"));
        // The two writes had the indexes 1 and 2.
        assert_eq!([found.create_index, found.modify_index], [1, 2]);
        assert!(!found.has_broken_link(&objects.acl));
        assert!(Role::find(&objects.acl, "web-id").is_none());
    }

    #[test]
    fn hash_depends_on_the_content_alone() {
        let hash = |mut sealed: Policy| {
            sealed.seal(Mode::Create);
            sealed.hash
        };
        let original = hash(policy("p", ""));
        let stored = Policy { modify_index: 7, hash: original.clone(), ..policy("p", "") };
        assert_eq!(hash(stored), original);
        assert_ne!(hash(policy("p", "# changed")), original);
    }

    #[test]
    fn every_kind_of_object_takes_an_id() {
        fn assert_takes_id(mut object: impl Object) {
            object.set_id("id".to_owned());
            assert_eq!(object.id(), "id");
        }
        assert_takes_id(Token::default());
        assert_takes_id(Policy::default());
        assert_takes_id(Role::default());
        assert_takes_id(AuthMethod::default());
        assert_takes_id(BindingRule::default());
    }
}
