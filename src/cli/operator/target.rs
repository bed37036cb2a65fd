//! The flags that select the cluster on which an operator's command acts.

use anyhow::{Result, bail};
use serde::de::DeserializeOwned;
use serde_json::Value;

use herald_client::refusal::Refusal;
use herald_http_client::{HttpResponse, Method};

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
    /// Sends a request to `/v1/operator/PATH`, with no body if `body` is null.
    pub(super) fn send(
        &self,
        method: Method,
        path: &str,
        mut parameters: Vec<String>,
        body: &Value,
    ) -> Result<HttpResponse> {
        parameters.extend(self.read.parameters());
        let path = with_query(&format!("/v1/operator/{path}"), &parameters);
        let client = self.connection.client()?;

        match block_on(client.send_json(method, &path, body))? {
            Ok(response) => Ok(response),
            Err(error) if Refusal::of(&error) == Some(Refusal::UnknownMethod) => {
                bail!("the leader runs an earlier release, which does not have this")
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Self::send`], but decodes the response.
    pub(super) fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        parameters: Vec<String>,
        body: &Value,
    ) -> Result<T> {
        let response = self.send(method, path, parameters, body)?;
        Ok(serde_json::from_slice(&response.body)?)
    }

    pub(super) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.request(Method::GET, path, Vec::new(), &Value::Null)
    }
}
