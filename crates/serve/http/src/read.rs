//! Serves API reads: turns the query string into a request, and the resulting rows into JSON.

use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use futures_util::TryFutureExt as _;
use serde::Serialize;

use herald_acl::{Permission, Viewer};
use herald_api::wire::{
    DatacenterRequest, Map, NodeRequest, QueryOptions, QuerySource, ServiceRequest,
};
use herald_api::{
    AnyResponse, Encoder, HealthFilter, Lookup, MethodError, PreparedRead, Read, ReadMeta,
    ReadResponse, RowIter,
};
use herald_runtime::metrics::GaugeGuard;
use herald_types::{CachePolicy, Consistency, Index};

use super::encoded::{EncodedResponse, HeaderOptions, response_key};
use super::error::{ApiError, ApiResult};
use super::extract::{Call, LocalCall};
use super::json::{self, Json};
use super::query::Query;
use super::read_headers::set_read_headers;
use super::reply;
use super::routes::Finished;

/// The `?near=` value that means this agent's own node.
const LOCAL_NODE: &str = "_agent";

/// A `Call` (the parsed head of a request) for a GET that reads the replicated state. A handler
/// takes this alias so that the generated API reference lists the parameters and headers of
/// blocking queries for it.
pub(crate) type Get = Call;

impl Get {
    /// Enables support for `?cached`, which lets the agent respond from memory without a leader or
    /// any server.
    pub(crate) fn cacheable(mut self) -> ApiResult<Self> {
        if !self.query.has("cached") {
            return Ok(self);
        }
        if self.context.consistency == Consistency::Consistent {
            let text = "Cannot specify ?cached with ?consistent, conflicting semantics.";
            return Err(ApiError::bad_request(text));
        }

        let policy = match &self.cache_control {
            Some(header) => header.to_str().ok().and_then(cache_policy),
            None => Some(CachePolicy::default()),
        };
        if policy.is_none() {
            return Err(ApiError::bad_request("Invalid Cache-Control header."));
        }

        self.context.cache = policy;
        // A cached read must work without a leader, which makes it a stale read.
        self.context.consistency = Consistency::Stale;
        Ok(self)
    }

    /// Omits `X-Consul-Effective-Consistency`. The coordinate, KV and session endpoints do not send
    /// it, nor do Consul's `/v1/internal/ui` endpoints.
    pub(crate) fn without_consistency_header(self) -> Self {
        Self { reports_consistency: false, ..self }
    }

    /// Returns the consistency level to report in the response. Although `?cached` makes the read
    /// stale, it does not change the reported level, as in Consul.
    pub(crate) fn reported_consistency(&self) -> Consistency {
        if self.context.cache.is_some() && !self.query.has("stale") {
            Consistency::Default
        } else {
            self.context.consistency
        }
    }

