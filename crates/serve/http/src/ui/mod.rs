//! Serves the web console, which consists of embedded static files.
//!
//! The files in `files/` are served as written, without a build step; start reading at `main.js`.
//! They contain no data, so they need no token. A new file needs an entry in `FILES`, and a test
//! limits their total size to 120 kB gzipped. `.ci/run` checks them with `tsc`; format them with
//! `prettier --print-width 120`.
//!
//! **Invariant**: every link and redirect is relative, so the console works under any proxy prefix.
//! **Invariant**: the content security policy allows no inline script or style, and no other host.

mod config;
mod directory;

use std::sync::{Arc, OnceLock};

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH,
    REFERRER_POLICY,
};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use serde_json::{Value, json};

pub use self::config::Config;
use self::directory::UiDirectory;
use super::error::ApiError;
use super::html::escape_html;
use super::presentation::gzip;
use super::routes::{Routes, accepts_gzip};
use super::server::moved_permanently;
use super::{SharedApp, unsupported};

const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; form-action 'none'; base-uri 'none'; frame-ancestors 'none'";

/// The response at the console's path while the console is disabled.
const DISABLED_MESSAGE: &str =
    "the console is off: start the agent with -ui, or set ui_config.enabled = true";

/// Pairs each name with the content of its file.
macro_rules! embed {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("files/", $name)))),*] };
}

/// The static files other than `index.html`.
const FILES: &[(&str, &str)] = embed!(
    "console.css" "main.js" "api.js" "dom.js" "visit.js" "widgets.js" "controls.js"
    "pages/overview.js" "pages/catalog.js" "pages/agent.js" "pages/keys.js" "pages/access.js"
    "pages/queries.js" "pages/map.js" "icons.js" "charts.js" "timeline.js" "graph.js" "mark.svg"
);

/// The pages that Consul's UI also has. In Consul's UI, their paths start with a datacenter name,
/// as in `dc1/services`.
const CONSUL_PAGES: [&str; 4] = ["overview", "services", "nodes", "kv"];

/// Adds the routes for `/` and for the console's path. That path serves the configured directory if
/// there is one, and otherwise the built-in console if it is `enabled`.
pub(crate) fn routes(routes: Routes, enabled: bool, config: &Config) -> Routes {
    let path = config.path.as_str();
    let without_slash = path.trim_end_matches('/');
    if !enabled && config.directory.is_none() {
        // Route the paths anyway, so that a visitor learns how to enable the console.
        let disabled = async || ApiError::not_found(DISABLED_MESSAGE);
        return routes
            .read("/", async || "herald agent")
            .read(without_slash, disabled)
            .read_prefix(path, disabled);
    }

    let redirect = |target: String| async move |method: Method| moved_permanently(&method, &target);
    // Redirect targets are relative, so `/a/ui` redirects to `ui/`.
    let last_segment = without_slash.rsplit('/').next().unwrap_or_default();
    let routes = routes
        .read("/", redirect(path.trim_start_matches('/').to_owned()))
        .read(without_slash, redirect(format!("{last_segment}/")));

    if let Some(root) = &config.directory {
        let directory = Arc::new(UiDirectory::new(root.clone(), config.path.clone()));
        let serve = async move |uri: Uri| directory.serve(uri).await;
        return routes.read_prefix(path, serve);
    }
    let console = Arc::new(Console { config: config.clone(), files: OnceLock::new() });
    let serve = async move |State(app), headers, uri| console.serve(&app, &headers, uri).await;
    routes.read_prefix(path, serve)
}

struct Console {
    config: Config,
    /// Built on the first request, so that an unused console costs no compression.
    files: OnceLock<Vec<Asset>>,
}

/// A static file, precompressed and ready to send.
struct Asset {
    /// The path below the console's root. It is empty for `index.html`.
    name: &'static str,
    bytes: Bytes,
    gzipped: Bytes,
    etag: String,
}

impl Console {
    async fn serve(&self, app: &SharedApp, headers: &HeaderMap, uri: Uri) -> Response {
        let name = uri.path().strip_prefix(&self.config.path).unwrap_or_default();
        let datacenter = app.api.datacenter().as_str();
        let files = self.files.get_or_init(|| {
            // These are no secret to a DNS client, so a token needs no `agent:read` for them.
            let domain = &app.control.configuration()["DNSDomain"];
            self.load(datacenter, &json!({"domain": domain, "address": app.control.dns_address()}))
        });
        if let Some(file) = files.iter().find(|file| file.name == name) {
            return file.respond(headers);
        }

        let Some(route) = translate_consul_path(name, datacenter) else {
            return unsupported::fallback(uri).await.into_response();
        };
        // Redirect to the console's root, with the route as the URL fragment.
        let path_to_root = "../".repeat(name.matches('/').count());
        moved_permanently(&Method::GET, &format!("./{path_to_root}#/{route}"))
    }

