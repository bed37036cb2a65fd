//! Sends one blocking query for all callers who wait for the same change with the same token and
//! consistency mode.
//!
//! The first caller sends the query, and the others wait for its response. If that caller goes away,
//! the next one takes over.
//!
//! **Invariant**: unless it allows stale reads, a caller gets a response only to a call that was
//! sent after it arrived, since the caller may have seen a write that an earlier call has missed.
//! Callers who joined after the call was sent share a second call, which returns at once.
//!
//! **Invariant**: each caller's own `wait` applies, however long the shared query waits.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep_until;

use herald_runtime::clock;
use herald_types::{Index, RequestContext};

use super::Forwarder;
use super::shared_queries::{Key, Outcome, ReadResult};
use crate::ReadMeta;
use crate::wire::{QueryMeta, decode};

impl Forwarder {
    /// Like [`Forwarder::read`], but equal blocking queries share one call.
    pub(crate) async fn read_coalesced(
        &self,
        context: &RequestContext,
        method: &'static str,
        request: &[u8],
    ) -> ReadResult {
        let read = async |index, wait| {
            let context = RequestContext { index, wait, ..context.clone() };
            let bytes = Box::pin(self.read(&context, method, request)).await?;
            let meta = ReadMeta::from(decode::<QueryMeta<'_>>(&bytes)?);
            Ok((Bytes::from(bytes), meta))
        };
        // `Key` has neither the peer nor the timeout, so a read that sets one is not shared.
        let is_shareable = context.peer.is_none() && context.deadline.is_none();
        let index = match context.index {
            Some(index) if index > Index::ZERO && is_shareable => index,
            _ => return read(context.index, context.wait).await,
        };

        let key = Arc::new(Key {
            method,
            request: request.to_vec(),
            token: context.token.clone(),
            consistency: context.consistency,
            datacenter: context.datacenter.clone(),
            index,
        });
        let arrived_at = clock::now();
        // The sender asks the server to wait until `deadline`, and the server adds jitter. A caller
        // that only waits for the sender adds its own jitter.
        let deadline = arrived_at + self.config.wait_time(context);
        let jittered_deadline = arrived_at + self.config.jittered_wait(context);
        loop {
            let share = self.shared_queries.join(&key);
            let is_sender = AtomicBool::new(false);
            let send = async || {
                is_sender.store(true, Ordering::Relaxed);
                let sent_at = clock::now();
                // A wait of zero would select the default.
                let wait = (deadline - sent_at).max(Duration::from_nanos(1));
                let result = read(Some(index), Some(wait)).await;
                let is_unchanged = result.as_ref().is_ok_and(|(_, meta)| meta.index == index);
                Outcome { result, sent_at, has_timed_out: is_unchanged && clock::now() >= deadline }
            };
            let timed_out = async {
                sleep_until(jittered_deadline).await;
                // The sender must not time out here: the server ends its wait with a response.
                if is_sender.load(Ordering::Relaxed) {
                    pending::<()>().await;
                }
            };
            let outcome = tokio::select! {
                biased;
                outcome = share.outcome.get_or_init(send) => outcome,
                () = timed_out => break,
            };

            // Join or send another query if only the sender's wait is over, or if the response is
            // too old for this caller.
            let keeps_waiting = outcome.has_timed_out && clock::now() < deadline;
            if !keeps_waiting && outcome.is_fresh_for(context.consistency, arrived_at) {
                return outcome.result.clone();
            }
        }
        // This caller's wait has ended before the shared query, so read without blocking.
        read(None, None).await
    }
}