    /// Builds a request for the whole datacenter.
    pub(crate) fn datacenter_request(&self) -> ApiResult<DatacenterRequest<'_>> {
        let selectors = self.selectors()?;
        Ok(DatacenterRequest {
            node_meta: selectors.node_meta,
            source: selectors.source,
            options: selectors.options,
            ..DatacenterRequest::default()
        })
    }

    /// Builds a request for the node named in the path.
    pub(crate) fn node_request(&self) -> ApiResult<NodeRequest<'_>> {
        Ok(NodeRequest {
            options: self.selectors()?.options,
            node: self.required_tail("node name")?.into(),
            ..NodeRequest::default()
        })
    }

    /// Builds a request for the service named in the path.
    pub(crate) fn service_request(&self) -> ApiResult<ServiceRequest<'_>> {
        Ok(ServiceRequest {
            service_name: self.required_tail("service name")?.into(),
            ..self.selectors()?
        })
    }

    /// Executes a read and responds with its rows as JSON.
    pub(crate) fn serve<'a, M: Read>(
        &'a self,
        request: &M::Request<'_>,
    ) -> impl Future<Output = ApiResult<Response>> + use<'a, M> {
        self.serve_with::<M>(request, |mut rows| {
            if M::LIST {
                json::list(rows)
            } else {
                // A single row is encoded as an object, or as `null` if there is none.
                json::to_vec(&rows.next())
            }
        })
    }

    /// Executes a read and responds with the JSON that `encoder` produces from its rows.
    pub(crate) fn serve_with<'a, M: Read>(
        &'a self,
        request: &M::Request<'_>,
        encoder: fn(RowIter<'_, M>) -> serde_json::Result<Vec<u8>>,
    ) -> impl Future<Output = ApiResult<Response>> + use<'a, M> {
        let respond = move |rows: RowIter<'_, M>| encoder(rows).map(json::body_response);
        let read = self.app.api.prepare::<M>(&self.context, request);
        self.serve_any(read, herald_api::encoder(respond))
    }

    /// Executes a read. A blocking query fails when the agent stops.
    pub(crate) fn read<'a, M: Read>(
        &'a self,
        request: &M::Request<'_>,
    ) -> impl Future<Output = ApiResult<ReadResponse<M>>> + use<'a, M> {
        let read = self.app.api.prepare::<M>(&self.context, request);
        self.read_any(read).map_ok(ReadResponse::new)
    }

    /// Encodes the rows with `encoder`, and adds the read headers.
    ///
    /// If the method allows sharing (`Read::shared_by`), the response is cached, and an equal read
    /// reuses it without calling its own `encoder`. For such a method, what `encoder` returns must
    /// depend only on the rows and on the request's path and query.
    pub(crate) fn respond<M: Read, E>(
        &self,
        result: ReadResponse<M>,
        encoder: E,
    ) -> impl Future<Output = ApiResult<Response>> + use<'_, M, E>
    where
        E: FnOnce(RowIter<'_, M>) -> serde_json::Result<Response> + Send + 'static,
    {
        self.respond_any(result.into_any(), herald_api::encoder(encoder))
    }

    // The next three functions are not generic, so that they are compiled once rather than for each
    // method.

    async fn serve_any(
        &self,
        read: Result<PreparedRead<'_>, MethodError>,
        encoder: Encoder<serde_json::Result<Response>>,
    ) -> ApiResult<Response> {
        let responding = self.respond_any(self.read_any(read).await?, encoder);
        responding.await
    }

    async fn read_any(
        &self,
        read: Result<PreparedRead<'_>, MethodError>,
    ) -> ApiResult<AnyResponse> {
        let app = &self.app;
        let context = &self.context;

        // Index 0 never blocks, so it does not count as a blocking query.
        let is_blocking = context.index.is_some_and(|index| index > Index::ZERO);
        // The guard counts this read in the gauge of blocking queries until the function returns.
        let _blocked = is_blocking.then(|| GaugeGuard::new(&app.http_metrics.blocking_queries));

        // Stop waiting when the agent stops. Otherwise a blocking query would hold up shutdown
        // and then be cut off without a response.
        let read = app.api.execute(context, read);
        let Some(result) = app.stopping.run_until_cancelled(read).await else {
            let error = ApiError::stopping().with_connection_close();
            return Err(error.with_index_headers());
        };

        let mut response = result.map_err(ApiError::from_read)?;
        // Addresses are translated to WAN addresses only for reads of a remote datacenter.
        response.translate_addresses =
            app.api.translates_wan_addresses() && app.api.is_remote(context);
        Ok(response)
    }

    fn respond_any(
        &self,
        result: AnyResponse,
        encoder: Encoder<serde_json::Result<Response>>,
    ) -> impl Future<Output = ApiResult<Response>> + use<'_> {
        let app = &self.app;
        let presentation = self.presentation;
        let has_filter = ["filter", "node-meta", "tag"].iter().any(|name| self.query.has(name));
        let options = HeaderOptions {
            consistency: self.reports_consistency,
            // Omit `X-Consul-Results-Filtered-By-ACLs` if the request has a filter. If a Consul
            // server answers the read, the header could reveal that a hidden row matches the
            // filter.
            filtering: !has_filter,
        };

        let encode = Box::new(move |result: &AnyResponse| {
            // `?` returns the failure to decode the rows. The match handles a failure to encode
            // them as JSON.
            let response = match encoder(result)? {
                Ok(response) => response,
                Err(error) => ApiError::from(error).into_response(),
            };
            Ok(EncodedResponse::new(response, presentation, options))
        });
        let key = response_key(self.uri.path(), &self.query, presentation);
        let shared = result.encode_shared(&app.responses, &key, &app.encode_limiter, encode);

        async move {
            let (cached, meta) = shared.await.map_err(ApiError::from_read)?;
            let mut response = cached.to_response(app, meta, self.reported_consistency());
            // The body is already indented and compressed, so the middleware must leave it alone.
            response.extensions_mut().insert(Finished);
            Ok(self.with_cache_headers(response, meta))
        }
    }

    /// Adds the headers of a read to a response that was not built by [`Get::respond`].
    pub(crate) fn with_read_headers(&self, mut response: Response, meta: ReadMeta) -> Response {
        let consistency = self.reports_consistency.then(|| self.reported_consistency());
        set_read_headers(response.headers_mut(), &self.app, meta, consistency);
        self.with_cache_headers(response, meta)
    }

    /// Adds `X-Cache` and `Age` if the request has `?cached`.
    fn with_cache_headers(&self, mut response: Response, meta: ReadMeta) -> Response {
        if self.context.cache.is_some() {
            // A server reads its own state, which counts as a cache hit. (`known_servers` is `None`
            // only on a server.)
            let api = &self.app.api;
            let is_local_state = api.known_servers().is_none() && !api.is_remote(&self.context);
            let local_age = is_local_state.then_some(meta.last_contact);
            reply::set_cache_headers(response.headers_mut(), meta.cache_age.or(local_age));
        }
        response
    }

    /// Builds a service request from the query parameters that select and sort rows (`tag`,
    /// `node-meta`, `passing`, `filter` and `near`). The service name is left empty.
    pub(crate) fn selectors(&self) -> ApiResult<ServiceRequest<'_>> {
        let requested = self.context.datacenter.as_ref();
        let datacenter = requested.unwrap_or(self.app.api.datacenter());
        let local_node = self.app.local.node_name();
        parse_selectors(&self.query, local_node.as_str(), datacenter.as_str())
    }
}

