//! The last step of a read, whatever its method and transport: turning rows into bytes.
//!
//! The API hands over [`Rows`], their [`ReadMeta`] and an [`Encoding`]. The [`ResponseCache`] returns
//! the bytes of an equal read if it has them. Otherwise the encoding runs, a large one within the
//! limits of [`encode_limiter`]. [`ForwardedResponses`] holds what servers have sent for `?cached` reads.

mod cache;
pub mod encode_limiter;
mod forwarded;
mod meta;
mod rows;

pub use self::cache::{Cacheable, Identity, ResponseCache};
pub use self::forwarded::{CachedRead, CachedResponse, ForwardedResponses, HEARTBEAT_GRACE};
pub use self::meta::ReadMeta;
pub use self::rows::{EncodeError, Encoding, Origin, RowSource, Rows};
