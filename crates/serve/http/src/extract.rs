//! Extractors for a request's context, query string and body.
//!
//! All input is validated here, or rejected with 400, before it reaches a handler.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};

use herald_api::{Api, MethodError, TokenKind, Write};
use herald_document::{Decoded, Problem};
use herald_types::duration::{self, SignedDuration};
use herald_types::{Consistency, Index, RequestContext, TokenSecret};

use super::SharedApp;
use super::error::{ApiError, ApiResult};
use super::extensions::{ClientAddr, PathTail};
use super::presentation::Presentation;
use super::query::{Query, quote_truncated};
use super::request_body::{ApiBody, RawBody, decode_body_with_unknown};
use crate::endpoints::agent::rejection_log::Caller;
use crate::server::body;

const CONSUL_TOKEN: HeaderName = HeaderName::from_static("x-consul-token");

/// Extractor for the parsed head of a request, together with the shared components (`app`) that
/// handlers call.
pub(crate) struct Call {
    pub(crate) app: SharedApp,
    /// The token, datacenter, consistency and blocking query parameters.
    pub(crate) context: RequestContext,
    /// The token that the request itself carries. If this is `None`, `context` has the agent's
    /// default token instead.
    pub(crate) own_token: Option<TokenSecret>,
    pub(crate) uri: Uri,
    pub(crate) query: Query,
    pub(crate) presentation: Presentation,
    /// Whether the response to a read has `X-Consul-Effective-Consistency`.
    pub(crate) reports_consistency: bool,
    /// The path after the route's prefix; see `PathTail`.
    pub(crate) tail: String,
    /// The client's address, for logging.
    pub(crate) caller: Caller,
    /// The `Cache-Control` header. It is used only by read requests that have `?cached`.
    pub(crate) cache_control: Option<HeaderValue>,
}

/// Extracts a `Call` whose context has only the token. It is for endpoints that ignore `?dc` and
/// the consistency and blocking query parameters, even if their values are invalid.
pub(crate) struct LocalCall(pub(crate) Call);

/// A request body, decoded as JSON and validated regardless of its `Content-Type`.
#[derive(Debug)]
pub(crate) struct ApiJson<T>(pub(crate) T);

impl Call {
    /// Returns the path after the route's prefix, or a `Missing {what}` error if it is empty.
    pub(crate) fn required_tail(&self, what: &str) -> ApiResult<&str> {
        if self.tail.is_empty() {
            return Err(ApiError::bad_request(format!("Missing {what}")));
        }
        Ok(&self.tail)
    }

    /// Executes a write on behalf of the caller.
    pub(crate) async fn write<M: Write>(&self, method: M) -> ApiResult<M::Reply> {
        Ok(self.app.api.write(&self.context, method).await?)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Query {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> ApiResult<Self> {
        // The middleware has already parsed the query, unless the route bypasses it.
        match parts.extensions.get::<Self>() {
            Some(query) => Ok(query.clone()),
            None => Self::parse(parts.uri.query().unwrap_or_default()),
        }
    }
}

impl FromRequestParts<SharedApp> for LocalCall {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &SharedApp) -> ApiResult<Self> {
        let query = Query::from_request_parts(parts, app).await?;
        let Some(PathTail(tail)) = parts.extensions.get::<PathTail>().cloned() else {
            return Err(ApiError::internal("route has no variable part"));
        };
        Ok(Self(Call {
            app: Arc::clone(app),
            context: token_context(&app.api, &parts.headers, &query),
            own_token: own_token(&parts.headers, &query),
            uri: parts.uri.clone(),
            presentation: Presentation::new(app, &parts.headers, &query),
            reports_consistency: true,
            query,
            tail,
            caller: Caller(parts.extensions.get().copied()),
            cache_control: parts.headers.get(CACHE_CONTROL).cloned(),
        }))
    }
}

impl FromRequestParts<SharedApp> for Call {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &SharedApp) -> ApiResult<Self> {
        let LocalCall(mut call) = LocalCall::from_request_parts(parts, app).await?;
        parse_context(&mut call.context, &call.query)?;
        // A dual-stack listener sees IPv4 clients as `::ffff:a.b.c.d`; treat both forms as one
        // client.
        let Caller(client) = call.caller;
        call.context.source = client.map(|ClientAddr(address)| address.ip().to_canonical());
        Ok(call)
    }
}

