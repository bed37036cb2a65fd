//! Fetches one service, node or address from the servers, to update the cache: this agent's copies
//! of parts of the catalog, from which it answers DNS queries and `?cached` reads.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;

use herald_api::encoding::CachedRead;
use herald_api::methods::{catalog, health, internal};
use herald_api::wire::{
    DatacenterRequest, NodeRequest, QueryMeta, ResponseRows, ServiceRequest, decode, encode,
    read_response,
};
use herald_api::{CacheClient, MethodError, Read as _, ReadMeta};
use herald_store::catalog::Catalog;
use herald_store::catalog::fragment::Fragment;
use herald_store::catalog::state::AddressOwner;
use herald_subscription::Channel;
use herald_types::{Consistency, Index, NodeName, RequestContext, ServiceName, TokenSecret};

use super::key::CacheKey;
use super::source::{CacheSource, EntryContent, EntryUpdate, ReadOptions, UpdateFuture};

/// The servers of one datacenter.
pub(super) struct ServerSource(pub(super) CacheClient);

impl CacheSource for ServerSource {
    fn read<'a>(&'a self, key: &'a CacheKey, options: &'a ReadOptions) -> UpdateFuture<'a> {
        Box::pin(async move {
            let update = self.fetch_update(key, options).await?;
            let fetch_found_nothing = update.content.is_none() && !options.is_watch;
            if fetch_found_nothing
                && !update.has_leader
                && options.consistency == Consistency::Stale
            {
                // This server may be partitioned, and then cannot be sure that the name does not
                // exist. Repeat the read through the leader.
                let leader_options =
                    ReadOptions { consistency: Consistency::Default, ..options.clone() };
                return self.fetch_update(key, &leader_options).await;
            }
            Ok(update)
        })
    }

    fn invalidations(&self) -> Option<watch::Receiver<()>> {
        Some(self.0.invalidations())
    }

    fn take_server_changed(&self) -> bool {
        self.0.take_server_changed()
    }

    fn token(&self) -> Option<TokenSecret> {
        self.0.own_context().token
    }

    fn channel(&self) -> Option<Channel> {
        self.0.channel(self.token())
    }

    fn translates_to_wan(&self) -> bool {
        self.0.should_translate(&self.0.own_context())
    }
}

impl ServerSource {
    async fn fetch_update(
        &self,
        key: &CacheKey,
        options: &ReadOptions,
    ) -> Result<EntryUpdate, MethodError> {
        match key {
            CacheKey::Service(name) => self.fetch_service(name, options).await,
            CacheKey::Node(name) => self.fetch_node(name, options).await,
            CacheKey::Address(ip) => self.fetch_address_owner(*ip, options).await,
            CacheKey::Read(read) => self.fetch_response(read, options).await,
        }
    }

