//! Writes of objects. They need `acl:write`.
//!
//! Every message about invalid input starts with `Invalid`. A client agent recognises such an error
//! by that word.

use std::any::Any;
use std::fmt::Display;
use std::marker::PhantomData;

use herald_acl::login::JwtConfig;
use herald_acl::object::{AuthMethod, Object as _, Token, is_builtin, is_uuid, new_id};
use herald_acl::{Permission, Resource};
use herald_document::quote_truncated;
use herald_store::State;
use herald_store::acl::{Acl, Kind, Mode, Operation};
use herald_types::RequestContext;

use super::messages::{Methods, ObjectRequest, SetRequest, is_replicated};
use super::read::is_live;
use crate::MethodError;
use crate::datacenters::PRIMARY_TIMEOUT;
use crate::method::Write;
use crate::server::{Server, any_changed};
use crate::wire::{Encoded, encode};

/// Maximum size of one object, in bytes.
const MAX_OBJECT_BYTES: usize = 512 * 1024;
/// Maximum memory of all objects, in bytes. That is about 300,000 tokens.
pub(super) const MAX_TABLE_BYTES: u64 = 256 << 20;

/// Creates an object, or replaces the one that has its ID. The reply is the stored object.
#[derive(Debug)]
pub struct Set<T> {
    /// The object. The server generates its ID if that is empty.
    pub object: T,
    /// Whether a token is new although it has an accessor ID.
    pub is_new: bool,
}

impl<T: Methods> Write for Set<T> {
    const METHOD: &'static str = T::SET;
    type Request<'a> = SetRequest;
    type Reply = T;

    fn new(mut request: SetRequest) -> Result<Self, MethodError> {
        Ok(Self {
            object: T::slot(&mut request).take().unwrap_or_default(),
            is_new: request.is_new && T::KIND == Kind::Token,
        })
    }

    fn encode_request(&self) -> Vec<u8> {
        let mut request = SetRequest { is_new: self.is_new, ..SetRequest::default() };
        *T::slot(&mut request) = Some(self.object.clone());
        encode(&request)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Acl.write("")]
    }

    fn needs_primary(&self, state: &State) -> bool {
        let id = self.object.id();
        if self.is_new || id.is_empty() {
            return is_replicated(T::KIND) && !self.object.keys().is_local;
        }
        belongs_to_primary(&state.acl, T::KIND, id)
    }

    fn created_id(object: &T) -> &str {
        object.id()
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<T, MethodError> {
        let mut object = self.object;
        let state = server.reader.state();
        // The ID of an auth method is the name that the caller chooses. The same request creates or
        // replaces it, so an unknown ID is no error.
        let is_auth_method = T::KIND == Kind::AuthMethod;
        let is_new = self.is_new || object.id().is_empty();
        let id = if object.id().is_empty() { new_id() } else { object.id().to_ascii_lowercase() };
        if !is_auth_method {
            object.set_id(id.clone());
        }

        let old = match state.acl.find(T::KIND, &id) {
            Some(row) if !is_new && is_live(row) => Some(T::from_row(&state.acl, row)),
            _ => None,
        };
        if old.is_none() && !is_new && !is_auth_method {
            return Err(invalid(T::KIND, not_found(T::KIND, &id)));
        }

        wait_for_links(server, &object).await;
        let prepared = object.prepare(old.as_ref(), &server.reader.state().acl);
        prepared.map_err(|reason| invalid(T::KIND, reason))?;
        let parser = server.config.access.rule_parser;
        object.validate_rules(parser).map_err(|reason| invalid(T::KIND, reason))?;
        if let Some(method) = (&object as &dyn Any).downcast_ref() {
            check_auth_method(method, server).await?;
        }

        let mode = if old.is_some() { Mode::Update } else { Mode::Create };
        store(server, context, object, mode, Vec::new()).await
    }
}

