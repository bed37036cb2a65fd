//! `herald kv delete`: deletes a key, or the keys with a prefix.

use anyhow::{Context, Result, bail, ensure};

use super::shared::{KvFlags, MISSING_KEY, key_argument};
use crate::cli::block_on;
use crate::cli::data::print_line;

/// Deletes a key. A missing key is not an error. With -recurse it deletes all keys that start with
/// a prefix: foo also matches food and foo/bar.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    store: KvFlags,
    /// Delete only if the key's modify index equals -modify-index.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    cas: bool,
    /// Expected modify index of the key, for -cas.
    #[arg(long, value_name = "index", default_value_t = 0)]
    modify_index: u64,
    /// Delete all keys with this prefix. To delete every key, pass the prefix "" or / explicitly.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    recurse: bool,
    /// The key, or the prefix.
    key: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    block_on(options.delete())?
}

impl Options {
    async fn delete(&self) -> Result<()> {
        let key = self.key()?;
        let cas = self.cas()?;
        let client = self.store.client()?;

        if self.recurse {
            client
                .delete_tree(key)
                .await
                .with_context(|| format!("Error! Did not delete prefix {key}"))?;
            return print_line(format!("Success! Deleted keys with prefix: {key}").as_bytes());
        }
        let is_deleted =
            client.delete(key, cas).await.with_context(|| format!("Error deleting key {key}"))?;
        ensure!(is_deleted, "Error! Did not delete key {key}: CAS failed");
        print_line(format!("Success! Deleted key: {key}").as_bytes())
    }

    /// Returns the key or prefix to delete. Rejects arguments that would delete more than intended.
    fn key(&self) -> Result<&str> {
        let argument = key_argument(&self.key)?;
        if !self.recurse {
            let key = argument.unwrap_or_default();
            ensure!(!key.is_empty(), MISSING_KEY);
            return Ok(key);
        }

        // An unset shell variable in a script leaves no argument, which must not delete every key.
        let Some(prefix) = argument else {
            bail!("{MISSING_KEY}; to delete all keys, pass the prefix \"\"");
        };
        // A prefix that ends in `//` typically comes from a script's `$A/$B/` in which a variable
        // is empty. Test the argument as typed, because `prefix` has lost a leading slash.
        if self.key.iter().any(|typed| typed.ends_with("//")) {
            bail!(
                "Error! The last segment of the prefix is empty, so it would delete more than intended"
            );
        }
        Ok(prefix)
    }

    /// Validates the check-and-set flags, and returns the expected modify index if `-cas` is set.
    fn cas(&self) -> Result<Option<u64>> {
        // `-modify-index` is 0 if it is not given.
        if !self.cas {
            ensure!(self.modify_index == 0, "Cannot specify -modify-index without -cas!");
            return Ok(None);
        }
        ensure!(self.modify_index != 0, "Must specify -modify-index with -cas!");
        ensure!(!self.recurse, "Cannot specify both -cas and -recurse!");
        Ok(Some(self.modify_index))
    }
}
