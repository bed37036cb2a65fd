//! Messages that tell the user what to do next.

use std::net::{Ipv4Addr, SocketAddr};

use super::agent::Running;
use super::program;
use crate::support::http::put;

fn http_address(agent: &Running) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, agent.ports().0).into()
}

#[tokio::test]
async fn an_unknown_field_is_refused_with_the_nearest_known_one() {
    let agent = Running::start(program(), &["-dev"]).await;
    for (path, body, advice) in [
        (
            "agent/service/register",
            r#"{"Name": "a", "Prot": 1}"#,
            r#""Prot", did you mean "Port"?"#,
        ),
        (
            "agent/service/register",
            r#"{"Name": "a", "Check": {"intervall": "1s"}}"#,
            r#""Check.intervall", did you mean "Interval"?"#,
        ),
        (
            "agent/check/register",
            r#"{"Name": "a", "TLL": "1s"}"#,
            r#""TLL", did you mean "TTL"?"#,
        ),
        (
            "agent/service/register",
            r#"{"Name": "a", "Colour": 1}"#,
            r#"unknown field "Colour""#,
        ),
    ] {
        let reply = put(http_address(&agent), &format!("/v1/{path}"), body).await;
        assert_eq!(reply.status, 400);
        assert!(reply.text().ends_with(advice), "{}", reply.text());
    }
}
