//! Serves one subscription.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use tokio::sync::broadcast::error::RecvError;

use herald_api::methods::health::ServiceNodes;
use herald_api::{MethodError, Permissions, Resource};
use herald_base::conn_limit::quota::Reservation;
use herald_base::metrics::GaugeGuard;
use herald_base::rate_limit::{RequestKind, RequestPort};
use herald_rpc::BoxFuture;
use herald_types::{Consistency, Index, RequestContext, ServiceName};
use herald_wire::{ServiceRequest, parse_non_empty};

use crate::grpc::{self, Code, Responder, Status};
use crate::messages::{Event, SubscribeRequest, TOPIC_HEALTH, TOPIC_MESH};
use crate::topic::{Change, Key, Subscription, Update, Version, frame_change};
use crate::{Server, StreamingMetrics};

/// The size from which the messages of a snapshot are sent, instead of collecting more.
const CHUNK_BYTES: usize = 16 << 10;

/// How long a subscriber may take to receive its snapshot.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A subscriber that has been sent its snapshot.
struct Subscriber {
    /// `None` if there can never be an instance.
    topic: Option<Subscription>,
    /// The number of the last version that was sent.
    version: u64,
    /// The index of the snapshot, if that of the topic would tell whether a hidden service exists.
    concealing_index: Option<Index>,
    permissions: Arc<Permissions>,
    /// Completes when those may have changed.
    permissions_changed: BoxFuture<'static, ()>,
}

/// What a request subscribes to.
#[derive(Debug)]
pub(crate) struct Target {
    context: RequestContext,
    /// `None` if there can never be an instance.
    service: Option<ServiceName>,
}

impl Target {
    /// Validates the request of the agent at `peer`.
    pub(crate) fn new(request: &SubscribeRequest, peer: IpAddr) -> Result<Self, Status> {
        let (name, peer_cluster) = request.subject();
        if !matches!(request.topic, TOPIC_HEALTH | TOPIC_MESH) || name.is_empty() {
            return Err(Status::new(
                Code::InvalidArgument,
                "only the instances of a named service can be subscribed to",
            ));
        }
        let context = RequestContext {
            datacenter: parse_non_empty(&request.datacenter)
                .map_err(|_| MethodError::NoPathToDatacenter)?,
            token: (!request.token.is_empty()).then(|| request.token.as_str().into()),
            consistency: Consistency::Stale,
            source: Some(peer),
            ..RequestContext::default()
        };
        // herald has neither proxies nor peered clusters, and no service has an invalid name.
        let can_exist = request.topic == TOPIC_HEALTH && peer_cluster.is_empty();
        let service = if can_exist { name.parse().ok() } else { None };
        Ok(Self { context, service })
    }
}

/// Serves a subscription until it ends.
pub(crate) async fn serve(
    server: Arc<Server>,
    body: RecvStream,
    mut responder: Responder,
    peer: IpAddr,
    _permit: Reservation,
) {
    let _open = GaugeGuard::new(&server.metrics.open);
    // The start needs far more memory than the long wait for changes, so it is freed separately.
    let started =
        Box::pin(tokio::time::timeout(START_TIMEOUT, start(&server, body, &mut responder, peer)))
            .await;
    let status = match started {
        Ok(Ok(mut subscriber)) => subscriber.follow(&server.metrics, &mut responder).await,
        Ok(Err(status)) => status,
        // A status would wait behind the data that the peer does not take. This resets the stream.
        Err(_) => return,
    };
    if status.code == Code::Aborted {
        server.metrics.resets.inc();
    }
    responder.finish(&status);
}

/// Authorizes the request, and sends the current instances.
async fn start(
    server: &Server,
    body: RecvStream,
    responder: &mut Responder,
    peer: IpAddr,
) -> Result<Subscriber, Status> {
    let busy = |reason: &dyn Display| Status::new(Code::ResourceExhausted, reason);
    let rate = server.limiter.check(peer, RequestPort::Rpc, RequestKind::Read, || false);
    rate.map_err(|it| busy(&it))?;
    // One chunk is being sent while the next is collected.
    let buffers = server.snapshot_bytes.for_address(peer).try_reserve(2 * CHUNK_BYTES);
    let _buffers = buffers.ok_or_else(|| busy(&"too many snapshots are being sent"))?;
    let request: SubscribeRequest = grpc::read_request(body).await?;
    let Target { context, service } = Target::new(&request, peer)?;
    let (mut subscriber, service) = admit(server, context, service).await?;

    let mut messages = Vec::new();
    // An agent that resumes would take the instances for changes to those that it has.
    if request.index > 0 {
        grpc::frame(&Event { new_snapshot_to_follow: true, ..Event::default() }, &mut messages);
    }
    let mut index = Index(1);
    if let Some(key) = service {
        let topic = subscriber.topic.insert(server.topics.subscribe(key));
        let version = topic.current().await?;
        index = subscriber.start_at(&version);
        for row in &version.rows {
            if subscriber.may_see(&row.update) {
                grpc::frame(&row.update.to_event(index), &mut messages);
            }
            if messages.len() >= CHUNK_BYTES {
                responder.send(std::mem::take(&mut messages).into()).await?;
            }
        }
    }
    grpc::frame(
        &Event { index: index.0, end_of_snapshot: true, ..Event::default() },
        &mut messages,
    );
    responder.send(messages.into()).await?;
    responder.ready().await?;
    Ok(subscriber)
}

