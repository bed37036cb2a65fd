//! What the agent adds to the API's methods on the server port.

mod request_limits;
mod subscriptions;

pub(crate) use self::request_limits::LimitedService;
pub(crate) use self::subscriptions::Subscriptions;
