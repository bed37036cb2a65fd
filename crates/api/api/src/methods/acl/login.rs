//! Methods that create a token for a caller without one, and the logout that deletes it.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;

use herald_acl::login::{JwtConfig, KeyCache, bind};
use herald_acl::object::{
    AuthMethod, Digest, Object as _, Token, is_builtin, is_uuid, missing_builtins,
};
use herald_acl::{AccessDenied, Permission};
use herald_runtime::fs;
use herald_runtime::task::spawn_blocking;
use herald_store::acl::{Acl, AclError, Kind, Mode, Operation};
use herald_store::{State, StoreError};
use herald_types::excerpt::truncate_utf8;
use herald_types::{Consistency, Index, Meta, RequestContext};

use super::write::{MAX_TABLE_BYTES, belongs_to_primary, invalid, store};
use crate::MethodError;
use crate::method::{Enforcement, Write};
use crate::server::Server;
use crate::wire::{Map, Text, decode, encode, record};

/// Maximum number of tokens from logins with one JWT.
const MAX_TOKENS_PER_JWT: usize = 256;
/// The description of a token from a login holds the caller's metadata up to this size.
const MAX_DESCRIPTION_BYTES: usize = 4_096;
/// Logins fail once all ACL objects together have this many bytes. The rest of the table is
/// reserved for the objects that operators create.
const MAX_TABLE_BYTES_FOR_LOGINS: u64 = MAX_TABLE_BYTES / 4 * 3;

record! {
    /// The secret that the first token is to have, or empty for a random one.
    BootstrapRequest {
        "BootstrapSecret" secret: String [rpc_omit_zero],
    }

    /// A login, as the agent RPC wraps it.
    LoginEnvelope<'a> {
        "Auth" auth: LoginRequest<'a>,
    }

    /// A login. `Meta` becomes part of the token's description.
    LoginRequest<'a> {
        "AuthMethod" auth_method: Text<'a>,
        "BearerToken" bearer_token: Text<'a>,
        "Meta" meta: Option<Map<'a, Text<'a>>>,
    }
}

