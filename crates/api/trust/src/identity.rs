//! What a machine is, and the ACL tokens that follow from that.
//!
//! The tokens are ordinary ones. Their secrets are derived from the machine's, so the machine knows
//! them before any server has stored them, and can have them stored again after a restore.

use data_encoding::HEXLOWER;
use itertools::Itertools as _;
use serde::{Deserialize, Serialize};

use herald_acl::object::{Link, NodeIdentity, Object as _, Policy, Token};
use herald_acl::{MachineTokens, template};
use herald_pki::{ClusterCa, Holder, Role};
use herald_store::acl::{Acl, Kind, Mode, Operation};
use herald_store::trust::MACHINE_ID_SUFFIX;

use crate::keys::{derive_from_ca, machine_name};
use crate::secret::{Secret, derive};

const AGENT_TOKEN: &str = "agent token";
const DNS_TOKEN: &str = "DNS token";
const DNS_POLICY: &str = "herald-dns";

/// A machine that has joined. None of this changes afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The digest of the machine's secret.
    pub(crate) digest: String,
    /// Its node name.
    pub node: String,
    /// Its datacenter.
    pub datacenter: String,
    /// Its role.
    pub role: Role,
    /// Whether it gets the gossip keys.
    pub has_gossip: bool,
    /// When it joined, in milliseconds since the Unix epoch. Of two machines with one name, the later
    /// has the higher value, whatever the clocks say.
    pub joined: u64,
    /// The ID of its join secret. Empty if it had the CA's key instead.
    pub secret_id: String,
    /// The services of that secret.
    pub services: Vec<String>,
}

/// How a machine proves its identity.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Credential {
    pub(crate) secret: Secret,
    pub(crate) identity: Identity,
    /// See [`Identity::voucher`].
    pub(crate) voucher: Secret,
}

impl Identity {
    pub(crate) fn name(&self) -> String {
        machine_name(&self.datacenter, &self.node)
    }

    pub(crate) fn holder(&self) -> Holder {
        Holder { node: self.node.clone(), datacenter: self.datacenter.clone(), joined: self.joined }
    }

    /// Returns the MAC by which servers recognise this identity if they have no record of it: before
    /// their first quorum, or after a rebuild from an earlier snapshot.
    pub(crate) fn voucher(&self, ca: &ClusterCa) -> Secret {
        let content = serde_json::to_string(self).expect("an identity has no map");
        Secret(HEXLOWER.encode(&derive_from_ca(ca, &format!("voucher {content}"))))
    }

    /// Returns the operations that create those of the machine's tokens and policies that `acl` lacks.
    pub(crate) fn missing_tokens(&self, secret: &Secret, acl: &Acl) -> Vec<Operation> {
        let mut operations = Vec::new();
        let node = NodeIdentity { name: self.node.clone(), datacenter: self.datacenter.clone() };
        for (purpose, mut policy, nodes) in
            [(AGENT_TOKEN, self.agent_policy(), vec![node]), (DNS_TOKEN, dns_policy(), Vec::new())]
        {
            if acl.find(Kind::Policy, &policy.id).is_none() {
                operations.push(policy.seal(Mode::IfMissing));
            }
            let accessor = object_id(&self.digest, purpose);
            if acl.find(Kind::Token, &accessor).is_none() {
                let mut token = Token {
                    accessor,
                    secret: derive_uuid(&secret.0, purpose),
                    policies: vec![Link::to(policy.id)],
                    nodes,
                    ..Token::new(&format!("The {purpose} of {} in {}", self.node, self.datacenter))
                };
                operations.push(token.seal(Mode::IfMissing));
            }
        }
        operations
    }

    pub(crate) fn token_deletions(&self) -> [Operation; 2] {
        [AGENT_TOKEN, DNS_TOKEN]
            .map(|purpose| Operation::Delete(Kind::Token, object_id(&self.digest, purpose).into()))
    }

    /// Machines with the same services share this policy, because each new policy makes the servers
    /// compile all tokens again.
    fn agent_policy(&self) -> Policy {
        // An agent without gossip gets only the events that its token may read.
        let mut rules = vec![r#"event_prefix "" { policy = "read" }"#.to_owned()];
        for service in self.services.iter().sorted().dedup() {
            rules.push(match service.strip_suffix('*') {
                Some(prefix) => format!(r#"service_prefix "{prefix}" {{ policy = "write" }}"#),
                None => format!(r#"service "{service}" {{ policy = "write" }}"#),
            });
        }
        let text = rules.join("\n") + "\n";
        let id = object_id(&text, "policy");
        Policy {
            name: format!("herald-agent-{}", &id[..8]),
            id,
            description: format!("For agents that may register {}", self.services.join(", ")),
            rules: Some(text),
            ..Policy::default()
        }
    }
}

pub(crate) fn machine_tokens(secret: &Secret) -> MachineTokens {
    MachineTokens {
        agent: derive_uuid(&secret.0, AGENT_TOKEN).into(),
        dns: derive_uuid(&secret.0, DNS_TOKEN).into(),
    }
}

fn dns_policy() -> Policy {
    Policy {
        id: object_id(DNS_POLICY, "policy"),
        name: DNS_POLICY.to_owned(),
        description: "What DNS answers, at each agent without acl.tokens.dns".to_owned(),
        rules: Some(template::DNS.rules.to_owned()),
        ..Policy::default()
    }
}

fn derive_uuid(key: &str, purpose: &str) -> String {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&derive(key.as_bytes(), purpose)[..16]);
    uuid::Uuid::from_bytes(bytes).to_string()
}

fn object_id(key: &str, purpose: &str) -> String {
    let mut id = derive_uuid(key, purpose);
    id.truncate(id.len() - MACHINE_ID_SUFFIX.len());
    id + MACHINE_ID_SUFFIX
}
