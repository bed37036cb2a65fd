//! `herald acl bootstrap` and `herald acl set-agent-token`, which put the first tokens in place.

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use herald_http_client::Method;

use super::client::AclFlags;
use super::fields::load_secret;
use super::format::OutputFlags;
use super::kind::TOKEN;
use crate::cli::connection::ConnectionFlags;
use crate::cli::{block_on, print};

/// Creates the first management token, and prints it with its secret. This works only once.
#[derive(clap::Parser)]
pub(super) struct BootstrapOptions {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    /// File that contains the secret to use, a UUID, or - for standard input. Default: a random
    /// secret.
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: Option<String>,
}

pub(super) fn bootstrap(options: &BootstrapOptions) -> Result<()> {
    let body = match options.file.as_deref() {
        None => Value::Null,
        Some("-") => json!({"BootstrapSecret": load_secret("-")?}),
        Some(file) => json!({"BootstrapSecret": load_secret(&format!("@{file}"))?}),
    };
    let client = options.acl.client()?;
    let token = client.send(Method::PUT, "bootstrap", &body).context("Failed ACL bootstrapping")?;
    options.output.print(&TOKEN, &token)
}

/// Sets a token that the agent uses itself. The token lasts until the agent restarts, unless
/// `acl.enable_token_persistence` is set.
#[derive(clap::Parser)]
pub(super) struct AgentTokenOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// The type: `default`, `agent`, `dns`, `recovery`, `replication` or
    /// `config_file_service_registration`. Then the secret: @file, - for standard input, or the
    /// text, which other users can see in the process list. An empty text clears the token.
    type_and_token: Vec<String>,
}

pub(super) fn set_agent_token(options: &AgentTokenOptions) -> Result<()> {
    let [token_type, token] = options.type_and_token.as_slice() else {
        bail!("Expected a type and a token, for example: herald acl set-agent-token agent @file");
    };
    let endpoint = match token_type.as_str() {
        "recovery" => "agent_recovery",
        "default" | "agent" | "dns" | "replication" | "config_file_service_registration" => {
            token_type
        }
        // The message omits `token_type`, which holds the secret if the user swapped the arguments.
        _ => bail!(
            "Unknown token type: expected default, agent, dns, recovery, replication or \
             config_file_service_registration"
        ),
    };

    let path = format!("/v1/agent/token/{endpoint}");
    let body = json!({"Token": load_secret(token)?});
    let client = options.connection.client()?;
    block_on(client.put(&path, &body))?.context("Failed to set ACL token")?;
    print(&format!("ACL token {token_type:?} set successfully\n"));
    Ok(())
}
