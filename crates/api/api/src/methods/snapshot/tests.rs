use herald_store::Command;

use super::*;
use crate::methods::fixture::{Fixture, from_msgpack, recorded_snapshots, to_msgpack};

/// Returns the reply to a request that no archive follows.
async fn respond(fixture: &Fixture, body: &[u8]) -> Vec<u8> {
    let call = Call { method: "", body, peer: [127, 0, 0, 1].into(), verified: false };
    serve(&fixture.service, call, &mut empty()).await.0
}

#[tokio::test]
async fn snapshot_errors_match_the_recordings() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for (request, response) in recorded_snapshots("check_misc.json") {
        let recorded: SnapshotReply<'_> = from_msgpack(&response);
        // Skip the successful request, whose response is followed by an archive.
        if !recorded.error.is_empty() {
            assert_eq!(respond(&fixture, &request).await, response);
            compared += 1;
        }
    }
    assert_eq!(compared, 2);
}

#[tokio::test]
async fn datacenter_is_checked_before_the_operation() {
    let fixture = Fixture::new().await;
    let error_message = async |datacenter: &'static str, operation| {
        let request = to_msgpack(&SnapshotRequest {
            datacenter: datacenter.into(),
            operation,
            ..SnapshotRequest::default()
        });
        let response = respond(&fixture, &request).await;
        from_msgpack::<SnapshotReply<'_>>(&response).error.into_owned()
    };
    for operation in [SAVE, RESTORE] {
        assert_eq!(error_message("dc2", operation).await, "No path to datacenter");
        assert_eq!(error_message("", operation).await, "No path to datacenter");
    }
    assert_eq!(error_message("dc1", SAVE).await, "");
    assert_eq!(error_message("dc1", RESTORE).await, "failed to decompress snapshot: EOF");
    // The number is shown as a character, and 7 is the bell.
    assert_eq!(error_message("dc1", 7).await, "unrecognized snapshot op '\\a'");
}

#[tokio::test]
async fn malformed_snapshot_request_gets_an_error_response() {
    let fixture = Fixture::new().await;
    // No data, a number, negative numbers, and the header of a huge map without entries.
    for request in [&[][..], &[0x01], &[0xff; 9], &[0xdf, 0xff, 0xff, 0xff, 0xff]] {
        let response = respond(&fixture, request).await;
        let reply: SnapshotReply<'_> = from_msgpack(&response);
        assert!(reply.error.starts_with("codec.decoder: "), "{reply:?}");
    }
}

#[tokio::test]
async fn state_with_an_agent_ca_is_not_imported_into_an_older_format() {
    let with_operation = async |operation: Operation| {
        let fixture = Fixture::new().await;
        let context = RequestContext::default();
        let raft = &fixture.service.api.server().unwrap().raft;
        let command = Command::new(1, [operation]);
        raft.propose(&context, command).await.unwrap();
        fixture
    };
    let source = with_operation(Operation::SetAgentCa(Box::default(), Index::ZERO)).await;
    let state = source.service.api.server().unwrap().reader.state();
    let mut encoded = Vec::new();
    snapshot::write(&state, &mut encoded).unwrap();
    // This format has imports, but no CA.
    let older = cluster::Format { kind: cluster::KIND_RESTART, release: "test".into() };
    let target = with_operation(Operation::SetFormat(older)).await;

    let needed = state.cluster.format_for_import();
    let result = target.service.api.import(&encoded, needed).await;

    assert!(matches!(result, Err(MethodError::FormatPending(cluster::KIND_RESTART))), "{result:?}");
    let without_ca = State::default().cluster.format_for_import();
    assert_eq!(without_ca, cluster::KIND_IMPORT);
}

#[test]
fn operation_numbers_are_quoted_like_go_runes() {
    for (number, shown) in [
        (2, "'\\x02'"),
        (7, "'\\a'"),
        (9, "'\\t'"),
        (39, "'\\''"),
        (65, "'A'"),
        (127, "'\\x7f'"),
        (133, "'\\u0085'"),
        (-1, "'\u{fffd}'"),
        (i64::MAX, "'\u{fffd}'"),
    ] {
        assert_eq!(quote_rune(number), shown);
    }
}
