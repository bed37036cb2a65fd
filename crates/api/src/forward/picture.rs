//! Fetches one service, node or address from the servers, to update the DNS views.

use std::net::IpAddr;
use std::time::Duration;

use herald_base::clock;
use herald_rpc::{BoxFuture, CallError, CallerError};
use herald_store::catalog::Catalog;
use herald_store::catalog::fragment::Fragment;
use herald_store::catalog::state::AddressOwner;
use herald_types::{Consistency, Index, NodeName, RequestContext, ServiceName};

use super::{Reach, Remote};
use crate::methods::{catalog, health, internal};
use crate::views::{
    CONTACT_MAX, CachedRead, Content, Picture, PictureFuture, ReadOptions, Source, ViewKey,
};
use crate::wire::{
    DatacenterRequest, HEARTBEAT, HeartbeatRequest, NodeRequest, QueryMeta, Rows, ServiceRequest,
    decode, encode, read_answer,
};
use crate::{MethodError, Read as _, ReadMeta};

/// How long to suspend heartbeats after a server rejects one, as earlier herald releases do.
const HEARTBEAT_RETRY: Duration = Duration::from_secs(300);

impl Source for Remote {
    fn read<'a>(&'a self, wanted: &'a ViewKey, how: &'a ReadOptions) -> PictureFuture<'a> {
        Box::pin(async move {
            let picture = self.picture_of(wanted, how).await?;
            let missing = picture.content.is_none() && !how.follows;
            if missing && !picture.follows && how.consistency == Consistency::Stale {
                // A partitioned server cannot know that a name does not exist, so confirm with the
                // leader.
                let fresh = ReadOptions {
                    consistency: Consistency::Default,
                    ..how.clone()
                };
                return self.picture_of(wanted, &fresh).await;
            }
            Ok(picture)
        })
    }

    fn take_moved(&self) -> bool {
        // Leave the flag for the views of the local datacenter to consume.
        self.servers.reach != Reach::Relayed && self.servers.rotation.take_moved()
    }

    fn heartbeat(
        &self,
        index: Index,
        wait: Duration,
        limit: Duration,
    ) -> BoxFuture<'_, Option<Picture>> {
        Box::pin(self.send_heartbeat(index, wait, limit))
    }
}

impl Remote {
    async fn picture_of(
        &self,
        wanted: &ViewKey,
        how: &ReadOptions,
    ) -> Result<Picture, MethodError> {
        match wanted {
            ViewKey::Service(name) => self.picture_service(name, how).await,
            ViewKey::Node(name) => self.picture_node(name, how).await,
            ViewKey::Address(ip) => self.picture_owner(*ip, how).await,
            ViewKey::Read(read) => self.picture_response(read, how).await,
        }
    }

    async fn picture_response(
        &self,
        read: &CachedRead,
        how: &ReadOptions,
    ) -> Result<Picture, MethodError> {
        let context = RequestContext {
            token: read.token.clone(),
            index: (!read.is_polled).then_some(how.index),
            ..self.context_of(how)
        };
        match self
            .ask_for_view(&context, read.method, &read.request, how)
            .await
        {
            Ok(body) => Ok(empty_picture(decode(&body)?).of(Some(Content::Response(body.into())))),
            // The token or the prepared query was deleted, and the cached response must not outlive
            // it.
            Err(error)
                if how.follows && (error.is_denied() || matches!(error, MethodError::Query(_))) =>
            {
                Ok(Picture {
                    index: Index(u64::MAX),
                    last_contact: Duration::ZERO,
                    follows: true,
                    content: None,
                })
            }
            Err(error) => Err(error),
        }
    }

    async fn picture_service(
        &self,
        name: &ServiceName,
        how: &ReadOptions,
    ) -> Result<Picture, MethodError> {
        let request = encode(&ServiceRequest {
            service_name: name.as_str().into(),
            doubted: true,
            ..ServiceRequest::default()
        });
        let method = health::ServiceNodes::METHOD;
        let (state, picture) = self.picture(method, &request, Rows::Health, how).await?;
        let exists = state.service(name).is_some();
        Ok(picture.of(exists.then(|| Content::Service(Box::new(state)))))
    }

    async fn picture_node(
        &self,
        name: &NodeName,
        how: &ReadOptions,
    ) -> Result<Picture, MethodError> {
        let request = encode(&NodeRequest {
            node: name.as_str().into(),
            ..NodeRequest::default()
        });
        let (method, rows) = (catalog::NodeServices::METHOD, Rows::NodeServices);
        let (state, picture) = self.picture(method, &request, rows, how).await?;
        let node = state.node(name).map(|entry| entry.node.clone());
        Ok(picture.of(node.map(Content::Node)))
    }

