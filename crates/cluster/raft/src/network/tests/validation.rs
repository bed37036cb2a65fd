//! Tests with well-formed messages that no correct server would send. The receiver closes the
//! connection and does not pass the message on to its node.
//!
//! The fixture and the mock node come from the parent module. There, `vote(term)` is the sender's
//! vote as the elected leader, `candidate(term)` is its vote as a candidate, and
//! `entries(indexes, bytes)` is an append request.

use openraft::entry::RaftEntry as _;

use super::hostile::{hello, raw_connection, send_handshake};
use super::*;
use crate::network::message::{self, Envelope, Request, Response};

type Entries = AppendEntriesRequest<Types>;

/// Sends a request on a new connection and returns the response, or `None` if the follower closes
/// the connection instead.
async fn send_request(fixture: &Fixture, purpose: Purpose, body: Request) -> Option<Response> {
    let mut connection = raw_connection(fixture).await;
    let mut bytes = message::encode_handshake(VERSION, &hello(purpose)).unwrap();
    encode_request(&mut bytes, 1, body);
    let welcome = send_handshake(&mut connection, &bytes).await;
    assert!(matches!(welcome, Welcome::Accepted { .. }), "{welcome:?}");

    let length = connection.read_u32().await.ok()?;
    let mut frame = vec![0; length as usize];
    connection.read_exact(&mut frame).await.unwrap();
    Some(message::decode::<Envelope<Response>>(&frame).unwrap().body)
}

/// Asserts that each request is counted as a protocol violation and does not reach the node.
async fn assert_rejected(purpose: Purpose, requests: Vec<Request>) {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    for (violations, request) in (1..).zip(requests) {
        let text: String = format!("{request:?}").chars().take(300).collect();
        let response = send_request(&fixture, purpose, request).await;
        assert_eq!(response, None, "{text}");

        let counted = async {
            while fixture.metrics.violations.get() < violations {
                tokio::task::yield_now().await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(20), counted).await;
        assert!(waited.is_ok(), "{text}");
    }
    assert!(fixture.node.appended.lock().is_empty());
    assert!(fixture.node.installed.lock().is_none());
}

/// Builds a valid append request for entries 5 to 7, and then applies `change` to it.
fn append_with(change: impl FnOnce(&mut Entries)) -> Request {
    let mut request = entries(5..=7, 1);
    change(&mut request);
    Request::Append(request)
}

/// Returns a command with one bit flipped, so that its checksum is wrong.
fn corrupt_command() -> Bytes {
    let mut bytes = command(1).to_vec();
    // Any byte of the body, which follows the 8 bytes of the header, would do.
    bytes[20] ^= 1;
    bytes.into()
}

/// Returns a command of a known kind with an invalid body.
fn undecodable_command() -> Bytes {
    // The stored form of a command: the format (1) and the kind (0), two bytes each, a body length
    // of 1 in four bytes, the body (9), then a checksum.
    let mut out = vec![1, 0, 0, 0, 1, 0, 0, 0, 9];
    let checksum = crc32c::crc32c(&out);
    out.extend(checksum.to_le_bytes());
    out.into()
}

#[tokio::test]
async fn invalid_commands_are_not_proposed() {
    let garbage = [
        Bytes::from_static(&[0xff, 0xfe, 0xfd, 0xfc, 0xfb]),
        Bytes::new(),
        corrupt_command(),
        undecodable_command(),
    ];
    // Each request has a valid command first, so every command must be checked.
    let proposals =
        garbage.map(|last| Request::Propose(vec![Proposal(command(1)), Proposal(last)]));
    assert_rejected(Purpose::Forwarding, proposals.into()).await;
}

#[tokio::test]
async fn commands_from_a_newer_release_are_not_proposed() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let proposal = Request::Propose(vec![Proposal(newer_release_command(1))]);

    let response = send_request(&fixture, Purpose::Forwarding, proposal).await;

    let Some(Response::Failed(text)) = response else {
        panic!("{response:?}");
    };
    assert!(text.contains("later release"), "{text}");
    assert_eq!(fixture.metrics.violations.get(), 0);
}

#[tokio::test]
async fn entries_with_invalid_commands_are_rejected() {
    let garbage =
        [Bytes::from_static(&[0xff, 0xfe, 0xfd, 0xfc, 0xfb]), Bytes::new(), corrupt_command()];
    let entries = garbage.map(|command| {
        append_with(|request| request.entries[1].payload = EntryPayload::Normal(Proposal(command)))
    });
    assert_rejected(Purpose::Log, entries.into()).await;
}

