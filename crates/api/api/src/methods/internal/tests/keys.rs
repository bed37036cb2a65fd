//! Tests of keyring operations.

use super::*;
use crate::wire::Map;

/// A valid key: 16 bytes, in base64.
const KEY: &str = "YmJiYmJiYmJiYmJiYmJiYg==";

/// Sorts the members' messages in each response by member name.
fn sorted(mut reply: KeyringReply<'_>) -> KeyringReply<'_> {
    for response in &mut reply.responses {
        if let Some(Map(messages)) = &mut response.messages {
            messages.sort();
        }
    }
    reply
}

#[tokio::test]
async fn key_list_matches_the_recordings() {
    // The recordings were made with one server and one agent, without encryption.
    let fixture = Fixture::new().await.with_agent("rcli").await;
    let calls = calls("Internal.KeyringOperation");
    assert_eq!(calls.len(), 2);
    for call in &calls {
        let response = fixture.call(&call.method, &call.request).await.unwrap();
        // Go writes map keys in random order.
        let expected = sorted(from_msgpack(&call.response));
        assert_eq!(response, to_msgpack(&expected));
        // `expected` was decoded and encoded again. Equal lengths show that this lost no field.
        assert_eq!(to_msgpack(&expected).len(), call.response.len());
    }
}

fn keyring_request<'a>(operation: &'a str, key: &'a str) -> KeyringRequest<'a> {
    KeyringRequest { operation: operation.into(), key: key.into(), ..KeyringRequest::default() }
}

#[tokio::test]
async fn local_only_or_forwarded_request_queries_only_the_lan_pool() {
    let fixture = Fixture::new().await;
    // Returns, for each pool that responded, whether it is the WAN pool.
    let wan_flags = async |request: KeyringRequest<'_>| {
        let bytes = fixture.call_ok("Internal.KeyringOperation", &request).await;
        let reply: KeyringReply<'_> = from_msgpack(&bytes);
        reply.responses.iter().map(|response| response.wan).collect::<Vec<_>>()
    };
    let list = || keyring_request("list", "");
    let local_only = KeyringRequest { local_only: true, ..list() };
    let forwarded = KeyringRequest { forwarded: true, ..list() };

    assert_eq!(wan_flags(list()).await, [true, false]);
    assert_eq!(wan_flags(local_only).await, [false]);
    assert_eq!(wan_flags(forwarded).await, [false]);
}

#[tokio::test]
async fn changing_a_key_queries_both_pools_and_reports_failures() {
    let fixture = Fixture::new().await;
    for operation in ["install", "use", "remove"] {
        let request = keyring_request(operation, KEY);
        let bytes = fixture.call_ok("Internal.KeyringOperation", &request).await;

        let reply: KeyringReply<'_> = from_msgpack(&bytes);
        assert_eq!(reply.responses.len(), 2);
        for response in reply.responses {
            // The fixture's pools are not encrypted, so their only member fails.
            assert_eq!(response.error, "1/1 nodes reported failure");
            let Some(Map(messages)) = response.messages else {
                panic!("there is no message");
            };
            let text = "No keyring to modify (encryption not enabled)";
            assert!(messages.iter().all(|(_, message)| message == text));
        }
    }
}

#[tokio::test]
async fn invalid_keyring_request_is_rejected_up_front() {
    let fixture = Fixture::new().await;
    let relay_factor_error = "Relay factor must be in range: [0, 5]";
    let local_only_error = "argument LocalOnly can only be used for list operations";
    let relay_factor_too_high = KeyringRequest { relay_factor: 6, ..keyring_request("list", "") };
    let local_only_install = KeyringRequest { local_only: true, ..keyring_request("install", KEY) };

    for (request, text) in [
        (keyring_request("", KEY), "unknown keyring operation \"\""),
        (keyring_request("List", KEY), "unknown keyring operation \"List\""),
        (keyring_request("use", "zz!"), "key is not base64 text"),
        (keyring_request("install", "AAAA"), "key has 3 bytes, it must have 16, 24 or 32"),
        (relay_factor_too_high, relay_factor_error),
        (local_only_install, local_only_error),
    ] {
        let body = to_msgpack(&request);
        let result = fixture.call("Internal.KeyringOperation", &body).await;
        assert_eq!(result, Err(ServiceError::Method(text.to_owned())));
    }
}

#[tokio::test]
async fn keyring_operations_require_a_verified_certificate() {
    let fixture = Fixture::new().await;
    for (operation, key) in [("list", ""), ("install", KEY), ("use", KEY), ("remove", KEY)] {
        let body = to_msgpack(&keyring_request(operation, key));
        // `false`: the caller has no verified certificate.
        let pending = fixture.call_as(false, "Internal.KeyringOperation", &body);
        let Err(ServiceError::Method(text)) = pending.await else {
            panic!("{operation} was executed");
        };
        assert!(text.contains("verify_incoming"), "{text}");
    }
}
