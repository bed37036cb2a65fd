//! Validates a request before the local Raft node acts on it. The request must match the purpose of
//! its connection, and contain nothing that would break the log or openraft. A request's `Vote`
//! consists of a term and the candidate or leader of that term. That server must be the sender.
//!
//! openraft trusts the servers of its cluster. Given a message that no correct server could send,
//! it panics or persists the damage, so such messages are stopped here.
//!
//! **Invariant**: no accepted message can make a term or an index overflow, now or later.
//! **Invariant**: a malformed command, which no release of herald could decode, is never accepted.

use std::collections::BTreeSet;
use std::io;

use openraft::{EntryPayload, Membership};

use herald_store::stored::{self, StoredError};

use super::message::{Purpose, Request, SNAPSHOT_CHUNK_BYTES, invalid_data};
use super::split;
use crate::peer::PeerService;
use crate::recovery_proof::MAX_PROOFS;
use crate::types::{
    AppendRequest, LogId, LogPosition, MAX_SERVERS, Peer, Proposal, ServerId, SnapshotMeta,
    TransferRequest, Vote, VoteRequest,
};

/// How many terms another server may be ahead. Each term takes an election, so no real cluster
/// reaches this.
pub(super) const MAX_TERMS_AHEAD: u64 = 1 << 32;
/// How many terms a candidate may be ahead. A voter adopts the candidate's term, so each request
/// can raise the cluster's term by this much. A server that was offline would reject the cluster's
/// term on its return, if that term had risen by more than `MAX_TERMS_AHEAD`. This limit is far
/// lower, so that such a rise takes many requests.
const MAX_CANDIDATE_TERMS_AHEAD: u64 = 1 << 16;
/// How many log entries another server may be ahead. A new server is behind by the whole log, but
/// no log will grow this long in centuries.
const MAX_INDEXES_AHEAD: u64 = 1 << 48;
/// Absolute limit on terms and indexes, however often they are advanced.
const MAX_TERM_OR_INDEX: u64 = 1 << 62;

/// Whether to execute a request that does not violate the protocol.
pub(super) enum Verdict {
    Execute,
    /// Respond with this reason instead, and keep the connection open.
    Refuse(String),
}

/// Validates a request from server `from` on a connection with the given purpose.
///
/// # Errors
/// `InvalidData`: the request is not allowed on this connection, or no correct server would send
/// it.
pub(super) fn validate_request(
    purpose: Purpose,
    from: ServerId,
    service: &dyn PeerService,
    request: &Request,
) -> io::Result<()> {
    // The validator is built lazily, since reading the log position takes a lock that not every
    // request needs.
    let validator = || Validator { sender: from, local: service.log_position() };
    match (purpose, request) {
        (Purpose::Log | Purpose::Heartbeats, Request::Append(request)) => {
            validator().check_append(request)
        }
        (Purpose::Heartbeats, Request::Vote { request, .. }) => validator().check_vote(request),
        (Purpose::Heartbeats, Request::Transfer(request)) => validator().check_transfer(request),
        (Purpose::Heartbeats, Request::Admit(admission)) => {
            let reason = "an admission has too many proofs";
            reject_if(admission.recovery_proofs.len() > MAX_PROOFS, reason)?;
            validator().check_is_leader(&admission.leader)
        }
        (Purpose::Snapshot, Request::SnapshotChunk(bytes))
            if bytes.0.len() > SNAPSHOT_CHUNK_BYTES =>
        {
            Err(invalid_data("snapshot chunk is too large"))
        }
        (Purpose::Snapshot, Request::SnapshotEnd { vote, meta, .. }) => {
            validator().check_snapshot(vote, meta)
        }
        (Purpose::Snapshot, Request::SnapshotBegin | Request::SnapshotChunk(_))
        | (Purpose::Heartbeats, Request::CheckIn)
        | (Purpose::Forwarding, Request::Propose(_) | Request::ReadIndex(_)) => Ok(()),
        _ => {
            let kind = request.as_str();
            let connection = purpose.as_str();
            let reason = format!("{kind} request is not allowed on a {connection} connection");
            Err(invalid_data(&reason))
        }
    }
}

/// Checks that this server can decode all of `commands`, since a command that it cannot apply would
/// stop Raft. A command from a newer release is refused.
///
/// # Errors
/// `InvalidData`: a command is malformed, so that no release could decode it.
pub(super) fn validate_commands(commands: &[Proposal]) -> io::Result<Verdict> {
    for Proposal(command) in commands {
        match stored::decode(command) {
            Ok(_) => {}
            Err(newer @ StoredError::Newer { .. }) => {
                return Ok(Verdict::Refuse(newer.to_string()));
            }
            Err(error) => return Err(invalid_data(&format!("invalid command: {error}"))),
        }
    }
    Ok(Verdict::Execute)
}

/// Validates the messages of one sender against the local term and last index.
struct Validator {
    sender: ServerId,
    local: LogPosition,
}

impl Validator {
    fn check_append(&self, request: &AppendRequest) -> io::Result<()> {
        self.check_is_leader(&request.vote)?;
        reject_if(!split::is_contiguous(request), "entries are not contiguous")?;

        let previous = request.prev_log_id.iter();
        let ids = previous.chain(request.entries.iter().map(|entry| &entry.log_id));
        self.check_log_ids(&request.vote, ids, request.leader_commit.as_ref())?;

        let invalid = |error| invalid_data(&format!("invalid command in an entry: {error}"));
        for entry in &request.entries {
            match &entry.payload {
                EntryPayload::Blank => {}
                // `verify` accepts a command that only a newer release understands. When such a
                // command is due to be applied, Raft stops on this server with a clear error, and
                // applies the command after the upgrade.
                EntryPayload::Normal(command) => stored::verify(&command.0).map_err(invalid)?,
                EntryPayload::Membership(servers) => validate_membership(servers)?,
            }
        }
        Ok(())
    }

