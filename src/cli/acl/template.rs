//! `herald acl templated-policy`: the built-in rules that tokens and roles can be granted.

use anyhow::{Context, Result};
use itertools::Itertools as _;
use serde_json::json;

use herald_http_client::{Method, encode};

use super::client::AclFlags;
use super::format::{FormatFlag, OutputFlags, text};
use super::grants::variables;
use super::kind::POLICY;
use crate::cli::{Command, commands};

pub(super) const COMMANDS: [Command; 3] = commands! {
    "list" => list(ListOptions): "Lists templated policies",
    "preview" => preview(PreviewOptions): "Shows the rules that a templated policy grants",
    "read" => read(ReadOptions): "Shows a templated policy",
};

const MISSING_NAME: &str = "Must specify the -name parameter";

/// Prints the names of the templated policies.
#[derive(clap::Parser)]
struct ListOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    format: FormatFlag,
}

fn list(options: &ListOptions) -> Result<()> {
    let all = options.acl.client()?.get("templated-policies");
    let all = all.context("Failed to retrieve the templated policy list")?;
    let templates = all.as_object().into_iter().flat_map(|it| it.values());
    let mut names = templates.map(|it| text(&it["TemplateName"]));
    options.format.print(&all, || names.join("\n"))
}

/// Prints a templated policy, with its variables and the template of its rules.
#[derive(clap::Parser)]
struct ReadOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Name of the templated policy, such as `builtin/service`.
    #[arg(long, value_name = "name")]
    name: Option<String>,
}

fn read(options: &ReadOptions) -> Result<()> {
    let name = options.name.as_deref().context(MISSING_NAME)?;
    let path = format!("templated-policy/name/{}", encode(name));
    let template = options.acl.client()?.get(&path);
    let template = template.context("Error reading the templated policy")?;
    let rules = template["Template"].as_str().unwrap_or_default().trim();
    let variables =
        if rules.contains("{{.Name}}") { "name (required, as in -var name:web)" } else { "none" };
    options.format.print(&template, || {
        let [name, description] = ["TemplateName", "Description"].map(|it| text(&template[it]));
        format!(
            "Name:            {name}\nDescription:     {description}\n\
             Input variables: {variables}\nRaw Template:\n{rules}"
        )
    })
}

/// Prints the policy that results from a templated policy and its variable.
#[derive(clap::Parser)]
struct PreviewOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    /// Name of the templated policy, such as `builtin/service`.
    #[arg(long, value_name = "name")]
    name: Option<String>,
    /// Variable of the templated policy, as `name:web`.
    #[arg(long, value_name = "name:value")]
    var: Option<String>,
}

fn preview(options: &PreviewOptions) -> Result<()> {
    let name = options.name.as_deref().context(MISSING_NAME)?;
    let path = format!("templated-policy/preview/{}", encode(name));
    // The endpoint needs a body even if the template has no variables.
    let body = Some(variables(options.var.as_deref())?).filter(|it| !it.is_null());
    let body = body.unwrap_or_else(|| json!({}));
    let policy = options.acl.client()?.send(Method::POST, &path, &body);
    let policy = policy.context("Error previewing the templated policy")?;
    options.output.print(&POLICY, &policy)
}
