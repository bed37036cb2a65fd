//! Reads of objects. They need `acl:read`, except for the reads that an agent makes to resolve a
//! token: that of the token by its secret, and those of the token's own policies and roles.

use std::marker::PhantomData;

use herald_acl::object::{Digest, Token};
use herald_acl::{AccessDenied, Permission, Resource, Viewer};
use herald_store::acl::{Acl, Kind, ObjectRow};
use herald_store::{Scope, State};
use herald_types::Datacenter;

use super::messages::{Methods, ObjectRequest, is_replicated};
use crate::MethodError;
use crate::method::Read;

/// Reads one object by its ID, a policy or role by its name, or a token by its secret.
#[derive(Debug)]
pub struct Get<T>(Key, PhantomData<T>);

#[derive(Debug)]
enum Key {
    Id(String),
    Name(String),
    Secret(Digest),
}

impl<T: Methods> Get<T> {
    /// Returns whether `acl` has the object that `request` asks for.
    pub(super) fn is_in(request: &ObjectRequest, acl: &Acl) -> bool {
        Self::new(request).is_ok_and(|get| get.find(acl).is_some())
    }

    fn find<'a>(&self, acl: &'a Acl) -> Option<&'a ObjectRow> {
        let row = match &self.0 {
            Key::Id(id) => acl.find(T::KIND, id),
            Key::Name(name) => acl.find_by_name(T::KIND, name),
            // The name under which a token is stored is the digest of its secret.
            Key::Secret(digest) => acl.find_by_name(T::KIND, &digest.to_string()),
        };
        row.filter(|row| is_live(row))
    }
}

impl<T: Methods> Read for Get<T> {
    const METHOD: &'static str = T::READ;
    const FIELD: &'static str = T::FIELD;
    const LIST: bool = false;
    type Request<'a> = ObjectRequest;
    type Row<'a> = T;

    fn new(request: &ObjectRequest) -> Result<Self, MethodError> {
        // The request is cloned because `id` borrows it mutably.
        let id = request.clone().id(T::KIND).to_ascii_lowercase();
        let key = match T::KIND {
            Kind::Token if request.token_id_type != "accessor" => {
                Key::Secret(Digest::of(&request.token_id))
            }
            Kind::Policy if id.is_empty() => Key::Name(request.policy_name.to_ascii_lowercase()),
            Kind::Role if id.is_empty() => Key::Name(request.role_name.to_ascii_lowercase()),
            _ => Key::Id(id),
        };
        Ok(Self(key, PhantomData))
    }

    fn required_permissions(&self) -> Vec<Permission<'_>> {
        match self.0 {
            // A caller that knows the secret could send it as its own token.
            Key::Secret(_) => Vec::new(),
            _ => vec![Resource::Acl.read("")],
        }
    }

    fn needs_primary(&self, state: &State) -> bool {
        is_replicated(T::KIND) && self.find(&state.acl).is_none()
    }

    /// Includes all policies and roles, so that an agent which watches a token also notices when
    /// the token's rules change.
    fn scopes(&self, state: &State) -> Vec<impl Into<Scope>> {
        let object = match self.find(&state.acl) {
            Some(row) => Acl::scope(T::KIND, &row.value.content.id),
            None => Acl::kind_scope(T::KIND),
        };
        vec![object, Acl::rules_scope()]
    }

    fn estimated_rows(&self, _: &State) -> usize {
        1
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = T> {
        let row = self.find(&state.acl);
        row.map(|row| T::from_row(&state.acl, row)).into_iter()
    }
}

/// Lists the objects of one type, without their large fields.
#[derive(Debug)]
pub struct List<T>(ObjectRequest, PhantomData<T>);

impl<T: Methods> Read for List<T> {
    const METHOD: &'static str = T::LIST;
    const FIELD: &'static str = T::LIST_FIELD;
    type Request<'a> = ObjectRequest;
    type Row<'a> = T;

    fn new(request: &ObjectRequest) -> Result<Self, MethodError> {
        Ok(Self(request.clone(), PhantomData))
    }

    fn required_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Acl.read("")]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Acl::kind_scope(T::KIND), Acl::rules_scope()]
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = T> {
        let method = &self.0.auth_method;
        let rows = state.acl.all(T::KIND).filter(move |row| {
            is_live(row)
                && (method.is_empty() || row.value.content.auth_method.eq_ignore_ascii_case(method))
        });
        let objects = rows.map(|row| T::from_row(&state.acl, row));
        objects.filter(|object| object.matches(&self.0)).map(|mut object| {
            object.summarize();
            object
        })
    }

    /// Consul servers before 1.16 ignore some filters.
    fn retain_forwarded(&self, row: &T) -> bool {
        row.matches(&self.0)
    }
}

/// Reads several objects by ID, and omits those that do not exist.
///
/// If `OWN` is true, the caller needs no permission, but its own token must link to each of the
/// objects.
#[derive(Debug)]
pub struct ReadBatch<T, const OWN: bool>(Vec<String>, PhantomData<T>);

impl<T: Methods, const OWN: bool> Read for ReadBatch<T, OWN> {
    const METHOD: &'static str = if OWN { T::RESOLVE } else { T::BATCH_READ };
    const FIELD: &'static str = T::LIST_FIELD;
    type Request<'a> = ObjectRequest;
    type Row<'a> = T;

    fn new(request: &ObjectRequest) -> Result<Self, MethodError> {
        let mut ids = std::mem::take(request.clone().ids(T::KIND));
        // Repeating an ID must not multiply the size of the response.
        ids.sort();
        ids.dedup();
        Ok(Self(ids, PhantomData))
    }

    fn required_permissions(&self) -> Vec<Permission<'_>> {
        if OWN { Vec::new() } else { vec![Resource::Acl.read("")] }
    }

    fn needs_primary(&self, state: &State) -> bool {
        self.0.iter().any(|id| state.acl.find(T::KIND, id).is_none())
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![if OWN { Acl::rules_scope() } else { Acl::kind_scope(T::KIND) }]
    }

    fn check_state(&mut self, state: &State, viewer: &Viewer) -> Result<(), MethodError> {
        // Refuse the read if an object exists but is not linked to the token. Omitting the object
        // instead would make a Consul agent believe that it was deleted.
        let is_unlinked =
            |id: &String| !viewer.links.contains(id) && state.acl.find(T::KIND, id).is_some();
        if OWN && self.0.iter().any(is_unlinked) {
            let reason = format!("the token is not linked to this {:?}", T::KIND);
            return Err(AccessDenied::Refused(reason).into());
        }
        Ok(())
    }

    fn estimated_rows(&self, _: &State) -> usize {
        self.0.len()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = T> {
        let rows = self.0.iter().filter_map(|id| state.acl.find(T::KIND, id));
        rows.filter(|row| is_live(row)).map(|row| T::from_row(&state.acl, row))
    }
}

/// Returns whether an object is anything but an expired token.
pub(super) fn is_live(row: &ObjectRow) -> bool {
    !Token::has_expired(&row.value.content)
}