/// Creates the first management token. The field is its secret, or empty for a random one.
#[derive(derive_more::Debug)]
pub struct Bootstrap(#[debug(skip)] pub String);

impl Write for Bootstrap {
    const METHOD: &'static str = "ACL.BootstrapTokens";
    const ENFORCEMENT: Enforcement = Enforcement::None;
    type Request<'a> = BootstrapRequest;
    type Reply = Token;

    fn new(request: BootstrapRequest) -> Result<Self, MethodError> {
        Ok(Self(request.secret))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&BootstrapRequest { secret: self.0.clone() })
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    fn needs_primary(&self, _: &State) -> bool {
        true
    }

    fn created_id(token: &Token) -> &str {
        &token.accessor
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Token, MethodError> {
        // The management token of `herald init` is about to be stored, and no stranger may be faster.
        if *server.config.access.is_storing_tokens.borrow() {
            return Err(herald_raft::FreshnessError::NoLeader.into());
        }
        // An operator allows a second bootstrap by writing the index of the first into a reset file
        // on the leader, so only the leader can run this method.
        if let Some(reply) =
            server.call_leader(context, Self::METHOD, || self.encode_request()).await?
        {
            return Ok(decode(&reply)?);
        }

        let access = &server.config.access;
        let mut token = Token::management("Bootstrap Token (Global Management)");
        if is_uuid(&self.0) && !is_builtin(&self.0) {
            token.secret = self.0;
        } else if !self.0.is_empty() {
            return Err(invalid(Kind::Token, "BootstrapSecret is not a valid UUID"));
        }

        let files = access.bootstrap_reset_files.clone();
        let read = move || files.iter().filter_map(|file| read_reset_index(file)).max();
        let reset_index = spawn_blocking(read).await.ok().flatten();
        // Anyone can call this method, so an attempt that cannot succeed must not reach the Raft log.
        if let Some(index) = server.reader.peek(|state| state.acl.bootstrap_index())
            && Some(index) != reset_index
        {
            return Err(AccessDenied::Refused(AclError::Bootstrapped(index.0).to_string()).into());
        }

        let mut operations = server.reader.peek(|state| missing_builtins(&state.acl));
        // A configured management token rules out a bootstrap, even if that token is not stored
        // yet. `Bootstrap(None)` records that a management token exists.
        if access.config.initial_management.is_some() {
            operations.push(Operation::Bootstrap(None));
        }
        // The store rejects this operation if a management token was recorded at any other index
        // than the reset index.
        operations.push(Operation::Bootstrap(Some(reset_index.unwrap_or_default())));
        let token = match store(server, context, token, Mode::Create, operations).await {
            Err(MethodError::Rejected(StoreError::Acl(closed @ AclError::Bootstrapped(_)))) => {
                return Err(AccessDenied::Refused(closed.to_string()).into());
            }
            stored => stored?,
        };

        if reset_index.is_some() {
            for file in access.bootstrap_reset_files.clone() {
                // A file that remains does no harm, because the next bootstrap needs another index.
                drop(spawn_blocking(|| fs::remove_file(file)).await);
            }
        }
        tracing::info!(accessor = %token.accessor, "ACL bootstrap created a management token");
        Ok(token)
    }
}

/// Reads the index with which an operator allows another bootstrap. This does blocking I/O.
fn read_reset_index(file: &std::path::Path) -> Option<Index> {
    let text = fs::read_to_string(file).ok()?;
    text.trim().parse().ok().map(Index)
}

/// Exchanges a JWT for a new token. The caller's own token is ignored.
#[derive(derive_more::Debug)]
pub struct Login {
    auth_method: String,
    #[debug(skip)]
    bearer_token: String,
    meta: Meta,
}

impl Login {
    /// Validates a login.
    ///
    /// # Errors
    /// The metadata exceeds its limits.
    pub fn from_request(request: LoginRequest<'_>) -> Result<Self, MethodError> {
        let pairs = request.meta.into_iter().flat_map(|map| map.0);
        let meta =
            Meta::validated(pairs.map(|(key, value)| (key.into_owned(), value.into_owned())))
                .map_err(|error| MethodError::Invalid(format!("Invalid Meta: {error}")))?;
        Ok(Self {
            auth_method: request.auth_method.into_owned(),
            bearer_token: request.bearer_token.trim().to_owned(),
            meta,
        })
    }
}

impl Write for Login {
    const METHOD: &'static str = "ACL.Login";
    const ENFORCEMENT: Enforcement = Enforcement::None;
    type Request<'a> = LoginEnvelope<'a>;
    type Reply = Token;

    fn new(request: LoginEnvelope<'_>) -> Result<Self, MethodError> {
        Self::from_request(request.auth)
    }

    fn encode_request(&self) -> Vec<u8> {
        let auth = LoginRequest {
            auth_method: self.auth_method.as_str().into(),
            bearer_token: self.bearer_token.as_str().into(),
            meta: crate::wire::meta_to_wire(&self.meta),
        };
        encode(&LoginEnvelope { auth })
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    fn subject(&self, _: &State) -> String {
        self.auth_method.clone()
    }

    fn created_id(token: &Token) -> &str {
        &token.accessor
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Token, MethodError> {
        server.ensure_consistency(Consistency::Default).await?;
        let method = server
            .reader
            .peek(|state| AuthMethod::find(&state.acl, &self.auth_method))
            .ok_or(AccessDenied::UnknownToken)?;
        let config = JwtConfig::new(&method.config).map_err(refused)?;
        let keys = server.unreplicated_state::<KeyCache>();
        let claims = config.verify(&self.bearer_token, &keys).await.map_err(refused)?;
        let datacenter = server.config.datacenter.as_str();
        let mut token = server
            .reader
            .peek(|state| bind(&state.acl, &method, &claims, datacenter))
            .map_err(refused)?;

        let prefix = accessor_prefix(&self.bearer_token);
        token.accessor.replace_range(..prefix.len(), &prefix);
        // The login counts as in flight until this function returns, by when its token is stored.
        let pending = PendingLogin::start(server.unreplicated_state(), prefix);
        server.reader.peek(|state| admit_login(&state.acl, &pending))?;

        if !self.meta.is_empty() {
            let meta: serde_json::Value = self.meta.iter().collect();
            let description = format!("{}: {meta}", token.description);
            truncate_utf8(&description, MAX_DESCRIPTION_BYTES).clone_into(&mut token.description);
        }
        store(server, context, token, Mode::Create, Vec::new()).await
    }
}

fn refused(reason: impl Display) -> AccessDenied {
    AccessDenied::Refused(reason.to_string())
}

/// Returns the prefix with which the accessor ID of every token for this JWT begins. The prefix
/// lets [`admit_login`] count those tokens.
fn accessor_prefix(jwt: &str) -> String {
    // Hash only the signed part: the holder of a JWT can vary its signature, and would get a new
    // prefix each time.
    let signed = jwt.rsplit_once('.').map_or(jwt, |(signed, _)| signed);
    let digest = Digest::of(signed).to_string();
    // The first two groups of a UUID have 8 and 4 hex digits.
    format!("{}-{}", &digest[..8], &digest[8..12])
}

/// The number of logins that this server has in flight, by the [`accessor_prefix`] of their JWT.
#[derive(Debug, Default)]
struct PendingLogins(Mutex<HashMap<String, usize>>);

/// Counts a login as in flight until it is dropped.
struct PendingLogin {
    all: Arc<PendingLogins>,
    prefix: String,
    /// How many logins with the same JWT were in flight when this one started.
    earlier: usize,
}

impl PendingLogin {
    fn start(all: Arc<PendingLogins>, prefix: String) -> Self {
        let mut counts = all.0.lock();
        let count = counts.entry(prefix.clone()).or_default();
        let earlier = *count;
        *count += 1;
        drop(counts);
        Self { all, prefix, earlier }
    }
}

impl Drop for PendingLogin {
    fn drop(&mut self) {
        let mut counts = self.all.0.lock();
        if let Some(count) = counts.get_mut(&self.prefix)
            && *count > 1
        {
            *count -= 1;
        } else {
            counts.remove(&self.prefix);
        }
    }
}

/// Enforces the limits on tokens from logins.
fn admit_login(acl: &Acl, login: &PendingLogin) -> Result<(), MethodError> {
    // Count the logins in flight too, or concurrent logins would all see the same number of stored
    // tokens.
    let tokens = acl.count_with_prefix(Kind::Token, &login.prefix) + login.earlier;
    if tokens >= MAX_TOKENS_PER_JWT {
        return Err(MethodError::TooMany(format!(
            "failed inserting Token: this JWT has {MAX_TOKENS_PER_JWT} tokens, which is the limit; log out of some"
        )));
    }
    if acl.bytes() > MAX_TABLE_BYTES_FOR_LOGINS {
        return Err(MethodError::TooMany(format!(
            "failed inserting Token: ACL objects use {MAX_TABLE_BYTES_FOR_LOGINS} bytes, which is the limit for \
             logins; delete unused tokens"
        )));
    }
    Ok(())
}

/// Deletes the caller's token, which must come from a login.
#[derive(Debug)]
pub struct Logout;

impl Write for Logout {
    const METHOD: &'static str = "ACL.Logout";
    type Request<'a> = ();
    type Reply = bool;

    fn new((): ()) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&())
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<bool, MethodError> {
        let secret = context.token.as_ref().ok_or(AccessDenied::UnknownToken)?;
        let state = server.reader.state();
        // The name under which a token is stored is the digest of its secret.
        let row = state.acl.find_by_name(Kind::Token, &Digest::of(secret).to_string());
        let stored = row.map(|row| &row.value.content);

        // Only the primary datacenter may delete a global token, and an unknown token may be a
        // global one. A call crosses the WAN at most once.
        if let Some(primary) = server.config.access.remote_primary()
            && !context.crossed_wan
            && stored.is_none_or(|token| belongs_to_primary(&state.acl, Kind::Token, &token.id))
        {
            let context = RequestContext { datacenter: Some(primary.clone()), ..context.clone() };
            let forwarder = server.remote(primary)?;
            let reply = forwarder.write(&context, Self::METHOD, &encode(&())).await?;
            return Ok(decode(&reply)?);
        }

        let Some(token) = stored.filter(|token| !token.auth_method.is_empty()) else {
            let reason = "only a token from a login can log out";
            return Err(AccessDenied::Refused(reason.to_owned()).into());
        };
        server.commit(context, vec![Operation::Delete(Kind::Token, token.id.clone())]).await?;
        Ok(true)
    }
}
