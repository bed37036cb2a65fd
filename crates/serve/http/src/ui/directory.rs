//! Serves an operator's own web UI from a directory (`ui_dir`), to callers without a token.
//!
//! **Invariant**: only regular files within the directory are served, even if a name is a symbolic
//! link that leads elsewhere. A path with a segment that starts with a dot is never served.

use std::fs;
use std::path::{Path, PathBuf};

use axum::http::Uri;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use tokio::sync::Semaphore;

use crate::blocking::run_blocking;
use crate::error::{ApiError, ApiResult};
use crate::query::decode_percent;

/// Maximum size of a file, which is read into memory as a whole.
const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum number of files that are read at once.
const MAX_READS: usize = 4;
const INDEX: &str = "index.html";

/// A directory of static files.
pub(super) struct UiDirectory {
    root: PathBuf,
    /// The URL path of `root`, with a slash at both ends.
    prefix: String,
    reads: Semaphore,
}

impl UiDirectory {
    pub(super) fn new(root: PathBuf, prefix: String) -> Self {
        Self { root, prefix, reads: Semaphore::new(MAX_READS) }
    }

    /// Responds with the file at `uri`.
    ///
    /// # Errors
    /// 404 if the file may not be served, and 500 if it is too large or cannot be read.
    pub(super) async fn serve(&self, uri: Uri) -> ApiResult<Response> {
        let encoded = uri.path().strip_prefix(self.prefix.as_str());
        let name = decode_percent(encoded.unwrap_or_default())?;
        let root = self.root.clone();
        let _permit = self.reads.acquire().await.map_err(|_| ApiError::stopping())?;
        run_blocking(move || read(&root, &name)).await?
    }
}

fn read(root: &Path, name: &str) -> ApiResult<Response> {
    let not_found = || ApiError::not_found("ui_dir has no such file");
    let path = resolve(root, name).ok_or_else(not_found)?;
    let metadata = path.metadata().map_err(|_| not_found())?;
    // Reading a pipe or a device might never end.
    if !metadata.is_file() {
        return Err(not_found());
    }
    if metadata.len() > MAX_FILE_BYTES {
        let text = format!("the file has more than {MAX_FILE_BYTES} bytes");
        return Err(ApiError::internal(text));
    }

    let bytes = fs::read(&path)
        .map_err(|error| ApiError::internal(format!("cannot read the file: {error}")))?;
    let headers = [
        (CONTENT_TYPE, media_type(&path)),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-cache"),
    ];
    Ok((headers, bytes).into_response())
}

/// Returns the real path of the file for `name`, or `None` if it is hidden or outside `root`.
fn resolve(root: &Path, name: &str) -> Option<PathBuf> {
    // Resolve the root for each request, because it may be a symbolic link that a deployment points
    // to a new directory.
    let root = root.canonicalize().ok()?;
    let mut path = root.clone();
    for segment in name.split('/').filter(|segment| !segment.is_empty()) {
        if segment.starts_with('.') {
            return None;
        }
        path.push(segment);
    }

    if path.is_dir() {
        path.push(INDEX);
    }
    // As in Consul, serve the top-level `index.html` if the file does not exist. The path is then
    // taken to be a page that the application routes in the browser.
    if !path.exists() {
        path = root.join(INDEX);
    }

    // A symbolic link may lead out of the directory.
    let real = path.canonicalize().ok()?;
    real.starts_with(&root).then_some(real)
}

fn media_type(path: &Path) -> &'static str {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    match extension.to_str().unwrap_or_default() {
        "html" | "htm" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "txt" => "text/plain; charset=utf-8",
        "json" | "map" => "application/json",
        "wasm" => "application/wasm",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "ico" => "image/x-icon",
        "woff" => "font/woff",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    }
}