/// Fills in the datacenter, peer, consistency and blocking query parameters of `context`.
pub(super) fn parse_context(context: &mut RequestContext, query: &Query) -> ApiResult<()> {
    // `?datacenter` takes precedence over `?dc`.
    let datacenter_param = query.get_non_empty("datacenter");
    if let Some(name) = datacenter_param.or_else(|| query.get_non_empty("dc")) {
        // A malformed name gets the same error as an unknown datacenter.
        let no_path = || ApiError::from_read(MethodError::NoPathToDatacenter);
        context.datacenter = Some(name.parse().map_err(|_| no_path())?);
    }
    context.peer = query.get_non_empty("peer").map(Into::into);
    context.consistency = consistency(query)?;
    context.index = index(query)?;
    context.wait = wait(query)?;
    Ok(())
}

impl<T: ApiBody> FromRequest<SharedApp> for ApiJson<T> {
    type Rejection = ApiError;
    async fn from_request(request: Request, app: &SharedApp) -> ApiResult<Self> {
        let uri = request.uri().clone();
        let caller = Caller(request.extensions().get().copied());
        let RawBody(bytes) = RawBody::from_request(request, app).await?;
        let Decoded { value: body, ignored } = decode_body_with_unknown(&bytes)?;
        app.rejection_log.log_ignored_field(uri.path(), caller, ignored);
        Ok(Self(body))
    }
}

impl FromRequest<SharedApp> for RawBody {
    type Rejection = ApiError;
    async fn from_request(request: Request, app: &SharedApp) -> ApiResult<Self> {
        body::read(request, app).await.map(Self)
    }
}

/// Decodes and validates a request body.
///
/// # Errors
/// 400 `Request decode failed: …`, naming the field, value and limit.
pub(crate) fn decode_body<T: ApiBody>(bytes: &[u8]) -> ApiResult<T> {
    decode_body_with_unknown(bytes).map(|decoded| decoded.value)
}

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> Self {
        let message = problem.to_http_message();
        Self::bad_request(format!("Request decode failed: {message}"))
    }
}

/// Returns a context that has only the caller's token, or else the agent's default token.
pub(super) fn token_context(api: &Api, headers: &HeaderMap, query: &Query) -> RequestContext {
    let default = || api.access().tokens.get(TokenKind::Default);
    RequestContext::with_token(own_token(headers, query).or_else(default))
}

/// Returns the token that a request carries in `?token=`, `X-Consul-Token` or
/// `Authorization: Bearer`, in that order.
pub(super) fn own_token(headers: &HeaderMap, query: &Query) -> Option<TokenSecret> {
    let token = query
        .get_non_empty("token")
        .or_else(|| token_header(headers, CONSUL_TOKEN))
        .or_else(|| bearer_token(headers))?;
    if token.is_empty() {
        return None;
    }
    Some(token.into())
}

/// Returns the token in `Authorization: Bearer`.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = token_header(headers, AUTHORIZATION)?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// Returns the value of a header that carries a token.
fn token_header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    // A value that is not ASCII becomes `?`, which stands for a token that does not exist.
    // Returning `None` would treat the request as if it had no token.
    Some(headers.get(name)?.to_str().unwrap_or("?"))
}

fn consistency(query: &Query) -> ApiResult<Consistency> {
    let max_stale = query.get_non_empty("max_stale");
    if let Some(text) = max_stale
        && !matches!(duration::parse(text), Ok(SignedDuration::NonNegative(_)))
    {
        let text = format!("Invalid max_stale value {}", quote_truncated(text));
        return Err(ApiError::bad_request(text));
    }
    // `?max_stale` only selects a stale read. Its value is validated, but not enforced.
    let stale = query.has("stale") || max_stale.is_some();
    match (stale, query.has("consistent")) {
        (true, true) => Err(ApiError::bad_request(
            "Cannot specify ?stale with ?consistent, conflicting semantics.",
        )),
        (true, false) => Ok(Consistency::Stale),
        (false, true) => Ok(Consistency::Consistent),
        (false, false) => Ok(Consistency::Default),
    }
}

fn index(query: &Query) -> ApiResult<Option<Index>> {
    let Some(text) = query.get_non_empty("index") else {
        return Ok(None);
    };
    // `u64::from_str` accepts a leading `+`, which is not valid in `?index`.
    match text.parse() {
        Ok(index) if !text.starts_with('+') => Ok(Some(Index(index))),
        _ => Err(ApiError::bad_request("Invalid index")),
    }
}

