//! HTTP and HTTPS checks. The status code of the response determines the result. Redirects are
//! followed only to the same host and port.

use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, HOST, HeaderMap, HeaderName,
    HeaderValue, LOCATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE, USER_AGENT,
};
use hyper::{Method, Request, Response, StatusCode};
use url::{Position, Url};

use herald_http_client::Target;
use herald_http_client::exchange::{self, Body, ExchangeError, RequestLabel};
use herald_types::Status;
use herald_types::excerpt::truncate_lossy;

use super::address_filter::ALLOW_KEY;
use super::dial::DialError;
use super::secrets::{basic_credentials, redact_url};
use super::tls::{Alpn, HandshakeError, TlsOptions};
use super::{NoAnswer, RunContext, report};
use crate::{CheckResult, HttpCheck};

/// Maximum redirects followed.
const MAX_REDIRECTS: u32 = 5;
/// Maximum size of a response head.
const MAX_HEAD_BYTES: usize = 64 * 1024;
/// Maximum length of a response's reason phrase.
const MAX_REASON_BYTES: usize = 256;
/// Services recognise health checks by this user agent.
const USER_AGENT_CHECK: HeaderValue = HeaderValue::from_static("Consul Health Check");
const ACCEPT_TEXT: HeaderValue = HeaderValue::from_static("text/plain, text/*, */*");
const CLOSE: HeaderValue = HeaderValue::from_static("close");
/// Connection and framing headers, which a check cannot set.
const FRAMING_HEADERS: [HeaderName; 7] =
    [CONNECTION, CONTENT_LENGTH, EXPECT, TE, TRAILER, TRANSFER_ENCODING, UPGRADE];

/// Why no request can be built from a check's definition. A retry would fail in the same way.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpCheckError {
    /// The URL is malformed.
    #[error(transparent)]
    Url(#[from] url::ParseError),
    /// The URL has this scheme, instead of `http` or `https`.
    #[error("unsupported protocol scheme {0:?}")]
    Scheme(String),
    /// The URL has no host.
    #[error("no Host in request URL")]
    NoHost,
    /// The method is malformed.
    #[error("the method contains invalid characters")]
    Method,
    /// The header with this name has a malformed name or value.
    #[error("header {0:?} contains invalid characters")]
    Header(String),
    /// There are more headers than a request can hold.
    #[error("too many headers")]
    TooManyHeaders,
}

/// Why a run has no final response. All URLs are redacted.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    #[error("{method} {url:?}: {source}")]
    InvalidCheck { method: String, url: String, source: HttpCheckError },
    #[error("{label}: {source}")]
    Send { label: RequestLabel, source: Box<SendError> },
    #[error("{label}: redirect to {location:?} is not followed: {source}")]
    Redirect { label: RequestLabel, location: String, source: RedirectError },
    #[error("{0}: stopped after {MAX_REDIRECTS} redirects")]
    TooManyRedirects(RequestLabel),
}

/// Why one request has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error(transparent)]
    InvalidCheck(#[from] HttpCheckError),
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("tls: no handshake within {0:?}")]
    HandshakeTimeout(Duration),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error(transparent)]
    NoAnswer(#[from] NoAnswer),
}

/// Why a redirect is not followed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RedirectError {
    #[error(transparent)]
    InvalidUrl(#[from] url::ParseError),
    #[error("it leads to another host or port")]
    OtherHost,
    #[error("it leaves TLS")]
    LeavesTls,
}

/// One request of a check.
struct CheckRequest {
    method: Method,
    url: Url,
    headers: HeaderMap,
    body: Bytes,
}

/// The response to one request, whose body has not been read yet.
struct CheckResponse {
    response: Response<Body>,
    /// Whether the check's output may quote more of the response than its status line.
    may_quote: bool,
}