    /// Checks that the leader ids (term and server) in `ids` never decrease, and that none is
    /// greater than the sender's. `commit`, the id of a committed entry, may lie before or after
    /// the last of `ids`. Its leader id must fit that position.
    fn check_log_ids<'a>(
        &self,
        vote: &Vote,
        ids: impl Iterator<Item = &'a LogId>,
        commit: Option<&LogId>,
    ) -> io::Result<()> {
        let mut last: Option<&LogId> = None;
        for id in ids {
            let decreases = last.is_some_and(|last| id.leader_id < last.leader_id);
            reject_if(decreases, "an entry has an earlier leader than the previous entry")?;
            last = Some(id);
        }

        // Terms never decrease along a log, so index order and leader order must agree.
        if let Some(last) = last
            && let Some(commit) = commit
        {
            let is_ordered = if commit.index > last.index {
                commit.leader_id >= last.leader_id
            } else {
                commit.leader_id <= last.leader_id
            };
            reject_if(!is_ordered, "the commit index is inconsistent with the entries")?;
        }

        // The ids are ordered, so checking the last one covers the others.
        for id in last.into_iter().chain(commit) {
            let reason = "an entry has a later leader than its sender";
            reject_if(id.leader_id > vote.leader_id, reason)?;
            self.check_log_id(id)?;
        }
        Ok(())
    }

    fn check_vote(&self, request: &VoteRequest) -> io::Result<()> {
        self.check_own_vote(&request.vote)?;
        reject_if(request.vote.committed, "a vote request claims leadership")?;
        let term = request.vote.leader_id.term;
        check_plausible("term", term, self.local.term, MAX_CANDIDATE_TERMS_AHEAD)?;
        if let Some(last) = &request.last_log_id {
            self.check_log_id(last)?;
        }
        Ok(())
    }

    fn check_transfer(&self, request: &TransferRequest) -> io::Result<()> {
        self.check_is_leader(request.from_leader())?;
        if let Some(last) = request.last_log_id() {
            self.check_log_id(last)?;
        }
        Ok(())
    }

    fn check_snapshot(&self, vote: &Vote, meta: &SnapshotMeta) -> io::Result<()> {
        self.check_is_leader(vote)?;
        // The membership entry of a snapshot is committed, so it is checked like a commit index.
        let membership_id = meta.last_membership.log_id().as_ref();
        self.check_log_ids(vote, meta.last_log_id.iter(), membership_id)?;
        validate_membership(meta.last_membership.membership())
    }

    fn check_is_leader(&self, vote: &Vote) -> io::Result<()> {
        self.check_own_vote(vote)?;
        // A vote is `committed` once a majority has granted it.
        reject_if(!vote.committed, "a candidate sent a request that only a leader may send")
    }

    fn check_own_vote(&self, vote: &Vote) -> io::Result<()> {
        let sender = self.sender;
        let leader = vote.leader_id.node_id;
        if leader != sender {
            let reason = format!("server {sender} sent the vote of server {leader}");
            return Err(invalid_data(&reason));
        }
        self.check_term(vote.leader_id.term)
    }

    fn check_log_id(&self, id: &LogId) -> io::Result<()> {
        self.check_term(id.leader_id.term)?;
        check_plausible("index", id.index, self.local.index, MAX_INDEXES_AHEAD)
    }

    /// Checks that a term is plausible. A server that has neither voted nor stored an entry accepts
    /// any term up to `MAX_TERM_OR_INDEX`.
    fn check_term(&self, term: u64) -> io::Result<()> {
        let max_ahead = match self.local {
            LogPosition { term: 0, index: 0 } => MAX_TERM_OR_INDEX,
            LogPosition { .. } => MAX_TERMS_AHEAD,
        };
        check_plausible("term", term, self.local.term, max_ahead)
    }
}

/// Checks that `number`, a term or an index from a peer, is at most `max_ahead` beyond `local`, the
/// corresponding value on this server.
pub(super) fn check_plausible(
    what: &str,
    number: u64,
    local: u64,
    max_ahead: u64,
) -> io::Result<()> {
    let limit = local.saturating_add(max_ahead).min(MAX_TERM_OR_INDEX);
    if number > limit {
        let reason = format!("{what} {number} is implausibly far ahead of {local}");
        return Err(invalid_data(&reason));
    }
    Ok(())
}

fn validate_membership(servers: &Membership<ServerId, Peer>) -> io::Result<()> {
    reject_if(servers.nodes().count() > MAX_SERVERS, "a membership has too many servers")?;

    let voter_sets = servers.get_joint_config();
    let is_valid_set = |voters: &BTreeSet<ServerId>| {
        !voters.is_empty() && voters.iter().all(|id| servers.get_node(id).is_some())
    };
    let has_valid_voters = !voter_sets.is_empty() && voter_sets.iter().all(is_valid_set);
    reject_if(!has_valid_voters, "a membership has no voters, or unknown ones")
}

fn reject_if(condition: bool, reason: &str) -> io::Result<()> {
    if condition {
        return Err(invalid_data(reason));
    }
    Ok(())
}
