//! `herald operator upgrade`: whether the servers can go back to the previous release.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use herald_api::methods::operator::Upgrade;
use herald_http_client::Method;
use herald_wire::json;

use super::target::Target;
use crate::cli::output::{FormatFlag, print_json};
use crate::cli::table::{row, table};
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
    #[command(flatten)]
    format: FormatFlag,
}

fn status(options: &StatusOptions) -> Result<()> {
    let upgrade: Upgrade =
        options.target.get("upgrade").context("Error reading the upgrade's status")?;
    if options.format.is_json() {
        print_json(&json!(upgrade));
        return Ok(());
    }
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
    let upgrade: Upgrade = options
        .target
        .request(Method::PUT, "upgrade/finalize", Vec::new(), &Value::Null)
        .context("Error finalizing the upgrade")?;
    print_upgrade(&upgrade);
    Ok(())
}

fn print_upgrade(upgrade: &Upgrade) {
    print(&table(&[
        row!["Format:", upgrade.format],
        row!["Latest format:", upgrade.latest_format],
        row!["Rollback:", describe(upgrade)],
    ]));
}

/// Says whether the servers can go back to the previous release, and until when.
pub(in crate::cli) fn describe(upgrade: &Upgrade) -> String {
    if !upgrade.can_go_back {
        format!("not possible, the data needs herald {} or later", upgrade.release)
    } else if !upgrade.outdated.is_empty() {
        format!("possible; not upgraded yet: {}", upgrade.outdated.join(", "))
    } else if let Some(delay) = json::duration(&upgrade.finalize_in) {
        // After `delay`, the cluster finalizes the upgrade by itself.
        format!("possible for {delay} or until `herald operator upgrade finalize`")
    } else {
        "possible until `herald operator upgrade finalize`".to_owned()
    }
}
