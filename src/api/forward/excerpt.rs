//! Fetches a part of the catalog from the servers.

use super::Remote;
use crate::api::methods::{catalog, health, internal};
use crate::api::wire::{NodeRequest, Rows, encode, read_answer};
use crate::api::{MethodError, Read as _, ReadMeta};
use crate::store::State;
use crate::store::catalog::fragment::Fragment;
use crate::types::{NodeName, RequestContext};

/// A part of the catalog.
#[derive(Clone, Copy, Debug)]
pub enum Excerpt<'a> {
    /// All nodes, services and checks.
    All,
    /// One node with its services and checks.
    Node(&'a NodeName),
    /// The checks on one node.
    Checks(&'a NodeName),
}

impl<'a> Excerpt<'a> {
    /// Gives the name of the node; empty for all nodes.
    pub(in crate::api) fn node(self) -> &'a str {
        match self {
            Self::All => "",
            Self::Node(name) | Self::Checks(name) => name.as_str(),
        }
    }
}

impl Remote {
    /// Makes a state of the servers' rows for `excerpt`.
    pub(in crate::api) async fn excerpt(
        &self,
        context: &RequestContext,
        excerpt: Excerpt<'_>,
    ) -> Result<(State, ReadMeta), MethodError> {
        let request = encode(&NodeRequest {
            node: excerpt.node().into(),
            ..NodeRequest::default()
        });
        let mut fragment = Fragment::default();
        if let Excerpt::Node(_) = excerpt {
            let octets = self
                .read(context, catalog::NodeServices::METHOD, &request)
                .await?;
            read_answer(&octets, Rows::NodeServices, &mut fragment)?;
        }
        let (method, rows) = match excerpt {
            Excerpt::All => (internal::NodeDump::METHOD, Rows::Dump),
            Excerpt::Node(_) | Excerpt::Checks(_) => (health::NodeChecks::METHOD, Rows::Checks),
        };
        let octets = self.read(context, method, &request).await?;
        let meta = ReadMeta::from(read_answer(&octets, rows, &mut fragment)?);
        Ok((State::of(fragment.finish(meta.index), meta.index), meta))
    }
}
