//! `herald kv put`: writes a key.

use anyhow::{Context, Result, anyhow, bail};

use herald_client::kv::Condition;

use super::shared::{KvFlags, MISSING_KEY, decode_base64, validate_key};
use crate::cli::block_on;
use crate::cli::data::{load_data, print_line};

const WRITE_FAILED: &str = "Error! Failed writing data";

/// Writes a value to a key. The value may start with a dash. If it could be mistaken for a flag,
/// pass two dashes as a separate argument before it.
#[derive(Debug, clap::Parser)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct Options {
    #[command(flatten)]
    store: KvFlags,
    /// Write only if -session acquires the key's lock.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    acquire: bool,
    /// Decode the value from base64.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    base64: bool,
    /// Write only if the key's modify index equals -modify-index. Without -modify-index, write only
    /// if the key does not exist.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    cas: bool,
    /// Number to store with the key, for use by clients.
    #[arg(long, value_name = "number", default_value_t = 0)]
    flags: u64,
    /// Expected modify index of the key, for -cas.
    #[arg(long, value_name = "index", default_value_t = 0)]
    modify_index: u64,
    /// Write only if -session holds the key's lock, and release the lock.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    release: bool,
    /// Session for -acquire and -release.
    #[arg(long, value_name = "id", default_value = "")]
    session: String,
    /// The key, then the value: a string, @file, or - for standard input. The value is empty if
    /// omitted.
    #[arg(allow_hyphen_values = true)]
    key_and_value: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    block_on(options.put())?
}

impl Options {
    async fn put(&self) -> Result<()> {
        let (key, value) = self.key_and_value()?;
        let condition = self.condition()?;
        validate_key(key).context(WRITE_FAILED)?;

        let client = self.store.client()?;
        let is_written =
            client.put(key, &value, self.flags, condition).await.context(WRITE_FAILED)?;
        // A failed condition is not an HTTP error: the agent returns `false`.
        if !is_written {
            return Err(condition_error(key, condition));
        }
        let success = match condition {
            Condition::Always | Condition::Cas(_) => "Data written to",
            Condition::Acquire(_) => "Lock acquired on",
            Condition::Release(_) => "Lock released on",
        };
        print_line(format!("Success! {success}: {key}").as_bytes())
    }

    fn key_and_value(&self) -> Result<(&str, Vec<u8>)> {
        let count = self.key_and_value.len();
        let (key, mut value) = match self.key_and_value.as_slice() {
            [] => bail!(MISSING_KEY),
            [key] => (key, Vec::new()),
            [key, value] => (key, load_data(value)?),
            _ => bail!("Error! Too many arguments (expected 1 or 2, got {count})"),
        };
        if self.base64 {
            value = decode_base64(value).context("Error! Cannot base 64 decode data")?;
        }
        Ok((key, value))
    }

    fn condition(&self) -> Result<Condition<'_>> {
        if self.session.is_empty() && (self.acquire || self.release) {
            bail!("Error! Missing -session (required with -acquire and -release)");
        }
        Ok(match (self.cas, self.acquire, self.release) {
            (false, false, false) => Condition::Always,
            (true, false, false) => Condition::Cas(self.modify_index),
            (false, true, false) => Condition::Acquire(&self.session),
            (false, false, true) => Condition::Release(&self.session),
            _ => bail!("Error! Only one of -cas, -acquire and -release can be given"),
        })
    }
}

/// Returns the error for a write to `key` whose `condition` did not hold.
fn condition_error(key: &str, condition: Condition<'_>) -> anyhow::Error {
    match condition {
        Condition::Always => anyhow!("Error! Did not write to {key}"),
        Condition::Cas(0) => anyhow!(
            "Error! Did not write to {key}: CAS performed with index=0 and key already exists."
        ),
        Condition::Cas(_) => anyhow!("Error! Did not write to {key}: CAS failed"),
        Condition::Acquire(_) => anyhow!("Error! Did not acquire lock"),
        Condition::Release(_) => anyhow!("Error! Did not release lock"),
    }
}
