//! Spans, which show the request, call or task that a log line at `DEBUG` or `TRACE` belongs to.
//!
//! | Span | Covers | Fields |
//! |---|---|---|
//! | `http` | an HTTP request | `method`, `path`, `peer`, `accessor` |
//! | `rpc` | a call or subscription that this server serves | `rpc`, `peer`, `accessor` |
//! | `call` | a call to a server, within another span | `call`, `server` |
//! | `task` | a background loop; see [`crate::task::named`] | `task` |
//!
//! A line has the fields of all its spans, so spans that can nest use different names.
//!
//! **Invariant**: no field holds a secret.
//!
//! **Invariant**: all spans have the level `DEBUG`. While that level is off, they allocate nothing.

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either};
use tracing::level_filters::LevelFilter;
use tracing::{Instrument as _, Span};

/// Runs `future` in `span`, and then passes its output to `log_end`, which should log a line.
///
/// If the span is disabled, this returns `future` as it is, so that the thousands of calls that may
/// be waiting on a server use no memory for spans. `log_end` is then never called, even if a client
/// has started to stream the debug log in the meantime. Without the span, the line would not say
/// which call has ended.
pub fn in_span<'a, F: Future + Send + 'a>(
    span: Span,
    future: F,
    log_end: fn(&F::Output),
) -> Either<F, BoxFuture<'a, F::Output>> {
    if span.is_disabled() {
        return Either::Left(future);
    }
    let traced: BoxFuture<'a, F::Output> = Box::pin(future.inspect(log_end).instrument(span));
    Either::Right(traced)
}

/// Records the accessor ID of a token in the current span, if the span has the field `accessor`.
pub fn record_accessor(accessor: &str) {
    // This check is one atomic load, whereas finding the current span calls the subscriber.
    // A more verbose level compares as greater.
    if LevelFilter::current() >= LevelFilter::DEBUG {
        Span::current().record("accessor", accessor);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[test]
    fn disabled_span_neither_boxes_nor_logs() {
        let future = in_span(Span::none(), ready(7), |_| panic!("a line is logged"));

        assert!(matches!(future, Either::Left(_)));
        assert_eq!(future.now_or_never(), Some(7));
    }
}
