//! Checks the errors for unsupported methods against calls recorded from Consul, and against the
//! table in the parent module's documentation.

use proptest::prelude::*;

use super::*;
use crate::methods::METHODS;
use crate::methods::fixture::{
    Fixture, from_msgpack, recorded_calls, recorded_snapshots, to_msgpack,
};

#[tokio::test]
async fn unsupported_methods_fail_as_recorded() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for file in [
        "agent_acl.json",
        "check_acl.json",
        "agent_nope.json",
        "check_nope.json",
        "agent_statusping.json",
        "check_misc.json",
    ] {
        for call in recorded_calls(file).iter().filter(|call| !call.acl_enabled) {
            let error = fixture.call(&call.method, &call.request).await.unwrap_err();
            assert_eq!(error.to_string(), call.error);
            compared += 1;
        }
    }
    assert_eq!(compared, 8);
}

#[test]
fn unknown_methods_close_the_stream() {
    for (method, text) in [
        ("", "rpc: service/method request ill-formed: "),
        ("Ping", "rpc: service/method request ill-formed: Ping"),
        ("Status.Nope", "rpc: can't find method Status.Nope"),
        ("Internal.", "rpc: can't find method Internal."),
        (
            "PreparedQuery.ExecuteRemote",
            "rpc: can't find method PreparedQuery.ExecuteRemote",
        ),
        ("ConnectCA.Nope", "rpc: can't find method ConnectCA.Nope"),
        ("status.Ping", "rpc: can't find service status.Ping"),
        ("A.Status.Ping", "rpc: can't find service A.Status.Ping"),
        ("KVS.Nope", "rpc: can't find method KVS.Nope"),
        ("Intention.Match", "rpc: can't find service Intention.Match"),
        (
            "AutoEncrypt.Sign",
            "rpc: can't find service AutoEncrypt.Sign",
        ),
    ] {
        assert_eq!(
            error_for(method, METHODS),
            ServiceError::BadRequest(text.to_owned()),
            "{method}"
        );
    }
}

#[test]
fn disabled_features_leave_the_stream_open() {
    let connect = "Connect must be enabled in order to use this endpoint";
    for (method, text) in [
        ("ACL.GetPolicy", "ACL not found"),
        ("ACL.TokenRead", "ACL support disabled"),
        ("ACL.RoleResolve", "ACL support disabled"),
        ("ConnectCA.Roots", connect),
        ("ConnectCA.Sign", connect),
        ("ConnectCA.ConfigurationGet", connect),
    ] {
        assert_eq!(
            error_for(method, METHODS),
            ServiceError::Method(text.to_owned()),
            "{method}"
        );
    }
}

#[test]
fn long_names_are_truncated_and_escaped() {
    let name = format!("a\n\u{7}.{}", "é".repeat(10_000));
    let text = error_for(&name, METHODS).to_string();
    // The four characters before the first `é` count towards the limit.
    let shown = "é".repeat(MAX_NAME_CHARS - 4);
    let expected = format!("rpc: can't find service a\\n\\u{{7}}.{shown}");
    assert_eq!(text, expected);
}

proptest! {
    #[test]
    // The name is printable text, an optional dot, and then any text.
    fn error_is_short_and_printable_for_any_name(name in "\\PC{0,40}\\.?.{0,400}") {
        let text = error_for(&name, METHODS).to_string();
        prop_assert!(!text.contains(char::is_control), "{text:?}");
        // Allow 64 characters for the fixed text, and 8 for each escaped character of the name.
        prop_assert!(text.chars().count() <= 64 + MAX_NAME_CHARS * 8);
    }
}

#[tokio::test]
async fn snapshot_errors_match_the_recordings() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for (request, response) in recorded_snapshots("check_misc.json") {
        let recorded: SnapshotReply<'_> = from_msgpack(&response);
        // Skip the successful request, whose response is followed by an archive.
        if !recorded.error.is_empty() {
            assert_eq!(snapshot(&fixture.service, &request), response);
            compared += 1;
        }
    }
    assert_eq!(compared, 2);
}

#[tokio::test]
async fn snapshot_save_and_restore_are_unavailable() {
    let fixture = Fixture::new().await;
    let error_message = |datacenter: &'static str, operation| {
        let request = to_msgpack(&SnapshotRequest {
            datacenter: datacenter.into(),
            operation,
            ..SnapshotRequest::default()
        });
        let response = snapshot(&fixture.service, &request);
        from_msgpack::<SnapshotReply<'_>>(&response)
            .error
            .into_owned()
    };
    for operation in [SAVE, RESTORE] {
        let text = "snapshots are not available on this server";
        assert_eq!(error_message("dc1", operation), text);
        assert_eq!(error_message("dc2", operation), "No path to datacenter");
        assert_eq!(error_message("", operation), "No path to datacenter");
    }
    // The number is shown as a character, and 7 is the bell.
    assert_eq!(error_message("dc1", 7), "unrecognized snapshot op '\\a'");
}

#[tokio::test]
async fn malformed_snapshot_request_gets_an_error_response() {
    let fixture = Fixture::new().await;
    // No data, a number, negative numbers, and the header of a huge map without entries.
    for request in [
        &[][..],
        &[0x01],
        &[0xff; 9],
        &[0xdf, 0xff, 0xff, 0xff, 0xff],
    ] {
        let response = snapshot(&fixture.service, request);
        let reply: SnapshotReply<'_> = from_msgpack(&response);
        assert!(reply.error.starts_with("codec.decoder: "), "{reply:?}");
    }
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
