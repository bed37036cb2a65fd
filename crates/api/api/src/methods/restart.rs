//! `Restart.Register` and `Restart.Deregister`, with which an agent begins and ends the grace
//! period of its own restart. In that period, its node is neither marked unreachable nor gets a
//! critical `serfHealth` check. Only herald has these methods.

use herald_document::quote_truncated;
use herald_runtime::clock;
use herald_store::State;
use herald_store::cluster::{Operation, RESTART_GRACE, Restart};
use herald_types::{Consistency, NodeId, NodeName, RequestContext, Timestamp};

use crate::method::Write;
use crate::server::Server;
use crate::wire::{encode, record};
use crate::{Api, MethodError, Permission, Resource, TokenKind};

record! {
    /// Begins a grace period, and returns when it ends, in milliseconds since 1970.
    Begin {
        "Node" node: String,
        "ID" id: String,
    }

    /// Ends the grace period for which `Begin` has returned `Until`.
    End {
        "Node" node: String,
        "ID" id: String,
        "Until" until: u64,
    }
}

impl Api {
    /// Announces that this agent is about to restart, and returns the end of the grace period.
    /// Returns `None` if the servers run Consul, which has no such period.
    ///
    /// # Errors
    /// The agent token may not write the node, the node belongs to another agent, or the write
    /// fails. Safe to retry.
    pub async fn begin_restart(
        &self,
        node: &NodeName,
        id: NodeId,
    ) -> Result<Option<Timestamp>, MethodError> {
        let context = self.own_context(TokenKind::Agent);
        if self.may_reach_consul(&context) {
            return Ok(None);
        }
        let request = Begin { node: node.to_string(), id: id.to_string() };
        let until = self.write(&context, request).await?;
        Ok(Some(Timestamp(until)))
    }

    /// Ends the grace period for which [`Api::begin_restart`] has returned `until`.
    ///
    /// # Errors
    /// As for [`Api::begin_restart`].
    pub async fn end_restart(
        &self,
        node: &NodeName,
        id: NodeId,
        until: Timestamp,
    ) -> Result<(), MethodError> {
        let request = End { node: node.to_string(), id: id.to_string(), until: until.0 };
        self.write(&self.own_context(TokenKind::Agent), request).await
    }
}

impl Write for Begin {
    const METHOD: &'static str = "Restart.Register";
    type Request<'a> = Self;
    type Reply = u64;

    fn new(request: Self) -> Result<Self, MethodError> {
        Ok(request)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Node.write(self.node.as_str())]
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<u64, MethodError> {
        let node = own_node(server, &self.node, &self.id).await?;
        let end = clock::since_epoch() + RESTART_GRACE;
        let until = Timestamp(end.as_millis().try_into().unwrap_or(u64::MAX));
        let operation = Operation::BeginRestart(Restart { node, until });
        server.commit(context, vec![operation]).await?;
        Ok(until.0)
    }
}

impl Write for End {
    const METHOD: &'static str = "Restart.Deregister";
    type Request<'a> = Self;
    type Reply = ();

    fn new(request: Self) -> Result<Self, MethodError> {
        Ok(request)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Node.write(self.node.as_str())]
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let restart = Restart {
            node: own_node(server, &self.node, &self.id).await?,
            until: Timestamp(self.until),
        };
        let operation = Operation::EndRestart(restart);
        server.commit(context, vec![operation]).await?;
        Ok(())
    }
}

/// Checks that the catalog has a node with exactly this name and ID, and returns the name.
async fn own_node(server: &Server, name: &str, id: &str) -> Result<NodeName, MethodError> {
    server.ensure_consistency(Consistency::Default).await?;
    let catalog = server.reader.catalog();
    let entry = id.parse().ok().and_then(|id| catalog.node_by_id(id));
    match entry {
        // Compare the exact spelling. The catalog ignores case, but the caller was authorized only
        // for `name` as it is written.
        Some(entry) if entry.node.name.as_str() == name => Ok(entry.node.name.clone()),
        _ => Err(MethodError::Invalid(format!(
            "Invalid restart: the catalog has no node {} with the ID {}",
            quote_truncated(name),
            quote_truncated(id)
        ))),
    }
}