    /// Compresses the embedded files, after filling the console's settings into `index.html`.
    fn load(&self, datacenter: &str, dns: &Value) -> Vec<Asset> {
        // The content security policy forbids inline scripts, so the settings are embedded in the
        // HTML as data.
        let settings = json!({
            // `root` is the relative path from the console to the agent's root, where `/v1` is. The
            // console's path has one more slash than it has segments.
            "root": "../".repeat(self.config.path.matches('/').count() - 1),
            "datacenter": datacenter,
            "readOnly": self.config.read_only,
            "dashboard": self.config.dashboard,
            "dns": dns,
        });
        let template = include_str!("files/index.html");
        let index = template.replace("SETTINGS", &escape_html(&settings.to_string()));

        let mut assets: Vec<_> =
            FILES.iter().map(|&(name, text)| Asset::new(name, text.into())).collect();
        assets.push(Asset::new("", index.into()));
        assets
    }
}

impl Asset {
    fn new(name: &'static str, bytes: Bytes) -> Self {
        Self {
            name,
            // The ETag is weak (`W/`), because the plain and the gzipped file share it
            // (RFC 9110 §8.8.1).
            etag: format!("W/\"{:08x}\"", crc32c::crc32c(&bytes)),
            gzipped: gzip(&bytes, Compression::best()),
            bytes,
        }
    }

    fn respond(&self, request: &HeaderMap) -> Response {
        let media_type = match self.name.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("css") => "text/css; charset=utf-8",
            _ => "text/html; charset=utf-8",
        };
        let headers = [
            (CONTENT_TYPE, media_type),
            (CONTENT_SECURITY_POLICY, CSP),
            (REFERRER_POLICY, "no-referrer"),
            // Revalidate every time, so that an upgrade never mixes files from two builds.
            (CACHE_CONTROL, "no-cache"),
            (ETAG, &self.etag),
        ];

        let cached_tags = request.get(IF_NONE_MATCH).and_then(|value| value.to_str().ok());
        // The header may list several tags.
        if cached_tags.is_some_and(|tags| tags.contains(&self.etag)) {
            (StatusCode::NOT_MODIFIED, headers).into_response()
        } else if accepts_gzip(request) {
            let encoding = [(CONTENT_ENCODING, HeaderValue::from_static("gzip"))];
            (headers, encoding, Body::from(self.gzipped.clone())).into_response()
        } else {
            (headers, Body::from(self.bytes.clone())).into_response()
        }
    }
}

/// Translates a path of Consul's UI, such as `dc1/services/web/instances`, into this console's
/// client-side route (the URL fragment) for the same page. Returns `None` if there is no such page.
fn translate_consul_path(path: &str, local_datacenter: &str) -> Option<String> {
    let segments: Vec<_> = path.split('/').collect();
    // The number of leading segments to retain. The rest name tabs of Consul's UI.
    let segment_count = match segments.as_slice() {
        // A single segment could also be a missing file, so only the local datacenter is accepted.
        [datacenter] | [datacenter, ""] if *datacenter == local_datacenter => 1,
        [_, page, ..] if !CONSUL_PAGES.contains(page) => return None,
        // This console shows the overview at the bare datacenter.
        [_, "overview", ..] => 1,
        // Consul's UI shows a key at `kv/<key>/edit`. Drop the `edit`.
        [_, "kv", _, .., "edit"] => segments.len() - 1,
        [_, "kv", ..] => segments.len(),
        // At most the datacenter, the page, and the name of a service or node.
        [_, _, ..] => segments.len().min(3),
        _ => return None,
    };
    Some(segments[..segment_count].join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consul_bookmarks_map_to_the_same_page() {
        for (path, route) in [
            ("dc1", Some("dc1")),
            ("dc2/overview/server-status", Some("dc2")),
            ("dc1/services", Some("dc1/services")),
            ("dc1/services/a%2Fb/instances", Some("dc1/services/a%2Fb")),
            ("dc1/nodes/n1/health-checks", Some("dc1/nodes/n1")),
            ("dc1/kv/app/", Some("dc1/kv/app/")),
            // The key is `app/edit`.
            ("dc1/kv/app/edit/edit", Some("dc1/kv/app/edit")),
            ("dc1/intentions", None),
            ("missing.js", None),
        ] {
            assert_eq!(translate_consul_path(path, "dc1").as_deref(), route, "{path}");
        }
    }

    #[test]
    fn all_files_are_embedded_and_fit_120_kb_gzipped() {
        let console = Console { config: Config::default(), files: OnceLock::new() };
        let files = console.load("dc1", &Value::Null);
        let bytes: usize = files.iter().map(|file| file.gzipped.len()).sum();
        assert!(bytes <= 120_000, "{bytes} bytes");

        let count_files = |folder| {
            let path = format!("{}/src/ui/{folder}", env!("CARGO_MANIFEST_DIR"));
            let entries = std::fs::read_dir(path).unwrap();
            entries.filter(|entry| entry.as_ref().unwrap().path().is_file()).count()
        };
        assert_eq!(count_files("files") + count_files("files/pages"), files.len());
    }
}
