//! What servers say of one thing that DNS wants: the source of the views.

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use super::plan::Step;
use super::{Remote, Wait, encoded, options};
use crate::api::ReadError;
use crate::api::views::{CONTACT_MAX, Content, How, Picture, Reading, Source, Wanted};
use crate::api::wire::{
    DatacenterRequest, Decode, HEARTBEAT, HeartbeatRequest, QueryMeta, QueryOptions, Rows,
    ServiceDumpRequest, read_answer,
};
use crate::catalog::fragment::Fragment;
use crate::catalog::state::AddressOwner;
use crate::catalog::{State, WatchKey};
use crate::clock;
use crate::msgpack::Reader;
use crate::rpc::{CallError, CallerError, Pending};
use crate::types::{Consistency, Index, NodeName, RequestContext, ServiceName};

/// Time without heartbeats after a server has refused one, as earlier releases of herald do.
const HEARTBEAT_RETRY: Duration = Duration::from_secs(300);

impl Source for Remote {
    fn read<'a>(&'a self, wanted: &'a Wanted, how: &'a How) -> Reading<'a> {
        Box::pin(async move {
            let picture = self.picture_of(wanted, how).await?;
            let missing = picture.content.is_none() && !how.follows;
            if missing && !picture.follows && how.consistency == Consistency::Stale {
                // A server that is cut off from the others does not know what is missing.
                let fresh = How {
                    consistency: Consistency::Default,
                    ..how.clone()
                };
                return self.picture_of(wanted, &fresh).await;
            }
            Ok(picture)
        })
    }

    fn heartbeat(
        &self,
        index: Index,
        wait: Duration,
        limit: Duration,
    ) -> Pending<'_, Option<Picture>> {
        Box::pin(self.send_heartbeat(index, wait, limit))
    }
}

impl Remote {
    async fn picture_of(&self, wanted: &Wanted, how: &How) -> Result<Picture, ReadError> {
        match wanted {
            Wanted::Service(name) => self.picture_service(name, how).await,
            Wanted::Node(name) => self.picture_node(name, how).await,
            Wanted::Address(ip) => self.picture_owner(*ip, how).await,
        }
    }

    async fn picture_service(&self, name: &ServiceName, how: &How) -> Result<Picture, ReadError> {
        let key = WatchKey::ServiceHealth(name.clone());
        let (state, picture) = self.picture(&Step::of(&key), how).await?;
        let exists = state.service(name).is_some();
        Ok(picture.of(exists.then(|| Content::Service(Box::new(state)))))
    }

    async fn picture_node(&self, name: &NodeName, how: &How) -> Result<Picture, ReadError> {
        let key = WatchKey::NodeServices(name.clone());
        let (state, picture) = self.picture(&Step::of(&key), how).await?;
        let node = state.node(name).map(|entry| entry.node.clone());
        Ok(picture.of(node.map(Content::Node)))
    }

    /// Who has an address: the first node by name, else a service one of whose instances has it.
    /// Servers look for it, so that not all that they have travels. Never waits.
    async fn picture_owner(&self, ip: IpAddr, how: &How) -> Result<Picture, ReadError> {
        let how = &How {
            index: Index::ZERO,
            ..how.clone()
        };
        let context = context(how);
        let datacenter = self.datacenter(&context);
        let filter = spellings(ip, "Address");
        let request = encoded(&DatacenterRequest {
            datacenter: datacenter.into(),
            options: QueryOptions {
                filter: filter.as_str().into(),
                ..options(&context, Index::ZERO, Duration::ZERO)
            },
            ..DatacenterRequest::default()
        });
        let request = || Cow::Borrowed(&*request);
        let asked = self.ask_picture("Catalog.ListNodes", request, Rows::Nodes, how);
        let (state, picture) = asked.await?;
        if let Some(entry) = state.nodes().next() {
            let owner = AddressOwner::Node(entry.node.name.clone());
            return Ok(picture.of(Some(Content::Owner(owner))));
        }
        let filter = spellings(ip, "Service.Address");
        let request = encoded(&ServiceDumpRequest {
            datacenter: datacenter.into(),
            options: QueryOptions {
                filter: filter.as_str().into(),
                ..options(&context, Index::ZERO, Duration::ZERO)
            },
            ..ServiceDumpRequest::default()
        });
        let request = || Cow::Borrowed(&*request);
        let asked = self.ask_picture("Internal.ServiceDump", request, Rows::Health, how);
        let (state, picture) = asked.await?;
        let service = state.services().next();
        let owner = service.map(|entry| AddressOwner::Service(entry.name.clone()));
        Ok(picture.of(owner.map(Content::Owner)))
    }

    async fn picture(&self, step: &Step<'_>, how: &How) -> Result<(State, Picture), ReadError> {
        let context = context(how);
        let left = Wait::begin(how.index, how.wait);
        let request = || {
            let options = left.options(&context);
            Cow::Owned(step.request(self.datacenter(&context), options))
        };
        self.ask_picture(step.method, request, step.rows, how).await
    }

    async fn ask_picture<'a>(
        &self,
        method: &str,
        request: impl Fn() -> Cow<'a, [u8]> + Send + Sync,
        rows: Rows,
        how: &How,
    ) -> Result<(State, Picture), ReadError> {
        let servers = &self.servers;
        let (caller, wait) = if how.follows {
            (&servers.follows, how.wait + how.wait / 16)
        } else {
            (&servers.calls, Duration::ZERO)
        };
        let deadline = clock::now() + wait + how.limit;
        let octets = self.ask(caller, method, request, deadline).await?;
        let mut fragment = Fragment::default();
        let meta = read_answer(&octets, rows, &mut fragment)?;
        let picture = empty_picture(&meta);
        Ok((fragment.finish(picture.index), picture))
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
        let request = encoded(&HeartbeatRequest {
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
        let picture = empty_picture(&QueryMeta::read(&mut Reader::new(&octets)).ok()?);
        if picture.last_contact > CONTACT_MAX {
            // That is longer than an election takes: the others may have a leader.
            servers.rotation.failed(server);
        }
        Some(picture)
    }
}

/// Makes a picture of what a server says about its answer.
fn empty_picture(meta: &QueryMeta<'_>) -> Picture {
    let last_contact = Duration::from_nanos(u64::try_from(meta.last_contact).unwrap_or(0));
    Picture {
        index: Index(meta.index).max(Index(1)),
        last_contact,
        follows: meta.known_leader && last_contact <= CONTACT_MAX,
        content: None,
    }
}

fn context(how: &How) -> RequestContext {
    RequestContext {
        consistency: how.consistency,
        ..RequestContext::default()
    }
}

/// A filter for rows in which `field` is this address: as it is written, and for IPv4 as part of
/// IPv6, which counts as the same.
fn spellings(ip: IpAddr, field: &str) -> String {
    match ip {
        IpAddr::V4(v4) => format!("{field} == `{v4}` or {field} == `::ffff:{v4}`"),
        IpAddr::V6(v6) => format!("{field} == `{v6}`"),
    }
}
