//! The `ui_config` settings.

use std::path::PathBuf;

use herald_document::{Field, keys};

keys! {
    /// The settings of the console.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Path at which the console is served. It may contain letters, digits, `-`, `_` and `/`.
        /// This setting is not needed if a reverse proxy only adds a path prefix.
        /// `ui_config.content_path` is an alias.
        path: String = "/ui/".to_owned() => key_with("ui_content_path", path).shown("UIContentPath"),
        /// Directory of files that are served instead of the console, to anyone and even without
        /// `ui`. `ui_config.dir` is an alias. Default: none.
        directory: Option<PathBuf> => key("ui_dir"),
        /// Hides all buttons in the console that change something. The HTTP API still accepts
        /// writes.
        read_only: bool => key("ui_config.read_only"),
        /// `http` or `https` URL of a dashboard that each service's page links to. The console
        /// substitutes `{{Service.Name}}` and `{{Datacenter}}`.
        dashboard: String => key_with("ui_config.dashboard_url_templates.service", link),
    }
}

/// Reads a path and normalises it to start and end with a slash.
fn path(field: &mut Field<'_>) -> Option<String> {
    let text: String = field.non_empty()?.get()?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/".contains(&byte);
    if !text.bytes().all(is_allowed) {
        return field.reject("the path may contain only letters, digits, '-', '_' and '/'");
    }

    let segments: Vec<_> = text.split('/').filter(|segment| !segment.is_empty()).collect();
    match segments.first() {
        // A console at `/` or under `/v1/` would collide with the API's routes.
        None | Some(&"v1") => field.reject("the path must not be / or under /v1/"),
        Some(_) => Some(format!("/{}/", segments.join("/"))),
    }
}

fn link(field: &mut Field<'_>) -> Option<String> {
    let text: String = field.non_empty()?.get()?;
    if text.starts_with("https://") || text.starts_with("http://") {
        return Some(text);
    }
    field.reject("a link must begin with http:// or https://")
}
