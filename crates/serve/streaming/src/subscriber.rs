//! Serves one subscription: first a snapshot (all current instances of the service), then each
//! change.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;

use herald_api::methods::health::ServiceNodes;
use herald_api::{MethodError, Permissions, Resource};
use herald_rpc::BoxFuture;
use herald_runtime::conn_limit::quota::Reservation;
use herald_runtime::metrics::GaugeGuard;
use herald_runtime::rate_limit::{RequestKind, RequestPort};
use herald_types::{Consistency, Index, RequestContext, ServiceName};
use herald_wire::{ServiceRequest, parse_non_empty};

use crate::grpc::{self, Code, Responder, Status};
use crate::messages::{Event, SubscribeRequest, TOPIC_HEALTH, TOPIC_MESH};
use crate::server::{Server, StreamingMetrics};
use crate::topic::{Change, Key, Remote, Subscription, Update, Version, frame_change};

/// The messages of a snapshot are sent in chunks of about this size.
const CHUNK_BYTES: usize = 16 << 10;

/// How long a subscriber may take to receive its snapshot.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of one subscription.
struct Subscriber {
    /// `None` if the request names nothing that can have instances; see [`Target::new`]. The
    /// snapshot is then empty, and no change follows.
    topic: Option<Subscription>,
    /// The number of the topic's version that was sent as the snapshot, or 0 before that.
    snapshot_version: u64,
    /// Set if the token may not see the service. This index is then sent with the snapshot, because
    /// the topic's own index would reveal whether the service exists.
    concealing_index: Option<Index>,
    permissions: Arc<Permissions>,
    /// Completes when `permissions` are no longer those of the token.
    permissions_changed: BoxFuture<'static, ()>,
}

/// What a request subscribes to.
#[derive(Debug)]
pub(crate) struct Target {
    context: RequestContext,
    /// `None` if the request names nothing that can have instances.
    service: Option<ServiceName>,
}

impl Target {
    /// Validates the request of the agent at `peer`.
    pub(crate) fn new(request: &SubscribeRequest, peer: IpAddr) -> Result<Self, Status> {
        let name = request.service_name();
        if !matches!(request.topic, TOPIC_HEALTH | TOPIC_MESH) || name.is_empty() {
            let message = "only the instances of a named service can be subscribed to";
            return Err(Status::new(Code::InvalidArgument, message));
        }

        let datacenter =
            parse_non_empty(&request.datacenter).map_err(|_| MethodError::NoPathToDatacenter)?;
        let token =
            if request.token.is_empty() { None } else { Some(request.token.as_str().into()) };
        let context = RequestContext {
            datacenter,
            token,
            consistency: Consistency::Stale,
            source: Some(peer),
            ..RequestContext::default()
        };

        // herald has neither proxies nor peered clusters, and no service has an invalid name. A
        // request for one of these is accepted, but never gets an instance.
        let can_exist = request.topic == TOPIC_HEALTH && request.peer_cluster().is_empty();
        let service = if can_exist { name.parse().ok() } else { None };
        Ok(Self { context, service })
    }
}

/// Serves a subscription until it ends, and returns why it ended. `_permit` counts the subscription
/// against the quota until then.
pub(crate) async fn serve(
    server: Arc<Server>,
    body: RecvStream,
    mut responder: Responder,
    peer: IpAddr,
    _permit: Reservation,
) -> Code {
    let _open = GaugeGuard::new(&server.metrics.open);

    // The future of `start` is far larger than that of the long wait for changes. Box it, so that
    // its memory is freed once the snapshot is sent.
    let started =
        Box::pin(tokio::time::timeout(START_TIMEOUT, start(&server, body, &mut responder, peer)))
            .await;
    let status = match started {
        Ok(Ok(mut subscriber)) => subscriber.follow(&server.metrics, &mut responder).await,
        Ok(Err(status)) => status,
        // The snapshot has timed out. A status would be queued behind the data that the peer does
        // not read, so return without one. Dropping `responder` resets the stream.
        Err(_) => return Code::Cancelled,
    };

    if status.code == Code::Aborted {
        server.metrics.resets.inc();
    }
    responder.finish(&status);
    status.code
}

