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
        let (key, cas) = (self.key()?, self.cas()?);
        let client = self.store.client()?;
        if self.recurse {
            let deleted = client.delete_tree(key).await;
            deleted.with_context(|| format!("Error! Did not delete prefix {key}"))?;
            return print_line(format!("Success! Deleted keys with prefix: {key}").as_bytes());
        }
        let deleted = client.delete(key, cas).await;
        let deleted = deleted.with_context(|| format!("Error deleting key {key}"))?;
        ensure!(deleted, "Error! Did not delete key {key}: CAS failed");
        print_line(format!("Success! Deleted key: {key}").as_bytes())
    }

    /// Returns the key or prefix to delete. Rejects arguments that would delete more than intended.
    fn key(&self) -> Result<&str> {
        match (key_argument(&self.key)?, self.recurse) {
            // An unset shell variable in a script leaves no argument, which must not delete every
            // key.
            (None, true) => bail!("{MISSING_KEY}; to delete all keys, pass the prefix \"\""),
            (None | Some(""), false) => bail!(MISSING_KEY),
            // Such a prefix typically comes from a script's `$A/$B/` in which a variable is empty.
            (Some(_), true) if self.key.iter().any(|key| key.ends_with("//")) => {
                bail!(
                    "Error! The last segment of the prefix is empty, so it would delete more than intended"
                )
            }
            (Some(key), _) => Ok(key),
        }
    }

    /// Validates the check-and-set flags, and returns the expected modify index if `-cas` is set.
    fn cas(&self) -> Result<Option<u64>> {
        match (self.cas, self.modify_index) {
            (false, 0) => Ok(None),
            (false, _) => bail!("Cannot specify -modify-index without -cas!"),
            (true, 0) => bail!("Must specify -modify-index with -cas!"),
            (true, _) if self.recurse => bail!("Cannot specify both -cas and -recurse!"),
            (true, index) => Ok(Some(index)),
        }
    }
}
