//! `herald acl templated-policy`: the built-in rules that tokens and roles can be granted.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use itertools::Itertools as _;
use serde_json::{Value, json};

use herald_acl::response::TemplateDescription;
use herald_http_client::{Method, encode};

use super::client::AclFlags;
use super::format::{OutputFlags, print_as};
use super::grants::variables;
use super::kind::{POLICY, decode};
use crate::cli::output::FormatFlag;
use crate::cli::text::escape;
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
    let client = options.acl.client()?;
    let templates =
        client.get("templated-policies").context("Failed to retrieve the templated policy list")?;
    print_as(options.format, &templates, || {
        let by_name: BTreeMap<String, TemplateDescription> = decode(&templates)?;
        Ok(by_name.values().map(|template| escape(&template.name)).join("\n"))
    })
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
    let client = options.acl.client()?;
    let template = client.get(&path).context("Error reading the templated policy")?;
    print_as(options.format, &template, || Ok(describe(&decode::<TemplateDescription>(&template)?)))
}

fn describe(template: &TemplateDescription) -> String {
    let name = escape(&template.name);
    let description = escape(&template.description);
    let rules = template.rules.trim();
    // The name is the only variable that a template can have.
    let variables =
        if rules.contains("{{.Name}}") { "name (required, as in -var name:web)" } else { "none" };
    format!(
        "Name:            {name}\nDescription:     {description}\n\
         Input variables: {variables}\nRaw Template:\n{rules}"
    )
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
    let body = match variables(options.var.as_deref())? {
        // The endpoint needs a body even if the template has no variables.
        Value::Null => json!({}),
        given => given,
    };

    let client = options.acl.client()?;
    let policy =
        client.send(Method::POST, &path, &body).context("Error previewing the templated policy")?;
    options.output.print(&POLICY, &policy)
}
