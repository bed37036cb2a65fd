//! Rate limits per client: the table that does the counting, and the limits on API requests.

mod requests;
mod table;

pub use self::requests::{
    Mode, RateExceeded, RequestKind, RequestLimiter, RequestLimits, RequestPort,
};
pub use self::table::{Rate, RateTable};
