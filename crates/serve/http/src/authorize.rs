//! The permissions of the endpoints that the agent serves itself, and the audit log of requests.
//! Other endpoints call API methods, which authorize their callers themselves.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, Uri};

use herald_acl::{Access, AuditEvent};
use herald_api::{Api, Permission, Permissions, Resource, Viewer};
use herald_local::{Local, LocalCheck, LocalState};
use herald_types::{CheckId, RequestContext, ServiceId};

use crate::app::App;
use crate::error::{ApiError, ApiResult};
use crate::extensions::ClientAddr;
use crate::extract::{Call, own_token, token_context};
use crate::query::Query;

impl Call {
    /// Returns the caller's permissions, provided that they include all of `needed`. With an empty
    /// `needed`, this only resolves the caller's token.
    ///
    /// # Errors
    /// 403: the token does not exist, or lacks a permission.
    pub(crate) async fn authorize(&self, needed: &[Permission<'_>]) -> ApiResult<Arc<Permissions>> {
        Ok(self.app.api.authorize(&self.context, needed).await?)
    }

    /// Returns a handle to this agent's services and checks. Changes that are made through the
    /// handle are synced to the catalog with the caller's token.
    pub(crate) fn local_as_caller(&self) -> Local {
        self.app.local.on_behalf_of(self.context.token.clone())
    }

    /// Returns the permissions with which to filter a list.
    pub(crate) async fn viewer(&self) -> ApiResult<Viewer> {
        self.authorize(&[]).await.map(Viewer::new)
    }

    /// Requires `access` to this agent.
    pub(crate) async fn authorize_agent(&self, access: Access) -> ApiResult<()> {
        let node = self.app.local.node_name().as_str();
        self.authorize(&[Resource::Agent.access(access, node)]).await.map(drop)
    }

    /// On a server, waits until the state has caught up with the leader's. Call this before
    /// authorizing a change to a local service or check. Otherwise a server that lags could accept
    /// a token that has been deleted, and would then sync the change to the catalog with another
    /// token.
    ///
    /// # Errors
    /// 403: the token does not exist. 500: this server has ACLs and reaches no leader.
    pub(crate) async fn catch_up_for_change(&self) -> ApiResult<()> {
        self.app.api.authorize_change(&self.context, &[]).await?;
        Ok(())
    }

    /// Requires write permission on this agent's node.
    pub(crate) async fn authorize_node(&self) -> ApiResult<()> {
        self.authorize(&[self.node_permission()]).await.map(drop)
    }

    /// Requires write permission on the local service `id`. Returns `false` if the service is
    /// missing or hidden from the caller.
    pub(crate) async fn authorize_service(&self, id: &ServiceId) -> ApiResult<bool> {
        let state = self.app.local.state();
        let needed = service_permission(&state, id);
        Ok(self.authorize_entry(needed, Access::Write).await?.is_some())
    }

    /// Requires write permission on the owner of the local check `id`. Returns `false` if the check
    /// is missing or hidden from the caller.
    pub(crate) async fn authorize_check(&self, id: &CheckId) -> ApiResult<bool> {
        let state = self.app.local.state();
        let needed = self.check_permission(&state, id);
        Ok(self.authorize_entry(needed, Access::Write).await?.is_some())
    }

    /// Requires write permission on the existing entries (a local `service` and local `checks`)
    /// that a registration would replace. An entry that is hidden from the caller cannot be treated
    /// as missing here, because the registration would overwrite it. The caller gets a 403, which
    /// does not name the service that the entry belongs to.
    pub(crate) async fn authorize_replacing(
        &self,
        service: Option<&ServiceId>,
        checks: &[CheckId],
    ) -> ApiResult<()> {
        let state = self.app.local.state();
        let mut needed = Vec::new();
        if let Some(id) = service {
            needed.extend(service_permission(&state, id));
        }
        for id in checks {
            needed.extend(self.check_permission(&state, id));
        }
        self.authorize(&needed).await.map(drop)
    }

    /// Authorizes `access` to an entry: a local service or check that the request names by its ID.
    /// `needed` is the required permission, or `None` if there is no such entry.
    ///
    /// Returns the caller's permissions if the access is allowed. Returns `None` both for a missing
    /// entry and for an entry that the caller may not read.
    ///
    /// # Errors
    /// 403: the caller lacks `needed` for an entry that it may read, or may read no entry at all.
    pub(crate) async fn authorize_entry(
        &self,
        needed: Option<Permission<'_>>,
        access: Access,
    ) -> ApiResult<Option<Arc<Permissions>>> {
        if let Some(needed) = needed {
            let refusal = match self.authorize(&[needed]).await {
                Ok(permissions) => return Ok(Some(permissions)),
                Err(refusal) => refusal,
            };
            // The refusal reveals that the entry exists, so it is returned only to a caller that
            // may read the entry.
            let permissions = self.authorize(&[]).await?;
            if permissions.would_allow(needed.resource.read(needed.name)) {
                return Err(refusal);
            }
        }

        // A caller that may read no entry at all gets 403. It has most likely forgotten its token,
        // and would take a 404 to mean that its service is gone.
        let permissions = self.authorize(&[]).await?;
        let read_node = Resource::Node.read(self.app.local.node_name().as_str());
        if !permissions.reads_any(Resource::Service) && !permissions.would_allow(read_node) {
            // This call is made for its 403. `stored` keeps the placeholder name out of the
            // message.
            self.authorize(&[Resource::Service.access(access, "").stored()]).await?;
        }
        Ok(None)
    }

    fn node_permission(&self) -> Permission<'_> {
        Resource::Node.write(self.app.local.node_name().as_str())
    }

