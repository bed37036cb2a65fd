//! Fetches part of the catalog from the servers.

use futures_util::future::select_all;

use herald_store::State;
use herald_store::catalog::fragment::Fragment;
use herald_types::{Index, NodeName, RequestContext};

use super::Forwarder;
use crate::methods::{catalog, health, internal};
use crate::wire::{NodeRequest, QueryMeta, ResponseRows, decode, encode, read_response};
use crate::{MethodError, Read as _, ReadMeta};

/// The part of the catalog to fetch.
#[derive(Clone, Copy, Debug)]
pub enum CatalogSubset<'a> {
    /// One node with its services and checks.
    Node(&'a NodeName),
    /// The checks on one node.
    Checks(&'a NodeName),
}

impl<'a> CatalogSubset<'a> {
    /// Returns the node's name.
    pub fn node(self) -> &'a str {
        match self {
            Self::Node(name) | Self::Checks(name) => name.as_str(),
        }
    }
}

impl Forwarder {
    /// Fetches the whole catalog. As a blocking query, waits for a change of its services or nodes.
    /// Checks change too often to refetch everything each time, so a change of a check ends the
    /// wait only if `watches_checks` is set.
    pub(crate) async fn fetch_all_instances(
        &self,
        context: &RequestContext,
        watches_checks: bool,
    ) -> Result<(State, ReadMeta), MethodError> {
        let non_blocking = RequestContext { index: None, ..context.clone() };
        let mut methods = vec![catalog::ListServices::METHOD, catalog::ListNodes::METHOD];
        if watches_checks {
            methods.push(health::ChecksInState::METHOD);
        }

        let queries = methods.iter().map(|method| Box::pin(self.fetch_index(context, method)));
        // Block until the list that one of the `methods` returns has changed. Then read the Raft
        // indexes of the other lists without blocking.
        let (first_index, first_position, _) = select_all(queries).await;
        let mut index = first_index?;
        // The index of the list that responded first is already known.
        methods.remove(first_position);
        for method in methods {
            index = index.max(self.fetch_index(&non_blocking, method).await?);
        }

        // Fetch the rows last, so that they are at least as new as the index.
        let request = encode(&NodeRequest::default());
        let bytes = self.read(&non_blocking, internal::NodeDump::METHOD, &request).await?;
        let mut fragment = Fragment::default();
        let meta = ReadMeta::from(read_response(&bytes, ResponseRows::Dump, &mut fragment)?);
        let state = State::from_catalog(fragment.finish(index), index);
        Ok((state, ReadMeta { index, ..meta }))
    }

    /// Fetches part of the catalog and builds a state from it.
    pub(crate) async fn fetch_subset(
        &self,
        context: &RequestContext,
        subset: CatalogSubset<'_>,
    ) -> Result<State, MethodError> {
        let (fragment, meta) = self.fetch_fragment(context, subset).await?;
        Ok(State::from_catalog(fragment.finish(meta.index), meta.index))
    }

    /// Calls `method` with an empty request, and returns only the Raft index of the response.
    async fn fetch_index(
        &self,
        context: &RequestContext,
        method: &str,
    ) -> Result<Index, MethodError> {
        let bytes = self.read(context, method, &encode(&())).await?;
        Ok(ReadMeta::from(decode::<QueryMeta<'_>>(&bytes)?).index)
    }

    /// Fetches `subset` into a `Fragment`, which collects rows and builds a catalog that contains
    /// only those rows.
    async fn fetch_fragment(
        &self,
        context: &RequestContext,
        subset: CatalogSubset<'_>,
    ) -> Result<(Fragment, ReadMeta), MethodError> {
        let request = encode(&NodeRequest { node: subset.node().into(), ..NodeRequest::default() });
        let mut fragment = Fragment::default();
        // `Health.NodeChecks` returns only checks, so the node and its services need a separate
        // call.
        if let CatalogSubset::Node(_) = subset {
            let method = catalog::NodeServices::METHOD;
            let bytes = self.read(context, method, &request).await?;
            read_response(&bytes, ResponseRows::NodeServices, &mut fragment)?;
        }
        let bytes = self.read(context, health::NodeChecks::METHOD, &request).await?;
        let meta = ReadMeta::from(read_response(&bytes, ResponseRows::Checks, &mut fragment)?);
        Ok((fragment, meta))
    }
}