/// Waits briefly until the policies and roles that a local token links to have been replicated to
/// this datacenter. The caller may just have created one through this server, which has forwarded
/// that write to the primary datacenter.
async fn wait_for_links<T: Methods>(server: &Server, object: &T) {
    if server.config.access.remote_primary().is_none() {
        return;
    }
    let mut watchers = [server.reader.watch(&Acl::rules_scope().into())];
    let replicated = async {
        while server.reader.peek(|state| object.has_broken_link(&state.acl)) {
            any_changed(&mut watchers).await;
        }
    };
    // Ignore a timeout: the validation of the object reports a link that is still broken.
    drop(tokio::time::timeout(PRIMARY_TIMEOUT, replicated).await);
}

/// Creates a token with the permissions and the expiry time of another.
#[derive(Debug)]
pub struct CloneToken {
    /// The accessor ID of the original.
    pub accessor: String,
    /// The new token's name; empty for that of the original.
    pub name: String,
    /// The new token's description; empty for that of the original.
    pub description: String,
}

impl Write for CloneToken {
    const METHOD: &'static str = "ACL.TokenClone";
    type Request<'a> = SetRequest;
    type Reply = Token;

    fn new(request: SetRequest) -> Result<Self, MethodError> {
        let token = request.token.unwrap_or_default();
        Ok(Self { accessor: token.accessor, name: token.name, description: token.description })
    }

    fn encode_request(&self) -> Vec<u8> {
        let token = Some(Token {
            accessor: self.accessor.clone(),
            name: self.name.clone(),
            description: self.description.clone(),
            ..Token::default()
        });
        encode(&SetRequest { token, ..SetRequest::default() })
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Acl.write("")]
    }

    fn needs_primary(&self, state: &State) -> bool {
        belongs_to_primary(&state.acl, Kind::Token, &self.accessor)
    }

    fn created_id(token: &Token) -> &str {
        &token.accessor
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Token, MethodError> {
        let original = server
            .reader
            .peek(|state| Token::find(&state.acl, &self.accessor))
            .filter(|token| !Token::has_expired(&token.keys()))
            .ok_or(herald_acl::AccessDenied::NoSuchToken)?;
        if !original.auth_method.is_empty() {
            return Err(invalid(Kind::Token, "Cannot clone a token created from an auth method"));
        }

        let description =
            if self.description.is_empty() { &original.description } else { &self.description };
        let fresh = Token::new(description);
        let mut token = Token {
            accessor: fresh.accessor,
            secret: fresh.secret,
            description: fresh.description,
            created: fresh.created,
            ..original
        };
        if !self.name.is_empty() {
            token.name = self.name;
        }
        store(server, context, token, Mode::Create, Vec::new()).await
    }
}

/// Deletes the object whose ID is the first field.
///
/// A missing object is an error only if it is a policy or a role. For a token it must not be: Vault
/// revokes a lease by deleting its token, and would retry for ever.
#[derive(Debug)]
pub struct Delete<T>(String, PhantomData<T>);

impl<T: Methods> Write for Delete<T> {
    const METHOD: &'static str = T::DELETE;
    type Request<'a> = ObjectRequest;
    type Reply = Encoded;

    fn new(mut request: ObjectRequest) -> Result<Self, MethodError> {
        Ok(Self(request.id(T::KIND).to_ascii_lowercase(), PhantomData))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&ObjectRequest::for_id(T::KIND, &self.0))
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Acl.write("")]
    }

    fn needs_primary(&self, state: &State) -> bool {
        belongs_to_primary(&state.acl, T::KIND, &self.0)
    }

    fn subject(&self, state: &State) -> String {
        // An unknown ID could be a secret that was given by mistake.
        let exists = state.acl.find(T::KIND, &self.0).is_some();
        if exists { self.0.clone() } else { "an unknown ID".to_owned() }
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Encoded, MethodError> {
        let kind = T::KIND;
        let id = self.0.as_str();
        if let Some(reason) = objection_to_delete(kind, id, context) {
            return Err(invalid(kind, reason));
        }
        let exists = server.reader.peek(|state| state.acl.find(kind, id).is_some());
        if !exists && matches!(kind, Kind::Policy | Kind::Role) {
            let noun = <&str>::from(kind).to_lowercase();
            return Err(MethodError::NotFound(format!("Cannot find {noun} to delete")));
        }

        server.commit(context, vec![Operation::Delete(kind, id.into())]).await?;
        // Consul agents expect a boolean or a string, depending on the type.
        let reply = match kind {
            Kind::AuthMethod | Kind::BindingRule => encode(&true),
            _ => encode(&self.0),
        };
        Ok(Encoded(reply))
    }
}