/// Serves a lookup in the local datacenter. A lookup is an API method without arguments that any
/// server answers by itself, even without a leader. The response has no `X-Consul-Index`.
pub(crate) async fn lookup_local<M: Lookup>(
    LocalCall(call): LocalCall,
) -> ApiResult<Json<M::Reply>> {
    Ok(Json(call.app.api.lookup::<M>(&call.context).await?))
}

/// Parses a `Cache-Control` header, ignoring unknown directives. Returns `None` if an age is not a
/// number.
fn cache_policy(header: &str) -> Option<CachePolicy> {
    let mut policy = CachePolicy::default();
    for directive in header.to_ascii_lowercase().split(',').map(str::trim) {
        match directive.split_once('=') {
            Some(("max-age", age)) => policy.max_age = Some(parse_age(age)?),
            Some(("stale-if-error", age)) => policy.stale_if_error = parse_age(age)?,
            None if directive == "must-revalidate" => policy.max_age = Some(Duration::ZERO),
            _ => {}
        }
    }
    Some(policy)
}

/// Parses the seconds of a `Cache-Control` directive. A negative age counts as zero.
fn parse_age(text: &str) -> Option<Duration> {
    let seconds: i64 = text.parse().ok()?;
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// Parses `tag`, `node-meta`, `passing`, `filter` and `near`.
fn parse_selectors<'a>(
    query: &'a Query,
    local_node: &'a str,
    datacenter: &'a str,
) -> ApiResult<ServiceRequest<'a>> {
    let tags: Vec<_> = query.get_all("tag").filter(|tag| !tag.is_empty()).map(Into::into).collect();
    let node_meta = query.get_all("node-meta").map(|text| {
        // Split at the first colon only, since values may contain colons.
        let (key, value) = text.split_once(':').unwrap_or((text, ""));
        (key.into(), value.into())
    });
    let near = match query.get("near").unwrap_or_default() {
        LOCAL_NODE => local_node,
        node => node,
    };
    let passing = query.flag("passing")?;
    let health = if passing { HealthFilter::Passing } else { HealthFilter::All };

    Ok(ServiceRequest {
        tag_filter: !tags.is_empty(),
        service_tags: Some(tags),
        node_meta: Some(Map(node_meta.collect())),
        source: QuerySource {
            datacenter: datacenter.into(),
            node: near.into(),
            ..QuerySource::default()
        },
        health_filter: health as i64,
        // The servers mark a node as unreachable if they cannot reach its agent although gossip has
        // not declared it dead. Only `?passing` excludes the instances on such nodes.
        include_unreachable: !passing,
        options: QueryOptions {
            filter: query.get("filter").unwrap_or_default().into(),
            ..QueryOptions::default()
        },
        ..ServiceRequest::default()
    })
}

