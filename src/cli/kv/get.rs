//! `herald kv get`: shows a key, or the keys with a prefix.

use anyhow::{Context, Result, ensure};
use data_encoding::BASE64;
use serde_json::{Value, json};

use herald_client::kv::Entry;

use super::shared::{KvFlags, MISSING_KEY, READ_FAILED, key_argument};
use crate::cli::block_on;
use crate::cli::data::print_line;
use crate::cli::output::{FormatFlag, format_json};

/// The column at which `-detailed` prints the value of each field.
const VALUE_COLUMN: usize = 17;

/// Prints the value of a key, and fails if it does not exist. With -recurse or -keys it lists all
/// keys that start with a prefix. In JSON, values are always in base64.
#[derive(Debug, clap::Parser)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct Options {
    #[command(flatten)]
    store: KvFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Show values in base64.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    base64: bool,
    /// Also show indexes, flags and the session that holds the key's lock.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    detailed: bool,
    /// Show only the names of the keys with this prefix, up to the next separator.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    keys: bool,
    /// Show all keys with this prefix, as key:value.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    recurse: bool,
    /// With -keys, names are cut off after this separator. An empty separator shows the full names.
    #[arg(long, value_name = "text", default_value = "/")]
    separator: String,
    /// The key, or the prefix.
    key: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    block_on(options.get())?
}

impl Options {
    async fn get(&self) -> Result<()> {
        let key = key_argument(&self.key)?.unwrap_or_default();
        // An empty prefix is valid and lists everything.
        ensure!(self.keys || self.recurse || !key.is_empty(), MISSING_KEY);
        let client = self.store.client()?;

        if self.keys {
            let names = client.keys(key, &self.separator, None).await.context(READ_FAILED)?.content;
            if self.format.is_json() {
                return print_line(format_json(&json!(names)).as_bytes());
            }
            for name in names {
                print_line(name.as_bytes())?;
            }
            return Ok(());
        }

        let entries = if self.recurse {
            client.list(key, None).await.context(READ_FAILED)?.content
        } else {
            let entry = client.get(key, None).await.context(READ_FAILED)?.content;
            vec![entry.with_context(|| format!("Error! No key exists at: {key}"))?]
        };
        if self.format.is_json() {
            let listed: Value = entries.iter().map(entry_json).collect();
            let shown = if self.recurse { &listed } else { &listed[0] };
            return print_line(format_json(shown).as_bytes());
        }
        for (position, entry) in entries.into_iter().enumerate() {
            // With `-detailed`, a blank line separates the entries.
            if self.detailed && position > 0 {
                print_line(b"")?;
            }
            print_line(&self.show(entry))?;
        }
        Ok(())
    }

    /// Formats one entry for output: its value, preceded by its metadata or key if the flags ask
    /// for that.
    fn show(&self, entry: Entry) -> Vec<u8> {
        let label = if self.detailed {
            details(&entry)
        } else if self.recurse {
            format!("{}:", entry.key)
        } else {
            String::new()
        };
        let value =
            if self.base64 { BASE64.encode(&entry.value).into_bytes() } else { entry.value };
        // The result is bytes rather than a string, because a value need not be UTF-8.
        [label.into_bytes(), value].concat()
    }
}

fn entry_json(entry: &Entry) -> Value {
    json!({
        "CreateIndex": entry.create_index,
        "Flags": entry.flags,
        "Key": entry.key,
        "LockIndex": entry.lock_index,
        "ModifyIndex": entry.modify_index,
        "Session": entry.session,
        "Value": BASE64.encode(&entry.value),
    })
}

/// Formats an entry's metadata fields, ending with the label for its value.
fn details(entry: &Entry) -> String {
    let session = entry.session.as_deref().unwrap_or("-");
    let fields = [
        format!("CreateIndex      {}", entry.create_index),
        format!("Flags            {}", entry.flags),
        format!("Key              {}", entry.key),
        format!("LockIndex        {}", entry.lock_index),
        format!("ModifyIndex      {}", entry.modify_index),
        format!("Session          {session}"),
    ];
    // Align the value with the other fields, but leave no trailing spaces if it is empty.
    let width = if entry.value.is_empty() { 0 } else { VALUE_COLUMN };
    format!("{}\n{:width$}", fields.join("\n"), "Value")
}
