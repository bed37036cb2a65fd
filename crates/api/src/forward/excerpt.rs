//! Fetches part of the catalog from the servers.

use futures_util::future::select_all;

use herald_store::State;
use herald_store::catalog::fragment::Fragment;
use herald_types::{Index, NodeName, RequestContext};

use super::Remote;
use crate::methods::{catalog, health, internal};
use crate::wire::{NodeRequest, QueryMeta, Rows, decode, encode, read_answer};
use crate::{MethodError, Read as _, ReadMeta};

/// The part of the catalog to fetch.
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
    /// Returns the node's name, or an empty string for all nodes.
    pub fn node(self) -> &'a str {
        match self {
            Self::All => "",
            Self::Node(name) | Self::Checks(name) => name.as_str(),
        }
    }
}

impl Remote {
    /// Fetches the whole catalog, blocking on the index of its services and nodes. Checks change
    /// too often to refetch everything each time, so they count only if the read depends on them.
    pub(crate) async fn all_instances(
        &self,
        context: &RequestContext,
        sees_checks: bool,
    ) -> Result<(State, ReadMeta), MethodError> {
        let at_once = RequestContext {
            index: None,
            ..context.clone()
        };
        let mut methods = vec![catalog::ListServices::METHOD, catalog::ListNodes::METHOD];
        methods.extend(sees_checks.then_some(health::ChecksInState::METHOD));
        let polls = methods
            .iter()
            .map(|it| Box::pin(self.index_of(context, it)));
        // Block until any one list changes, then read the other indexes without blocking.
        let (first, place, _) = select_all(polls).await;
        let mut index = first?;
        methods.remove(place);
        for other in methods {
            index = index.max(self.index_of(&at_once, other).await?);
        }
        // Fetch the rows last, so that they are at least as new as the index.
        let (fragment, meta) = self.fragment(&at_once, Excerpt::All).await?;
        Ok((
            State::of(fragment.finish(index), index),
            ReadMeta { index, ..meta },
        ))
    }

    /// Fetches part of the catalog and builds a state from it.
    pub(crate) async fn excerpt(
        &self,
        context: &RequestContext,
        excerpt: Excerpt<'_>,
    ) -> Result<State, MethodError> {
        let (fragment, meta) = self.fragment(context, excerpt).await?;
        Ok(State::of(fragment.finish(meta.index), meta.index))
    }

    async fn index_of(&self, context: &RequestContext, method: &str) -> Result<Index, MethodError> {
        let octets = self.read(context, method, &encode(&())).await?;
        Ok(ReadMeta::from(decode::<QueryMeta<'_>>(&octets)?).index)
    }

    async fn fragment(
        &self,
        context: &RequestContext,
        excerpt: Excerpt<'_>,
    ) -> Result<(Fragment, ReadMeta), MethodError> {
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
        Ok((fragment, meta))
    }
}