/// Sends the check's request, follows redirects, and evaluates the final response.
pub(super) async fn run(run: RunContext<'_>, check: &HttpCheck) -> Result<CheckResult, HttpError> {
    let mut request = CheckRequest::new(check).map_err(|source| HttpError::InvalidCheck {
        method: check.method.to_string(),
        url: redact_url(&check.url),
        source,
    })?;
    let mut label = request.label();
    // All redirects share the run's one deadline.
    for _ in 0..=MAX_REDIRECTS {
        let with_label = |error| HttpError::Send { label: label.clone(), source: Box::new(error) };
        let CheckResponse { response, may_quote } =
            send(run, check, &request).await.map_err(with_label)?;
        // A redirect that is not followed, or has no `Location`, is evaluated like any other
        // response.
        let Some(location) = redirect_location(check, &response) else {
            return Ok(evaluate(run, check, response, may_quote).await);
        };

        let redirected = request.redirect(response.status(), &location);
        request = redirected.map_err(|source| {
            // Redact the location, which can hold a secret such as the state of a login.
            let shown = if may_quote { redact_url(&location) } else { "…".to_owned() };
            HttpError::Redirect { label: label.clone(), location: shown, source }
        })?;
        // The new URL comes from the response, so errors show it only if the peer may be quoted.
        if may_quote {
            label = request.label();
        }
    }
    Err(HttpError::TooManyRedirects(label))
}

/// Returns the `Location` of `response`, if that is a redirect and the check follows redirects.
fn redirect_location(check: &HttpCheck, response: &Response<Body>) -> Option<String> {
    let is_redirect = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
    if check.disable_redirects || !is_redirect {
        return None;
    }
    let location = response.headers().get(LOCATION)?;
    Some(String::from_utf8_lossy(location.as_bytes()).into_owned())
}

/// Sends one request and reads the response head.
async fn send(
    run: RunContext<'_>,
    check: &HttpCheck,
    request: &CheckRequest,
) -> Result<CheckResponse, SendError> {
    let tls_options = if request.url.scheme() == "https" {
        Some(TlsOptions::new(check.tls_skip_verify, &check.tls_server_name, Alpn::Http1))
    } else {
        None
    };
    let target = request.target()?;
    let stream = run.runner.dialer.connect(&target, run.deadline).await?;
    let may_quote = run.may_quote(&target, &stream);
    let stream = run.start_tls(stream, &target, tls_options, SendError::HandshakeTimeout).await?;

    let sent = exchange::send(stream, request.to_request()?, Some(MAX_HEAD_BYTES));
    let response = run.await_response(sent).await??;
    Ok(CheckResponse { response, may_quote })
}

/// Turns the final response into the check's result. Its status code decides, and its body becomes
/// part of the output if `may_quote` is set.
async fn evaluate(
    run: RunContext<'_>,
    check: &HttpCheck,
    mut response: Response<Body>,
    may_quote: bool,
) -> CheckResult {
    let code = response.status();
    // As in Consul, 429 is the way for a service to report a warning.
    let status = match code {
        code if code.is_success() => Status::Passing,
        StatusCode::TOO_MANY_REQUESTS => Status::Warning,
        _ => Status::Critical,
    };

    // Show the reason phrase as the peer sent it, as in `404 Not Found`.
    let reason = match response.extensions().get::<hyper::ext::ReasonPhrase>() {
        Some(phrase) => truncate_lossy(phrase.as_bytes(), MAX_REASON_BYTES),
        None => code.canonical_reason().unwrap_or_default().to_owned(),
    };
    let status_line = format!("{} {reason}", code.as_u16());
    let summary =
        format!("HTTP {} {}: {}", check.method, redact_url(&check.url), status_line.trim_end());
    if !may_quote {
        let note = format!("the body is not shown unless {ALLOW_KEY} includes this host");
        return report(status, format!("{summary} ({note})"));
    }

    let mut body = Vec::new();
    let reading = async {
        // Stop at the output limit, so that an endless body costs neither memory nor time.
        while body.len() < run.max_output_bytes
            && let Ok(Some(bytes)) = response.body_mut().next().await
        {
            body.extend(bytes.iter().take(run.max_output_bytes - body.len()));
        }
    };
    // The status determines the result. If the body times out, show what has arrived.
    run.deadline.within(reading).await;
    let body = truncate_lossy(&body, run.max_output_bytes);
    report(status, format!("{summary} Output: {body}"))
}

impl HttpCheck {
    /// Checks for errors that would make every request fail.
    ///
    /// # Errors
    /// No request can be built from the check, for example because its URL is invalid.
    pub fn validate(&self) -> Result<(), HttpCheckError> {
        CheckRequest::new(self)?.target().map(drop)
    }
}

impl CheckRequest {
    fn new(check: &HttpCheck) -> Result<Self, HttpCheckError> {
        let url = Url::parse(&check.url)?;
        let method =
            Method::from_bytes(check.method.as_bytes()).map_err(|_| HttpCheckError::Method)?;
        Ok(Self {
            method,
            headers: build_headers(check, &url)?,
            url,
            body: Bytes::copy_from_slice(check.body.as_bytes()),
        })
    }

