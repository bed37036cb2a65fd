//! The flags that select the cluster on which an operator's command acts.

use anyhow::{Result, bail};
use serde_json::Value;

use herald_http_client::Method;

use crate::cli::block_on;
use crate::cli::connection::{ConnectionFlags, ReadFlags, with_query};

/// The flags that select a datacenter's servers.
#[derive(Debug, clap::Args)]
pub(super) struct Target {
    #[command(flatten)]
    pub(super) connection: ConnectionFlags,
    #[command(flatten)]
    pub(super) read: ReadFlags,
}

impl Target {
    /// Sends a request to `/v1/operator/PATH`, and returns the JSON response, or null if it is empty.
    pub(super) fn request(
        &self,
        method: Method,
        path: &str,
        mut parameters: Vec<String>,
        body: &Value,
    ) -> Result<Value> {
        parameters.extend(self.read.parameters());
        let path = with_query(&format!("/v1/operator/{path}"), &parameters);
        let client = self.connection.client()?;

        let response = match block_on(client.send_json(method, &path, body))? {
            Ok(response) => response,
            Err(error) if error.to_string().contains("rpc: can't find ") => {
                bail!("the leader runs an earlier release, which does not have this")
            }
            Err(error) => return Err(error.into()),
        };
        if response.body.is_empty() {
            return Ok(Value::Null);
        }
        Ok(serde_json::from_slice(&response.body)?)
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.request(Method::GET, path, Vec::new(), &Value::Null)
    }
}