    /// Performs the read behind a `?cached` request, and returns the server's response unchanged.
    async fn fetch_response(
        &self,
        read: &CachedRead,
        options: &ReadOptions,
    ) -> Result<EntryUpdate, MethodError> {
        let context = RequestContext {
            token: read.token.clone(),
            // A polled read is repeated on a timer instead of blocking.
            index: (!read.is_polled).then_some(options.index),
            // The read is made for an HTTP client, so it counts against the limits of the agent's
            // callers, not against those of its own work.
            is_own: false,
            ..self.read_context(options)
        };
        match self.send_read(&context, read.method, &read.request, options).await {
            Ok(body) => {
                let update = empty_update(decode::<QueryMeta<'_>>(&body)?.into());
                Ok(update.with_content(Some(EntryContent::Response(body.into()))))
            }
            // The token or the prepared query was deleted, so remove the cached response too.
            Err(error)
                if options.is_watch
                    && (error.is_denied() || matches!(error, MethodError::Query(_))) =>
            {
                // An entry discards an update with an older Raft index than its own, so give the
                // removal the highest possible index.
                Ok(EntryUpdate {
                    index: Index(u64::MAX),
                    last_contact: Duration::ZERO,
                    has_leader: true,
                    content: None,
                })
            }
            Err(error) => Err(error),
        }
    }

    async fn fetch_service(
        &self,
        name: &ServiceName,
        options: &ReadOptions,
    ) -> Result<EntryUpdate, MethodError> {
        let request = encode(&ServiceRequest {
            service_name: name.as_str().into(),
            // DNS decides for itself whether to omit instances on unreachable nodes.
            include_unreachable: true,
            ..ServiceRequest::default()
        });
        let method = health::ServiceNodes::METHOD;
        let (fetched, update) =
            self.fetch_rows(method, &request, ResponseRows::Health, options).await?;
        if fetched.service(name).is_none() {
            // An update without content means that the service does not exist.
            return Ok(update);
        }
        Ok(update.with_content(Some(EntryContent::Service(Box::new(fetched)))))
    }

    async fn fetch_node(
        &self,
        name: &NodeName,
        options: &ReadOptions,
    ) -> Result<EntryUpdate, MethodError> {
        let request = encode(&NodeRequest { node: name.as_str().into(), ..NodeRequest::default() });
        let method = catalog::NodeServices::METHOD;
        let (fetched, update) =
            self.fetch_rows(method, &request, ResponseRows::NodeServices, options).await?;
        let node = fetched.node(name).map(|entry| entry.node.clone());
        Ok(update.with_content(node.map(EntryContent::Node)))
    }

    /// Finds the owner of an address: the first node, in name order, that has the address, or else
    /// a service with an instance at that address. The request has a filter, so that the servers do
    /// not send their whole catalog. It is never a blocking query.
    async fn fetch_address_owner(
        &self,
        ip: IpAddr,
        options: &ReadOptions,
    ) -> Result<EntryUpdate, MethodError> {
        // With index zero, the reads do not block.
        let options = &ReadOptions { index: Index::ZERO, ..options.clone() };

        let method = catalog::ListNodes::METHOD;
        let request = address_request(ip, "Address");
        let (fetched, update) =
            self.fetch_rows(method, &request, ResponseRows::Nodes, options).await?;
        // A node takes precedence, which also saves the more expensive service query.
        if let Some(entry) = fetched.nodes().next() {
            let owner = AddressOwner::Node(entry.node.name.clone());
            return Ok(update.with_content(Some(EntryContent::Owner(owner))));
        }

        let method = internal::ServiceDump::METHOD;
        let request = address_request(ip, "Service.Address");
        let (fetched, update) =
            self.fetch_rows(method, &request, ResponseRows::Health, options).await?;
        let service = fetched.services().next();
        let owner = service.map(|entry| AddressOwner::Service(entry.name.clone()));
        Ok(update.with_content(owner.map(EntryContent::Owner)))
    }

    /// Sends a read. Returns a catalog that contains only the response's rows, and the response's
    /// metadata as an update without content.
    async fn fetch_rows(
        &self,
        method: &str,
        request: &[u8],
        rows: ResponseRows,
        options: &ReadOptions,
    ) -> Result<(Catalog, EntryUpdate), MethodError> {
        let context = self.read_context(options);
        let bytes = self.send_read(&context, method, request, options).await?;
        let mut fragment = Fragment::with_wan_translation(self.0.should_translate(&context));
        let meta = read_response(&bytes, rows, &mut fragment)?;
        let update = empty_update(meta.into());
        Ok((fragment.finish(update.index), update))
    }

    fn read_context(&self, options: &ReadOptions) -> RequestContext {
        RequestContext {
            consistency: options.consistency,
            index: Some(options.index),
            deadline: Some(options.timeout),
            ..self.0.own_context()
        }
    }

    async fn send_read(
        &self,
        context: &RequestContext,
        method: &str,
        request: &[u8],
        options: &ReadOptions,
    ) -> Result<Vec<u8>, MethodError> {
        // With a wait, the client sends the read as a blocking query.
        let wait = options.is_watch.then_some(options.wait);
        self.0.read(context, method, request, wait).await
    }
}

/// Creates an update with a response's metadata and no content.
fn empty_update(meta: ReadMeta) -> EntryUpdate {
    EntryUpdate {
        index: meta.index,
        last_contact: meta.last_contact,
        has_leader: meta.has_leader(),
        content: None,
    }
}

/// Encodes a request for the rows whose `field` equals `ip`, or its IPv4-mapped IPv6 form.
fn address_request(ip: IpAddr, field: &str) -> Vec<u8> {
    let mut request = DatacenterRequest::default();
    request.options.filter = match ip {
        IpAddr::V4(v4) => format!("{field} == `{v4}` or {field} == `::ffff:{v4}`").into(),
        IpAddr::V6(v6) => format!("{field} == `{v6}`").into(),
    };
    encode(&request)
}