/// Authorizes the request, and sends the current instances.
async fn start(
    server: &Server,
    body: RecvStream,
    responder: &mut Responder,
    peer: IpAddr,
) -> Result<Subscriber, Status> {
    // No subscriber is exempt from the rate limit.
    let is_exempt = || false;
    if let Err(error) = server.limiter.check(peer, RequestPort::Rpc, RequestKind::Read, is_exempt) {
        return Err(Status::new(Code::ResourceExhausted, error));
    }
    // Reserve two chunks: one is being sent while the next is collected.
    let Some(_buffers) = server.snapshot_bytes.for_address(peer).try_reserve(2 * CHUNK_BYTES)
    else {
        return Err(Status::new(Code::ResourceExhausted, "too many snapshots are being sent"));
    };

    let request: SubscribeRequest = grpc::read_request(body).await?;
    let target = Target::new(&request, peer)?;
    let mut subscriber = admit(server, target).await?;
    tracing::debug!(service = request.service_name(), "started a subscription");

    let mut messages = Vec::new();
    // An agent that sends an index still has instances from an earlier subscription. Tell it to
    // discard them, or it would apply the snapshot as changes to them.
    if request.index > 0 {
        grpc::frame(&Event { new_snapshot_to_follow: true, ..Event::default() }, &mut messages);
    }

    // Without a topic, the snapshot is empty and has the lowest index that a read can return.
    let mut index = Index(1);
    if let Some(topic) = &mut subscriber.topic {
        let version = topic.current().await?;
        index = subscriber.start_at(&version);
        for row in version.rows.values() {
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
    // Keep `_buffers` reserved until the peer has taken the last chunk.
    responder.ready().await?;
    Ok(subscriber)
}

/// Resolves the caller's token, and joins the topic of the service if there can be one.
async fn admit(server: &Server, target: Target) -> Result<Subscriber, Status> {
    let Target { context, service } = target;
    let api = &server.api;

    if let Some(datacenter) = &context.datacenter
        && api.is_remote(&context)
    {
        // The other datacenter's servers check the token.
        let remote = Some(Remote { datacenter: datacenter.clone(), token: context.token.clone() });
        return Ok(Subscriber {
            topic: service.map(|service| server.topics.subscribe(Key { service, remote })),
            snapshot_version: 0,
            concealing_index: None,
            permissions: Arc::clone(&api.access().unrestricted),
            permissions_changed: Box::pin(std::future::pending()),
        });
    }

    let mut read_index = None;
    if let Some(service) = &service {
        // Make an ordinary read, but do not encode its rows. Like any read, it waits until the
        // server's state is complete. If the token may not see the service, the read's index does
        // not reveal whether the service exists.
        let request =
            ServiceRequest { service_name: service.as_str().into(), ..ServiceRequest::default() };
        let response = api.read::<ServiceNodes>(&context, &request).await?;
        read_index = Some(response.meta.index);
    }

    // Require no permission here, because `may_see` filters each instance.
    let permissions = api.authorize(&context, &[]).await?;
    let is_hidden = service
        .as_ref()
        .is_some_and(|name| !permissions.may_observe(Resource::Service, name.as_str()));
    let permissions_changed = watch_permissions(server, context, Arc::clone(&permissions));
    Ok(Subscriber {
        topic: service.map(|service| server.topics.subscribe(Key { service, remote: None })),
        snapshot_version: 0,
        concealing_index: if is_hidden { read_index } else { None },
        permissions,
        permissions_changed,
    })
}

/// Returns a future that completes once the token of `context` no longer resolves to `permissions`.
fn watch_permissions(
    server: &Server,
    context: RequestContext,
    permissions: Arc<Permissions>,
) -> BoxFuture<'static, ()> {
    if !server.api.access().config.enabled {
        return Box::pin(std::future::pending());
    }
    let api = server.api.clone();
    Box::pin(async move { api.permissions_replaced(&context, &permissions).await })
}

impl Subscriber {
    /// Records that the snapshot is `version`, and returns the index to send with it.
    fn start_at(&mut self, version: &Version) -> Index {
        self.snapshot_version = version.number;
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

    /// Sends each change until the subscription ends, and returns its final status.
    async fn follow(&mut self, metrics: &StreamingMetrics, responder: &mut Responder) -> Status {
        loop {
            let next = async {
                match &mut self.topic {
                    Some(topic) => topic.next_change().await,
                    None => std::future::pending().await,
                }
            };
            let received = tokio::select! {
                // Poll the permissions first, so that a revoked token gets no further change.
                biased;
                () = &mut self.permissions_changed => {
                    return Status::new(Code::Aborted, "the token's permissions have changed");
                }
                status = responder.closed() => return status,
                received = next => received,
            };
            let change = match received {
                // The snapshot already included this change.
                Ok(change) if change.version <= self.snapshot_version => continue,
                Ok(change) => change,
                Err(status) => return status,
            };

            let messages = self.visible_messages(&change);
            // A slow peer must not keep the whole change in memory while it is sent.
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

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::net::Ipv4Addr;

    use herald_acl::AccessControl;
    use herald_acl::object::{Policy, Token};
    use herald_acl::rule::RuleParser;
    use herald_runtime::metrics::Metrics;

    use super::*;
    use crate::fixtures::{describe, open_call, read_to_end, row};
    use crate::messages::Subject;
    use crate::topic::Topic;

    const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    /// Rules that hide the node `secret` and the service `Web`, but not `web`.
    const RULES: &str = r#"
        node_prefix "" { policy = "read" }
        node "secret" { policy = "deny" }
        service_prefix "" { policy = "read" }
        service "Web" { policy = "deny" }
    "#;

    fn request(topic: u64, key: &str) -> SubscribeRequest {
        SubscribeRequest { topic, key: key.into(), ..SubscribeRequest::default() }
    }

    /// Returns a subscriber with [`RULES`] whose snapshot was the version `snapshot_version` of
    /// `topic`.
    fn subscriber_of(topic: &Topic, snapshot_version: u64) -> Subscriber {
        let policy = Policy { rules: Some(RULES.into()), ..Policy::default() };
        let mut access = AccessControl::default();
        access.rule_parser = RuleParser::new(herald_hcl::parse_unmerged);
        let permissions = access.compile(&Token::default(), &[], &[policy]);
        Subscriber {
            topic: Some(topic.subscribe()),
            snapshot_version,
            concealing_index: None,
            permissions: Arc::new(permissions.unwrap()),
            permissions_changed: Box::pin(pending()),
        }
    }

    /// Publishes `count` versions of one instance on `node`. Version N has the index N and the port
    /// N.
    fn publish_versions(topic: &Topic, node: &str, count: u32) {
        let mut version = Arc::new(Version::default());
        for number in 1..=count {
            let rows = vec![row(node, "web", number.into())];
            version = topic.publish(&version, Index(number.into()), rows);
        }
    }

    /// What the agent has received when its subscription ends.
    struct Followed {
        messages: Vec<String>,
        code: Code,
    }

    /// Ends `topic`, and lets `subscriber` send what has been published.
    async fn follow_to_end(topic: Topic, mut subscriber: Subscriber) -> Followed {
        drop(topic);
        let metrics = StreamingMetrics::new(&Metrics::new());
        let mut call = open_call().await;
        let status = subscriber.follow(&metrics, &mut call.responder).await;
        call.responder.finish(&status);

        let mut response = call.client_response.await.unwrap();
        let messages = describe(&read_to_end(response.body_mut()).await);
        assert_eq!(metrics.events.get(), messages.len() as u64);
        Followed { messages, code: status.code }
    }

    #[test]
    fn request_is_a_stale_read_with_its_token_and_datacenter() {
        let full = SubscribeRequest {
            token: "secret".into(),
            datacenter: "dc2".into(),
            ..request(TOPIC_HEALTH, "web")
        };
        let Target { context, service } = Target::new(&full, PEER).unwrap();
        assert_eq!(service.unwrap().as_str(), "web");
        assert_eq!(context.token.as_deref(), Some("secret"));
        assert_eq!(context.datacenter.unwrap().as_str(), "dc2");
        assert_eq!(context.consistency, Consistency::Stale);
        assert_eq!(context.source, Some(PEER));
    }

    #[test]
    fn empty_token_and_datacenter_are_unset() {
        let context = Target::new(&request(TOPIC_HEALTH, "web"), PEER).unwrap().context;
        assert!(context.token.is_none());
        assert!(context.datacenter.is_none());
    }

    #[test]
    fn other_topics_and_unnamed_services_are_invalid() {
        // herald serves neither topic 0 nor topic 3.
        for refused in [
            request(0, "web"),
            request(3, "web"),
            request(TOPIC_HEALTH, ""),
            request(TOPIC_MESH, ""),
        ] {
            let status = Target::new(&refused, PEER).unwrap_err();
            assert_eq!(status.code, Code::InvalidArgument, "{refused:?}");
        }
    }

    #[test]
    fn invalid_datacenter_is_unavailable() {
        let refused =
            SubscribeRequest { datacenter: "dc 2".into(), ..request(TOPIC_HEALTH, "web") };
        assert_eq!(Target::new(&refused, PEER).unwrap_err().code, Code::Unavailable);
    }

    #[test]
    fn proxies_peered_services_and_invalid_names_have_no_instances() {
        let subject = Some(Subject { name: "web".into(), peer: "far".into() });
        let peered = SubscribeRequest { subject, ..request(TOPIC_HEALTH, "") };
        for accepted in [request(TOPIC_MESH, "web"), peered, request(TOPIC_HEALTH, "a..b")] {
            assert!(Target::new(&accepted, PEER).unwrap().service.is_none(), "{accepted:?}");
        }
    }

    #[test]
    fn snapshot_has_the_index_of_its_version_unless_that_is_concealed() {
        let version = Version { number: 3, index: Index(9), ..Version::default() };
        let mut subscriber = subscriber_of(&Topic::new(), 0);
        assert_eq!(subscriber.start_at(&version), Index(9));
        assert_eq!(subscriber.snapshot_version, 3);

        subscriber.concealing_index = Some(Index(4));
        assert_eq!(subscriber.start_at(&version), Index(4));
    }

    #[tokio::test]
    async fn change_has_only_instances_whose_node_and_service_are_readable() {
        let topic = Topic::new();
        let subscriber = subscriber_of(&topic, 1);
        let empty = topic.publish(&Version::default(), Index(1), Vec::new());
        let rows = vec![row("secret", "web", 80), row("n1", "web", 80), row("n1", "Web", 80)];
        let full = topic.publish(&empty, Index(2), rows);
        topic.publish(&full, Index(3), Vec::new());

        let followed = follow_to_end(topic, subscriber).await;

        assert_eq!(followed.messages, ["2: n1/web-1:80", "3: n1/web-1 removed"]);
    }

    #[tokio::test]
    async fn hidden_change_sends_nothing() {
        let topic = Topic::new();
        let subscriber = subscriber_of(&topic, 1);
        publish_versions(&topic, "secret", 3);
        assert!(follow_to_end(topic, subscriber).await.messages.is_empty());
    }

    #[tokio::test]
    async fn changes_that_the_snapshot_had_are_skipped() {
        let topic = Topic::new();
        let subscriber = subscriber_of(&topic, 3);
        publish_versions(&topic, "n1", 4);
        assert_eq!(follow_to_end(topic, subscriber).await.messages, ["4: n1/web-1:4"]);
    }

    #[tokio::test]
    async fn subscriber_may_fall_behind_by_32_changes() {
        // `Unavailable` is the normal end here, because `follow_to_end` drops the topic.
        for (changes, sent, code) in [(32, 32, Code::Unavailable), (33, 0, Code::Aborted)] {
            let topic = Topic::new();
            let subscriber = subscriber_of(&topic, 1);
            // The first version is the snapshot, which does not count as a change.
            publish_versions(&topic, "n1", 1 + changes);

            let followed = follow_to_end(topic, subscriber).await;

            assert_eq!(followed.messages.len(), sent);
            assert_eq!(followed.code, code);
        }
    }

    #[tokio::test]
    async fn subscriber_whose_permissions_have_changed_gets_no_waiting_change() {
        let topic = Topic::new();
        let subscriber =
            Subscriber { permissions_changed: Box::pin(ready(())), ..subscriber_of(&topic, 1) };
        publish_versions(&topic, "n1", 2);

        let followed = follow_to_end(topic, subscriber).await;

        assert!(followed.messages.is_empty());
        assert_eq!(followed.code, Code::Aborted);
    }

    #[tokio::test]
    async fn subscription_without_a_topic_lasts_until_the_agent_resets_it() {
        let mut subscriber = Subscriber { topic: None, ..subscriber_of(&Topic::new(), 0) };
        let metrics = StreamingMetrics::new(&Metrics::new());
        let mut call = open_call().await;
        call.client_request.send_reset(h2::Reason::CANCEL);
        assert_eq!(subscriber.follow(&metrics, &mut call.responder).await.code, Code::Cancelled);
    }
}