    /// Returns the permission that is needed to change the local check `id`, or `None` if there is
    /// no such check.
    fn check_permission<'a>(
        &'a self,
        state: &'a LocalState,
        id: &CheckId,
    ) -> Option<Permission<'a>> {
        match &state.check(id)?.check.service_id {
            Some(service) => service_permission(state, service),
            None => Some(self.node_permission()),
        }
    }

    /// Waits until the caller no longer has all of `needed`, and returns the refusal.
    pub(crate) async fn revoked(&self, needed: &[Permission<'_>]) -> ApiError {
        self.app.api.revoked(&self.context, needed).await.into()
    }
}

/// Returns the permission that is needed to change the local service `id`, or `None` if there is no
/// such service.
fn service_permission<'a>(state: &'a LocalState, id: &ServiceId) -> Option<Permission<'a>> {
    let service = state.service(id)?;
    // `stored` keeps the service's name out of a refusal, unless the caller may read the service.
    Some(Resource::Service.write(service.name.as_str()).stored())
}

/// Returns whether `viewer` may read a check of the node `node`.
pub(crate) fn can_read_check(viewer: &Viewer, node: &str, check: &LocalCheck) -> bool {
    viewer.allows(match &check.service_name {
        Some(service) => Resource::Service.read(service.as_str()),
        None => Resource::Node.read(node),
    })
}

/// Returns whether a request carries a token that exists. Neither the agent's default token nor the
/// anonymous one counts, because a web page could use those.
pub(crate) async fn has_valid_token(api: &Api, uri: &Uri, headers: &HeaderMap) -> bool {
    let Ok(query) = Query::parse(uri.query().unwrap_or_default()) else {
        return false;
    };
    let Some(token) = own_token(headers, &query) else {
        return false;
    };

    let context = RequestContext::with_token(Some(token));
    let Ok(permissions) = api.authorize(&context, &[]).await else {
        return false;
    };
    // Without ACLs, any token is accepted and has no accessor ID. Such a token proves nothing.
    permissions.accessor.is_some() && !permissions.is_anonymous()
}

/// The parts of an audit log entry that are collected before the request is handled.
pub(crate) struct AuditedRequest {
    /// The accessor ID of the caller's token. `None` if ACLs are disabled, or if the token could
    /// not be resolved.
    accessor: Option<Arc<str>>,
    client: Option<ClientAddr>,
    method: String,
    path: String,
}

impl AuditedRequest {
    /// Starts the audit log entry for a request. Returns `None` if there is no audit log, or if the
    /// request only reads.
    pub(crate) fn start<'a>(
        app: &'a App,
        request: &Request,
    ) -> Option<impl Future<Output = Self> + use<'a>> {
        if app.api.access().audit.is_none() || request.method().is_safe() {
            return None;
        }

        let query = Query::parse(request.uri().query().unwrap_or_default()).unwrap_or_default();
        let context = token_context(&app.api, request.headers(), &query);
        let method = request.method().to_string();
        let path = without_token_id(request.uri().path());
        let client = request.extensions().get().copied();
        Some(async move {
            // Resolve the token before the handler runs, because the request may delete that token.
            let accessor = match app.api.authorize(&context, &[]).await {
                Ok(permissions) => permissions.accessor.clone(),
                Err(_) => None,
            };
            Self { accessor, client, method, path }
        })
    }

    /// Records the request with the status of its response.
    pub(crate) async fn finish(self, app: &App, status: StatusCode) {
        let Some(log) = &app.api.access().audit else {
            return;
        };
        log.record(AuditEvent {
            accessor: self.accessor.as_deref(),
            client: self.client.map(|ClientAddr(address)| address.ip().to_canonical()),
            operation: &self.method,
            subject: &self.path,
            status: Some(status.as_u16()),
            ..AuditEvent::default()
        })
        .await;
    }
}

/// Hides the ID in a path such as `/v1/acl/token/ID/clone`, because it could be a secret that was
/// given by mistake. The server that executes the write records the accessor ID.
fn without_token_id(path: &str) -> String {
    /// The position of the ID. The empty segment before the first slash has position 0.
    const ID_SEGMENT: usize = 4;

    let mut segments: Vec<_> = path.split('/').collect();
    if is_acl_path(path)
        && let Some(id) = segments.get_mut(ID_SEGMENT)
    {
        *id = "{id}";
    }
    segments.join("/")
}

/// Returns whether `path` needs ACLs to be enabled.
pub(crate) fn is_acl_path(path: &str) -> bool {
    const PREFIXES: [&str; 3] = ["/v1/acl/", "/v1/agent/token/", "/v1/internal/acl/"];
    PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}
