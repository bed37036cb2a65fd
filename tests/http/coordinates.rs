//! Network coordinates: updating them, reading them, and sorting results by distance.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{Connection, Reply, get, put, request};
use crate::support::in_process::InProcessApi;

/// Registers `node` with a passing node check and an instance of `web` whose check has `status`.
async fn register(address: SocketAddr, node: &str, status: &str) {
    let body = json!({
        "Node": node, "Address": "10.0.0.1", "NodeMeta": {"rack": "1"},
        "Service": {"ID": "web", "Service": "web", "Tags": ["v1"], "Port": 80},
        "Checks": [
            {"CheckID": "web", "Name": "c", "Status": status, "ServiceID": "web"},
            {"CheckID": "node", "Name": "n", "Status": "passing"},
        ],
    });
    let reply = put(address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!((reply.status, reply.text().as_str()), (200, "true"));
}

/// Builds a coordinate for `node` whose distance from the origin is `seconds` of round-trip time.
fn coordinate_at(node: &str, seconds: impl Into<Value>) -> Value {
    let seconds = seconds.into();
    json!({"Node": node, "Segment": "", "Coord": {
        "Vec": [seconds, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 0.00001}})
}

async fn update_coordinate(address: SocketAddr, coordinate: &Value) -> Reply {
    put(address, "/v1/coordinate/update", &coordinate.to_string()).await
}

/// Updates a node's coordinate, and waits until a read returns the new coordinate.
async fn update_and_wait(address: SocketAddr, coordinate: &Value) {
    let reply = update_coordinate(address, coordinate).await;
    assert_eq!((reply.status, reply.body.len()), (200, 0));

    let path = format!("/v1/coordinate/node/{}", coordinate["Node"].as_str().unwrap());
    eventually(async || {
        let reply = get(address, &path).await;
        reply.status == 200 && reply.json()[0] == *coordinate
    })
    .await;
}

/// Starts an API with the nodes `a` to `d`. Their coordinates lie on one axis, measured in seconds
/// of round-trip time: `b` is at 0.1, `d` at 0.2 and `a` at 0.5. `c` has no coordinate.
async fn four_nodes() -> InProcessApi {
    let api = InProcessApi::start().await;
    for node in ["a", "b", "c", "d"] {
        register(api.address, node, "passing").await;
    }
    for (node, seconds) in [("a", 0.5), ("b", 0.1), ("d", 0.2)] {
        update_and_wait(api.address, &coordinate_at(node, seconds)).await;
    }
    api
}

mod coordinate {
    use super::*;

    #[tokio::test]
    async fn coordinate_is_returned_as_it_was_written() {
        let api = InProcessApi::start().await;
        let empty = get(api.address, "/v1/coordinate/nodes").await;
        assert_eq!((empty.status, empty.text().as_str()), (200, "[]"));

        register(api.address, "K1", "passing").await;
        update_and_wait(api.address, &coordinate_at("K1", 0)).await;

        let expected = "[{\"Node\":\"K1\",\"Segment\":\"\",\"Coord\":{\"Vec\":[0,0,0,0,0,0,0,0],\
                     \"Error\":1.5,\"Adjustment\":0,\"Height\":0.00001}}]";
        for path in ["nodes", "node/K1", "node/k1", "nodes?segment="] {
            let reply = get(api.address, &format!("/v1/coordinate/{path}")).await;
            assert_eq!(reply.text(), expected, "{path}");
            assert!(reply.index() > 1);
            assert_eq!(reply.header("X-Consul-Knownleader"), Some("true"));
            assert_eq!(reply.header("X-Consul-Effective-Consistency"), None);
        }

        let other_segment = get(api.address, "/v1/coordinate/nodes?segment=x").await;
        assert_eq!(other_segment.text(), "[]");
    }

    #[tokio::test]
    async fn update_returns_empty_200_even_for_unknown_nodes() {
        let api = InProcessApi::start().await;
        let reply = update_coordinate(api.address, &coordinate_at("nobody", 1)).await;
        assert_eq!((reply.status, reply.body.len()), (200, 0));
        assert_eq!(reply.header("Content-Type"), None);

        register(api.address, "a", "passing").await;
        update_and_wait(api.address, &coordinate_at("a", 1)).await;
        for path in ["node/nobody", "node/a?segment=x", "node/no%20name%00"] {
            let reply = get(api.address, &format!("/v1/coordinate/{path}")).await;
            assert_eq!((reply.status, reply.body.len()), (404, 0), "{path}");
            assert_eq!(reply.header("X-Consul-Index"), None);
        }
    }

    #[tokio::test]
    async fn invalid_updates_are_rejected() {
        let api = InProcessApi::start().await;
        register(api.address, "a", "passing").await;

        for (body, status, text) in [
            (r#"{"Node":"a","Coord":{"Vec":[1]}}"#, 500, "incompatible coordinate"),
            (r#"{"Node":"a","#, 400, "Request decode failed: unexpected EOF"),
            (r#"{"Node":"a"}"#, 400, "field Coord is missing"),
        ] {
            let reply = put(api.address, "/v1/coordinate/update", body).await;
            assert_eq!((reply.status, reply.text().as_str()), (status, text));
        }

        let path = "/v1/coordinate/update?dc=dc2";
        let reply = put(api.address, path, &coordinate_at("a", 1).to_string()).await;
        assert_eq!((reply.status, reply.text().as_str()), (400, "No path to datacenter"));
        for path in ["nodes?dc=dc2", "node/a?dc=dc2"] {
            let reply = get(api.address, &format!("/v1/coordinate/{path}")).await;
            assert_eq!((reply.status, reply.index()), (400, 1));
        }

        let options = request(api.address, "OPTIONS", "/v1/coordinate/update", &[], "").await;
        assert_eq!(options.header("Allow"), Some("OPTIONS,PUT"));
    }

    #[tokio::test]
    async fn coordinate_update_does_not_wake_queries_for_other_nodes_or_the_catalog() {
        let api = four_nodes().await;
        let index_of_all = get(api.address, "/v1/coordinate/nodes").await.index();
        let catalog_before = get(api.address, "/v1/catalog/nodes").await;
        let index_of_b = get(api.address, "/v1/coordinate/node/b").await.index();
        let mut waiting = Connection::open(api.address).await;
        let request = format!(
            "GET /v1/coordinate/node/b?index={index_of_b}&wait=60s HTTP/1.1\r\nHost: localhost\r\n\r\n"
        );
        waiting.send(request.as_bytes()).await;

        update_and_wait(api.address, &coordinate_at("a", 0.6)).await;
        assert!(get(api.address, "/v1/coordinate/nodes").await.index() > index_of_all);
        assert!(!waiting.has_response());

        update_and_wait(api.address, &coordinate_at("b", 0.7)).await;
        let woken = waiting.reply().await.unwrap();
        assert_eq!(woken.json()[0], coordinate_at("b", 0.7));
        assert!(woken.index() > index_of_b);

        let catalog_after = get(api.address, "/v1/catalog/nodes").await;
        assert_eq!(catalog_after.index(), catalog_before.index());
        assert_eq!(catalog_after.body, catalog_before.body);
    }

    #[tokio::test]
    async fn coordinate_is_removed_with_its_node() {
        let api = four_nodes().await;

        put(api.address, "/v1/catalog/deregister", r#"{"Node":"b"}"#).await;

        let remaining = get(api.address, "/v1/coordinate/nodes").await.json();
        let names: Vec<_> = remaining.as_array().unwrap().iter().map(|row| &row["Node"]).collect();
        assert_eq!(names, ["a", "d"]);
        assert_eq!(get(api.address, "/v1/coordinate/node/b").await.status, 404);
    }

    #[tokio::test]
    async fn local_datacenter_is_listed_without_a_wan_pool() {
        let api = InProcessApi::start().await;
        let reply = get(api.address, "/v1/coordinate/datacenters").await;
        let expected = json!([{"Datacenter": "dc1", "AreaID": "wan", "Coordinates": []}]);
        assert_eq!(reply.json(), expected);
        assert_eq!(reply.header("X-Consul-Index"), None);
    }

    #[tokio::test]
    async fn agent_applies_coordinate_updates() {
        let agent = TestAgent::start_registered().await;
        update_and_wait(agent.http_address(), &coordinate_at("n1", 0.25)).await;
        let near = get(agent.http_address(), "/v1/catalog/nodes?near=_agent").await;
        assert_eq!(near.json()[0]["Node"], "n1");
        agent.stop().await;
    }
}

mod near {
    use super::*;

    /// Returns the node name of each row, separated by spaces.
    fn nodes(reply: &Reply) -> String {
        let rows = reply.json();
        let mut names = Vec::new();
        for row in rows.as_array().unwrap() {
            // `Node` is an object in the rows of `/v1/health/service`, and a name in all others.
            let name = row["Node"].get("Node").unwrap_or(&row["Node"]);
            names.push(name.as_str().unwrap());
        }
        names.join(" ")
    }

    #[tokio::test]
    async fn rows_are_sorted_by_distance() {
        let api = four_nodes().await;
        for path in
            ["catalog/nodes", "catalog/service/web", "health/service/web", "health/checks/web"]
        {
            let list =
                async |query: &str| nodes(&get(api.address, &format!("/v1/{path}?{query}")).await);
            assert_eq!(list("").await, "a b c d", "{path}");
            assert_eq!(list("near=b").await, "b d a c", "{path}");
            assert_eq!(list("near=B&stale").await, "b d a c", "{path}");
            assert_eq!(list("near=a").await, "a d b c", "{path}");
            assert_eq!(list("near=a&node-meta=rack:1").await, "a d b c", "{path}");
            assert_eq!(list("near=a&node-meta=rack:2").await, "", "{path}");
        }
    }

    #[tokio::test]
    async fn checks_by_state_are_sorted_by_node_distance() {
        let api = four_nodes().await;
        // Each node has two checks, so it appears twice.
        let reply = get(api.address, "/v1/health/state/passing?near=b").await;
        assert_eq!(nodes(&reply), "b b d d a a c c");
        let any = get(api.address, "/v1/health/state/any").await;
        assert_eq!(nodes(&any), "a a b b c c d d");
    }

    #[tokio::test]
    async fn equal_distances_keep_their_order() {
        let api = four_nodes().await;
        register(api.address, "e", "passing").await;
        // `e` is as far from `b` as `d` is, in the opposite direction.
        update_and_wait(api.address, &coordinate_at("e", 0)).await;
        let reply = get(api.address, "/v1/catalog/nodes?near=b").await;
        assert_eq!(nodes(&reply), "b d e a c");
    }

    #[tokio::test]
    async fn order_is_unchanged_if_the_near_node_has_no_coordinate() {
        let api = four_nodes().await;
        // `_agent` stands for the agent's own node `n1`, which this catalog does not have.
        for near in ["c", "nobody", "_agent", "", "a%20b", "%00"] {
            let path = format!("/v1/health/service/web?near={near}");
            let reply = get(api.address, &path).await;
            assert_eq!((reply.status, nodes(&reply).as_str()), (200, "a b c d"), "{near}");
        }
    }

    #[tokio::test]
    async fn near_agent_sorts_by_distance_from_the_queried_agent() {
        let api = four_nodes().await;
        // `n1` is the node of the agent that serves the API.
        register(api.address, "n1", "passing").await;
        update_and_wait(api.address, &coordinate_at("n1", 0.45)).await;
        let reply = get(api.address, "/v1/catalog/service/web?near=_agent").await;
        assert_eq!(nodes(&reply), "n1 a d b c");
    }
}
