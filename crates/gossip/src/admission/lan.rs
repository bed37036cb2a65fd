//! Admission rules of the LAN pool.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use crate::tags::{self, Agent, Build, Role, text};

use super::{Admission, Candidate, Refusal};

/// The first Consul release with unique node IDs. Older agents may share their machine's ID.
const IDS_UNIQUE_SINCE: Build = Build {
    major: 0,
    minor: 8,
    patch: 5,
};

/// The rules of a LAN pool.
///
/// All members must be in the same datacenter and the default segment, and live members must have
/// distinct node IDs. If this agent is a server, servers of another implementation are rejected.
/// Plain serf agents are admitted.
///
/// Dead and left members are exempt from the ID and implementation checks: this agent may be
/// replacing them, or they may have been stopped to let it join.
#[derive(Clone, Debug)]
pub struct Lan {
    name: String,
    ip: IpAddr,
    id: String,
    datacenter: String,
    server: bool,
}

impl Lan {
    /// Creates the rules for the local agent `own`, whose address is `ip`.
    pub fn new(own: &Agent, ip: IpAddr) -> Self {
        Self {
            name: own.node.to_string(),
            ip: ip.to_canonical(),
            id: own.id.to_string(),
            datacenter: own.datacenter.to_string(),
            server: own.server.is_some(),
        }
    }

    /// Rejects servers of another implementation if this agent is a server.
    fn validate_kind(&self, candidate: &Candidate<'_>) -> Result<(), Refusal> {
        if !self.is_of_another_kind(candidate) {
            return Ok(());
        }
        let build = text(candidate.tags, "build");
        let what = format!(
            "is a server of another kind (build '{build}'), which cannot share a pool with this one"
        );
        refuse(candidate.name, &what)
    }

    /// Whether a live node with another name has this agent's ID. It may be this agent under a
    /// former name.
    fn has_own_id(&self, candidate: &Candidate<'_>) -> bool {
        let id = text(candidate.tags, "id");
        candidate.is_present() && candidate.name != self.name && id.eq_ignore_ascii_case(&self.id)
    }

    fn is_of_another_kind(&self, candidate: &Candidate<'_>) -> bool {
        self.server && tags::is_foreign_server(candidate.tags) && candidate.is_present()
    }

    /// Whether the candidate is this agent or its predecessor, since only one of them can own the
    /// address. A predecessor's state must neither keep this agent out nor go unrefuted.
    fn is_own(&self, candidate: &Candidate<'_>) -> bool {
        candidate.name == self.name && candidate.address.ip().to_canonical() == self.ip
    }
}

impl Admission for Lan {
    fn may_merge(&self, candidates: &[Candidate<'_>]) -> Result<(), Refusal> {
        let mut names_by_id = HashMap::new();
        for candidate in candidates {
            self.may_enter(candidate)?;
            let id = text(candidate.tags, "id");
            if id.is_empty() || !candidate.is_present() {
                continue;
            }
            let other = names_by_id.get(&id.to_ascii_lowercase());
            if let Some(other) = other.filter(|other| **other != candidate.name) {
                let what = format!("has conflicting node ID '{id}' with member '{other}'");
                return refuse(candidate.name, &what);
            }
            let build = Build::find(text(candidate.tags, "build"));
            if build.is_some_and(|build| build >= IDS_UNIQUE_SINCE) {
                names_by_id.insert(id.to_ascii_lowercase(), candidate.name);
            }
        }
        Ok(())
    }

    fn may_enter(&self, candidate: &Candidate<'_>) -> Result<(), Refusal> {
        if self.is_own(candidate) {
            return Ok(());
        }
        let (name, tags) = (candidate.name, candidate.tags);
        let id = text(tags, "id");
        if self.has_own_id(candidate) {
            return refuse(
                name,
                &format!("has conflicting node ID '{id}' with this agent's ID"),
            );
        }
        let datacenter = text(tags, "dc");
        if Role::of(tags) != Role::Unknown && datacenter != self.datacenter {
            return refuse(name, &format!("part of wrong datacenter '{datacenter}'"));
        }
        match text(tags, "segment") {
            "" => self.validate_kind(candidate),
            segment => refuse(
                name,
                &format!("part of wrong segment '{segment}' (expected '')"),
            ),
        }
    }

    fn obstacles(&self, candidates: &[Candidate<'_>]) -> Vec<usize> {
        let mut holders: HashMap<_, Vec<usize>> = HashMap::new();
        let mut obstacles = BTreeSet::new();
        for (place, candidate) in candidates.iter().enumerate() {
            if self.is_own(candidate) || !candidate.is_present() {
                continue;
            }
            if self.has_own_id(candidate) || self.is_of_another_kind(candidate) {
                obstacles.insert(place);
            }
            let id = text(candidate.tags, "id").to_ascii_lowercase();
            if !id.is_empty() {
                holders.entry(id).or_default().push(place);
            }
        }
        let several = holders.into_values().filter(|places| places.len() > 1);
        obstacles.extend(several.flatten());
        obstacles.into_iter().collect()
    }
}

fn refuse(name: &str, what: &str) -> Result<(), Refusal> {
    Err(Refusal(format!("Member '{name}' {what}")))
}
