//! `herald keyring`: manages gossip encryption keys.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::{Value, json};

use herald_config::resolve_key_argument;
use herald_http_client::{HttpClient, Method};

use super::connection::{ConnectionFlags, with_query};
use super::output::{FormatFlag, print_json};
use super::text::escape;
use super::{block_on, print};

const PATH: &str = "/v1/operator/keyring";
/// Maximum number of members that relay each response.
const MAX_RELAY_FACTOR: i64 = 5;

/// Lists and changes the gossip encryption keys on all cluster members. To rotate the key, install
/// a new key, make it the primary key with -use, and then remove the old key. The agent that you
/// connect to must be a server. Pass keys as `@file`, because all users of a machine can read a
/// command line.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Install this key, so that members can decrypt with it.
    #[arg(long, value_name = "key", default_value = "")]
    install: String,
    /// List the keys, and how many members have each.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    list: bool,
    /// List the primary keys, and how many members use each.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    list_primary: bool,
    /// Query only the members of the local datacenter; requires -list or -list-primary.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    local_only: bool,
    /// Number of other members that also relay each response, from 0 to 5.
    #[arg(long, value_name = "number", default_value_t = 0)]
    relay_factor: i64,
    /// Remove this key, which must not be the primary key.
    #[arg(long, value_name = "key", default_value = "")]
    remove: String,
    /// Make this installed key the primary key, which encrypts gossip.
    #[arg(long = "use", value_name = "key", default_value = "")]
    make_primary: String,
}

/// An operation on the keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action<'a> {
    Install(&'a str),
    List,
    ListPrimary,
    Remove(&'a str),
    Use(&'a str),
}

/// The keys of one gossip pool, each with the number of members that have it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pool {
    #[serde(rename = "WAN")]
    wan: bool,
    datacenter: String,
    segment: String,
    /// The members' messages, by member name.
    #[serde(default)]
    messages: BTreeMap<String, String>,
    keys: BTreeMap<String, usize>,
    /// Missing in responses from older agents.
    #[serde(default)]
    primary_keys: BTreeMap<String, usize>,
    num_nodes: usize,
    /// Why a remote datacenter's response is incomplete.
    error: Option<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let action = options.action()?;
    if options.format.is_json() && !options.list && !options.list_primary {
        bail!("-format=json may only be provided with -list or -list-primary");
    }
    let path = options.path(action)?;
    let client = options.connection.client()?;
    match action {
        Action::List => list_keys(&client, &path, options.format, "installed", |pool| &pool.keys),
        Action::ListPrimary => {
            list_keys(&client, &path, options.format, "installed primary", |pool| {
                &pool.primary_keys
            })
        }
        Action::Install(key) => change_key(&client, &path, Method::POST, "Installing new", key),
        Action::Use(key) => change_key(&client, &path, Method::PUT, "Changing primary", key),
        Action::Remove(key) => change_key(&client, &path, Method::DELETE, "Removing", key),
    }
}

/// Prints the keys that `select` returns for each pool. `adjective` describes them in the heading.
fn list_keys(
    client: &HttpClient,
    path: &str,
    format: FormatFlag,
    adjective: &str,
    select: fn(&Pool) -> &BTreeMap<String, usize>,
) -> Result<()> {
    if !format.is_json() {
        print(&format!("==> Gathering {adjective} encryption keys...\n"));
    }
    let pools: Vec<Pool> = block_on(client.get(path))?.context("error")?;
    if format.is_json() {
        print_json(&pools.iter().map(|pool| pool.to_json(select(pool))).collect::<Value>());
        return Ok(());
    }
    for pool in &pools {
        pool.print(select(pool));
    }
    Ok(())
}

/// Sends the key in `argument`, which may be `@file`. `verb` describes the change in the heading.
fn change_key(
    client: &HttpClient,
    path: &str,
    method: Method,
    verb: &str,
    argument: &str,
) -> Result<()> {
    // Resolve `@file` before printing progress, so that if the file is unreadable, the error is the
    // only output.
    let key = resolve_key_argument(argument)?;
    print(&format!("==> {verb} gossip encryption key...\n"));
    block_on(client.send_json(method, path, &json!({"Key": key})))?.context("error")?;
    Ok(())
}

impl Options {
    /// Returns the requested action. Exactly one must be given.
    fn action(&self) -> Result<Action<'_>> {
        let mut actions = Vec::new();
        if self.list {
            actions.push(Action::List);
        }
        if self.list_primary {
            actions.push(Action::ListPrimary);
        }
        // An empty value is the same as an absent flag.
        if !self.install.is_empty() {
            actions.push(Action::Install(&self.install));
        }
        if !self.remove.is_empty() {
            actions.push(Action::Remove(&self.remove));
        }
        if !self.make_primary.is_empty() {
            actions.push(Action::Use(&self.make_primary));
        }

        match actions.as_slice() {
            [action] => Ok(*action),
            [] => bail!("keyring needs one of -install, -list, -list-primary, -remove and -use"),
            _ => bail!("Only a single action is allowed"),
        }
    }

    /// Validates `-relay-factor` and `-local-only`, and returns the API path with their parameters.
    fn path(&self, action: Action<'_>) -> Result<String> {
        let mut parameters = Vec::new();
        match self.relay_factor {
            0 => {}
            factor @ 1..=MAX_RELAY_FACTOR => parameters.push(format!("relay-factor={factor}")),
            _ => bail!(
                "Error parsing relay factor: Relay factor must be in range: [0, {MAX_RELAY_FACTOR}]"
            ),
        }
        if self.local_only {
            if !matches!(action, Action::List | Action::ListPrimary) {
                bail!("-local-only may only be provided with -list or -list-primary");
            }
            parameters.push("local-only=true".to_owned());
        }
        Ok(with_query(PATH, &parameters))
    }
}

