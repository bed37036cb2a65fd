//! `herald kv`: reads, writes, deletes, exports and imports keys.

mod delete;
mod export_import;
mod get;
mod put;
mod shared;

use super::{Command, commands};

// Each entry is `"subcommand" => function(its options): "summary for the help"`.
pub(super) const COMMANDS: [Command; 5] = commands! {
    "delete" => delete::run(delete::Options): "Deletes a key, or all keys with a prefix",
    "export" => export_import::export(export_import::ExportOptions): "Prints keys as JSON",
    "get" => get::run(get::Options): "Shows a key, or all keys with a prefix",
    "import" => export_import::import(export_import::ImportOptions): "Imports keys from an export",
    "put" => put::run(put::Options): "Writes a key",
};
