//! `herald operator raft`: manages the cluster's servers.

mod recover;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::Value;

use herald_client::http::{Method, encode};

use super::connection::{ConnectionFlags, ReadFlags, with_query};
use super::members::Member;
use super::table::{row, table};
use super::{Command, block_on, commands, print};

// An entry is either `"name" => [its subcommands, "heading of its help"]: "summary"` or
// `"name" => function(its options): "summary"`.
pub(super) const COMMANDS: [Command; 1] = commands! {
    "raft" => [RAFT, "Lists, removes and recovers Raft peers."]:
        "Lists, removes and recovers Raft peers",
};

const RAFT: [Command; 3] = commands! {
    "list-peers" => list_peers(ListOptions): "Lists the servers",
    "remove-peer" => remove_peer(RemoveOptions): "Removes a permanently failed server",
    "recover" => recover::run(recover::Options): "Recovers a cluster that has lost its quorum",
};

/// Lists the cluster's servers, and shows which is the leader and which are voters.
#[derive(Debug, clap::Parser)]
struct ListOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
}

/// Removes a server from the Raft configuration. The agent that you connect to must be the leader.
#[derive(Debug, clap::Parser)]
struct RemoveOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Address and port of the server.
    #[arg(long, value_name = "ip:port")]
    address: Option<String>,
    /// ID of the server.
    #[arg(long, value_name = "id")]
    id: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Configuration {
    servers: Vec<Server>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    leader: bool,
    protocol_version: String,
    voter: bool,
}

fn list_peers(options: &ListOptions) -> Result<()> {
    let client = options.connection.client()?;
    let parameters = options.read.parameters();
    let path = with_query("/v1/operator/raft/configuration", &parameters);
    let configuration: Configuration =
        block_on(client.get(&path))?.context("Error getting the servers")?;
    if configuration.servers.is_empty() {
        bail!("Error getting the servers: this server is not in a cluster yet");
    }
    // The gossip members only refine the `State` column, so the peers are listed even if reading
    // the members fails. The servers of a remote datacenter are members only of the WAN pool.
    let is_remote = options.read.datacenter.is_some();
    let pool = if is_remote { "?wan=1" } else { "" };
    let members = block_on(client.get(&format!("/v1/agent/members{pool}")))?;
    let members: Vec<Member> = members.unwrap_or_default();
    print(&table(&rows(configuration, &members)));
    Ok(())
}

/// Returns a server's state according to Raft and gossip. Live servers are `leader` or `follower`,
/// as scripts expect.
fn state(server: &Server, members: &[Member]) -> &'static str {
    if server.leader {
        return "leader";
    }
    // A renamed server appears as several members with the same ID.
    let matching = members.iter().filter(|entry| entry.tag("id") == server.id);
    let statuses: Vec<_> = matching.map(Member::status).collect();
    match statuses.first() {
        // Without gossip information, assume that a non-leader is a follower.
        _ if members.is_empty() || statuses.contains(&"alive") => "follower",
        Some(status) => status,
        None => "unknown",
    }
}

fn rows(configuration: Configuration, members: &[Member]) -> Vec<Vec<String>> {
    let header = row!["Node", "ID", "Address", "State", "Voter", "RaftProtocol"];
    let rows = configuration.servers.into_iter().map(|it| {
        let (state, protocol) = (state(&it, members), &it.protocol_version);
        row![it.node, it.id, it.address, state, it.voter, protocol]
    });
    std::iter::once(header).chain(rows).collect()
}

fn remove_peer(options: &RemoveOptions) -> Result<()> {
    let (key, value) = match (&options.id, &options.address) {
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
        _ => bail!("remove-peer needs exactly one of -id and -address"),
    };
    let client = options.connection.client()?;
    let path = format!("/v1/operator/raft/peer?{key}={}", encode(value));
    block_on(client.send_json(Method::DELETE, &path, &Value::Null))?
        .context("Error removing the server")?;
    print(&format!("Removed the server with {key} {value:?}\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders the peer table of three servers, of which `n1` leads. `members` is the JSON list of
    /// gossip members.
    fn listed(members: &str) -> String {
        let server = |number, leader| {
            format!(
                r#"{{"ID": "u{number}", "Node": "n{number}", "Address": "127.0.0.{number}:8300",
                "Leader": {leader}, "ProtocolVersion": "3", "Voter": true}}"#
            )
        };
        let servers = [server(1, true), server(2, false), server(3, false)].join(",");
        let text = format!(r#"{{"Servers": [{servers}], "Index": 0}}"#);
        let members: Vec<Member> = serde_json::from_str(members).unwrap();
        table(&rows(serde_json::from_str(&text).unwrap(), &members))
    }

    #[test]
    fn peer_table_has_the_format_scripts_expect() {
        assert_eq!(
            listed("[]"),
            "Node  ID  Address         State     Voter  RaftProtocol\n\
             n1    u1  127.0.0.1:8300  leader    true   3\n\
             n2    u2  127.0.0.2:8300  follower  true   3\n\
             n3    u3  127.0.0.3:8300  follower  true   3\n"
        );
    }

    #[test]
    fn failed_server_is_not_shown_as_follower() {
        let member = |number, name, status| {
            format!(
                r#"{{"Name": "{name}", "Addr": "127.0.0.{number}", "Port": 8301,
                "Tags": {{"id": "u{number}"}}, "Status": {status}, "ProtocolCur": 2}}"#
            )
        };
        // Serf's status 1 is alive, and 4 is failed. Server 3 is not a gossip member.
        let members = [member(1, "n1", 1), member(2, "n2", 4)].join(",");
        let text = listed(&format!("[{members}]"));
        assert!(text.contains("127.0.0.2:8300  failed   true"), "{text}");
        assert!(text.contains("127.0.0.3:8300  unknown  true"), "{text}");
        // Server 2 is alive again under a new name, while its old name is still listed as failed.
        let renamed = [members, member(2, "new", 1)].join(",");
        let text = listed(&format!("[{renamed}]"));
        assert!(text.contains("127.0.0.2:8300  follower  true"), "{text}");
    }
}
