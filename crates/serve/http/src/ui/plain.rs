//! `/ui/plain`: a server-rendered page for browsers without JavaScript.
//!
//! **Invariant**: all untrusted text goes through [`escape_html`], and the content security policy
//! allows neither scripts nor inline styles, so a name like `<script>` is harmless.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY};
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};

use herald_api::CatalogSubset;
use herald_api::methods::status::Leader;
use herald_http_client::encode;
use herald_store as store;
use herald_store::catalog::{Instance, NodeEntry, ServiceEntry};
use herald_types::{Consistency, Member, Status};

use crate::blocking::run_blocking;
use crate::error::ApiResult;
use crate::extract::LocalCall;
use crate::server::path::escape_html;

/// Maximum number of rows in each table.
const MAX_ROWS: usize = 500;
/// Maximum number of instances examined to compute the health of all services.
const MAX_INSTANCES: usize = 50_000;
const CSP: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; style-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
);
const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");

/// `GET /ui/plain`: shows services, nodes, members and the leader. `?name=` filters by substring.
///
/// # Errors
/// 500: a client agent cannot reach a server.
pub(super) async fn page(LocalCall(call): LocalCall, uri: Uri) -> ApiResult<Response> {
    // The page is not filtered.
    call.authorize(&[
        herald_api::Resource::Service.read_all(),
        herald_api::Resource::Node.read_all(),
    ])
    .await?;
    let (app, mut context, query) = (call.app, call.context, call.query);
    // Use a stale read, so that the page also works without a leader.
    context.consistency = Consistency::Stale;
    let leader = app.api.lookup::<Leader>(&context).await?;
    let node = &app.control.description().node;
    let page = Page {
        state: app.api.fetch_catalog(&context, CatalogSubset::All).await?,
        // Each `/` after the first puts this page one level further below the agent's root URL.
        root: "../".repeat(uri.path().matches('/').count() - 1),
        name_filter: query.get("name").unwrap_or_default().to_ascii_lowercase(),
        title: format!("{node} in {}", app.api.datacenter()),
        leader: Some(leader).filter(|address| !address.is_empty()),
        // `false` selects the LAN pool.
        members: app.control.members(false),
    };
    // Rendering walks the catalog, which may be large, so keep it off the async workers.
    let html = run_blocking(move || page.render()).await?;
    let headers = [
        (CONTENT_TYPE, HTML),
        (CONTENT_SECURITY_POLICY, CSP),
        (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    ];
    Ok((headers, Body::from(html)).into_response())
}

/// The data shown on the page.
struct Page {
    state: Arc<store::State>,
    /// The relative path from this page to the agent's root, such as `../`.
    root: String,
    name_filter: String,
    title: String,
    leader: Option<String>,
    members: Vec<Member>,
}

impl Page {
    fn render(&self) -> String {
        let title = escape_html(&self.title);
        let leader = escape_html(self.leader.as_deref().unwrap_or("none"));
        format!(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <title>{title} - herald</title>\n<link rel=\"stylesheet\" href=\"console.css\">\n\
             </head>\n<body>\n<header><h1>herald</h1><p>{title}, leader {leader}, index {index}</p>\n\
             <form action=\"plain\"><input type=\"search\" name=\"name\" value=\"{wanted}\" \
             placeholder=\"part of a name\" aria-label=\"part of a name\"> \
             <button>show</button></form></header>\n<main>\n{services}{nodes}{members}</main>\n\
             </body>\n</html>\n",
            index = self.state.latest_index(),
            wanted = escape_html(&self.name_filter),
            services = self.services(),
            nodes = self.nodes(),
            members = self.members(),
        )
    }

    fn matches_filter(&self, name: &str) -> bool {
        name.to_ascii_lowercase().contains(&self.name_filter)
    }

    fn services(&self) -> String {
        // The number of instances that may still be examined.
        let mut budget = MAX_INSTANCES;
        let services = self.state.catalog.services();
        let matching = services.filter(|entry| self.matches_filter(entry.name.as_str()));
        let row = |entry: &Arc<ServiceEntry>| {
            let health = match budget.checked_sub(entry.len()) {
                // The service has more instances than the budget has left. Show its health as
                // unknown, to bound the cost of one page.
                None => ["?"; 3].map(str::to_owned),
                Some(budget_left) => {
                    budget = budget_left;
                    self.health(entry).map(|count| count.to_string())
                }
            };
            let tags = entry.tags().join(", ");
            let [passing, warning, critical] = health;
            vec![
                link("health/service", entry.name.as_str(), &self.root),
                entry.len().to_string(),
                status_count("passing", &passing),
                status_count("warning", &warning),
                status_count("critical", &critical),
                escape_html(&tags),
            ]
        };
        let headings = ["Service", "Instances", "Passing", "Warning", "Critical", "Tags"];
        table("Services", &headings, matching.map(row))
    }

    /// Counts the passing, warning and critical instances of a service.
    fn health(&self, entry: &ServiceEntry) -> [usize; 3] {
        let mut counts = [0; 3];
        let [passing, warning, critical] = &mut counts;
        for instance in entry.instances() {
            let node = self.state.catalog.node(&instance.node);
            match worst_status(node.map(|node| &**node), instance) {
                Status::Passing => *passing += 1,
                Status::Warning => *warning += 1,
                Status::Critical => *critical += 1,
            }
        }
        counts
    }

    fn nodes(&self) -> String {
        let nodes = self.state.catalog.nodes();
        let matching = nodes.filter(|entry| self.matches_filter(entry.node.name.as_str()));
        let row = |entry: &Arc<NodeEntry>| {
            let checks = entry.checks().map(|entry| entry.check.status);
            let health = checks.max().unwrap_or(Status::Passing).as_str();
            vec![
                link("internal/ui/node", entry.node.name.as_str(), &self.root),
                escape_html(&entry.node.address.to_string()),
                entry.instances().count().to_string(),
                format!("<span class=\"{health}\">{health}</span>"),
            ]
        };
        let headings = ["Node", "Address", "Services", "Worst check"];
        table("Nodes", &headings, matching.map(row))
    }

    fn members(&self) -> String {
        let members = self.members.iter();
        let matching = members.filter(|member| self.matches_filter(&member.name));
        let row = |member: &Member| {
            let role = member.tags.get("role").map_or("", String::as_str);
            vec![
                escape_html(&member.name),
                SocketAddr::new(member.address, member.port).to_string(),
                member.status.as_str().to_owned(),
                // Servers have the gossip role `consul`.
                escape_html(if role == "consul" { "server" } else { "client" }),
            ]
        };
        let headings = ["Member", "Address", "Status", "Role"];
        table("Members", &headings, matching.map(row))
    }
}

/// Returns the worst status among the checks of the instance and its node.
fn worst_status(node: Option<&NodeEntry>, instance: &Instance) -> Status {
    let node_checks = node.into_iter().flat_map(NodeEntry::node_checks);
    let checks = node_checks.chain(&instance.checks);
    let statuses = checks.map(|entry| entry.check.status);
    statuses.max().unwrap_or(Status::Passing)
}

/// Renders `name` as a link to the API endpoint below `path` that lists its checks. `root` is the
/// relative URL of the agent's root.
fn link(path: &str, name: &str, root: &str) -> String {
    let (target, name) = (encode(name), escape_html(name));
    format!("<a href=\"{root}v1/{path}/{target}?pretty&amp;stale\">{name}</a>")
}

/// Renders a count in the colour of its status, dimmed if it is zero.
fn status_count(status: &str, count: &str) -> String {
    let class = if count == "0" { "dim" } else { status };
    format!("<span class=\"{class}\">{count}</span>")
}

/// Renders a table from cells that are already HTML, with a note if it is truncated.
fn table(title: &str, headings: &[&str], mut rows: impl Iterator<Item = Vec<String>>) -> String {
    let render_row =
        |cells: Vec<String>| format!("<tr><td>{}</td></tr>\n", cells.join("</td><td>"));
    let shown: Vec<_> = rows.by_ref().take(MAX_ROWS).map(render_row).collect();
    // Count the remaining rows for the heading.
    let total = shown.len() + rows.count();
    let content = if total == 0 {
        "<p>none</p>".to_owned()
    } else {
        let (head, body) = (headings.join("</th><th>"), shown.concat());
        format!("<table><thead><tr><th>{head}</th></tr></thead><tbody>\n{body}</tbody></table>")
    };
    let note = if total > MAX_ROWS {
        format!("<p>the first {MAX_ROWS} of {total}; filter by name to see others</p>")
    } else {
        String::new()
    };
    format!("<section><h2>{title} <small>{total}</small></h2>\n{content}{note}</section>\n")
}
