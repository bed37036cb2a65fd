//! What a response is made from, and the job of encoding it.

use std::sync::Arc;

use bytes::Bytes;

use herald_acl::Viewer;
use herald_store::{Scope, State};
use herald_types::{Datacenter, TokenSecret};
use herald_wire::DecodeError;

use super::encode_limiter::{EncodeLimitError, EncodeLimiter};

/// What the rows of a response are made from.
pub struct Rows {
    /// The state or the bytes that hold the rows.
    pub source: RowSource,
    /// `None` if the response must not be cached.
    pub origin: Option<Origin>,
    /// The datacenter that was read.
    pub datacenter: Datacenter,
    /// Hides what the caller may not read.
    pub viewer: Viewer,
}

/// Where the rows of a response come from.
pub enum RowSource {
    /// A state in this agent's memory.
    State(Arc<State>),
    /// A server's response, in msgpack.
    Forwarded(Bytes),
}

/// Which server authorized a read.
pub enum Origin {
    /// This server. The read depends on these scopes of its state.
    Local(Vec<Scope>),
    /// Another server.
    Remote {
        /// The token that was sent to that server.
        token: Option<TokenSecret>,
        /// Whether equal reads have received the same buffer.
        is_shared: bool,
    },
}

/// A response was not encoded.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// Too many large responses are being encoded.
    #[error(transparent)]
    Limit(#[from] EncodeLimitError),
    /// A server's rows are malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// A response together with its encoder. The method's type is erased, so that the code that runs or
/// caches the encoder is compiled once.
pub struct Encoding<T> {
    /// The cost of encoding the response, as a number of typical rows.
    pub estimated_rows: usize,
    /// The size of a forwarded response, which occupies memory until it is encoded. 0 for the rows
    /// of a state.
    pub forwarded_bytes: usize,
    /// Encodes the response.
    pub encode: Box<dyn FnOnce() -> Result<T, DecodeError> + Send>,
}

impl<T: Send + 'static> Encoding<T> {
    /// Runs the encoder. A large response first waits for a permit from the limiter.
    ///
    /// # Errors
    /// [`EncodeError`].
    pub async fn run(self, limiter: &EncodeLimiter) -> Result<T, EncodeError> {
        let _reservation = limiter.reserve(self.forwarded_bytes)?;
        Ok(limiter.run_sized(self.estimated_rows, self.encode).await??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn forwarded_response_counts_towards_the_backlog_while_it_is_encoded() {
        let limiter = EncodeLimiter::default();
        // One reservation counts for at most half of the backlog. The encoding takes the other
        // half, so a third reservation fails while the encoder runs.
        let _first_half = limiter.reserve(usize::MAX).unwrap();
        let observer = limiter.clone();
        let has_space = move || Ok(observer.reserve(usize::MAX).is_ok());
        let encoding = Encoding {
            estimated_rows: 1,
            forwarded_bytes: usize::MAX,
            encode: Box::new(has_space),
        };
        let was_admitted = encoding.run(&limiter).await.unwrap();
        assert!(!was_admitted);
        assert!(limiter.reserve(usize::MAX).is_ok());
    }

    #[tokio::test]
    async fn full_backlog_refuses_a_large_forwarded_response() {
        let limiter = EncodeLimiter::default();
        let _full = [limiter.reserve(usize::MAX).unwrap(), limiter.reserve(usize::MAX).unwrap()];
        let encoding =
            Encoding { estimated_rows: 1, forwarded_bytes: 1 << 20, encode: Box::new(|| Ok(())) };
        let error = encoding.run(&limiter).await.unwrap_err();
        assert!(matches!(error, EncodeError::Limit(EncodeLimitError::Busy)));
    }
}
