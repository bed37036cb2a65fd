//! Tests with random and corrupted request bytes.

use proptest::collection::vec;
use proptest::prelude::*;

use crate::methods::METHODS;
use crate::methods::fixture::{Fixture, recorded};

/// The recordings whose requests are corrupted.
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
        let fixture = Fixture::new().await;
        drop(fixture.call(method, body).await);
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn any_octets_are_answered(method in 0..=METHODS.len(), body in vec(any::<u8>(), 0..200)) {
        call(METHODS.get(method).map_or("Nope.Nope", |(name, _)| name), &body);
    }

    #[test]
    fn recorded_requests_with_wrong_octets_are_answered(
        file in 0..FILES.len(),
        place in any::<prop::sample::Index>(),
        wrong in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        length in any::<prop::sample::Index>(),
    ) {
        let calls = recorded(FILES[file]);
        let recorded = &calls[place.index(calls.len())];
        let mut body = recorded.request.clone();
        for (place, octet) in wrong {
            let place = place.index(body.len());
            body[place] = octet;
        }
        body.truncate(length.index(2 * body.len()));
        call(&recorded.method, &body);
    }
}

#[tokio::test]
async fn many_entries_of_one_octet_are_refused_before_they_take_memory() {
    // {"Checks": [nil, nil, …]}
    let count: u32 = 1_000_000;
    let mut body = vec![0x81, 0xa6];
    body.extend_from_slice(b"Checks");
    body.push(0xdd);
    body.extend_from_slice(&count.to_be_bytes());
    body.resize(body.len() + 1_000_000, 0xc0);
    let fault = Fixture::new().await.call("Catalog.Register", &body).await;
    let text = fault.unwrap_err().to_string();
    assert!(text.contains("Checks") && text.contains("4096"), "{text}");
}
