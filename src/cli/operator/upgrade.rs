//! `herald operator upgrade`: whether the servers can go back to the previous release.

use anyhow::{Context, Result};
use itertools::Itertools as _;
use serde_json::Value;

use herald_http_client::Method;

use super::target::Target;
use crate::cli::table::{row, table};
use crate::cli::text::{items, plain};
use crate::cli::{Command, commands, print};

pub(super) const COMMANDS: [Command; 2] = commands! {
    "finalize" => finalize(FinalizeOptions): "Switches to the data format of this release",
    "status" => status(StatusOptions): "Shows whether the servers can go back",
};

/// Shows the cluster's data format, and whether the servers can still go back to the previous release.
#[derive(Debug, clap::Parser)]
struct StatusOptions {
    #[command(flatten)]
    target: Target,
}

fn status(options: &StatusOptions) -> Result<()> {
    let upgrade = options.target.get("upgrade").context("Error reading the upgrade's status")?;
    print_upgrade(&upgrade);
    Ok(())
}

/// Switches the cluster to the data format of this release, which enables the features that need it.
/// Earlier releases cannot run on the servers' data afterwards, so save a snapshot first. All servers
/// must have been upgraded.
#[derive(Debug, clap::Parser)]
struct FinalizeOptions {
    #[command(flatten)]
    target: Target,
}

fn finalize(options: &FinalizeOptions) -> Result<()> {
    let upgrade = options
        .target
        .request(Method::PUT, "upgrade/finalize", Vec::new(), &Value::Null)
        .context("Error finalizing the upgrade")?;
    print_upgrade(&upgrade);
    Ok(())
}

fn print_upgrade(upgrade: &Value) {
    print(&table(&[
        row!["Format:", upgrade["Format"]],
        row!["Latest format:", upgrade["LatestFormat"]],
        row!["Rollback:", describe(upgrade)],
    ]));
}

/// Says whether the servers can go back to the previous release, and until when.
pub(in crate::cli) fn describe(upgrade: &Value) -> String {
    let outdated = items(&upgrade["Outdated"]);
    let delay = plain(&upgrade["FinalizeIn"]);
    if upgrade["CanGoBack"] != true {
        format!("not possible, the data needs herald {} or later", plain(&upgrade["Release"]))
    } else if !outdated.is_empty() {
        format!("possible; not upgraded yet: {}", outdated.iter().map(plain).join(", "))
    } else if delay.is_empty() {
        "possible until `herald operator upgrade finalize`".to_owned()
    } else {
        format!("possible for {delay} or until `herald operator upgrade finalize`")
    }
}
