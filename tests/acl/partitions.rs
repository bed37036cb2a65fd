//! A token that is deleted while one follower is cut off from the other servers.

use std::time::Duration;

use super::*;
use crate::support::network::Network;

/// Three servers, of which one still has a token that the others have deleted.
struct Deletion {
    cluster: TestCluster,
    /// The position in `cluster.servers` of the follower that still has the token.
    outdated: usize,
    /// The secret of the deleted token.
    secret: String,
}

impl Deletion {
    async fn prepare(network: &Network) -> Self {
        let cluster = network.cluster_with(3, &[&acl_flag("")]).await;
        let leader = &cluster.servers[cluster.wait_for_leader().await];
        let outdated = cluster.servers.iter().position(|server| server.ip != leader.ip).unwrap();
        wait_until_ready(leader).await;
        let token =
            grant(leader, "key:write:a node:write:* event:write:* keyring:write agent:read:*")
                .await;
        wait_until_ready(&cluster.servers[outdated]).await;
        // The follower accepts the token: 404 means that the read is allowed and the key is
        // missing.
        assert_eq!(status(&cluster.servers[outdated], &token.secret, "GET /v1/kv/a").await, 404);

        let servers: Vec<_> = cluster.servers.iter().map(|server| server.ip).collect();
        network.partition_raft(outdated, &servers);
        token.delete(leader).await;
        Self { cluster, outdated, secret: token.secret }
    }
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn deleted_token_changes_nothing_at_a_follower_that_is_cut_off() {
    let network = Network::new("deleted-write", 3);
    let deletion = Deletion::prepare(&network).await;
    let follower = &deletion.cluster.servers[deletion.outdated];
    let secret = &deletion.secret;
    let new_key = json!({"Key": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="}).to_string();

    let (maintenance, event, keyring) = tokio::join!(
        call(follower, secret, "PUT /v1/agent/maintenance?enable=true", ""),
        call(follower, secret, "PUT /v1/event/fire/deploy", ""),
        call(follower, secret, "POST /v1/operator/keyring", &new_key),
    );
    for refusal in [maintenance, event, keyring] {
        assert_eq!(refusal.text(), "No cluster leader");
    }

    // The partition heals after the wait for a leader (3 s), but within a second such wait.
    let heal = async {
        tokio::time::sleep(Duration::from_millis(3_500)).await;
        network.heal(deletion.outdated);
    };
    let (written, ()) = tokio::join!(status(follower, secret, "PUT /v1/kv/a"), heal);

    assert_ne!(written, 200);
    wait_until(async || status(follower, ROOT, "GET /v1/kv/a").await == 404).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn deleted_token_does_not_come_back_at_a_client_agent() {
    let network = Network::new("deleted-read", 4);
    let mut deletion = Deletion::prepare(&network).await;
    let client = network.start(4, &[acl_flag("")]);
    wait_until_ready(&client).await;
    let secret = &deletion.secret;
    let stale_requests = ["GET /v1/agent/self", "GET /v1/kv/a?stale"];
    wait_until(async || status(&client, secret, "GET /v1/kv/a").await == 403).await;

    for line in stale_requests.repeat(5) {
        assert_eq!(status(&client, secret, line).await, 403, "{line}");
    }

    // A prepared query runs with its own token, so it succeeds for the deleted token too. The agent
    // must not conclude from this that the deleted token is valid again.
    let query = json!({"Name": "servers", "Token": ROOT, "Service": {"Service": "consul"}});
    manage(&client, "POST /v1/query", query).await;
    let execute = "GET /v1/query/servers/execute";
    assert_eq!(status(&client, secret, execute).await, 200);

    // Leave the client agent with only the outdated server, which still has the token.
    for (position, server) in deletion.cluster.servers.iter_mut().enumerate() {
        if position != deletion.outdated {
            server.kill();
        }
    }
    wait_until(async || status(&client, ROOT, "GET /v1/kv/a?stale").await == 404).await;
    // This endpoint accepts any token, so its success must not revive the deleted token either.
    assert_eq!(status(&client, secret, "GET /v1/status/peers").await, 200);
    for line in stale_requests {
        let status = status(&client, secret, line).await;
        assert!(matches!(status, 403 | 500), "{line}: {status}");
    }
}