    /// Returns the request that follows a redirect. The redirect must keep the host and port.
    /// Otherwise anyone who can register a check could have their own service redirect this agent
    /// to other hosts.
    fn redirect(mut self, status: StatusCode, location: &str) -> Result<Self, RedirectError> {
        let url = self.url.join(location)?;
        if url.host_str() != self.url.host_str()
            || url.port_or_known_default() != self.url.port_or_known_default()
            || !matches!(url.scheme(), "http" | "https")
        {
            return Err(RedirectError::OtherHost);
        }
        if self.url.scheme() == "https" && url.scheme() != "https" {
            // The check's headers may hold secrets, which must not be sent unencrypted.
            return Err(RedirectError::LeavesTls);
        }
        // Except after 307 and 308, the next request is a GET without a body, so that a method with
        // side effects is not repeated (RFC 9110 §15.4.2 to §15.4.4).
        if !matches!(status.as_u16(), 307 | 308) && self.method != Method::HEAD {
            self.method = Method::GET;
            self.body = Bytes::new();
        }
        Ok(Self { url, ..self })
    }

    fn label(&self) -> RequestLabel {
        RequestLabel(self.method.clone(), redact_url(self.url.as_str()))
    }

    fn target(&self) -> Result<Target, HttpCheckError> {
        if !matches!(self.url.scheme(), "http" | "https") {
            return Err(HttpCheckError::Scheme(self.url.scheme().to_owned()));
        }
        let host = self.url.host_str().ok_or(HttpCheckError::NoHost)?;
        let port = self.url.port_or_known_default().unwrap_or(80);
        Ok(Target::new(host, port))
    }

    fn to_request(&self) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        let mut request = Request::builder()
            .method(self.method.clone())
            // Send only the path and query. The host goes in the `Host` header.
            .uri(&self.url[Position::BeforePath..Position::AfterQuery])
            .body(Full::new(self.body.clone()))?;
        request.headers_mut().clone_from(&self.headers);
        Ok(request)
    }
}

/// Builds the headers: the check's own, plus defaults for those it does not set.
fn build_headers(check: &HttpCheck, url: &Url) -> Result<HeaderMap, HttpCheckError> {
    let mut headers = HeaderMap::new();
    let invalid = |name: &str| HttpCheckError::Header(name.to_owned());
    for (name, values) in &check.header {
        let key: HeaderName = name.parse().map_err(|_| invalid(name))?;
        // A custom framing header could contradict the body that is actually sent.
        if FRAMING_HEADERS.contains(&key) {
            continue;
        }
        for value in values {
            let value = HeaderValue::from_str(value).map_err(|_| invalid(name))?;
            // `append` would panic once the map is full.
            headers.try_append(&key, value).map_err(|_| HttpCheckError::TooManyHeaders)?;
        }
    }

    let host_and_port = &url[Position::BeforeHost..Position::AfterPort];
    let host = HeaderValue::from_str(host_and_port).map_err(|_| invalid("Host"))?;
    let defaults =
        [(HOST, host), (USER_AGENT, USER_AGENT_CHECK), (ACCEPT, ACCEPT_TEXT), (CONNECTION, CLOSE)];
    for (name, value) in defaults {
        headers.entry(name).or_insert(value);
    }
    // An explicit `Authorization` header takes precedence over credentials in the URL.
    if !url.username().is_empty() && !headers.contains_key(AUTHORIZATION) {
        headers.insert(AUTHORIZATION, basic_auth(url));
    }
    Ok(headers)
}

