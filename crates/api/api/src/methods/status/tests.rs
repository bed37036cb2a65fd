//! Tests of the `Status` methods against responses recorded from Consul. The test server has the
//! same address as the recorded one, so its responses must match byte for byte.

use super::*;
use crate::methods::fixture::{Fixture, from_msgpack, recorded_calls};

#[tokio::test]
async fn status_responses_match_the_recordings() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for file in ["agent_status.json", "check_status.json"] {
        for call in recorded_calls(file) {
            match fixture.call(&call.method, &call.request).await {
                Ok(response) => assert_eq!(response, call.response, "{}", call.method),
                Err(error) => assert_eq!(error.to_string(), call.error),
            }
            compared += 1;
        }
    }
    assert_eq!(compared, 16);
}

#[tokio::test]
async fn raft_stats_report_the_last_index() {
    let fixture = Fixture::new().await;
    // `0x80` is an empty msgpack map: a request without arguments.
    let response = fixture.call("Status.RaftStats", &[0x80]).await.unwrap();
    let stats: RaftStats = from_msgpack(&response);
    let applied = fixture.service.api.reader().applied().0;
    let term = fixture.service.api.server().unwrap().raft.status().term;
    assert_eq!(stats.last_contact, "0");
    assert_eq!(stats.last_term, term);
    assert_eq!(stats.last_index, applied);
}
