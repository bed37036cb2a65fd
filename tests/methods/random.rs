//! Tests with random and corrupted request bytes.

use proptest::collection::vec;
use proptest::prelude::*;

use herald_api::methods::fixture::recorded_calls;

use super::{methods, start_server};

/// The files of calls recorded from Consul, from which the test takes requests to corrupt.
const FILES: [&str; 5] = [
    "agent_catalog.json",
    "agent_health.json",
    "agent_kvs.json",
    "agent_session.json",
    "agent_txn.json",
];

/// Calls a method with a paused clock, so that a blocking query returns immediately.
fn call(method: &str, body: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let fixture = start_server().await;
        drop(fixture.call(method, body).await);
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn arbitrary_bytes_never_panic(method in 0..=methods().len(), body in vec(any::<u8>(), 0..200)) {
        // A position past the end of the table calls a method that does not exist.
        call(methods().get(method).copied().unwrap_or("Nope.Nope"), &body);
    }

    #[test]
    fn corrupted_recorded_requests_never_panic(
        file in 0..FILES.len(),
        position in any::<prop::sample::Index>(),
        corruptions in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        length in any::<prop::sample::Index>(),
    ) {
        let calls = recorded_calls(FILES[file]);
        let recorded = &calls[position.index(calls.len())];
        let mut body = recorded.request.clone();
        for (position, byte) in corruptions {
            let position = position.index(body.len());
            body[position] = byte;
        }
        // Cut the request short in about half of the cases.
        body.truncate(length.index(2 * body.len()));
        call(&recorded.method, &body);
    }
}

#[tokio::test]
async fn huge_list_of_tiny_entries_is_rejected_before_allocating() {
    // Build the msgpack for `{"Checks": [nil, nil, …]}`.
    let count: u32 = 1_000_000;
    // 0x81 is a map with one entry, 0xa6 a string of 6 bytes, 0xdd an array with a 32-bit length,
    // and 0xc0 is nil.
    let mut body = vec![0x81, 0xa6];
    body.extend_from_slice(b"Checks");
    body.push(0xdd);
    body.extend_from_slice(&count.to_be_bytes());
    body.resize(body.len() + 1_000_000, 0xc0);

    let result = start_server().await.call("Catalog.Register", &body).await;

    let text = result.unwrap_err().to_string();
    // 4,096 is the limit on the length of a list in a request.
    assert!(text.contains("Checks") && text.contains("4096"), "{text}");
}