impl Pool {
    /// Returns what [`Self::print`] shows, and no other keys.
    fn to_json(&self, keys: &BTreeMap<String, usize>) -> Value {
        json!({
            "WAN": self.wan,
            "Datacenter": self.datacenter,
            "Segment": self.segment,
            "Error": self.error,
            "Messages": self.messages,
            "Keys": keys,
            "NumNodes": self.num_nodes,
        })
    }

    /// Prints the pool's heading and messages, and then `keys`, which is either `self.keys` or
    /// `self.primary_keys`.
    fn print(&self, keys: &BTreeMap<String, usize>) {
        let datacenter = escape(&self.datacenter);
        if self.wan {
            print("\nWAN:\n");
        } else if self.segment.is_empty() {
            print(&format!("\n{datacenter} (LAN):\n"));
        } else {
            print(&format!("\n{datacenter} (LAN) [{}]:\n", escape(&self.segment)));
        }

        if let Some(error) = &self.error {
            print(&format!("  ===> {}\n", escape(error)));
        }
        for (name, message) in &self.messages {
            print(&format!("  ===> {}: {}\n", escape(name), escape(message)));
        }
        for (key, members_with_key) in keys {
            print(&format!("  {} [{members_with_key}/{}]\n", escape(key), self.num_nodes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Options {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        crate::cli::flags::parse("keyring", &arguments).unwrap()
    }

    #[test]
    fn exactly_one_action_is_required() {
        for (line, action) in [
            ("-list", Action::List),
            ("-list-primary", Action::ListPrimary),
            ("-install=YQ== -list=false", Action::Install("YQ==")),
            ("-use YQ==", Action::Use("YQ==")),
            ("--remove=YQ== -install=", Action::Remove("YQ==")),
        ] {
            assert_eq!(options(line).action().unwrap(), action, "{line}");
        }
        for line in ["-list -use=a", "-install=a -remove=b", "-list -list-primary"] {
            let error = options(line).action().unwrap_err();
            assert_eq!(error.to_string(), "Only a single action is allowed", "{line}");
        }
        assert!(options("-relay-factor=1").action().is_err());
    }

    #[test]
    fn relay_factor_is_validated_and_sent() {
        let path = |line: &str| options(line).path(Action::List).map_err(|error| error.to_string());
        assert_eq!(path("-list"), Ok(PATH.to_owned()));
        assert_eq!(
            path("-list -relay-factor=5 -local-only"),
            Ok(format!("{PATH}?relay-factor=5&local-only=true"))
        );
        for line in ["-relay-factor=6", "-relay-factor -1"] {
            let text = "Error parsing relay factor: Relay factor must be in range: [0, 5]";
            assert_eq!(path(line), Err(text.to_owned()), "{line}");
        }
        let local = options("-local-only").path(Action::Use("a"));
        assert!(local.unwrap_err().to_string().starts_with("-local-only"));
    }
}
