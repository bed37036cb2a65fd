//! Protects against DNS rebinding and cross-site writes.
//!
//! Any web page can make its own host name resolve to 127.0.0.1, and then read and write like a
//! local program (DNS rebinding). The page's requests carry that name in the `Host` header. So on a
//! loopback address, the agent accepts only names that an attacker cannot control.
//!
//! A page can also send a write to any address without reading the response. Such writes are
//! recognised by the `Sec-Fetch-Site` and `Origin` headers that browsers add.

use std::net::IpAddr;

use axum::http::header::{HOST, HeaderName, HeaderValue, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{Method, Request, StatusCode, Uri, Version};

use super::local_hostnames::LocalHostnames;
use crate::error::{ApiError, ApiResult};
use crate::query::quote_truncated;

/// The relation between a page's site and the target of its request (Fetch Metadata §2.3).
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Domains that public DNS does not serve: `.localhost` (RFC 6761 §6.3), and the domains that
/// container runtimes use for the host machine, as in `host.docker.internal`.
const LOCAL_SUFFIXES: [&str; 6] = [
    ".localhost",
    ".containers.internal",
    ".docker.internal",
    ".k3d.internal",
    ".lima.internal",
    ".minikube.internal",
];

/// The host names that a request may use on a loopback address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcceptedHosts {
    /// Only names that are safe from DNS rebinding.
    Trusted,
    /// Any name. This is for requests that carry a valid token.
    Any,
}

/// Decides which host names and origins clients may use with this agent.
#[derive(Debug)]
pub(crate) struct HostPolicy {
    /// `http_config.allowed_hosts`, in lower case.
    allowed: Vec<String>,
    local_names: LocalHostnames,
}

impl HostPolicy {
    /// Allows this machine's own names and the names in `allowed`, which must be in lower case.
    pub(crate) fn new(allowed: Vec<String>) -> Self {
        Self { allowed, local_names: LocalHostnames::default() }
    }

    /// Validates the host and origin of `request`, which arrived on the address `local`.
    ///
    /// # Errors
    /// 400: the `Host` header is missing where required, repeated or malformed (RFC 9112 §3.2).
    /// 403: an untrusted name was used on a loopback address, or a page of another site sent a
    /// write.
    pub(crate) fn check<B>(
        &self,
        request: &Request<B>,
        local: IpAddr,
        accepted: AcceptedHosts,
    ) -> ApiResult<()> {
        let host = request_host(request)?;
        // Only loopback is protected: other addresses are legitimately reached under any DNS name.
        if let Some(host) = host.as_ref().map(Authority::host)
            && local.to_canonical().is_loopback()
            && accepted == AcceptedHosts::Trusted
            && !self.is_trusted(host)
        {
            let text = format!(
                "host {} is not served on a loopback address: use localhost, or add it to \
                 http_config.allowed_hosts",
                quote_truncated(host)
            );
            return Err(ApiError::new(StatusCode::FORBIDDEN, text));
        }
        self.validate_origin(request, host.as_ref())
    }

    /// Returns whether `host` is safe from DNS rebinding.
    fn is_trusted(&self, host: &str) -> bool {
        // An IP literal involves no DNS lookup. IPv6 literals come in brackets.
        let in_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        if in_brackets.unwrap_or(host).parse::<IpAddr>().is_ok() {
            return true;
        }

        let name = normalize(host);
        name == "localhost"
            || LOCAL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
            || self.allowed.contains(&name)
            || self.local_names.contains(&name)
    }

    /// Rejects cross-site writes. Reads are allowed, because browsers hide the response from the
    /// page. Clients other than browsers send no origin headers and always pass.
    fn validate_origin<B>(&self, request: &Request<B>, host: Option<&Authority>) -> ApiResult<()> {
        // OPTIONS counts as a read, because a browser sends it (as a preflight request) before a
        // cross-site read that has a token.
        if matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS) {
            return Ok(());
        }
        let headers = request.headers();
        if headers.contains_key(SEC_FETCH_SITE) {
            let mut sites = headers.get_all(SEC_FETCH_SITE).iter();
            // `none` means that the user started the request. `same-site` is not enough, because it
            // includes pages on other ports.
            if sites.all(|site| site == "same-origin" || site == "none") {
                return Ok(());
            }
            let text = "cross-site requests from web pages may only read";
            return Err(ApiError::new(StatusCode::FORBIDDEN, text));
        }

