//! A follower's requests to the leader, and those of a server without a cluster to other servers.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;

use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::bounded::COMMANDS_MAX;
use super::link::Answer;
use super::message::{Purpose, Request, Response};
use super::target::{Dialler, Target};
use crate::peer::{AskError, Asks};
use crate::types::{Proposal, ServerId};
use crate::{FreshError, Identity, ProposeError, lock};

/// Maximum bytes of commands in one message, unless a single command is larger.
const COMMANDS_OCTETS: usize = 1 << 20;

/// Sends requests to other servers, reusing one connection to the leader. Clones share it.
#[derive(Clone)]
pub(crate) struct Ask {
    dialler: Arc<Dialler>,
    leader: Arc<Mutex<Option<Arc<Target>>>>,
}

impl Ask {
    pub(super) fn new(dialler: &Arc<Dialler>) -> Self {
        Self {
            dialler: Arc::clone(dialler),
            leader: Arc::default(),
        }
    }

    /// Returns the connection to the leader, replacing it if the leader has changed.
    fn leader(&self, id: ServerId, address: SocketAddr) -> Arc<Target> {
        let mut kept = lock(&self.leader);
        if let Some(target) = kept.as_ref().filter(|target| target.id == id) {
            target.set_known(address);
            return Arc::clone(target);
        }
        let target = Target::new(&self.dialler, id, address, Purpose::Asks);
        Arc::clone(kept.insert(target))
    }
}

#[async_trait]
impl Asks for Ask {
    async fn propose(
        &self,
        leader: ServerId,
        address: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, AskError> {
        let target = self.leader(leader, address);
        let link = target.link().await?;
        let expected = commands.len();
        let mut answers: Vec<Answer> = Vec::new();
        for part in parts(commands) {
            match link.send(&Request::Propose(part)).await {
                Ok((_, answer)) => answers.push(answer),
                Err(error) if answers.is_empty() => return Err(error),
                // Earlier batches were sent, so the outcome is unknown.
                Err(error) => return Err(AskError::Unknown(error.to_string())),
            }
        }
        let mut outcomes = Vec::with_capacity(expected);
        for mut answer in answers {
            match answer.wait().await? {
                Response::Propose(results) => {
                    let results = results.into_iter();
                    outcomes.extend(results.map(|it| it.map(Outcome::from)));
                }
                other => return Err(AskError::Unknown(unexpected(&other))),
            }
        }
        if outcomes.len() != expected {
            let text = format!("{} results for {expected} commands", outcomes.len());
            return Err(AskError::Unknown(text));
        }
        Ok(outcomes)
    }

    async fn read_index(
        &self,
        leader: ServerId,
        address: SocketAddr,
        consistency: Consistency,
    ) -> Result<Result<Index, FreshError>, AskError> {
        let target = self.leader(leader, address);
        let link = target.link().await?;
        // A read changes nothing, so any failure can be treated as not sent.
        let answer = link.call(&Request::ReadIndex(consistency)).await;
        match answer.map_err(|error| AskError::NotSent(error.to_string()))? {
            Response::ReadIndex(index) => Ok(index.map(Index)),
            other => Err(AskError::NotSent(unexpected(&other))),
        }
    }

    async fn is_in_cluster(&self, address: SocketAddr) -> std::io::Result<bool> {
        let met = self.dialler.meet(address, None, Purpose::Inquiry).await;
        met.map(|(_, initialized)| initialized)
            .map_err(std::io::Error::other)
    }

    async fn identify(&self, id: ServerId, address: SocketAddr) -> std::io::Result<Identity> {
        let identity = self.dialler.identify(id, address).await;
        identity.map_err(std::io::Error::other)
    }
}

fn unexpected(response: &Response) -> String {
    match response {
        Response::Failed(text) => text.clone(),
        _ => "the response does not match the request".to_owned(),
    }
}

/// Splits commands into batches that are limited in both size and count.
fn parts(commands: Vec<Bytes>) -> Vec<Vec<Proposal>> {
    let mut parts: Vec<Vec<Proposal>> = Vec::new();
    let mut room = 0;
    for command in commands {
        let octets = command.len();
        let full = |part: &Vec<_>| part.len() == COMMANDS_MAX;
        if octets > room || parts.last().is_none_or(full) {
            parts.push(Vec::new());
            room = COMMANDS_OCTETS;
        }
        room = room.saturating_sub(octets);
        if let Some(part) = parts.last_mut() {
            part.push(Proposal(command));
        }
    }
    parts
}
