//! `herald version`.

use serde_json::json;

use herald_agent::{REVISION, build_date};
use herald_types::CONSUL_VERSION;

use super::exit::Exit;
use super::output::{FormatFlag, print_json};
use super::{VERSION, environment, flags, print};

/// Prints the version.
///
/// Through a link named `consul`, the first line is `Consul v` and the Consul version that herald
/// reports. In JSON, `Version` is always that version, and `HeraldVersion` is herald's own.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    format: FormatFlag,
}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let options: Options = flags::parse("version", arguments)?;
    if options.format.is_json() {
        print_json(&as_json());
        return Ok(());
    }
    let text = if environment::is_started_as_consul() {
        format!(
            "Consul v{CONSUL_VERSION}\nThis is herald v{VERSION}, started through a link named consul\n"
        )
    } else {
        format!("herald v{VERSION}\nReports itself to clients as Consul v{CONSUL_VERSION}\n")
    };
    print(&text);
    Ok(())
}

/// Returns the object that `consul version -format=json` prints.
fn as_json() -> serde_json::Value {
    let mut version = json!({
        "Version": CONSUL_VERSION.to_string(),
        "HeraldVersion": VERSION,
        "Revision": REVISION,
        "Prerelease": "",
        // The protocol versions that `herald agent -protocol` accepts.
        "RPC": {"Default": 2, "Min": 2, "Max": 3},
    });
    // Omit an unknown date: Go programs parse this field as a time, and reject an empty string.
    let date = build_date();
    if !date.is_empty() {
        version["BuildDate"] = date.into();
    }
    version
}
