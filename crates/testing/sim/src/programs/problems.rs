//! Checks that the problems which agents report end after their faults.

use std::time::Duration;

use serde_json::Value;

use super::client::{CallError, Client};
use crate::report::{Property, Violation};
use crate::world::World;

/// Allows for a client agent's next look at its disk or clock, and for the expiry of its report at a
/// server that it has left, 30 s each.
const END_LIMIT: Duration = Duration::from_secs(75);

/// Counts the run if an agent reports a problem now, which shows how often the check has work.
pub(super) async fn count_reports(world: World) {
    if fetch(&world).await.is_ok_and(|problems| !problems["Listed"][0].is_null()) {
        world.count("an agent reports a problem");
    }
}

pub(super) async fn check_problems_end(world: &World) -> Result<(), Violation> {
    // A permanent fault is rightly reported for good.
    if world.state().impaired.is_some() {
        return Ok(());
    }
    let check = || async {
        match fetch(world).await {
            Ok(Value::Null) => Ok(()),
            Ok(problems) => Err(Property::ProblemsEnd.violated(problems.to_string())),
            Err(error) => Err(Property::ProblemsEnd.violated(error.to_string())),
        }
    };
    world.eventually(END_LIMIT, check).await
}

/// Returns the problems in the overview, or null if there are none.
async fn fetch(world: &World) -> Result<Value, CallError> {
    let client = Client::of_live_agent(world);
    let mut overview: Value = client.get("/v1/internal/ui/overview?stale").await?;
    Ok(overview["Problems"].take())
}
