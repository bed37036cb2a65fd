//! Remote execution: the KV keys and the event through which `herald exec` runs a command on
//! agents.
//!
//! The caller, `herald exec`, creates a session whose keys are deleted when it ends. It then writes
//! the `Job`, and sends an event with the `JobLocation`. Each agent (see `worker`) writes its
//! `Reply` keys. Consul uses the same keys:
//!
//! ```text
//! _rexec/<session>/job               the job, as JSON
//! _rexec/<session>/<node>/ack        empty
//! _rexec/<session>/<node>/out/00000  a part of the output; an empty one is a heartbeat
//! _rexec/<session>/<node>/exit       the exit code
//! ```
//!
//! **Invariant**: the caller's session locks every key, so none outlives the session.

mod worker;

use serde::{Deserialize, Serialize};

pub use worker::{Dependencies, start};

/// The location of a job in the KV store. This is the payload of the event that announces the job.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct JobLocation {
    /// The key prefix under which all jobs are stored, such as `_rexec`.
    pub prefix: String,
    /// The ID of the caller's session.
    pub session: String,
}

/// A command for agents to run. The first of `script`, `args` and `command` that is set wins.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Job {
    /// The content of a file to run, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub script: Option<String>,
    /// A program with its arguments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub args: Option<Vec<String>>,
    /// A command for a shell.
    pub command: String,
    /// Nanoseconds of silence after which an agent writes a heartbeat.
    pub wait: u64,
}

/// A key that an agent writes for a job. The variants are in the order in which they are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Reply {
    /// The agent has accepted the job.
    #[display("ack")]
    Ack,
    /// The part of the output with this number.
    #[display("out/{_0:05x}")]
    Output(u32),
    /// The exit code.
    #[display("exit")]
    Exit,
}

impl JobLocation {
    /// Returns the prefix of all the job's keys. Empty segments are dropped, as Consul agents do.
    pub fn key_prefix(&self) -> String {
        let segments = self.prefix.split('/').chain([self.session.as_str()]);
        segments.filter(|segment| !segment.is_empty()).flat_map(|segment| [segment, "/"]).collect()
    }

    /// Returns the key of the [`Job`].
    pub fn job_key(&self) -> String {
        self.key_prefix() + "job"
    }

    /// Returns the key of a reply from `node`.
    pub fn reply_key(&self, node: &str, reply: Reply) -> String {
        format!("{}{node}/{reply}", self.key_prefix())
    }

    /// Parses a reply key of this job into the node's name and the reply. Returns `None` for any
    /// other key.
    pub fn parse_reply_key<'a>(&self, key: &'a str) -> Option<(&'a str, Reply)> {
        let relative = key.strip_prefix(&self.key_prefix())?;
        // Split from the right, so that a node named `out` is not mistaken for the output folder.
        let (folder, name) = relative.rsplit_once('/')?;
        match name {
            "ack" => Some((folder, Reply::Ack)),
            "exit" => Some((folder, Reply::Exit)),
            _ => {
                let number = u32::from_str_radix(name, 16).ok()?;
                let node = folder.strip_suffix("/out")?;
                Some((node, Reply::Output(number)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_keys_match_consul() {
        let location = JobLocation { prefix: "/_rexec/".to_owned(), session: "s".to_owned() };
        // The node is named `out`, like the output folder, to test that the two are not confused.
        for (reply, key) in [
            (Reply::Ack, "_rexec/s/out/ack"),
            (Reply::Output(26), "_rexec/s/out/out/0001a"),
            (Reply::Exit, "_rexec/s/out/exit"),
        ] {
            assert_eq!(location.reply_key("out", reply), key);
            assert_eq!(location.parse_reply_key(key), Some(("out", reply)));
        }
        // The job's own key, a key of another session, and an output key without its folder.
        for key in [&location.job_key(), "_rexec/t/n/ack", "_rexec/s/n/00001"] {
            assert_eq!(location.parse_reply_key(key), None, "{key}");
        }
    }
}
