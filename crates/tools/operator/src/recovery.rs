//! Recovers from a lost quorum with `peers.json`, which an operator puts into the Raft directory of
//! every surviving server.
//!
//! Each listed server announces in gossip where its log ends, and waits for all the others. The one
//! with the most recent log then continues alone under a new cluster ID, as after
//! `herald operator raft recover`. The others move their logs aside and join it as new servers.
//!
//! **Invariants**:
//!
//! - The chosen server changes its log only once it has heard from all listed servers.
//! - The others keep their logs and their files until it has finished. A server that has finished
//!   forgets its position in a restart, so the chosen one must no longer need theirs. They do not
//!   need its position, because they recognise its [`RecoveryProof`].

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use itertools::Itertools as _;
use serde::Deserialize;
use serde_json::Value;

use herald_gossip::membership::Membership;
use herald_gossip::tags;
use herald_raft::{RecoverError, RecoveryProof, StoppedServer};
use herald_runtime::fs;
use herald_runtime::task::Tasks;
use herald_types::{Member, MemberStatus, NodeId};

const FILE: &str = "peers.json";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of polls between two attempts to join the missing servers.
const POLLS_PER_JOIN: u32 = 25;
/// How long a server keeps announcing its position after it has chosen a log, for slower
/// servers that have no log, and so recognise no proof.
const ANNOUNCEMENT_GRACE: Duration = Duration::from_secs(60);

/// The term and index of a log's last entry. Both are zero on a server without a log. Positions
/// compare by term first, so a greater one is a more recent log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    term: u64,
    index: u64,
}

impl Position {
    fn of(server: &StoppedServer) -> Self {
        let (term, index) = server.last_term_and_index();
        Self { term, index }
    }

    /// Returns the value of the gossip tag that announces this position.
    fn to_tag(self) -> String {
        format!("{}:{}", self.term, self.index)
    }

    fn from_tag(tag: &str) -> Option<Self> {
        let (term, index) = tag.split_once(':')?;
        Some(Self { term: term.parse().ok()?, index: index.parse().ok()? })
    }
}

/// A listed server, and where its log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Candidate {
    id: NodeId,
    position: Position,
}

/// What this server does with its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    /// The cluster continues from it.
    Keep,
    /// Another server has recovered the cluster.
    MoveAside,
}

/// How far the listed servers have come.
#[derive(Debug, PartialEq, Eq)]
enum Progress<'a> {
    /// The servers on these hosts have yet to announce their positions.
    Missing(Vec<&'a str>),
    /// None of them has a log.
    NoLog,
    /// This other server has the most recent log, and has yet to finish.
    Chosen(NodeId),
    Decided(Decision),
}

/// Follows the other listed servers in gossip.
struct PeerTracker<'a> {
    own: Candidate,
    others: Vec<&'a Peer>,
    /// See [`StoppedServer::expected_proof`].
    expected_proof: Option<RecoveryProof>,
    /// The server with the most recent log. It is remembered, because positions can disappear.
    chosen: Option<NodeId>,
}