        // Without `Sec-Fetch-Site`, fall back to the `Origin` header.
        let mut origins = headers.get_all(ORIGIN).iter();
        let Some(origin) = origins.find(|origin| !self.may_write(origin, host)) else {
            return Ok(());
        };
        let text = format!(
            "a web page from {} may only read, unless its host is in http_config.allowed_hosts",
            quote_truncated(&String::from_utf8_lossy(origin.as_bytes()))
        );
        Err(ApiError::new(StatusCode::FORBIDDEN, text))
    }

    /// Returns whether a page from `origin` may write. The origin must equal `host`, which the
    /// request is addressed to, or its host name must be in `http_config.allowed_hosts`.
    fn may_write(&self, origin: &HeaderValue, host: Option<&Authority>) -> bool {
        let Ok(page) = Uri::try_from(origin.as_bytes()) else {
            return false;
        };
        // An opaque origin, which is written as `null`, has no scheme.
        if page.scheme().is_none() {
            return false;
        }
        let Some(page_authority) = page.authority() else {
            return false;
        };
        host == Some(page_authority) || self.allowed.contains(&normalize(page_authority.host()))
    }
}

/// Lowercases a host name and strips its trailing dot.
fn normalize(host: &str) -> String {
    let name = host.strip_suffix('.').unwrap_or(host);
    name.to_ascii_lowercase()
}

