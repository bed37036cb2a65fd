//! `herald login` and `herald logout`: exchange a JWT for a token, and delete that token.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};

use herald_acl::object::Token;
use herald_http_client::Method;
use herald_runtime::private_file;

use super::client::AclFlags;
use super::fields::load_secret;
use super::kind::decode;

/// Exchanges a JWT for a new token, and writes the token's secret to a file that only its owner can
/// read. Other commands accept that file as -token-file. The login itself needs no token.
#[derive(clap::Parser)]
pub(in crate::cli) struct LoginOptions {
    #[command(flatten)]
    acl: AclFlags,
    /// Auth method to log in with; required.
    #[arg(long, value_name = "name")]
    method: Option<String>,
    /// Type of the auth method. Only `jwt` is supported.
    #[arg(long = "type", value_name = "type", value_parser = ["jwt"], hide = true)]
    method_type: Option<String>,
    /// File that contains the JWT; required.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    bearer_token_file: Option<String>,
    /// File to write the secret to, with mode 0600; required. An existing file is replaced.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    token_sink_file: Option<PathBuf>,
    /// Metadata for the token's description; may be repeated.
    #[arg(long, value_name = "key=value")]
    meta: Vec<String>,
}

pub(in crate::cli) fn login(options: &LoginOptions) -> Result<()> {
    let method = options.method.as_ref().context("Missing required '-method' flag")?;
    let jwt_file =
        options.bearer_token_file.as_ref().context("Missing required '-bearer-token-file' flag")?;
    let sink =
        options.token_sink_file.as_ref().context("Missing required '-token-sink-file' flag")?;
    // The sink is replaced by renaming, which would destroy a device or a link such as /dev/stdout.
    let is_special = sink.symlink_metadata().is_ok_and(|metadata| !metadata.is_file());
    ensure!(!is_special, "{} is not a regular file", sink.display());

    let meta = parse_meta(&options.meta)?;
    let jwt = load_secret(&format!("@{jwt_file}"))?;
    let body = json!({"AuthMethod": method, "BearerToken": jwt, "Meta": meta});

    // Send no token: a login needs none, and the token file that the environment names is often the
    // sink, which does not exist yet.
    let client = options.acl.client_with_token(None)?;
    let response = client.send(Method::POST, "login", &body).context("Error logging in")?;
    let Token { secret, .. } = decode(&response).context("Error logging in")?;
    ensure!(!secret.is_empty(), "Error logging in: the response has no secret");

    let written = private_file::replace(sink, secret.as_bytes());
    if written.is_err() {
        // Delete the new token now. Its secret was not saved, so nobody could log out later.
        let client = options.acl.client_with_token(Some(secret))?;
        drop(client.send(Method::POST, "logout", &Value::Null));
    }
    written.with_context(|| format!("Error writing the token to {}", sink.display()))
}

/// Converts the `key=value` arguments of `-meta` to a JSON object.
fn parse_meta(pairs: &[String]) -> Result<Map<String, Value>> {
    let mut meta = Map::new();
    for pair in pairs {
        let (key, value) = pair
            .split_once('=')
            .with_context(|| format!("-meta {pair:?} is not of the form key=value"))?;
        meta.insert(key.to_owned(), Value::from(value));
    }
    Ok(meta)
}

/// Deletes the token that this command uses, which must have been created by a login.
#[derive(clap::Parser)]
pub(in crate::cli) struct LogoutOptions {
    #[command(flatten)]
    acl: AclFlags,
}

pub(in crate::cli) fn logout(options: &LogoutOptions) -> Result<()> {
    let client = options.acl.client()?;
    client.send(Method::POST, "logout", &Value::Null).context("Error destroying token")?;
    Ok(())
}
