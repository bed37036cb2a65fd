//! `Members.List` and `Members.Deregister`, for clusters in which gossip does not know all agents.
//! Only herald has these methods.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;

use herald_gossip::tags::AgentTags;
use herald_store::State;
use herald_store::catalog::{Deregistration, Operation};
use herald_types::{
    Build, CONSUL_VERSION, Consistency, Datacenter, Member, MemberStatus, NO_GOSSIP_KEY, Node,
    RequestContext, VERSION_KEY,
};

use crate::method::Write;
use crate::server::Server;
use crate::wire::{Encoded, encode, record};
use crate::{MethodError, Permission, Resource};

record! {
    /// Lists the agents without gossip that the token may read. With `All`, the members of the LAN
    /// pool precede them. Any server answers, even without a leader.
    List {
        "All" is_all: bool,
    }

    /// Removes the node of an agent without gossip, unless the agent is alive.
    ForceLeave {
        "Node" node: String,
    }

    /// `Found` says whether there was such an agent, and `Alive` whether it was left alone.
    ForceLeaveReply {
        "Found" is_found: bool,
        "Alive" is_alive: bool,
    }

    /// A [`Member`] on the wire.
    MemberRecord {
        "Name" name: String,
        "Addr" address: String,
        "Port" port: u16,
        // Each name is followed by its value.
        "Tags" tags: Vec<String>,
        "Status" status: String,
        "Versions" versions: Vec<u8>,
    }
}

/// Returns the alive member whose catalog entry is `node`, if its agent runs without gossip and has
/// an IP address. The member's port is 0.
pub fn member_without_gossip(node: &Node, datacenter: &Datacenter) -> Option<Member> {
    let agent = AgentTags {
        version: node.meta.get(NO_GOSSIP_KEY)?.to_owned(),
        node: node.name.clone(),
        id: node.id?,
        datacenter: datacenter.clone(),
        consul_version: node.meta.get(VERSION_KEY).and_then(Build::find).unwrap_or(CONSUL_VERSION),
        server: None,
    };
    Some(Member {
        name: node.name.to_string(),
        address: node.address.ip()?,
        port: 0,
        tags: Arc::new(agent.tags_without_gossip()),
        status: MemberStatus::Alive,
        versions: [0; 6],
    })
}

impl MemberRecord {
    /// Returns the member, or `None` if a field is invalid.
    pub fn parse(self) -> Option<Member> {
        let tags: BTreeMap<_, _> = self.tags.into_iter().tuples().collect();
        Some(Member {
            name: self.name,
            address: self.address.parse().ok()?,
            port: self.port,
            tags: Arc::new(tags),
            status: self.status.parse().ok()?,
            versions: self.versions.try_into().ok()?,
        })
    }
}

impl From<&Member> for MemberRecord {
    fn from(member: &Member) -> Self {
        Self {
            name: member.name.clone(),
            address: member.address.to_string(),
            port: member.port,
            tags: member.tags.iter().flat_map(|(name, value)| [name, value]).cloned().collect(),
            status: member.status.as_str().to_owned(),
            versions: member.versions.to_vec(),
        }
    }
}

impl Write for List {
    const METHOD: &'static str = "Members.List";
    const CHANGES_STATE: bool = false;
    type Request<'a> = Self;
    // An ordinary reply has the limits of a request, which 10,000 members exceed.
    type Reply = Encoded;

    fn new(request: Self) -> Result<Self, MethodError> {
        Ok(request)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Encoded, MethodError> {
        let permissions = server.authorize(context, &[]).await?;
        let mut members = Vec::new();
        if self.is_all
            && let Some(membership) = &server.membership
        {
            members = membership.lan.members().to_vec();
        }
        for entry in server.reader.catalog().nodes() {
            if let Some(mut member) = member_without_gossip(&entry.node, &server.config.datacenter)
            {
                if entry.has_failed() {
                    member.status = MemberStatus::Failed;
                }
                members.push(member);
            }
        }
        members.retain(|member| permissions.allows(Resource::Node.read(&member.name)));
        let records: Vec<_> = members.iter().map(MemberRecord::from).collect();
        Ok(Encoded(encode(&records)))
    }
}

impl Write for ForceLeave {
    const METHOD: &'static str = "Members.Deregister";
    type Request<'a> = Self;
    type Reply = ForceLeaveReply;

    fn new(request: Self) -> Result<Self, MethodError> {
        Ok(request)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Operator.write("")]
    }

    fn subject(&self, _: &State) -> String {
        format!("node {}", self.node)
    }

    async fn run(
        self,
        server: &Server,
        context: &RequestContext,
    ) -> Result<ForceLeaveReply, MethodError> {
        server.ensure_consistency(Consistency::Default).await?;
        let stored =
            self.node.parse().ok().and_then(|name| server.reader.catalog().node(&name).cloned());
        let Some(entry) = stored.filter(|entry| entry.node.lacks_gossip()) else {
            return Ok(ForceLeaveReply::default());
        };
        let is_alive = !entry.has_failed() && !entry.unreachable;
        if !is_alive && let Some(id) = entry.node.id {
            let name = &entry.node.name;
            let operations = vec![
                // Spare a machine that has taken the name and come alive meanwhile.
                Operation::CheckOwnership(name.clone(), id),
                Operation::Deregister(Deregistration::Node(name.clone())),
            ];
            server.commit(context, operations).await?;
        }
        Ok(ForceLeaveReply { is_found: true, is_alive })
    }
}
