//! Validates a request before the node acts on it: it must belong on its connection, speak only for
//! its sender, and contain nothing that would break the log or openraft.
//!
//! openraft trusts the servers of its cluster. Given a message that no correct server could send,
//! it panics or persists the damage, so such messages are stopped here.
//!
//! **Invariant**: no accepted message can make a term or an index overflow, now or later.
//! **Invariant**: no command is accepted that no release could decode.

use std::collections::BTreeSet;
use std::io;

use openraft::{EntryPayload, Membership};

use herald_store::stored::{self, StoredError};

use super::message::{PART_OCTETS, Purpose, Request, invalid};
use super::split;
use crate::peer::Answers;
use crate::types::{
    AppendRequest, LogId, Newest, Peer, Proposal, SERVERS_MAX, ServerId, SnapshotMeta,
    TransferRequest, Vote, VoteRequest,
};

/// How many terms another server may be ahead. Each term takes an election, so no real cluster
/// reaches this.
pub(super) const TERMS_AHEAD_MAX: u64 = 1 << 32;
/// How many terms a candidate may be ahead, since a voter adopts its term. Far lower than for
/// leaders, so that it takes many such jumps before an absent server can no longer catch up.
const CANDIDATE_TERMS_AHEAD_MAX: u64 = 1 << 16;
/// How many indexes another server may be ahead. A new server is behind by the whole log, which
/// will not grow this long in centuries.
const INDEXES_AHEAD_MAX: u64 = 1 << 48;
/// Absolute limit on terms and indexes, however often they are advanced.
const NUMBER_MAX: u64 = 1 << 62;

/// Validates a request from server `from` on a connection with the given purpose.
///
/// # Errors
/// `InvalidData`: the request is not allowed on this connection, or no correct server would send
/// it.
pub(super) fn check(
    purpose: Purpose,
    from: ServerId,
    answers: &dyn Answers,
    request: &Request,
) -> io::Result<()> {
    let sender = || Sender {
        id: from,
        newest: answers.newest(),
    };
    match (purpose, request) {
        (Purpose::Log | Purpose::Heartbeats, Request::Append(request)) => sender().append(request),
        (Purpose::Heartbeats, Request::Vote { request, .. }) => sender().vote(request),
        (Purpose::Heartbeats, Request::Transfer(request)) => sender().transfer(request),
        (Purpose::Snapshot, Request::SnapshotPart(octets)) if octets.0.len() > PART_OCTETS => {
            Err(invalid("snapshot chunk is too large"))
        }
        (Purpose::Snapshot, Request::SnapshotEnd { vote, meta, .. }) => {
            sender().snapshot(vote, meta)
        }
        (Purpose::Snapshot, Request::SnapshotBegin | Request::SnapshotPart(_))
        | (Purpose::Asks, Request::Propose(_) | Request::ReadIndex(_)) => Ok(()),
        _ => {
            let (kind, purpose) = (request.as_str(), purpose.as_str());
            Err(invalid(&format!("a {kind} on a connection for {purpose}")))
        }
    }
}

/// Checks that this server can decode all of `commands`, since one that it cannot apply would stop
/// it. The inner error means that a command is from a newer release.
///
/// # Errors
/// `InvalidData`: no release could decode a command.
pub(super) fn validate_commands(commands: &[Proposal]) -> io::Result<Result<(), String>> {
    for Proposal(command) in commands {
        match stored::decode(command) {
            Ok(_) => {}
            Err(newer @ StoredError::Newer { .. }) => return Ok(Err(newer.to_string())),
            Err(error) => return Err(invalid(&format!("invalid command: {error}"))),
        }
    }
    Ok(Ok(()))
}

/// Validates the messages of one sender against the local term and last index.
struct Sender {
    id: ServerId,
    newest: Newest,
}

impl Sender {
    fn append(&self, request: &AppendRequest) -> io::Result<()> {
        self.leads(&request.vote)?;
        let text = "entries are not contiguous";
        refuse_if(!split::is_in_order(request), text)?;
        let previous = request.prev_log_id.iter();
        let ids = previous.chain(request.entries.iter().map(|entry| &entry.log_id));
        self.log(&request.vote, ids, request.leader_commit.as_ref())?;
        request
            .entries
            .iter()
            .try_for_each(|entry| match &entry.payload {
                EntryPayload::Blank => Ok(()),
                // Accept a command that only a newer release understands. It stops this server with
                // a clear error, and is applied after the upgrade.
                EntryPayload::Normal(Proposal(command)) => stored::verify(command)
                    .map_err(|error| invalid(&format!("invalid command in an entry: {error}"))),
                EntryPayload::Membership(servers) => validate_servers(servers),
            })
    }