#[tokio::test]
async fn implausible_terms_and_indexes_are_rejected() {
    let at = |term, index| Some(log_id::<Types>(term, LEADER, index));
    let mut requests = Vec::new();
    for pre_vote in [false, true] {
        // Voters adopt a candidate's term, so the limit on that term is lower than on other terms.
        let request = VoteRequest::new(candidate((1 << 16) + 1), None);
        requests.push(Request::Vote { request, pre_vote });
    }
    // No term or index may exceed 2^62.
    for term in [u64::MAX, (1 << 62) + 1] {
        for pre_vote in [false, true] {
            let request = VoteRequest::new(candidate(term), None);
            requests.push(Request::Vote { request, pre_vote });
            let request = VoteRequest::new(candidate(1), at(term, 1));
            requests.push(Request::Vote { request, pre_vote });
        }
        let transfer = TransferLeaderRequest::new(vote(term), FOLLOWER, None);
        requests.push(Request::Transfer(transfer));
        requests.push(append_with(|request| request.vote = vote(term)));
    }
    // An index may be at most 2^48 ahead of the local one.
    for index in [u64::MAX, (1 << 62) + 1, (1 << 48) + 1] {
        let request = VoteRequest::new(candidate(1), at(1, index));
        requests.push(Request::Vote { request, pre_vote: false });
        requests.push(append_with(|request| request.leader_commit = at(1, index)));
        requests.push(append_with(|request| {
            request.entries.clear();
            request.prev_log_id = at(1, index);
        }));
    }
    assert_rejected(Purpose::Heartbeats, requests).await;

    let end = |vote, meta| Request::SnapshotEnd { vote, meta, bytes: 0, checksum: 0 };
    let mut ends = Vec::new();
    for last in [at(1, u64::MAX), at(1, (1 << 48) + 1)] {
        let mut meta = meta();
        meta.last_log_id = last;
        ends.push(end(vote(1), meta));
    }
    ends.push(end(vote(u64::MAX), meta()));
    assert_rejected(Purpose::Snapshot, ends).await;
}

#[tokio::test]
async fn server_with_a_log_rejects_a_leader_that_is_too_many_terms_ahead() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    *fixture.node.position.lock() = LogPosition { term: 1, index: 1 };
    // A leader may be at most 2^32 terms ahead of the local term, 1. This term is one more.
    let term = 2 + (1 << 32);
    let request = append_with(|request| request.vote = vote(term));

    assert_eq!(send_request(&fixture, Purpose::Heartbeats, request).await, None);
    assert_eq!(fixture.metrics.violations.get(), 1);
}

#[tokio::test]
async fn response_with_an_implausible_term_is_rejected() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;

    // A response may be at most 2^32 terms ahead of the request, which has term 1. So this is the
    // highest plausible term.
    *fixture.node.higher_term.lock() = (1 << 32) + 1;
    let higher = entry_after(HIGHER_VOTE_INDEX);
    let response = client.append_entries(higher.clone(), option()).await;
    let accepted = Err(AppendError::HigherVote(vote((1 << 32) + 1)));
    assert_eq!(response.unwrap(), accepted);

    *fixture.node.higher_term.lock() = u64::MAX;
    assert!(client.append_entries(higher, option()).await.is_err());
    assert_eq!(fixture.metrics.violations.get(), 1);
}

#[tokio::test]
async fn server_far_behind_can_catch_up() {
    let advanced = LogPosition { term: 1 << 40, index: 1 << 50 };
    // Columns: this server's position, the leader's term, the leader's last index.
    for (local, term, index) in [
        (advanced, advanced.term + (1 << 32), advanced.index + (1 << 40)),
        // This leader is more than 2^32 terms ahead, which is normally rejected. But a server with
        // an empty log has no state to protect.
        (LogPosition::default(), advanced.term, 1 << 40),
    ] {
        let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
        *fixture.node.position.lock() = local;
        let request = append_with(|request| {
            request.vote = vote(term);
            request.prev_log_id = Some(log_id::<Types>(term, LEADER, index));
            request.entries.clear();
        });

        let response = send_request(&fixture, Purpose::Heartbeats, request).await;

        let accepted = Response::Append(AppendResponse::Success);
        assert_eq!(response, Some(accepted));
    }
}

#[tokio::test]
async fn oversized_membership_is_rejected() {
    let append_with_members = |count: u128| {
        let ids: BTreeSet<_> = (1..=count).map(ServerId).collect();
        let peer = Peer { name: "s".to_owned(), address: ([127, 0, 0, 1], 8300).into() };
        let peers: BTreeMap<_, _> = ids.iter().map(|id| (*id, peer.clone())).collect();
        let servers = Membership::new(vec![ids], peers).unwrap();
        append_with(|request| request.entries[1].payload = EntryPayload::Membership(servers))
    };
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;

    // A cluster has at most 64 servers.
    let response = send_request(&fixture, Purpose::Log, append_with_members(64)).await;
    let accepted = Response::Append(AppendResponse::Success);
    assert_eq!(response, Some(accepted));

    assert_rejected(Purpose::Log, vec![append_with_members(65), append_with_members(100_000)])
        .await;
}

