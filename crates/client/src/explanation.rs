//! The body of `/v1/dns/explain`: `dns::explain` fills it, `herald explain` reads it.

use serde::{Deserialize, Serialize};

/// The answers to a DNS question, with their reasons.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Explanation {
    /// The name as it was understood: complete, in lower case.
    pub name: String,
    /// The type asked for.
    #[serde(rename = "Type")]
    pub record_type: String,
    /// Which rule the name fell under, in one word.
    pub rule: String,
    /// What the name denotes, in a sentence.
    pub meaning: String,
    /// The service that the name denotes or would denote, where it is registered.
    pub service: Option<String>,
    /// Tags that the name asks for.
    #[serde(default)]
    pub tags: Vec<String>,
    /// The node that the name denotes.
    pub node: Option<String>,
    /// Index of the catalog's state that the instances are from.
    pub index: u64,
    /// Time to live of what is answered, where that comes from the configuration.
    #[serde(rename = "TTL")]
    pub ttl: Option<Ttl>,
    /// The instances of the service.
    pub instances: Option<Instances>,
    /// The answer to each kind of client.
    pub answers: Vec<ClientAnswer>,
    /// The records for a client that takes 1,232 octets.
    pub records: Records,
    /// Further circumstances that shape the answers.
    pub notes: Vec<String>,
}

/// A time to live and where it comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Ttl {
    /// In seconds.
    pub seconds: u32,
    /// The configuration key.
    pub source: String,
}

/// The instances of a service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Instances {
    /// All that are registered under its name.
    pub registered: usize,
    /// Those of them that the answer is drawn from, each record once.
    pub included: usize,
    /// The first ones in the order of lists, at most `dns::explain::INSTANCES_MAX`.
    #[serde(rename = "List")]
    pub shown: Vec<InstanceReport>,
    /// Only one of those included is answered, as a CNAME.
    #[serde(skip)]
    pub aliases: bool,
}

/// One instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InstanceReport {
    /// Name of its node.
    pub node: String,
    /// Its id.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its own address, else that of its node.
    pub address: String,
    /// Its port.
    pub port: u16,
    /// Whether the answer is drawn from it.
    pub included: bool,
    /// The record that it gives, or why it gives none.
    pub reason: String,
    /// The check that keeps it out, or that warns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<CheckReport>,
}

/// A check that does not pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CheckReport {
    /// Its id on the node of the instance.
    #[serde(rename = "ID")]
    pub id: String,
    /// The beginning of its output, or the reason of a maintenance.
    pub output: String,
    /// When it got its status (RFC 3339); `None` if the servers do not know that.
    pub since: Option<String>,
}

/// The answer to one kind of client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClientAnswer {
    /// Which client.
    pub client: String,
    /// The response code, as `dig` shows it.
    pub status: String,
    /// Records in the answer section.
    pub records: usize,
    /// Length of the message.
    pub octets: usize,
    /// Whether TC is set.
    pub truncated: bool,
    /// Codes and texts of extended errors (RFC 8914).
    #[serde(rename = "ExtendedErrors")]
    pub errors: Vec<String>,
    /// The limit that left out records, if one did.
    pub limit: Option<String>,
}

/// The records of an answer as a zone file would hold them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Records {
    /// Answer section.
    pub answer: Vec<String>,
    /// Authority section.
    pub authority: Vec<String>,
    /// Additional section.
    pub additional: Vec<String>,
}
