//! The steps of a write: forwarding, authorization and the audit log.

use std::borrow::Cow;
use std::sync::Arc;

use itertools::Itertools as _;

use herald_acl::{Permission, Permissions};
use herald_rpc::BoxFuture;
use herald_store::trust::MACHINE_ID_SUFFIX;
use herald_types::RequestContext;

use super::{Api, Route};
use crate::authorize::AuditedAction;
use crate::error::MethodError;
use crate::forward::Forwarder;
use crate::method::{AnyWrite, Enforcement, Write};
use crate::server::Server;
use crate::wire::decode;

/// Where a write runs.
#[expect(clippy::large_enum_variant, reason = "it is never stored")]
enum Dispatched<'a> {
    /// This server is to run the write with this context. If the write is audited, the server then
    /// records the entry with the outcome.
    Local(&'a Server, Cow<'a, RequestContext>, Option<AuditEntry>),
    /// Another server has run it, and sent this reply.
    Forwarded(Vec<u8>),
}

/// What the audit log says about a write, apart from its outcome.
struct AuditEntry {
    method: &'static str,
    subject: String,
    permissions: Vec<String>,
}

impl AuditEntry {
    /// Writes the entry. `created_id` is empty unless the write has created something.
    async fn write(
        self,
        server: &Server,
        context: &RequestContext,
        created_id: &str,
        error: Option<String>,
    ) {
        let subject = format!("{} {created_id}", self.subject);
        let action = AuditedAction { operation: self.method, subject: subject.trim() };
        server.audit(context, action, &self.permissions, error.as_deref()).await;
    }
}

impl Api {
    /// Executes a write. A forwarded write is authorized by the server, because the required
    /// permissions depend on the state.
    ///
    /// # Errors
    /// The write is denied or rejected, or it cannot be forwarded or committed. After a timeout or
    /// a lost reply, it may still have been applied.
    #[inline(never)]
    pub fn write<'a, M: Write>(
        &'a self,
        context: &'a RequestContext,
        method: M,
    ) -> BoxFuture<'a, Result<M::Reply, MethodError>> {
        // An `async fn`, or an inlined one, would be compiled again in each crate that calls it.
        Box::pin(async move {
            let (server, context, audit) = match self.dispatch_write(context, &method).await? {
                Dispatched::Local(server, context, audit) => (server, context, audit),
                Dispatched::Forwarded(reply) => return Ok(decode(&reply)?),
            };
            let result = method.run(server, &context).await;
            if let Some(audit) = audit {
                let created_id = result.as_ref().map_or("", M::created_id);
                let error = match &result {
                    Ok(reply) => M::rollback_reason(reply),
                    Err(error) => Some(error.to_string()),
                };
                Box::pin(audit.write(server, &context, created_id, error)).await;
            }
            result
        })
    }

    /// Forwards a write, or authorizes it to run on this server.
    async fn dispatch_write<'a>(
        &'a self,
        context: &'a RequestContext,
        method: &dyn AnyWrite,
    ) -> Result<Dispatched<'a>, MethodError> {
        let server = match self.route(context)? {
            Route::Local(server) => server,
            Route::Forward(forwarder) => {
                return Box::pin(forward_write(&forwarder, context, method)).await;
            }
        };
        // Wait for a pending import of Consul's state. The import would undo an earlier write, and
        // an earlier renewal would not find its session.
        server.wait_for_import().await?;
        let access = self.access();
        if !access.config.enabled && access.audit.is_none() {
            return Ok(Dispatched::Local(server, Cow::Borrowed(context), None));
        }
        Box::pin(self.dispatch_controlled(server, context, method)).await
    }

    /// Dispatches a write on a server that has ACLs or an audit log.
    async fn dispatch_controlled<'a>(
        &self,
        server: &'a Server,
        context: &RequestContext,
        method: &dyn AnyWrite,
    ) -> Result<Dispatched<'a>, MethodError> {
        if method.changes_state() {
            server.catch_up_for_write().await?;
        }
        let state = server.reader.state();
        if let Some(primary) = self.access().remote_primary()
            && method.is_for_primary(&state)
        {
            // A call crosses the WAN at most once, so this server cannot pass it on.
            if context.crossed_wan {
                let text = format!(
                    "Invalid datacenter: send this request to the primary datacenter, {primary}"
                );
                return Err(MethodError::Invalid(text));
            }
            let context = RequestContext { datacenter: Some(primary.clone()), ..context.clone() };
            return forward_write(&*server.remote(primary)?, &context, method).await;
        }

        let needed = method.permissions(&state);
        let is_audited = self.access().audit.is_some() && method.changes_state();
        let audit = is_audited.then(|| AuditEntry {
            method: method.name(),
            subject: method.audit_subject(&state),
            permissions: describe(&needed),
        });
        let authorized = match method.enforcement() {
            Enforcement::Call => server.authorize(context, &needed).await,
            Enforcement::Reply => server.authorize(context, &[]).await,
            Enforcement::None => Ok(Arc::clone(&self.access().unrestricted)),
        };
        drop(state);

        match authorized.and_then(|permissions| confine_machine(permissions, method)) {
            Ok(permissions) => {
                let context = with_author(context, &permissions);
                Ok(Dispatched::Local(server, Cow::Owned(context), audit))
            }
            Err(error) => {
                if let Some(audit) = audit {
                    let created_id = "";
                    audit.write(server, context, created_id, Some(error.to_string())).await;
                }
                Err(error)
            }
        }
    }
}

/// Refuses a machine's token for a write to another node.
fn confine_machine(
    permissions: Arc<Permissions>,
    method: &dyn AnyWrite,
) -> Result<Arc<Permissions>, MethodError> {
    if permissions.accessor.as_ref().is_some_and(|id| id.ends_with(MACHINE_ID_SUFFIX)) {
        permissions.require(&method.permissions_of_machines()).map_err(MethodError::Denied)?;
    }
    Ok(permissions)
}

/// Returns `context` with the caller's accessor ID, taken from `permissions`, as its author.
pub(crate) fn with_author(context: &RequestContext, permissions: &Permissions) -> RequestContext {
    RequestContext { author: permissions.accessor.clone(), ..context.clone() }
}

/// Formats permissions for the audit log, such as `key:write app/1`.
pub(crate) fn describe(needed: &[Permission<'_>]) -> Vec<String> {
    needed.iter().map(describe_permission).unique().collect()
}

fn describe_permission(permission: &Permission<'_>) -> String {
    let Permission { resource, access, name, is_tree, .. } = *permission;
    let wildcard = if is_tree { "*" } else { "" };
    // The name is empty for a type of resource without names.
    format!("{resource}:{access} {name}{wildcard}").trim_end().to_owned()
}

/// Forwards a write. If it fails and the method has an alternative request for that error, sends
/// the alternative too.
async fn forward_write(
    forwarder: &Forwarder,
    context: &RequestContext,
    method: &dyn AnyWrite,
) -> Result<Dispatched<'static>, MethodError> {
    let result = forwarder.write(context, method.name(), &method.request()).await;
    let reply = match result {
        Ok(reply) => reply,
        Err(error) => {
            let Some(request) = method.alternative_request(&error) else {
                return Err(error);
            };
            forwarder.write(context, method.name(), &request).await?
        }
    };
    Ok(Dispatched::Forwarded(reply))
}