/// Returns the host that a request names, or `None` if it legitimately names none.
///
/// # Errors
/// 400: the `Host` header is missing, repeated or malformed.
fn request_host<B>(request: &Request<B>) -> ApiResult<Option<Authority>> {
    let mut fields = request.headers().get_all(HOST).iter();
    let Some(field) = fields.next() else {
        // `Host` is optional before HTTP/1.1.
        if request.version() < Version::HTTP_11 {
            return Ok(None);
        }
        // HTTP/2 has the host in the `:authority` pseudo-header instead (RFC 9113 §8.3.1).
        if request.version() == Version::HTTP_2 && request.uri().host().is_some() {
            return Ok(request.uri().authority().cloned());
        }
        return Err(ApiError::bad_request("request has no Host header"));
    };
    if fields.next().is_some() {
        return Err(ApiError::bad_request("request has several Host headers"));
    }

    // The host of an absolute-form target takes precedence (RFC 9112 §3.2.2). An empty `Host` names
    // no host.
    match request.uri().authority() {
        Some(authority) => Ok(Some(authority.clone())),
        None if field.is_empty() => Ok(None),
        None => Authority::try_from(field.as_bytes())
            .map(Some)
            .map_err(|_| ApiError::bad_request(format!("{field:?} is not a valid host"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: [u8; 4] = [127, 0, 0, 1];
    const NOT_LOOPBACK: [u8; 4] = [10, 0, 0, 1];

    fn policy() -> HostPolicy {
        HostPolicy::new(vec!["consul.example.com".to_owned()])
    }

    /// Returns the status for a GET of `target` that arrives on the address `local`, with one
    /// `Host` header for each of `hosts`.
    fn status(local: [u8; 4], target: &str, hosts: &[&str]) -> u16 {
        let mut request = Request::get(target);
        for host in hosts {
            request = request.header(HOST, *host);
        }
        check_status(&request.body(()).unwrap(), local)
    }

    fn check_status(request: &Request<()>, local: [u8; 4]) -> u16 {
        match policy().check(request, local.into(), AcceptedHosts::Trusted) {
            Ok(()) => 200,
            Err(error) => error.status().as_u16(),
        }
    }

    /// Returns the status for a request to `10.0.0.1:8500` with these headers.
    fn status_with_headers(method: Method, fields: &[(&str, &str)]) -> u16 {
        let mut request = Request::builder().method(method).uri("/v1/agent/leave");
        for (name, value) in [("Host", "10.0.0.1:8500")].iter().chain(fields) {
            request = request.header(*name, *value);
        }
        check_status(&request.body(()).unwrap(), NOT_LOOPBACK)
    }

    #[test]
    fn rebindable_names_are_rejected_on_loopback() {
        for host in [
            "evil.example",
            "evil.example:8500",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "host.docker.internal.evil.example",
            "1.2.3",
            // An instance may be registered with the address 127.0.0.1.
            "evil.service.consul",
            // A DHCP server could resolve this name through the search domain that it hands out.
            "a-name-without-dots",
            "sub.consul.example.com",
        ] {
            assert_eq!(status(LOOPBACK, "/", &[host]), 403, "{host}");
            assert_eq!(status(NOT_LOOPBACK, "/", &[host]), 200, "{host}");
        }

        let request = Request::get("/").header(HOST, "evil.example").body(()).unwrap();
        let result = policy().check(&request, LOOPBACK.into(), AcceptedHosts::Trusted);
        let text = result.unwrap_err().text().to_owned();
        assert!(text.contains("http_config.allowed_hosts"), "{text}");
    }

    #[test]
    fn ip_addresses_and_trusted_names_are_allowed_on_loopback() {
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        for host in [
            "",
            "localhost",
            "LocalHost.:8500",
            "x.localhost",
            "host.docker.internal:8500",
            "host.containers.internal",
            "127.0.0.1:8500",
            "[::1]:8500",
            "10.1.2.3",
            "Consul.Example.com:443",
            hostname.trim(),
        ] {
            assert_eq!(status(LOOPBACK, "/", &[host]), 200, "{host}");
        }
    }

    #[test]
    fn cross_site_pages_may_only_read() {
        let evil = ("Origin", "http://evil.example");
        for fields in [
            &[("Sec-Fetch-Site", "cross-site")][..],
            &[("Sec-Fetch-Site", "same-site"), ("Origin", "http://10.0.0.1:8500")],
            &[evil],
            &[("Origin", "null")],
            // The agent's own address, but another port.
            &[("Origin", "http://10.0.0.1:3000")],
            &[("Origin", "http://10.0.0.1:8500"), evil],
        ] {
            for method in [Method::PUT, Method::POST, Method::DELETE] {
                assert_eq!(status_with_headers(method, fields), 403, "{fields:?}");
            }
            assert_eq!(status_with_headers(Method::GET, fields), 200, "{fields:?}");
            assert_eq!(status_with_headers(Method::HEAD, fields), 200, "{fields:?}");
        }
    }

    #[test]
    fn same_origin_pages_and_non_browsers_may_write() {
        for fields in [
            &[][..],
            &[("Sec-Fetch-Site", "same-origin"), ("Origin", "https://proxy.example")],
            &[("Sec-Fetch-Site", "none")],
            &[("Origin", "http://10.0.0.1:8500")],
            // This host is allowed by `policy`.
            &[("Origin", "https://consul.example.com")],
        ] {
            assert_eq!(status_with_headers(Method::PUT, fields), 200, "{fields:?}");
        }
    }

    mod rfc9112 {
        use super::*;

        #[test]
        fn request_needs_exactly_one_valid_host() {
            assert_eq!(status(LOOPBACK, "/", &[]), 400);
            assert_eq!(status(LOOPBACK, "/", &["a", "a"]), 400);
            assert_eq!(status(LOOPBACK, "/", &["a b"]), 400);
            assert_eq!(status(NOT_LOOPBACK, "/", &["<a>"]), 400);
            let mut old = Request::new(());
            *old.version_mut() = Version::HTTP_10;
            assert_eq!(check_status(&old, LOOPBACK), 200);
        }

        #[test]
        fn absolute_target_overrides_host_header() {
            assert_eq!(status(LOOPBACK, "http://localhost/", &["evil.example"]), 200);
            assert_eq!(status(LOOPBACK, "http://evil.example/", &["localhost"]), 403);
        }
    }
}