#[tokio::test]
async fn server_may_only_send_its_own_vote() {
    let other = ServerId(9);
    let other_leaders_vote = VoteOf::<Types>::new_committed(1, other);
    let vote_request =
        |vote| Request::Vote { request: VoteRequest::new(vote, None), pre_vote: false };
    let transfer = |vote| Request::Transfer(TransferLeaderRequest::new(vote, FOLLOWER, None));
    let requests = vec![
        append_with(|request| request.vote = other_leaders_vote),
        // Only an elected leader may append.
        append_with(|request| request.vote = candidate(1)),
        vote_request(VoteOf::<Types>::new(1, other)),
        // The sender may not use the receiver's ID either.
        vote_request(VoteOf::<Types>::new(1, FOLLOWER)),
        // A vote request must not claim that its sender is already elected.
        vote_request(vote(1)),
        transfer(other_leaders_vote),
        transfer(candidate(1)),
    ];
    assert_rejected(Purpose::Heartbeats, requests).await;

    let ends = [other_leaders_vote, candidate(1)].map(|vote| Request::SnapshotEnd {
        vote,
        meta: meta(),
        bytes: 0,
        checksum: 0,
    });
    assert_rejected(Purpose::Snapshot, ends.into()).await;
}

#[tokio::test]
async fn impossible_logs_are_rejected() {
    let blank = |term, index| blank_ent::<Types>(term, LEADER, index);
    let at = |term, index| Some(log_id::<Types>(term, LEADER, index));
    let append_in_term_3 = |change: fn(&mut Entries)| {
        append_with(|request| {
            request.vote = vote(3);
            change(request);
        })
    };
    let logs = vec![
        // Log IDs with term 2, which is higher than the sender's term, 1.
        append_with(|request| request.entries[2] = blank(2, 7)),
        append_with(|request| request.prev_log_id = at(2, 4)),
        append_with(|request| request.leader_commit = at(2, 4)),
        // Terms that decrease as the index increases. The entries 5 to 7 have term 1, unless a case
        // changes it.
        append_in_term_3(|request| request.entries[0] = blank_ent::<Types>(2, LEADER, 5)),
        append_in_term_3(|request| request.leader_commit = Some(log_id::<Types>(2, LEADER, 6))),
        append_in_term_3(|request| {
            for entry in &mut request.entries {
                *entry = blank_ent::<Types>(3, LEADER, entry.index());
            }
            request.leader_commit = Some(log_id::<Types>(1, LEADER, 900));
        }),
        // Indexes that are not contiguous: entry 6 is missing, or entry 5 does not follow entry 4.
        append_with(|request| drop(request.entries.remove(1))),
        append_with(|request| request.prev_log_id = None),
        append_with(|request| request.prev_log_id = at(1, 5)),
    ];
    assert_rejected(Purpose::Log, logs).await;
}

#[tokio::test]
async fn membership_without_voters_is_rejected() {
    let empty = || Membership::<ServerId, Peer>::default();
    let entry =
        append_with(|request| request.entries[1].payload = EntryPayload::Membership(empty()));
    assert_rejected(Purpose::Log, vec![entry]).await;

    let mut meta = meta();
    meta.last_membership = openraft::StoredMembership::new(*meta.last_membership.log_id(), empty());
    let end = Request::SnapshotEnd { vote: vote(1), meta, bytes: 0, checksum: 0 };
    assert_rejected(Purpose::Snapshot, vec![end]).await;
}

#[tokio::test]
async fn messages_with_too_many_items_are_rejected() {
    // A message has at most 512 commands or 4,096 entries.
    let propose = Request::Propose(vec![Proposal(command(1)); 513]);
    assert_rejected(Purpose::Forwarding, vec![propose]).await;
    let many = Request::Append(entries(1..=4_097, 0));
    assert_rejected(Purpose::Log, vec![many]).await;

    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let propose = Request::Propose(vec![Proposal(command(1)); 512]);
    let response = send_request(&fixture, Purpose::Forwarding, propose).await;
    assert!(matches!(response, Some(Response::Propose(all)) if all.len() == 512));
}

#[tokio::test]
async fn sender_respects_the_item_limits() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;

    let appended = client.append_entries(entries(1..=9_000, 0), option()).await;
    appended.unwrap().unwrap();
    // The node records the first index of each request, so the entries were sent in parts of 4,096.
    assert_eq!(*fixture.node.appended.lock(), [1, 4_097, 8_193]);

    let forwarder = fixture.network.peer_client();
    let commands = vec![command(1); 1_300];
    let outcomes = forwarder.propose(FOLLOWER, fixture.address, commands).await;
    assert_eq!(outcomes.unwrap().len(), 1_300);
    assert_eq!(fixture.metrics.violations.get(), 0);
}