/// Returns why the caller must not delete the object with this ID, if there is a reason.
fn objection_to_delete(kind: Kind, id: &str, context: &RequestContext) -> Option<&'static str> {
    match kind {
        Kind::Token if is_builtin(id) => {
            Some("Delete operation not permitted on the anonymous token")
        }
        Kind::Policy if is_builtin(id) => {
            Some("Delete operation not permitted on a builtin policy")
        }
        Kind::Token if context.author.as_deref() == Some(id) => {
            Some("Deletion of the request's authorization token is not permitted")
        }
        Kind::Token if !is_uuid(id) => Some("AccessorID is not a valid UUID"),
        _ => None,
    }
}

/// Commits a validated object after `operations`, in one command, and returns it as it is stored.
pub(super) async fn store<T: Methods>(
    server: &Server,
    context: &RequestContext,
    mut object: T,
    mode: Mode,
    mut operations: Vec<Operation>,
) -> Result<T, MethodError> {
    let bytes = encode(&object).len();
    if bytes > MAX_OBJECT_BYTES {
        return Err(invalid(
            T::KIND,
            format!("it has {bytes} bytes, at most {MAX_OBJECT_BYTES} are allowed"),
        ));
    }
    if mode == Mode::Create && server.reader.peek(|state| state.acl.bytes()) > MAX_TABLE_BYTES {
        return Err(MethodError::TooMany(format!(
            "failed inserting {:?}: ACL objects use {MAX_TABLE_BYTES} bytes, which is the limit; \
             delete unused tokens",
            T::KIND
        )));
    }

    operations.push(object.seal(mode));
    server.commit(context, operations).await?;
    // Another write may have deleted the object since.
    let stored = server.reader.peek(|state| T::find(&state.acl, object.id()));
    Ok(stored.unwrap_or(object))
}

pub(super) fn invalid(kind: Kind, reason: impl Display) -> MethodError {
    MethodError::Invalid(format!("Invalid {kind:?}: {reason}"))
}

fn not_found(kind: Kind, id: &str) -> String {
    match kind {
        // The ID could be a secret that was given by mistake.
        Kind::Token => "Cannot find token with this AccessorID".to_owned(),
        _ => format!("cannot find {} {}", <&str>::from(kind).to_lowercase(), quote_truncated(id)),
    }
}

/// Returns whether only the primary datacenter may change the object with this ID. That includes an
/// unknown token, which may be a global one that is not replicated yet.
pub(super) fn belongs_to_primary(acl: &Acl, kind: Kind, id: &str) -> bool {
    let row = acl.find(kind, &id.to_ascii_lowercase());
    is_replicated(kind) && row.is_none_or(|row| !row.value.content.is_local)
}

/// Checks the parts of an auth method that depend on this server: its locality and its key source.
async fn check_auth_method(method: &AuthMethod, server: &Server) -> Result<(), MethodError> {
    let kind = Kind::AuthMethod;
    if method.creates_global_tokens() && server.config.access.remote_primary().is_some() {
        return Err(invalid(kind, "TokenLocality can be global only in the primary datacenter"));
    }
    let config = JwtConfig::new(&method.config).map_err(|error| invalid(kind, error))?;
    config.check_source().await.map_err(|error| invalid(kind, error))
}