/// The recovery failed. `peers.json` stays, so the next start tries again.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The file at this path is unusable, for this reason.
    #[error("recovery failed to parse {0}: {1}")]
    File(PathBuf, #[source] PeersFileError),
    /// The log cannot be opened or changed.
    #[error("recovery failed: {0}")]
    Log(#[from] RecoverError),
}

/// Why `peers.json` is unusable.
#[derive(Debug, thiserror::Error)]
pub enum PeersFileError {
    /// It cannot be read.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// It is not a JSON list of servers.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// It lists no voter.
    #[error("Need at least one voter in configuration")]
    NoVoter,
    /// It has this invalid address.
    #[error("{0:?} is not a host and a port")]
    Address(String),
    /// It has this invalid ID.
    #[error("{0:?} is not a node ID")]
    Id(String),
    /// It does not list this server.
    #[error("it does not list this server, whose ID is {0}")]
    NotListed(NodeId),
}

/// An entry of the file.
#[derive(Debug, Deserialize)]
#[serde(expecting = "an object with id and address")]
struct Entry {
    id: String,
    address: String,
    #[serde(default)]
    non_voter: bool,
}

/// A server that the file lists.
#[derive(Debug)]
struct Peer {
    id: NodeId,
    /// A host name or an IP address, which has brackets if it is IPv6.
    host: String,
}

/// A recovery that an operator has asked for.
#[derive(Debug)]
pub struct Recovery {
    /// All copies of `peers.json`. Any that remained would start another recovery.
    files: Vec<PathBuf>,
    /// The directory of this server's log.
    directory: PathBuf,
    own_id: NodeId,
    peers: Vec<Peer>,
}

impl Recovery {
    /// Returns each `peers.json` in the Raft `directories`. This does blocking I/O.
    pub fn find_files(directories: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
        let paths = directories.into_iter().map(|directory| directory.join(FILE));
        // A file that cannot be examined is reported when it is read.
        paths.filter(|path| fs::exists(path).unwrap_or(true)).collect()
    }

    /// Reads the first of `files` for the server `own_id`, whose log is in `directory`. Returns
    /// `None` if there are no files, which means that no recovery was asked for. This does blocking
    /// I/O.
    ///
    /// # Errors
    /// [`RecoveryError::File`].
    pub fn read(
        files: Vec<PathBuf>,
        directory: &Path,
        own_id: NodeId,
    ) -> Result<Option<Self>, RecoveryError> {
        let Some(file) = files.first() else {
            return Ok(None);
        };
        let unusable = |reason| RecoveryError::File(file.clone(), reason);
        let text = fs::read(file).map_err(|error| unusable(PeersFileError::Read(error)))?;
        let peers = parse(&text, own_id).map_err(unusable)?;
        Ok(Some(Self { files, directory: directory.to_owned(), own_id, peers }))
    }

    /// Agrees with the other listed servers on a log, prepares this server's directory, and deletes the
    /// file. Waits for as long as a listed server is missing.
    ///
    /// # Errors
    /// [`RecoveryError::Log`].
    pub async fn run(self, membership: &Membership, tasks: &Tasks) -> Result<(), RecoveryError> {
        tracing::warn!("found {FILE} file, recovering Raft configuration...");
        let mut server = match StoppedServer::open(&self.directory).await {
            // A server without a log still takes part, because the others wait for its position.
            Err(RecoverError::Missing(_) | RecoverError::NoMembership) => None,
            opened => Some(opened?),
        };
        let position = server.as_ref().map(Position::of).unwrap_or_default();
        tracing::info!(
            "this server's log ends in term {} at index {}",
            position.term,
            position.index
        );
        let expected_proof = server.as_ref().and_then(StoppedServer::expected_proof);
        let decision = self.decide(membership, position, expected_proof).await?;

        // Withdraw the position after the grace period, or a later recovery would take it for a
        // current one.
        let pools = membership.clone();
        tasks.spawn(async move {
            tokio::time::sleep(ANNOUNCEMENT_GRACE).await;
            drop(pools.set_tag(tags::RECOVERY, "").await);
        });

        // The log is closed even after a failure.
        let prepared = self.prepare_directory(server.as_mut(), decision).await;
        if let Some(server) = server {
            server.close().await;
        }
        let log_directory = prepared?;

        for mut file in self.files {
            // If the log was moved aside, the `peers.json` in its directory has moved with it.
            if file.starts_with(&self.directory) {
                file = log_directory.join(FILE);
            }
            fs::remove_file(&file).map_err(RecoverError::from)?;
            // If a power failure brought the file back, the server would start another recovery.
            fs::sync_name(&file).map_err(RecoverError::from)?;
        }
        let source = match decision {
            Decision::Keep => "this server's log",
            Decision::MoveAside => "the log of another server",
        };
        tracing::warn!(
            "deleted {FILE} file after successful recovery: the cluster continues from {source}"
        );
        Ok(())
    }

    /// Starts a new cluster from this server's log if that was chosen, and otherwise moves the log
    /// aside. `server` is `None` if there is no log. Returns where the directory's files now are.
    async fn prepare_directory(
        &self,
        server: Option<&mut StoppedServer>,
        decision: Decision,
    ) -> Result<PathBuf, RecoverError> {
        let Some(server) = server else {
            return Ok(self.directory.clone());
        };
        if decision == Decision::MoveAside {
            return server.move_aside();
        }
        let discard_from = None;
        server.force_new_cluster(discard_from).await?;
        Ok(self.directory.clone())
    }

    /// Announces this server's position, and waits until the fate of its log is decided.
    async fn decide(
        &self,
        membership: &Membership,
        position: Position,
        expected_proof: Option<RecoveryProof>,
    ) -> Result<Decision, RecoverError> {
        drop(membership.set_tag(tags::RECOVERY, &position.to_tag()).await);

        let lan = &membership.lan;
        let own = Candidate { id: self.own_id, position };
        let others = self.peers.iter().filter(|peer| peer.id != own.id).collect();
        let mut tracker = PeerTracker { own, others, expected_proof, chosen: None };
        let mut polls = 0_u32;
        loop {
            let awaited = match tracker.observe(&lan.members()) {
                Progress::Missing(hosts) => format!(
                    "{} to start with the same {FILE}; list only the servers that survive",
                    hosts.join(", ")
                ),
                Progress::Chosen(id) => {
                    format!("server {id}, whose log is the most recent, to finish")
                }
                Progress::NoLog => return Err(RecoverError::Missing(self.directory.clone())),
                Progress::Decided(decision) => return Ok(decision),
            };

            if polls.is_multiple_of(POLLS_PER_JOIN) {
                tracing::warn!("waiting for {awaited}");
                // The file has no gossip ports, but all servers usually use the same one, so try
                // this server's.
                let port = lan.address().port();
                let targets =
                    tracker.others.iter().map(|peer| format!("{}:{port}", peer.host)).collect_vec();
                let ignore_old_events = true;
                lan.join(&targets, ignore_old_events).await;
            }
            polls = polls.wrapping_add(1);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl<'a> PeerTracker<'a> {
    fn observe(&mut self, members: &[Member]) -> Progress<'a> {
        let mut candidates = vec![self.own];
        let mut missing_hosts = Vec::new();
        for &peer in &self.others {
            match announced(members, peer.id) {
                Some(position) => candidates.push(Candidate { id: peer.id, position }),
                None => missing_hosts.push(peer.host.as_str()),
            }
        }
        if missing_hosts.is_empty() {
            let chosen = most_recent(&candidates).unwrap_or(self.own);
            if chosen.position == Position::default() {
                return Progress::NoLog;
            }
            self.chosen = Some(chosen.id);
        }

        if self.others.iter().any(|peer| self.has_finished(members, peer.id)) {
            return Progress::Decided(Decision::MoveAside);
        }
        match self.chosen {
            None => Progress::Missing(missing_hosts),
            Some(id) if id == self.own.id => Progress::Decided(Decision::Keep),
            Some(id) => Progress::Chosen(id),
        }
    }

    /// Returns whether the server `id` runs in the recovered cluster.
    fn has_finished(&self, members: &[Member], id: NodeId) -> bool {
        let Some(member) = live_member(members, id) else {
            return false;
        };
        // Any proof counts from the chosen server. It has been seen in this recovery, and announces
        // none until that is over.
        let is_chosen = self.chosen == Some(id);
        announced_proofs(member).any(|proof| is_chosen || Some(proof) == self.expected_proof)
    }
}

/// Returns the recovery proofs in a member's tags. A server announces them once its Raft runs.
pub fn announced_proofs(member: &Member) -> impl Iterator<Item = RecoveryProof> {
    let list = member.tags.get(tags::RECOVERED).map_or("", String::as_str);
    list.split(',').filter_map(|text| text.parse().ok())
}

/// Returns the server with the most recent log. The ID breaks a tie, so that all choose the same.
fn most_recent(candidates: &[Candidate]) -> Option<Candidate> {
    candidates.iter().max_by_key(|server| (server.position, server.id.as_u128())).copied()
}

/// Returns the position that the live member with this ID announces.
fn announced(members: &[Member], id: NodeId) -> Option<Position> {
    Position::from_tag(live_member(members, id)?.tags.get(tags::RECOVERY)?)
}

fn live_member(members: &[Member], id: NodeId) -> Option<&Member> {
    members
        .iter()
        .find(|member| member.status == MemberStatus::Alive && tags::node_id(member) == Some(id))
}

/// Reads the entries of the file. As in Go, the case of their keys does not matter.
fn parse_entries(text: &[u8]) -> serde_json::Result<Vec<Entry>> {
    let mut entries: Vec<Value> = serde_json::from_slice(text)?;
    for fields in entries.iter_mut().filter_map(Value::as_object_mut) {
        *fields = std::mem::take(fields)
            .into_iter()
            .map(|(key, value)| (key.to_ascii_lowercase(), value))
            .collect();
    }
    entries.into_iter().map(serde_json::from_value).collect()
}

/// Returns the host of `address`, or `None` if `address` is not of the form `host:port`.
fn host_of(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let is_bare_ipv6 = host.contains(':') && !host.starts_with('[');
    if host.is_empty() || is_bare_ipv6 || port.parse::<u16>().is_err() {
        return None;
    }
    Some(host)
}

/// Returns the servers that the file lists, or why it is unusable for the server `own_id`.
fn parse(text: &[u8], own_id: NodeId) -> Result<Vec<Peer>, PeersFileError> {
    let entries = parse_entries(text)?;
    if entries.iter().all(|entry| entry.non_voter) {
        return Err(PeersFileError::NoVoter);
    }

    let mut peers = Vec::new();
    for Entry { id, address, .. } in entries {
        let host = host_of(&address).ok_or_else(|| PeersFileError::Address(address.clone()))?;
        peers.push(Peer {
            id: id.parse().map_err(|_| PeersFileError::Id(id.clone()))?,
            host: host.to_owned(),
        });
    }

    if !peers.iter().any(|peer| peer.id == own_id) {
        return Err(PeersFileError::NotListed(own_id));
    }
    Ok(peers)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn keys_may_have_any_case_and_addresses_may_be_names() {
        let own = NodeId::from_u128(1);
        let read = |address: &str| {
            let text = format!(r#"[{{"ID": "{own}", "Address": "{address}"}}]"#);
            parse(text.as_bytes(), own)
        };
        for host in ["10.0.0.1", "[fd00::1]", "server-0.example"] {
            assert_eq!(read(&format!("{host}:8300")).unwrap()[0].host, host);
        }
        for address in ["server-0", "fd00::1", ":8300", "server-0:rpc"] {
            assert!(matches!(read(address), Err(PeersFileError::Address(_))), "{address}");
        }
    }

    #[test]
    fn unusable_file_is_rejected_with_the_reason() {
        let own = NodeId::from_u128(1);
        let other = NodeId::from_u128(2);
        let entry = |id: &dyn std::fmt::Display| {
            format!(r#"[{{"id": "{id}", "address": "10.0.0.1:8300"}}]"#)
        };
        assert_eq!(parse(entry(&own).as_bytes(), own).unwrap().len(), 1);

        for (text, reason) in [
            ("garbage", "expected value at line 1"),
            ("[]", "Need at least one voter"),
            (r#"["10.0.0.1:8300"]"#, "expected an object with id and address"),
            (&entry(&"s1"), r#""s1" is not a node ID"#),
            (&entry(&other), "does not list this server"),
        ] {
            let error = parse(text.as_bytes(), own).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    fn member(id: NodeId, status: MemberStatus, position: &str) -> Member {
        let tags = [("id", id.to_string()), (tags::RECOVERY, position.to_owned())];
        Member {
            name: id.to_string(),
            address: [10, 0, 0, 1].into(),
            port: 8301,
            tags: Arc::new(tags.map(|(key, value)| (key.to_owned(), value)).into()),
            status,
            versions: [0; 6],
        }
    }

    #[test]
    fn most_recent_log_is_chosen_by_term_then_index_then_id() {
        let low = NodeId::from_u128(1);
        let high = NodeId::from_u128(2);
        let server = |term, index, id| Candidate { id, position: Position { term, index } };
        for (winner, loser) in [
            (server(3, 1, low), server(2, 9, high)),
            (server(3, 2, low), server(3, 1, high)),
            (server(3, 2, high), server(3, 2, low)),
        ] {
            assert_eq!(most_recent(&[winner, loser]), Some(winner));
            assert_eq!(most_recent(&[loser, winner]), Some(winner));
        }
    }

    /// Returns the progress after `peer` has announced each pair of a position and proofs in turn.
    fn progress_after<'a>(
        peer: &'a Peer,
        own_position: &str,
        expected_proof: Option<&str>,
        announcements: &[(&str, &str)],
    ) -> Progress<'a> {
        let position = Position::from_tag(own_position).unwrap();
        let mut tracker = PeerTracker {
            own: Candidate { id: NodeId::from_u128(1), position },
            others: vec![peer],
            expected_proof: expected_proof.map(|text| text.parse().unwrap()),
            chosen: None,
        };
        let mut progress = tracker.observe(&[]);
        for &(position, proofs) in announcements {
            let mut other = member(peer.id, MemberStatus::Alive, position);
            Arc::make_mut(&mut other.tags).insert(tags::RECOVERED.to_owned(), proofs.to_owned());
            progress = tracker.observe(&[other]);
        }
        progress
    }

    #[test]
    fn server_gives_up_its_log_only_once_the_chosen_one_has_finished() {
        let peer = Peer { id: NodeId::from_u128(2), host: "s2".to_owned() };
        for (announcement, expected) in [
            (("", ""), Progress::Missing(vec!["s2"])),
            (("3:4", ""), Progress::Decided(Decision::Keep)),
            (("3:6", ""), Progress::Chosen(peer.id)),
            (("3:6", "a"), Progress::Decided(Decision::MoveAside)),
            // The other has finished, and has restarted since.
            (("", "b,a"), Progress::Decided(Decision::MoveAside)),
            // The other still runs, with the proof of an earlier recovery.
            (("", "b"), Progress::Missing(vec!["s2"])),
        ] {
            let progress = progress_after(&peer, "3:5", Some("a"), &[announcement]);
            assert_eq!(progress, expected, "{announcement:?}");
        }
    }

    #[test]
    fn server_without_a_log_remembers_the_chosen_one() {
        let peer = Peer { id: NodeId::from_u128(2), host: "s2".to_owned() };
        for (announcements, expected) in [
            (vec![("0:0", "")], Progress::NoLog),
            (vec![("", "a")], Progress::Missing(vec!["s2"])),
            (vec![("3:6", ""), ("", "")], Progress::Chosen(peer.id)),
            (vec![("3:6", ""), ("", "a")], Progress::Decided(Decision::MoveAside)),
        ] {
            let progress = progress_after(&peer, "0:0", None, &announcements);
            assert_eq!(progress, expected, "{announcements:?}");
        }
    }

    #[test]
    fn position_counts_only_from_the_live_member_with_that_id() {
        let id = NodeId::from_u128(1);
        let members = [
            member(NodeId::from_u128(2), MemberStatus::Alive, "9:9"),
            member(id, MemberStatus::Failed, "8:8"),
            member(id, MemberStatus::Alive, "3:40"),
        ];
        assert_eq!(announced(&members, id), Some(Position { term: 3, index: 40 }));
        assert_eq!(announced(&members[..2], id), None);
    }

    #[test]
    fn withdrawn_or_malformed_position_is_none() {
        let id = NodeId::from_u128(1);
        for text in ["", "3", "3:", "x:4"] {
            assert_eq!(announced(&[member(id, MemberStatus::Alive, text)], id), None, "{text}");
        }
    }

    #[test]
    fn non_voters_take_part_if_there_is_a_voter() {
        let own = NodeId::from_u128(1);
        let read = |is_other_non_voter: bool| {
            let entries = serde_json::json!([
                {"id": own.to_string(), "address": "a:8300", "non_voter": true},
                {"id": NodeId::from_u128(2).to_string(), "address": "b:8300", "non_voter": is_other_non_voter},
            ]);
            parse(entries.to_string().as_bytes(), own)
        };
        assert_eq!(read(false).unwrap().len(), 2);
        assert!(matches!(read(true), Err(PeersFileError::NoVoter)));
    }

    #[test]
    fn recovery_is_asked_for_only_by_an_existing_file_and_names_a_bad_one() {
        let folder = herald_testkit::Directory::new();
        let own = NodeId::from_u128(1);
        let find = || Recovery::find_files([folder.0.join("none"), folder.0.clone()]);
        assert!(Recovery::read(find(), &folder.0, own).unwrap().is_none());

        let file = folder.write("peers.json", "[]");
        let error = Recovery::read(find(), &folder.0, own).unwrap_err();
        assert!(matches!(error, RecoveryError::File(path, _) if path == file));

        folder.write("peers.json", &format!(r#"[{{"id": "{own}", "address": "a:8300"}}]"#));
        assert_eq!(Recovery::read(find(), &folder.0, own).unwrap().unwrap().files, [file]);
    }
}
