//! `herald kv export` and `herald kv import`: convert keys to and from a JSON list.

use anyhow::{Context, Result, bail, ensure};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::ser::{PrettyFormatter, Serializer};

use herald_client::kv::Condition;

use super::shared::{KvFlags, READ_FAILED, decode_base64, key_argument};
use crate::cli::data::{load_data, print_line};
use crate::cli::{block_on, progress};

/// One key of an export.
#[derive(Serialize, Deserialize)]
struct ExportEntry {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Flags", default)]
    flags: u64,
    /// The value in base64.
    #[serde(alias = "Value")]
    value: Option<String>,
}

/// One key of an import, with its full name and its decoded value.
struct ImportEntry {
    key: String,
    flags: u64,
    value: Vec<u8>,
}

/// Prints the keys that start with a prefix, with flags and values, as JSON for `herald kv import`.
#[derive(Debug, clap::Parser)]
pub(super) struct ExportOptions {
    #[command(flatten)]
    store: KvFlags,
    /// The prefix to export; all keys if omitted.
    prefix: Vec<String>,
}

pub(super) fn export(options: &ExportOptions) -> Result<()> {
    let prefix = key_argument(&options.prefix)?.unwrap_or_default();
    let client = options.store.client()?;
    let listed = block_on(client.list(prefix, None))?.context(READ_FAILED)?;
    let entries = listed.content.into_iter().map(|entry| ExportEntry {
        key: entry.key,
        flags: entry.flags,
        value: Some(BASE64.encode(&entry.value)),
    });

    let mut json = Vec::new();
    // Indent with tabs, as Consul's exports do.
    let mut serializer = Serializer::with_formatter(&mut json, PrettyFormatter::with_indent(b"\t"));
    serde::Serializer::collect_seq(&mut serializer, entries)?;
    print_line(&json)
}

/// Writes the keys printed by `herald kv export`, one at a time. If the data is malformed, nothing
/// is written. If the agent rejects a key, the import stops there.
#[derive(Debug, clap::Parser)]
pub(super) struct ImportOptions {
    #[command(flatten)]
    store: KvFlags,
    /// Write the keys under this prefix.
    #[arg(long, value_name = "prefix", default_value = "")]
    prefix: String,
    /// The JSON itself, @file, or - for standard input.
    data: Vec<String>,
}

pub(super) fn import(options: &ImportOptions) -> Result<()> {
    block_on(options.import())?
}

impl ImportOptions {
    async fn import(&self) -> Result<()> {
        // Everything is validated before the first write.
        let mut entries = Vec::new();
        for exported in self.entries()? {
            entries.push(self.decode(exported)?);
        }

        let client = self.store.client()?;
        let progress = progress::items("Importing keys", entries.len());
        for ImportEntry { key, flags, value } in entries {
            client
                .put(&key, &value, flags, Condition::Always)
                .await
                .with_context(|| write_error(&key))?;
            progress.inc(1);
            progress.suspend(|| print_line(format!("Imported: {key}").as_bytes()))?;
        }
        Ok(())
    }

    /// Decodes the value of an entry, and puts `-prefix` before its key.
    fn decode(&self, exported: ExportEntry) -> Result<ImportEntry> {
        let value = decode_base64(exported.value.unwrap_or_default().into_bytes())
            .with_context(|| format!("Error base 64 decoding value for key {}", exported.key))?;
        let key = match self.prefix.trim_matches('/') {
            "" => exported.key,
            prefix => format!("{prefix}/{}", exported.key),
        };
        ensure!(!key.is_empty(), "{}: Missing key name", write_error(&key));
        Ok(ImportEntry { key, flags: exported.flags, value })
    }

    /// Loads and parses the export that the argument names.
    fn entries(&self) -> Result<Vec<ExportEntry>> {
        let json = match self.data.as_slice() {
            [] => bail!("Error! Missing DATA argument"),
            [data] if data.is_empty() => bail!("Error! Empty DATA argument"),
            [data] => load_data(data)?,
            all => bail!("Error! Too many arguments (expected 1, got {})", all.len()),
        };
        // Accept `null` as an empty export, as Go's JSON decoder does.
        let entries: Option<_> = serde_json::from_slice(&json).context("Cannot unmarshal data")?;
        Ok(entries.unwrap_or_default())
    }
}

fn write_error(key: &str) -> String {
    format!("Error! Failed writing data for key {key}")
}