    /// Checks that the leaders of the log ids never decrease, and that none is newer than the
    /// sender.
    fn log<'a>(
        &self,
        vote: &Vote,
        ids: impl Iterator<Item = &'a LogId>,
        commit: Option<&LogId>,
    ) -> io::Result<()> {
        let mut last: Option<&LogId> = None;
        for id in ids {
            let text = "an entry has an earlier leader than the previous entry";
            refuse_if(last.is_some_and(|last| id.leader_id < last.leader_id), text)?;
            last = Some(id);
        }
        if let (Some(last), Some(commit)) = (last, commit) {
            let ordered = if commit.index > last.index {
                commit.leader_id >= last.leader_id
            } else {
                commit.leader_id <= last.leader_id
            };
            let text = "the commit index is inconsistent with the entries";
            refuse_if(!ordered, text)?;
        }
        for id in last.into_iter().chain(commit) {
            let text = "an entry has a later leader than its sender";
            refuse_if(id.leader_id > vote.leader_id, text)?;
            self.position(id)?;
        }
        Ok(())
    }

    fn vote(&self, request: &VoteRequest) -> io::Result<()> {
        self.speaks_for_itself(&request.vote)?;
        refuse_if(request.vote.committed, "a vote request claims leadership")?;
        let term = request.vote.leader_id.term;
        within("term", term, self.newest.term, CANDIDATE_TERMS_AHEAD_MAX)?;
        request.last_log_id.map_or(Ok(()), |id| self.position(&id))
    }

    fn transfer(&self, request: &TransferRequest) -> io::Result<()> {
        self.leads(request.from_leader())?;
        request.last_log_id().map_or(Ok(()), |id| self.position(id))
    }

    fn snapshot(&self, vote: &Vote, meta: &SnapshotMeta) -> io::Result<()> {
        self.leads(vote)?;
        self.log(
            vote,
            meta.last_log_id.iter(),
            meta.last_membership.log_id().as_ref(),
        )?;
        validate_servers(meta.last_membership.membership())
    }

    fn leads(&self, vote: &Vote) -> io::Result<()> {
        self.speaks_for_itself(vote)?;
        refuse_if(
            !vote.committed,
            "a candidate sent a request that only a leader may send",
        )
    }

    fn speaks_for_itself(&self, vote: &Vote) -> io::Result<()> {
        let (id, leader) = (self.id, vote.leader_id.node_id);
        if leader != id {
            return Err(invalid(&format!("server {id} speaks for server {leader}")));
        }
        self.term(vote.leader_id.term)
    }

    fn position(&self, id: &LogId) -> io::Result<()> {
        self.term(id.leader_id.term)?;
        within("index", id.index, self.newest.index, INDEXES_AHEAD_MAX)
    }

    /// Checks a term. A server with no state yet accepts a cluster of any age.
    fn term(&self, term: u64) -> io::Result<()> {
        let ahead = match self.newest {
            Newest { term: 0, index: 0 } => NUMBER_MAX,
            Newest { .. } => TERMS_AHEAD_MAX,
        };
        within("term", term, self.newest.term, ahead)
    }
}

/// Checks that a term or index from a peer is at most `ahead` beyond the local one.
pub(super) fn within(what: &str, number: u64, newest: u64, ahead: u64) -> io::Result<()> {
    if number > newest.saturating_add(ahead).min(NUMBER_MAX) {
        let text = format!("{what} {number} is implausibly far ahead of {newest}");
        return Err(invalid(&text));
    }
    Ok(())
}

fn validate_servers(servers: &Membership<ServerId, Peer>) -> io::Result<()> {
    let text = "more servers than a cluster may have";
    refuse_if(servers.nodes().count() > SERVERS_MAX, text)?;
    let sets = servers.get_joint_config();
    let is_valid =
        |set: &BTreeSet<_>| !set.is_empty() && set.iter().all(|id| servers.get_node(id).is_some());
    let text = "a membership has no voters, or unknown ones";
    refuse_if(sets.is_empty() || !sets.iter().all(is_valid), text)
}

fn refuse_if(is_wrong: bool, text: &str) -> io::Result<()> {
    if is_wrong { Err(invalid(text)) } else { Ok(()) }
}
