//! Settings of the API.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use crate::document::keys;
use crate::types::{Datacenter, RequestContext};

keys! {
    /// The place of this agent, and the bounds of long polls.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The local datacenter.
        datacenter: Datacenter = datacenter,
        /// This server's address for peers (port 8300).
        address: SocketAddr = address,
        /// Time that a long poll waits if its request names none.
        wait_default: Duration = Duration::from_secs(300)
            => key("default_query_time").shown_as("DefaultQueryTime", time),
        /// Longest time that a long poll waits.
        wait_max: Duration = Duration::from_secs(600)
            => key("max_query_time").shown_as("MaxQueryTime", time),
    }
    pub fn new(datacenter: Datacenter, address: SocketAddr);
}

impl Config {
    /// Gives the wait that a long poll asks for, within the bounds.
    pub(super) fn wait(&self, context: &RequestContext) -> Duration {
        let asked = context.wait.filter(|wait| !wait.is_zero());
        asked.unwrap_or(self.wait_default).min(self.wait_max)
    }

    /// Adds up to a sixteenth to the wait, so that clients with equal waits do not return together.
    pub(super) fn jittered_wait(&self, context: &RequestContext) -> Duration {
        let wait = self.wait(context);
        wait + (wait / 16).mul_f64(rand::rng().random())
    }

    /// Gives the datacenter that a request is for.
    pub(super) fn datacenter_of<'a>(&'a self, context: &'a RequestContext) -> &'a Datacenter {
        context.datacenter.as_ref().unwrap_or(&self.datacenter)
    }
}