/// Parses `?wait=`. A negative duration becomes the shortest possible wait; the API caps long ones.
fn wait(query: &Query) -> ApiResult<Option<Duration>> {
    let Some(text) = query.get_non_empty("wait") else {
        return Ok(None);
    };
    match duration::parse(text) {
        Ok(SignedDuration::NonNegative(wait)) => Ok(Some(wait)),
        // Use 1 ns, because zero would select the default wait time.
        Ok(SignedDuration::Negative(_)) => Ok(Some(Duration::from_nanos(1))),
        Err(_) => Err(ApiError::bad_request("Invalid wait time")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the context of `request`.
    async fn context(request: axum::http::request::Builder) -> ApiResult<RequestContext> {
        let (mut parts, ()) = request.body(()).unwrap().into_parts();
        let query = Query::from_request_parts(&mut parts, &()).await.unwrap();
        let mut context = RequestContext::with_token(own_token(&parts.headers, &query));
        parse_context(&mut context, &query)?;
        Ok(context)
    }

    /// Parses the context of a request with the query string `text`.
    async fn query(text: &str) -> ApiResult<RequestContext> {
        context(axum::http::Request::builder().uri(format!("/?{text}"))).await
    }

    /// Returns the text of the error response to a request with the query string `text`.
    async fn rejection(text: &str) -> String {
        query(text).await.unwrap_err().text().to_owned()
    }

    #[tokio::test]
    async fn parses_index_and_wait() {
        let context = query("index=42&wait=120000ms").await.unwrap();
        assert_eq!(context.index, Some(Index(42)));
        assert_eq!(context.wait, Some(Duration::from_secs(120)));

        let absent = query("index=&wait=").await.unwrap();
        assert_eq!((absent.index, absent.wait), (None, None));

        assert_eq!(query("wait=0s").await.unwrap().wait, Some(Duration::ZERO));
        let negative = query("wait=-1s").await.unwrap();
        assert_eq!(negative.wait, Some(Duration::from_nanos(1)));
    }

    #[tokio::test]
    async fn invalid_index_and_wait_are_rejected() {
        // `%2B1` decodes to `+1`, and the last value is `u64::MAX + 1`.
        for text in ["abc", "-1", "1.5", "%2B1", "18446744073709551616"] {
            assert_eq!(rejection(&format!("index={text}")).await, "Invalid index");
        }
        for text in ["abc", "5", "s"] {
            assert_eq!(rejection(&format!("wait={text}")).await, "Invalid wait time");
        }
    }

    #[tokio::test]
    async fn consistency_parameters_apply_regardless_of_value() {
        for (text, expected) in [
            ("", Consistency::Default),
            ("stale=false", Consistency::Stale),
            ("max_stale=10s", Consistency::Stale),
            ("consistent", Consistency::Consistent),
        ] {
            assert_eq!(query(text).await.unwrap().consistency, expected, "{text}");
        }
        assert_eq!(
            rejection("stale&consistent").await,
            "Cannot specify ?stale with ?consistent, conflicting semantics."
        );
        assert_eq!(rejection("max_stale=zz").await, "Invalid max_stale value \"zz\"");
    }

    #[tokio::test]
    async fn tokens_come_from_query_or_headers() {
        let request = || axum::http::Request::builder().uri("/");
        let token = |context: RequestContext| context.token.map(|token| token.to_string());
        let from_header = context(request().header("X-Consul-Token", "a")).await.unwrap();
        assert_eq!(token(from_header).as_deref(), Some("a"));
        let bearer = context(request().header("Authorization", "Bearer b")).await.unwrap();
        assert_eq!(token(bearer).as_deref(), Some("b"));
        assert_eq!(token(query("token=c").await.unwrap()).as_deref(), Some("c"));
        assert_eq!(token(query("token=").await.unwrap()), None);
    }

    #[tokio::test]
    async fn invalid_datacenter_name_is_reported_like_an_unknown_one() {
        assert_eq!(query("dc=DC1").await.unwrap().datacenter, "dc1".parse().ok());
        assert_eq!(query("dc=").await.unwrap().datacenter, None);
        assert_eq!(rejection("dc=a.b").await, "No path to datacenter");
        // `datacenter` takes precedence over `dc`, in either order.
        for text in ["dc=a&datacenter=b", "datacenter=b&dc=a"] {
            assert_eq!(query(text).await.unwrap().datacenter, "b".parse().ok());
        }
    }
}
