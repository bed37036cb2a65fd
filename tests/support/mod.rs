//! Helpers shared by the integration tests.

pub(crate) mod agent;
pub(crate) mod cluster;
pub(crate) mod history;
pub(crate) mod http;
pub(crate) mod in_process;
pub(crate) mod load;
mod loopback;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod peers;
pub(crate) mod proxy;
pub(crate) mod recursor;
pub(crate) mod script;
pub(crate) mod subscription;

use std::time::Duration;

pub(crate) use loopback::loopback;

/// Polls `condition` until it returns true, for at most 10 s.
///
/// # Panics
/// Panics on timeout.
pub(crate) async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), poll)
        .await
        .expect("the condition was not met within 10 s");
}
