//! Sends the requests that do not come from openraft: writes and reads that a follower forwards to
//! the leader, admissions, check-ins, and queries for another server's identity or cluster
//! membership.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::bounded::MAX_COMMANDS;
use super::link::{Link, PendingResponse};
use super::message::{Purpose, Request, Response};
use super::target::{Dialler, Target};
use crate::peer::{PeerClient, PeerError};
use crate::types::{Admission, Proposal, ServerId};
use crate::{FreshnessError, Identity, ProposeError};

/// Maximum bytes of commands in one message, unless a single command is larger.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Sends requests to other servers, reusing the connections to the leader. Clones share them.
#[derive(Clone)]
pub(crate) struct Forwarder {
    dialler: Arc<Dialler>,
    /// The connection to the leader for each purpose: forwarded requests, and check-ins.
    leader_targets: Arc<Mutex<HashMap<Purpose, Arc<Target>>>>,
}

impl Forwarder {
    pub(super) fn new(dialler: &Arc<Dialler>) -> Self {
        Self { dialler: Arc::clone(dialler), leader_targets: Arc::default() }
    }

    /// Returns the connection to the leader for this purpose, replacing it if the leader has
    /// changed.
    fn leader_target(&self, id: ServerId, address: SocketAddr, purpose: Purpose) -> Arc<Target> {
        let mut cached = self.leader_targets.lock();
        if let Some(target) = cached.get(&purpose)
            && target.id == id
        {
            target.set_address(address);
            return Arc::clone(target);
        }
        let target = Target::new(&self.dialler, id, address, purpose);
        cached.insert(purpose, Arc::clone(&target));
        target
    }

    /// Returns the connection for writes and reads, dialling if there is none.
    async fn forwarding_link(
        &self,
        leader: ServerId,
        address: SocketAddr,
    ) -> Result<Arc<Link>, PeerError> {
        let target = self.leader_target(leader, address, Purpose::Forwarding);
        let link = target.link().await;
        if link.is_err() {
            // Close the connection for check-ins too. A firewall may block only new connections.
            // Check-ins on an old connection would then hide from the leader that this server
            // cannot forward.
            self.leader_target(leader, address, Purpose::Heartbeats).disconnect();
        }
        link
    }
}

#[async_trait]
impl PeerClient for Forwarder {
    async fn propose(
        &self,
        leader: ServerId,
        address: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, PeerError> {
        let link = self.forwarding_link(leader, address).await?;
        let command_count = commands.len();

        let mut pending: Vec<PendingResponse> = Vec::new();
        // Send all batches before waiting for any response, so that together they take one round
        // trip.
        for batch in split_batches(commands) {
            match link.send(&Request::Propose(batch)).await {
                Ok(response) => pending.push(response),
                Err(error) if pending.is_empty() => return Err(error),
                // Earlier batches were sent, so the outcome is unknown.
                Err(error) => return Err(PeerError::Unknown(error.to_string())),
            }
        }

        let mut outcomes = Vec::with_capacity(command_count);
        for mut response in pending {
            match response.wait().await? {
                Response::Propose(results) => outcomes.extend(results),
                other => return Err(PeerError::Unknown(describe_unexpected(&other))),
            }
        }

        // Results are matched to commands by position, so a wrong count makes all of them useless.
        if outcomes.len() != command_count {
            let message = format!("{} results for {command_count} commands", outcomes.len());
            return Err(PeerError::Unknown(message));
        }
        Ok(outcomes)
    }

    async fn read_index(
        &self,
        leader: ServerId,
        address: SocketAddr,
        consistency: Consistency,
    ) -> Result<Result<Index, FreshnessError>, PeerError> {
        let link = self.forwarding_link(leader, address).await?;
        // A read changes nothing, so any failure can be treated as not sent.
        let response = link.call(&Request::ReadIndex(consistency)).await;
        match response.map_err(|error| PeerError::NotSent(error.to_string()))? {
            Response::ReadIndex(index) => Ok(index.map(Index)),
            other => Err(PeerError::NotSent(describe_unexpected(&other))),
        }
    }

    async fn admit(
        &self,
        id: ServerId,
        address: SocketAddr,
        admission: Admission,
    ) -> Result<(), PeerError> {
        // Admissions are rare, so the connection is not kept.
        let target = Target::new(&self.dialler, id, address, Purpose::Heartbeats);
        call_without_result(&target, &Request::Admit(admission)).await
    }

    async fn check_in(&self, leader: ServerId, address: SocketAddr) -> Result<(), PeerError> {
        // Use a separate connection. On the forwarding connection, a check-in could queue behind
        // writes, and so wait for the leader's disk.
        let target = self.leader_target(leader, address, Purpose::Heartbeats);
        call_without_result(&target, &Request::CheckIn).await
    }

    async fn is_in_cluster(&self, address: SocketAddr) -> std::io::Result<bool> {
        match self.dialler.connect(address, None, Purpose::Inquiry).await {
            Ok(connection) => Ok(connection.initialized),
            Err(error) => Err(std::io::Error::other(error)),
        }
    }

    async fn identify(&self, id: ServerId, address: SocketAddr) -> std::io::Result<Identity> {
        self.dialler.identify(id, address).await.map_err(std::io::Error::other)
    }
}

async fn call_without_result(target: &Arc<Target>, request: &Request) -> Result<(), PeerError> {
    let link = target.link().await?;
    match link.call(request).await? {
        Response::Done => Ok(()),
        other => Err(PeerError::Unknown(describe_unexpected(&other))),
    }
}

fn describe_unexpected(response: &Response) -> String {
    match response {
        Response::Failed(message) => message.clone(),
        _ => "the response does not match the request".to_owned(),
    }
}

/// Splits commands into batches that are limited in both size and count.
fn split_batches(commands: Vec<Bytes>) -> Vec<Vec<Proposal>> {
    let mut batches: Vec<Vec<Proposal>> = Vec::new();
    let mut remaining_bytes = 0;
    for command in commands {
        let bytes = command.len();
        let is_full = |batch: &Vec<_>| batch.len() == MAX_COMMANDS;
        if bytes > remaining_bytes || batches.last().is_none_or(is_full) {
            batches.push(Vec::new());
            remaining_bytes = MAX_BATCH_BYTES;
        }
        // An oversized command leaves no capacity, so it gets a batch to itself.
        remaining_bytes = remaining_bytes.saturating_sub(bytes);
        if let Some(batch) = batches.last_mut() {
            batch.push(Proposal(command));
        }
    }
    batches
}