/// Resolves the caller's token. Returns the topic to follow, if there is a service.
async fn admit(
    server: &Server,
    context: RequestContext,
    service: Option<ServiceName>,
) -> Result<(Subscriber, Option<Key>), Status> {
    let api = server.api.clone();
    let subscriber = |permissions, permissions_changed| Subscriber {
        topic: None,
        version: 0,
        concealing_index: None,
        permissions,
        permissions_changed,
    };
    if let Some(datacenter) = context.datacenter.clone().filter(|_| api.is_remote(&context)) {
        // The other datacenter's servers check the token.
        let key = service.map(|service| Key { service, remote: Some((datacenter, context.token)) });
        return Ok((
            subscriber(Arc::clone(&api.access().unrestricted), Box::pin(std::future::pending())),
            key,
        ));
    }
    let mut read_index = None;
    if let Some(service) = &service {
        // This read encodes nothing. It waits as every other does while the server's state is not complete.
        let request =
            ServiceRequest { service_name: service.as_str().into(), ..ServiceRequest::default() };
        let response = api.read::<ServiceNodes>(&context, &request).await?;
        read_index = Some(response.meta.index);
    }
    let permissions = api.authorize(&context, &[]).await?;
    let concealing_index = match &service {
        Some(name) if !permissions.may_observe(Resource::Service, name.as_str()) => read_index,
        _ => None,
    };
    let watched = Arc::clone(&permissions);
    let changed: BoxFuture<'static, ()> = if api.access().config.enabled {
        Box::pin(async move {
            // For some tokens the wait ends at intervals, without a change.
            let is_unchanged = |it: Arc<Permissions>| it.fingerprint == watched.fingerprint;
            api.permissions_changed(&context, &watched).await;
            while Box::pin(api.authorize(&context, &[])).await.is_ok_and(is_unchanged) {
                api.permissions_changed(&context, &watched).await;
            }
        })
    } else {
        Box::pin(std::future::pending())
    };
    Ok((
        Subscriber { concealing_index, ..subscriber(permissions, changed) },
        service.map(|service| Key { service, remote: None }),
    ))
}

impl Subscriber {
    /// Records that the snapshot is `version`, and returns the index to send with it.
    fn start_at(&mut self, version: &Version) -> Index {
        self.version = version.number;
        self.concealing_index.unwrap_or(version.index)
    }

    fn may_see(&self, update: &Update) -> bool {
        self.permissions.allows(Resource::Node.read(&update.node))
            && self.permissions.allows(Resource::Service.read(&update.service))
    }

    /// Returns the message with the part of `change` that the subscriber may see, or no bytes.
    fn visible_messages(&self, change: &Change) -> Bytes {
        if change.updates.iter().all(|update| self.may_see(update)) {
            return change.frame.clone();
        }
        frame_change(change.index, change.updates.iter().filter(|update| self.may_see(update)))
    }

    /// Sends each change, and returns why that has ended.
    async fn follow(&mut self, metrics: &StreamingMetrics, responder: &mut Responder) -> Status {
        loop {
            let next = async {
                match &mut self.topic {
                    Some(topic) => topic.changes.recv().await,
                    None => std::future::pending().await,
                }
            };
            let change = tokio::select! {
                // A revoked token must not get another change.
                biased;
                () = &mut self.permissions_changed => return Status::new(Code::Aborted, "the token's permissions have changed"),
                status = responder.closed() => return status,
                change = next => change,
            };
            let change = match change {
                // The snapshot already had this one.
                Ok(change) if change.version <= self.version => continue,
                Ok(change) => change,
                Err(RecvError::Lagged(_)) => {
                    return Status::new(Code::Aborted, "the subscriber is too slow");
                }
                Err(RecvError::Closed) => return Subscription::end(self.topic.as_ref()),
            };
            let messages = self.visible_messages(&change);
            drop(change);
            if !messages.is_empty() {
                metrics.events.inc();
                if let Err(status) = responder.send(messages).await {
                    return status;
                }
            }
        }
    }
}