/// Encodes the URL's user name and password as Basic credentials (RFC 7617 §2).
fn basic_auth(url: &Url) -> HeaderValue {
    let value = format!("Basic {}", basic_credentials(url));
    HeaderValue::try_from(value).expect("base64 is a valid header value")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(url: &str) -> HttpCheck {
        HttpCheck {
            url: url.into(),
            header: Vec::new(),
            method: "POST".into(),
            body: "body".into(),
            tls_skip_verify: false,
            tls_server_name: "".into(),
            disable_redirects: false,
        }
    }

    fn check_request(url: &str) -> CheckRequest {
        CheckRequest::new(&check(url)).unwrap()
    }

    #[test]
    fn redirects_stay_with_the_same_host_and_port() {
        for location in [
            "http://169.254.169.254/latest/meta-data",
            "http://web:81/",
            "https://web/",
            "file:///etc/passwd",
            "//other/x",
            "http://[::1",
        ] {
            let error = check_request("http://web/health")
                .redirect(StatusCode::FOUND, location)
                .err()
                .unwrap();
            // The last location is not a valid URL. The others lead elsewhere.
            let reasons = [RedirectError::OtherHost, url::ParseError::InvalidIpv6Address.into()];
            assert!(reasons.contains(&error), "{location}: {error}");
        }
        for (location, url) in [
            ("/ready?x=1", "http://web/ready?x=1"),
            ("http://WEB:80/a", "http://web/a"),
            ("b", "http://web/b"),
        ] {
            let next = check_request("http://web/health").redirect(StatusCode::FOUND, location);
            assert_eq!(next.unwrap().url.as_str(), url);
        }
    }

    #[test]
    fn redirects_do_not_leave_tls() {
        let redirect =
            |url: &str, location| check_request(url).redirect(StatusCode::FOUND, location);
        let error = redirect("https://web:8443/", "http://web:8443/").err();
        assert_eq!(error, Some(RedirectError::LeavesTls));
        assert!(redirect("http://web:8443/", "https://web:8443/").is_ok());
    }

    #[test]
    fn redirect_keeps_method_and_body_for_307_but_not_302_or_303() {
        for (status, method, body) in [(302, "GET", ""), (303, "GET", ""), (307, "POST", "body")] {
            let status = StatusCode::from_u16(status).unwrap();
            let next = check_request("http://web/a").redirect(status, "/b").unwrap();
            assert_eq!((next.method.as_str(), &*next.body), (method, body.as_bytes()));
        }
    }

    #[test]
    fn check_may_set_any_header_except_framing() {
        let mut http_check = check("http://web:8080/");
        http_check.header = [
            ("host", vec!["other"]),
            ("X-A", vec!["1", "2"]),
            ("Content-Length", vec!["99"]),
            ("Accept", vec!["application/json"]),
        ]
        .map(|(name, values)| {
            let values = values.into_iter().map(str::to_owned).collect();
            (name.to_owned(), values)
        })
        .into();

        let headers = build_headers(&http_check, &Url::parse(&http_check.url).unwrap()).unwrap();
        let value = |name: &str| headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(value("host"), Some("other"));
        assert_eq!(value("accept"), Some("application/json"));
        assert_eq!(value("user-agent"), Some("Consul Health Check"));
        assert_eq!(value("content-length"), None);
        assert_eq!(headers.get_all("x-a").iter().count(), 2);

        // A header name with a space is invalid.
        http_check.header = vec![("a b".to_owned(), vec![])];
        assert_eq!(http_check.validate(), Err(HttpCheckError::Header("a b".to_owned())));
    }

    #[test]
    fn line_breaks_cannot_add_headers_to_the_request() {
        let mut in_header = check("http://web/");
        in_header.header = vec![("X-A".to_owned(), vec!["1\r\nX-B: 2".to_owned()])];
        let mut in_method = check("http://web/");
        in_method.method = "GET / HTTP/1.1\r\nX-B:".into();
        assert_eq!(in_header.validate(), Err(HttpCheckError::Header("X-A".to_owned())));
        assert_eq!(in_method.validate(), Err(HttpCheckError::Method));
        // The URL parser removes line breaks.
        let in_url = check_request("http://web/a\r\nb?c\r\nd").to_request();
        assert_eq!(in_url.unwrap().uri(), "/ab?cd");
    }

    #[test]
    fn url_credentials_are_sent_but_redacted() {
        let url = "http://us%65r:p%40ss@web/x";
        let headers = build_headers(&check(url), &Url::parse(url).unwrap()).unwrap();
        let value = headers.get(AUTHORIZATION).unwrap();
        // `user:p@ss` in base64.
        assert_eq!(value, "Basic dXNlcjpwQHNz");
        assert!(!redact_url(url).contains("p%40ss"), "{}", redact_url(url));
        assert_eq!(redact_url("http://web/a b"), "http://web/a b");
        assert_eq!(redact_url("http://us:secret@[::1/x"), "xxxxx@[::1/x");
    }

    #[test]
    fn other_schemes_are_rejected() {
        for url in ["file:///etc/passwd", "ftp://web/", "unix:/x"] {
            assert!(check_request(url).target().is_err(), "{url}");
        }
        assert_eq!(check_request("https://[::1]/").target().unwrap().to_string(), "[::1]:443");
    }
}