/// Responds with `rows`, which the handler has already filtered for `viewer`. `needed` are the
/// permissions that are required to see all rows. If `viewer` lacks one of them, the response gets
/// `X-Consul-Results-Filtered-By-ACLs`, unless the viewer is anonymous.
pub(crate) fn visible_rows(
    rows: impl Serialize,
    viewer: &Viewer,
    needed: &[Permission<'_>],
) -> Response {
    let mut response = Json(rows).into_response();
    reply::set_filtered_header(response.headers_mut(), viewer.marks_filtered(needed));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use herald_api::methods::catalog::ServiceNodes;

    /// Parses the query string `text` as an agent named `own` in `dc1` would.
    fn request(text: &str) -> ApiResult<ServiceRequest<'static>> {
        // The request borrows from the query, so leak the query to be able to return the request.
        parse_selectors(Box::leak(Box::new(Query::parse(text)?)), "own", "dc1")
    }

    #[test]
    fn repeated_selectors_are_all_kept() {
        let request = request("tag=a&tag=b&node-meta=rack:1:2&node-meta=ssd&near=x").unwrap();
        assert_eq!(request.service_tags.unwrap(), ["a", "b"]);
        let pairs = [("rack", "1:2"), ("ssd", "")].map(|(key, value)| (key.into(), value.into()));
        assert_eq!(request.node_meta.unwrap().0, pairs);
    }

    #[test]
    fn near_agent_means_local_node() {
        assert_eq!(request("near=x").unwrap().source.node, "x");
        assert_eq!(request("near=_agent").unwrap().source.node, "own");
    }

    #[test]
    fn valid_filter_is_kept_and_invalid_filter_gets_400() {
        let validate = |text| {
            ServiceNodes::new(&ServiceRequest {
                service_name: "web".into(),
                ..request(text).unwrap()
            })
        };
        assert!(validate("filter=").is_ok() && validate("filter=Node%20==%20a").is_ok());
        assert_eq!(request("filter=Node%20==%20a").unwrap().options.filter, "Node == a");
        // A filter that consists of one space is not empty, and does not parse.
        let error = ApiError::from_read(validate("filter=%20").unwrap_err());
        assert_eq!(error.status().as_u16(), 400);
    }

    #[test]
    fn passing_is_a_boolean_flag() {
        let health = |text| HealthFilter::from_wire(request(text).unwrap().health_filter);
        assert_eq!(health("passing"), HealthFilter::Passing);
        assert_eq!(health("passing=0"), HealthFilter::All);
        assert_eq!(request("passing=x").unwrap_err().text(), "Invalid value for ?passing");
    }
}
