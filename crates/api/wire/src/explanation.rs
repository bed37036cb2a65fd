//! The response body of `/v1/dns/explain`, built by `herald_dns::explain` and read by
//! `herald explain`.

use serde::{Deserialize, Serialize};

/// The answers to a DNS question, with their reasons.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Explanation {
    /// The normalized name: fully qualified and in lower case.
    pub name: String,
    /// The queried record type.
    #[serde(rename = "Type")]
    pub record_type: String,
    /// The form of the name, such as `service` or `reverse`.
    pub rule: String,
    /// What the name refers to, in one sentence.
    pub meaning: String,
    /// The registered service that the name refers to, even if no instance has the name's tags.
    pub service: Option<String>,
    /// The tags that the name filters by.
    #[serde(default)]
    pub tags: Vec<String>,
    /// The node that the name refers to.
    pub node: Option<String>,
    /// The index of the agent's catalog when the instances were read. On a server, this is a Raft
    /// index.
    pub index: u64,
    /// The TTL of the answer, if it comes from the configuration.
    #[serde(rename = "TTL")]
    pub ttl: Option<Ttl>,
    /// The instances of the service.
    pub instances: Option<Instances>,
    /// The answer to each kind of client: over UDP without EDNS, over UDP with EDNS, and over TCP.
    pub answers: Vec<ClientAnswer>,
    /// The records that a client with a UDP size limit of 1,232 bytes receives.
    pub records: Records,
    /// Other conditions that affect the answers.
    pub notes: Vec<String>,
}

/// A time to live and where it comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Ttl {
    /// In seconds.
    pub seconds: u32,
    /// The setting that it comes from.
    pub source: String,
}

/// The instances of a service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Instances {
    /// The number of instances registered under the service's name.
    pub registered: usize,
    /// The number of instances that the answer is selected from, counting duplicate records once.
    pub included: usize,
    /// The instances that the explanation lists: at most the first
    /// `herald_dns::explain::MAX_INSTANCES`.
    #[serde(rename = "List")]
    pub shown: Vec<InstanceReport>,
    /// Whether the answer is a CNAME to just one of the included instances.
    #[serde(skip)]
    pub aliases: bool,
}

/// One instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InstanceReport {
    /// Name of its node.
    pub node: String,
    /// The instance's ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its own address, or else that of its node.
    pub address: String,
    /// Its port.
    pub port: u16,
    /// Whether it is a candidate for the answer.
    pub included: bool,
    /// The record that it produces, or why it produces none.
    pub reason: String,
    /// The check that excludes it, or that is in warning state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<CheckReport>,
}

/// A check that is not passing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CheckReport {
    /// The check's ID, unique on the instance's node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The start of its output, or the maintenance reason.
    pub output: String,
    /// When it entered its current status (RFC 3339), or `None` if the servers do not know.
    pub since: Option<String>,
}

/// The answer to one kind of client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClientAnswer {
    /// The kind of client.
    pub client: String,
    /// The response code, as `dig` shows it.
    pub status: String,
    /// The number of records in the answer section.
    pub records: usize,
    /// Length of the message.
    pub bytes: usize,
    /// Whether the truncation (TC) flag is set.
    pub truncated: bool,
    /// Codes and texts of extended errors (RFC 8914).
    #[serde(rename = "ExtendedErrors")]
    pub errors: Vec<String>,
    /// The limit that caused records to be omitted, if any.
    pub limit: Option<String>,
}

/// The records of an answer, in zone file format.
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
