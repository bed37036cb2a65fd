//! `herald members`: the members of the cluster.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use itertools::Itertools as _;
use serde::Deserialize;
use serde_json::{Value, json};

use herald_agent::OPEN_NOTICE;
use herald_gossip::tags;
use herald_http_client::{Target, encode};

use super::acl::report_missing_permission;
use super::connection::{ConnectionFlags, parameter, with_query};
use super::exit::Exit;
use super::output::{FormatFlag, print_json};
use super::table::{health_table, row};
use super::text::format_pairs;
use super::{block_on, print};

// Serf's numeric member states, as in the field `Status` of `/v1/agent/members`.
const STATUS_ALIVE: u8 = 1;
const STATUS_LEAVING: u8 = 2;
const STATUS_LEFT: u8 = 3;
const STATUS_FAILED: u8 = 4;

/// Position of the column `Status` in the table.
const STATUS_COLUMN: usize = 2;
/// Exit code if no member is listed, as in Consul.
const EXIT_NO_MEMBERS: u8 = 2;

/// Lists the members of the cluster, as seen by an agent.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// List the servers of all datacenters.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    wan: bool,
    /// Show all tags.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    detailed: bool,
    /// List only members whose status matches this regular expression.
    #[arg(long, value_name = "expression", default_value = ".*")]
    status: String,
    /// List only members that match this filter expression, such as `Tags.role == consul`.
    #[arg(long, value_name = "expression")]
    filter: Option<String>,
    /// List only members of this network segment.
    #[arg(long, value_name = "name", default_value = "_all", hide = true)]
    segment: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Member {
    pub(super) name: String,
    addr: String,
    port: u16,
    tags: BTreeMap<String, String>,
    status: u8,
    /// The version of the gossip protocol that the member currently speaks.
    protocol_cur: u8,
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    let status_pattern =
        herald_types::Pattern::new(&options.status).context("Failed to compile status regexp")?;
    let client = options.connection.client()?;

    // An agent that is not in the WAN pool returns `null`.
    let response: Option<Vec<Member>> =
        block_on(client.get(&options.path()))?.context("Error retrieving members")?;
    // An empty list may mean that ACLs hide the members.
    if response.as_ref().is_some_and(Vec::is_empty) {
        report_missing_permission(&client, &["node:read"]);
    }
    let mut members = response.unwrap_or_default();
    report_if_open(&members);

    members.retain(|member| status_pattern.is_match(member.status()));
    for member in &mut members {
        member.label_segment();
    }
    members.sort_by(|left, right| left.sort_key().cmp(&right.sort_key()));

    if options.format.is_json() {
        print_json(&members.iter().map(Member::to_json).collect::<Value>());
    } else if !members.is_empty() {
        print(&members_table(&members, options));
    }
    if members.is_empty() { Err(Exit::Code(EXIT_NO_MEMBERS)) } else { Ok(()) }
}

fn members_table(members: &[Member], options: &Options) -> String {
    let mut rows = Vec::new();
    if options.detailed {
        rows.push(row!["Node", "Address", "Status", "Tags"]);
        rows.extend(members.iter().map(Member::detailed_row));
    } else {
        rows.push(row!["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Segment"]);
        rows.extend(members.iter().map(Member::summary_row));
    }
    health_table(&rows, &[STATUS_COLUMN])
}

impl Options {
    fn path(&self) -> String {
        let mut parameters = vec![format!("segment={}", encode(&self.segment))];
        if self.wan {
            parameters.push("wan=1".to_owned());
        }
        parameters.extend(parameter("filter", self.filter.as_slice()));
        with_query("/v1/agent/members", &parameters)
    }
}

/// Prints a notice if an alive server reports that the cluster is open, that is, admits agents
/// without a join secret. The notice goes to standard error, which scripts do not parse.
pub(super) fn report_if_open(members: &[Member]) {
    if members.iter().any(|member| member.is_alive() && member.tags.contains_key(tags::OPEN)) {
        eprintln!("{OPEN_NOTICE}");
    }
}

/// Describes each of the alive `members` whose TLS settings keep it from calling a server.
pub(super) fn tls_mismatches(members: &[Member]) -> Vec<String> {
    let alive = members.iter().filter(|member| member.is_alive());
    let found = tags::tls_mismatches(alive.map(|member| (member.name.as_str(), &member.tags)));
    found.iter().map(ToString::to_string).sorted().collect()
}

impl Member {
    /// Returns whether the agent runs without gossip, and so has no port.
    pub(super) fn lacks_gossip(&self) -> bool {
        self.port == 0
    }

    pub(super) fn status(&self) -> &'static str {
        match self.status {
            STATUS_ALIVE => "alive",
            STATUS_LEAVING => "leaving",
            STATUS_LEFT => "left",
            STATUS_FAILED => "failed",
            _ => "none",
        }
    }

    pub(super) fn is_alive(&self) -> bool {
        self.status == STATUS_ALIVE
    }

    pub(super) fn has_failed(&self) -> bool {
        self.status == STATUS_FAILED
    }

    fn address(&self) -> Target {
        Target::new(&self.addr, self.port)
    }

    /// Returns the value of a tag, or an empty string if the member does not have it.
    pub(super) fn tag(&self, name: &str) -> &str {
        self.tags.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Returns the member's `impl` tag, which herald sets to its name and version. Without that
    /// tag, returns the member's Consul version.
    fn build(&self) -> &str {
        match self.tag("impl") {
            // The `build` tag has the form `version:revision`.
            "" => self.tag("build").split(':').next().unwrap_or_default(),
            implementation => implementation,
        }
    }

    /// Replaces the segment tag with its display name: `<all>` for servers, and `<default>` for the
    /// unnamed segment.
    fn label_segment(&mut self) {
        let name = match (self.tag("role"), self.tag("segment")) {
            // The role of a server is `consul`.
            ("consul", _) => "<all>",
            (_, "") => "<default>",
            _ => return,
        };
        self.tags.insert("segment".to_owned(), name.to_owned());
    }

    /// Returns the sort key: servers first, then by segment, then by name.
    fn sort_key(&self) -> (&str, &str) {
        // This order relies on the names that `label_segment` gives: `<all>` sorts before
        // `<default>`.
        (self.tag("segment"), &self.name)
    }

    fn kind(&self) -> &'static str {
        match self.tag("role") {
            "consul" => "server",
            "node" => "client",
            _ => "unknown",
        }
    }

    fn to_json(&self) -> Value {
        json!({
            "Node": self.name,
            "Address": self.address().to_string(),
            "Status": self.status(),
            "Type": self.kind(),
            "Build": self.build(),
            "Protocol": self.protocol_cur,
            "Datacenter": self.tag("dc"),
            "Tags": self.tags,
        })
    }

    fn summary_row(&self) -> Vec<String> {
        let kind = self.kind();
        let mut cells = row![self.name, self.address(), self.status(), kind];
        // A member with an unknown role is some other program built on Serf, whose tags mean
        // something else.
        if kind != "unknown" {
            cells.extend(row![
                self.build(),
                self.protocol_cur,
                self.tag("dc"),
                self.tag("segment")
            ]);
        }
        cells
    }

    fn detailed_row(&self) -> Vec<String> {
        let tags = format_pairs(&self.tags, ",");
        row![self.name, self.address(), self.status(), tags]
    }
}