    /// Finds the owner of an address: the first node by name, or else a service with an instance at
    /// that address. The servers filter, so that their whole catalog is not transferred. Never
    /// blocks.
    async fn picture_owner(&self, ip: IpAddr, how: &ReadOptions) -> Result<Picture, MethodError> {
        let how = &ReadOptions {
            index: Index::ZERO,
            ..how.clone()
        };
        let (method, request) = (catalog::ListNodes::METHOD, with_address(ip, "Address"));
        let (state, picture) = self.picture(method, &request, Rows::Nodes, how).await?;
        if let Some(entry) = state.nodes().next() {
            let owner = AddressOwner::Node(entry.node.name.clone());
            return Ok(picture.of(Some(Content::Owner(owner))));
        }
        let method = internal::ServiceDump::METHOD;
        let request = with_address(ip, "Service.Address");
        let (state, picture) = self.picture(method, &request, Rows::Health, how).await?;
        let service = state.services().next();
        let owner = service.map(|entry| AddressOwner::Service(entry.name.clone()));
        Ok(picture.of(owner.map(Content::Owner)))
    }

    async fn picture(
        &self,
        method: &str,
        request: &[u8],
        rows: Rows,
        how: &ReadOptions,
    ) -> Result<(Catalog, Picture), MethodError> {
        let context = self.context_of(how);
        let octets = self.ask_for_view(&context, method, request, how).await?;
        let mut fragment = Fragment::translating(self.config.translates(&context));
        let picture = empty_picture(read_answer(&octets, rows, &mut fragment)?);
        Ok((fragment.finish(picture.index), picture))
    }

    fn context_of(&self, how: &ReadOptions) -> RequestContext {
        RequestContext {
            datacenter: self.viewed.clone(),
            consistency: how.consistency,
            index: Some(how.index),
            deadline: Some(how.limit),
            ..RequestContext::default()
        }
    }

    async fn ask_for_view(
        &self,
        context: &RequestContext,
        method: &str,
        request: &[u8],
        how: &ReadOptions,
    ) -> Result<Vec<u8>, MethodError> {
        let (caller, wait) = if how.follows {
            (&self.servers.follows, how.wait)
        } else {
            (&self.servers.calls, Duration::ZERO)
        };
        self.ask(caller, context, wait, method, request).await
    }

    async fn send_heartbeat(
        &self,
        index: Index,
        wait: Duration,
        limit: Duration,
    ) -> Option<Picture> {
        let servers = &self.servers;
        let server = servers.rotation.first()?;
        if clock::now() < *servers.heartbeats_from.load_full()? {
            return None;
        }
        let request = encode(&HeartbeatRequest {
            index: index.0,
            wait: u64::try_from(wait.as_nanos()).ok()?,
        });
        let deadline = clock::now() + wait + wait / 16 + limit;
        let answer = servers.follows.call(HEARTBEAT, &request, deadline).await;
        if let Err(CallerError::Call(CallError::Remote(_))) = &answer {
            let later = clock::now() + HEARTBEAT_RETRY;
            servers.heartbeats_from.store(Some(later.into()));
        }
        let octets = answer.ok()?;
        let picture = empty_picture(decode(&octets).ok()?);
        if picture.last_contact > CONTACT_MAX {
            // That is longer than an election takes, so the other servers may have a leader.
            servers.rotation.failed(server);
        }
        Some(picture)
    }
}

/// Creates an update with a response's metadata and no content.
fn empty_picture(meta: QueryMeta<'_>) -> Picture {
    let meta = ReadMeta::from(meta);
    Picture {
        index: meta.index,
        last_contact: meta.last_contact,
        follows: meta.known_leader && meta.last_contact <= CONTACT_MAX,
        content: None,
    }
}

/// Encodes a request for the rows whose `field` equals `ip`, or its IPv4-mapped IPv6 form.
fn with_address(ip: IpAddr, field: &str) -> Vec<u8> {
    let mut request = DatacenterRequest::default();
    request.options.filter = match ip {
        IpAddr::V4(v4) => format!("{field} == `{v4}` or {field} == `::ffff:{v4}`").into(),
        IpAddr::V6(v6) => format!("{field} == `{v6}`").into(),
    };
    encode(&request)
}
