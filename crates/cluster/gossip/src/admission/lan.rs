//! Admission rules of the LAN pool.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use herald_types::Build;

use crate::tags::{self, AgentTags, Role, tag_value};

use super::{Admission, AdmissionError, Candidate, Violation};

/// The first Consul release with unique node IDs. Older agents on one machine may all have that
/// machine's ID.
const IDS_UNIQUE_SINCE: Build = Build { major: 0, minor: 8, patch: 5 };

/// The rules of a LAN pool.
///
/// All members must be in the same datacenter and in the default network segment, and live members
/// must have distinct node IDs. If this agent is a server, it rejects servers that do not run
/// herald. Plain serf agents, which are neither Consul nor herald, are admitted.
///
/// A member is live if it is reported as alive or suspect. Members that are dead or have left may
/// have any ID, and need not run herald. This agent may be replacing them, or they may have been
/// stopped so that this agent can join.
#[derive(Clone, Debug)]
pub struct LanAdmission {
    name: String,
    ip: IpAddr,
    id: String,
    datacenter: String,
    is_server: bool,
}

impl LanAdmission {
    /// Creates the rules for the local agent `own`, whose address is `ip`.
    pub fn new(own: &AgentTags, ip: IpAddr) -> Self {
        Self {
            name: own.node.to_string(),
            ip: ip.to_canonical(),
            id: own.id.to_string(),
            datacenter: own.datacenter.to_string(),
            is_server: own.server.is_some(),
        }
    }

    /// Rejects a live server that does not run herald, if this agent is a server.
    fn check_implementation(&self, candidate: &Candidate<'_>) -> Result<(), AdmissionError> {
        if !self.is_incompatible_server(candidate) {
            return Ok(());
        }
        let reason = Violation::NotHerald { build: tag_value(candidate.tags, "build").into() };
        Err(AdmissionError::member(candidate.name, reason))
    }

    /// Whether the candidate is live and has this agent's ID under a different name. Such a
    /// candidate may be this agent under a former name.
    fn has_own_id(&self, candidate: &Candidate<'_>) -> bool {
        let id = tag_value(candidate.tags, "id");
        candidate.is_present() && candidate.name != self.name && id.eq_ignore_ascii_case(&self.id)
    }

    /// Whether this agent is a server and the candidate is a live server that does not run herald.
    fn is_incompatible_server(&self, candidate: &Candidate<'_>) -> bool {
        self.is_server && tags::is_non_herald_server(candidate.tags) && candidate.is_present()
    }

    /// Whether the candidate has this agent's name and IP address, and so is this agent or an
    /// earlier run of it. Such a candidate is always admitted: the state of an earlier run must not
    /// block the join, and this agent must see that state to refute it.
    fn is_self(&self, candidate: &Candidate<'_>) -> bool {
        candidate.name == self.name && candidate.address.ip().to_canonical() == self.ip
    }
}

impl Admission for LanAdmission {
    fn check_merge(&self, candidates: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        let mut names_by_id: HashMap<String, &str> = HashMap::new();
        for candidate in candidates {
            self.check_node(candidate)?;
            let id = tag_value(candidate.tags, "id");
            // Plain serf agents have no ID, and a dead or left node no longer holds one.
            if id.is_empty() || !candidate.is_present() {
                continue;
            }

            if let Some(other) = names_by_id.get(&id.to_ascii_lowercase())
                && *other != candidate.name
            {
                let reason = Violation::DuplicateId { id: id.into(), other: (*other).into() };
                return Err(AdmissionError::member(candidate.name, reason));
            }

            let build = Build::find(tag_value(candidate.tags, "build"));
            // Record an ID as taken only if the agent's release is known to have unique IDs.
            if build.is_some_and(|build| build >= IDS_UNIQUE_SINCE) {
                names_by_id.insert(id.to_ascii_lowercase(), candidate.name);
            }
        }
        Ok(())
    }

    fn check_node(&self, candidate: &Candidate<'_>) -> Result<(), AdmissionError> {
        if self.is_self(candidate) {
            return Ok(());
        }

        let Candidate { name, tags, .. } = *candidate;
        let id = tag_value(tags, "id");
        if self.has_own_id(candidate) {
            let reason = Violation::OwnId(id.into());
            return Err(AdmissionError::member(name, reason));
        }

        let datacenter = tag_value(tags, "dc");
        // Plain serf agents have no Consul role, and their `dc` tag, if any, may mean something
        // else.
        if Role::from_tags(tags) != Role::Unknown && datacenter != self.datacenter {
            let reason = Violation::WrongDatacenter(datacenter.into());
            return Err(AdmissionError::member(name, reason));
        }

        // Network segments are a Consul Enterprise feature, so only the default one exists here.
        let segment = tag_value(tags, "segment");
        if !segment.is_empty() {
            let reason = Violation::WrongSegment(segment.into());
            return Err(AdmissionError::member(name, reason));
        }

        self.check_implementation(candidate)
    }

    fn merge_blockers(&self, candidates: &[Candidate<'_>]) -> Vec<usize> {
        let mut indexes_by_id: HashMap<_, Vec<usize>> = HashMap::new();
        let mut blockers = BTreeSet::new();
        for (index, candidate) in candidates.iter().enumerate() {
            if self.is_self(candidate) || !candidate.is_present() {
                continue;
            }
            if self.has_own_id(candidate) || self.is_incompatible_server(candidate) {
                blockers.insert(index);
            }
            let id = tag_value(candidate.tags, "id").to_ascii_lowercase();
            if !id.is_empty() {
                indexes_by_id.entry(id).or_default().push(index);
            }
        }

        // Any of the members that share an ID may be the one that has stopped, so return all of
        // them. The caller pings them to find out.
        let duplicated = indexes_by_id.into_values().filter(|indexes| indexes.len() > 1);
        blockers.extend(duplicated.flatten());
        blockers.into_iter().collect()
    }
}
