//! `herald kv`: reads, writes, deletes, exports and imports keys.

mod delete;
mod get;
mod put;
mod shared;
mod transfer;

use clap::CommandFactory as _;

use super::{Command, Definition, Exit, commands, dispatch_below};

pub(super) const COMMANDS: [Command; 5] = commands! {
    "delete" => delete::run(delete::Options): "Deletes a key, or all keys with a prefix",
    "export" => transfer::export(transfer::ExportOptions): "Prints keys as JSON",
    "get" => get::run(get::Options): "Shows a key, or all keys with a prefix",
    "import" => transfer::import(transfer::ImportOptions): "Imports keys from an export",
    "put" => put::run(put::Options): "Writes a key",
};

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let about = "Reads, writes and deletes keys.";
    dispatch_below("kv", about, &COMMANDS, arguments)
}
