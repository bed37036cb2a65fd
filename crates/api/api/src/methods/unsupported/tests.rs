//! Checks the errors for unsupported methods against calls recorded from Consul, and against the
//! table in the parent module's documentation.

use proptest::prelude::*;

use super::*;
use crate::methods::METHODS;
use crate::methods::fixture::{Fixture, recorded_calls};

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
        ("PreparedQuery.ExecuteRemote", "rpc: can't find method PreparedQuery.ExecuteRemote"),
        ("ConnectCA.Nope", "rpc: can't find method ConnectCA.Nope"),
        ("status.Ping", "rpc: can't find service status.Ping"),
        ("A.Status.Ping", "rpc: can't find service A.Status.Ping"),
        ("KVS.Nope", "rpc: can't find method KVS.Nope"),
        ("Intention.Match", "rpc: can't find service Intention.Match"),
        ("AutoEncrypt.Sign", "rpc: can't find service AutoEncrypt.Sign"),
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
        assert_eq!(error_for(method, METHODS), ServiceError::Method(text.to_owned()), "{method}");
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
