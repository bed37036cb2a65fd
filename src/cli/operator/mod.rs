//! `herald operator`: manages the cluster's servers.

mod autopilot;
mod recover;
mod target;
pub(super) mod upgrade;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use herald_api::methods::operator::{AutopilotState, TransferResponse, UsageResponse};
use herald_api::methods::status::{RaftServer, RaftServers};
use herald_http_client::Method;

use self::target::Target;
use super::connection::parameter;
use super::members::Member;
use super::output::{FormatFlag, print_json};
use super::table::{health_table, row, table};
use super::{Command, block_on, commands, print};

// An entry is either `"name" => [its subcommands, "heading of its help"]: "summary"` or
// `"name" => function(its options): "summary"`.
pub(super) const COMMANDS: [Command; 4] = commands! {
    "autopilot" => [autopilot::COMMANDS, "Shows the health of the servers, and the rules for it."]:
        "Shows the health of the servers, and the rules for it",
    "raft" => [RAFT, "Lists, removes and recovers Raft peers."]:
        "Lists, removes and recovers Raft peers",
    "upgrade" => [upgrade::COMMANDS, "Shows and completes an upgrade."]: "Shows and completes an upgrade",
    "usage" => [USAGE, "Counts what the catalog holds."]: "Counts what the catalog holds",
};

const USAGE: [Command; 1] = commands! {
    "instances" => usage(UsageOptions): "Counts nodes, services and instances",
};

const RAFT: [Command; 4] = commands! {
    "list-peers" => list_peers(ListOptions): "Lists the servers",
    "remove-peer" => remove_peer(RemoveOptions): "Removes a permanently failed server",
    "recover" => recover::run(recover::Options): "Recovers a cluster that has lost its quorum",
    "transfer-leader" => transfer_leader(TransferOptions): "Makes another server the leader",
};

/// Position of the column `State` in the table of peers.
const STATE_COLUMN: usize = 3;

/// Lists the cluster's servers: which is the leader, which are dead, which vote, and how far each is
/// behind.
#[derive(Debug, clap::Parser)]
struct ListOptions {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    format: FormatFlag,
}

/// Removes a dead server from the Raft configuration. To remove a live one, run `herald leave` there.
#[derive(Debug, clap::Parser)]
struct RemoveOptions {
    #[command(flatten)]
    target: Target,
    /// Remove the server even if it is alive. The leader then adds it again.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    force: bool,
    /// Address and port of the server.
    #[arg(long, value_name = "ip:port")]
    address: Option<String>,
    /// ID or name of the server.
    #[arg(long, value_name = "id")]
    id: Option<String>,
}

fn list_peers(options: &ListOptions) -> Result<()> {
    let target = &options.target;
    let client = target.connection.client()?;
    let configuration: RaftServers =
        target.get("raft/configuration").context("Error getting the servers")?;
    if configuration.servers.is_empty() {
        bail!("Error getting the servers: this server is not in a cluster yet");
    }

    // The gossip members only refine the `State` column, so the peers are listed even if reading
    // the members fails. The servers of a remote datacenter are members only of the WAN pool.
    let is_remote = target.read.datacenter.is_some();
    let pool = if is_remote { "?wan=1" } else { "" };
    let members: Vec<Member> =
        block_on(client.get(&format!("/v1/agent/members{pool}")))?.unwrap_or_default();

    // Autopilot's state says how far each server is behind. Only the leader knows that state, and
    // without a leader the request would wait.
    let has_leader = configuration.servers.iter().any(|server| server.is_leader);
    let autopilot: Option<AutopilotState> =
        if has_leader { target.get("autopilot/state").ok() } else { None };
    if options.format.is_json() {
        let peers = configuration
            .servers
            .iter()
            .map(|server| peer_json(server, &members, autopilot.as_ref()));
        print_json(&peers.collect::<Value>());
    } else {
        print(&health_table(&rows(configuration, &members, autopilot.as_ref()), &[STATE_COLUMN]));
    }
    Ok(())
}

fn peer_json(server: &RaftServer, members: &[Member], autopilot: Option<&AutopilotState>) -> Value {
    let health = autopilot.and_then(|autopilot| autopilot.servers.get(&server.id));
    json!({
        "Node": server.node,
        "ID": server.id,
        "Address": server.address,
        "State": state(server, members),
        "Voter": server.is_voter,
        "RaftProtocol": server.protocol_version,
        "CommitIndex": health.map(|health| health.last_index),
        "TrailsLeaderBy": health.and_then(|health| health.lag),
    })
}

/// Returns a server's state according to Raft and gossip. Live servers are `leader` or `follower`,
/// as scripts expect.
fn state(server: &RaftServer, members: &[Member]) -> &'static str {
    if server.is_leader {
        return "leader";
    }
    // Without gossip information, assume that a non-leader is a follower.
    if members.is_empty() {
        return "follower";
    }

    // A renamed server appears as several members with the same ID. It is alive if any of them is.
    let statuses: Vec<&str> =
        members.iter().filter(|member| member.tag("id") == server.id).map(Member::status).collect();
    if statuses.contains(&"alive") {
        return "follower";
    }
    statuses.first().copied().unwrap_or("unknown")
}

/// Builds the table of `list-peers`. It has two more columns if the state of `autopilot` is known.
fn rows(
    configuration: RaftServers,
    members: &[Member],
    autopilot: Option<&AutopilotState>,
) -> Vec<Vec<String>> {
    let mut header = row!["Node", "ID", "Address", "State", "Voter", "RaftProtocol"];
    if autopilot.is_some() {
        header.extend(row!["Commit Index", "Trails Leader By"]);
    }

    let mut rows = vec![header];
    for server in configuration.servers {
        let mut cells = row![
            server.node,
            server.id,
            server.address,
            state(&server, members),
            server.is_voter,
            server.protocol_version
        ];
        if let Some(autopilot) = autopilot
            && let Some(health) = autopilot.servers.get(&server.id)
        {
            cells.extend(row![health.last_index, format_lag(&server, health.lag)]);
        }
        rows.push(cells);
    }
    rows
}

/// Formats how far `server` trails the leader, if autopilot reports that.
fn format_lag(server: &RaftServer, lag: Option<u64>) -> String {
    match lag {
        None => String::new(),
        Some(_) if server.is_leader => "-".to_owned(),
        Some(1) => "1 commit".to_owned(),
        Some(count) => format!("{count} commits"),
    }
}

fn remove_peer(options: &RemoveOptions) -> Result<()> {
    let (key, value) = match (&options.id, &options.address) {
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
        (None, None) => {
            bail!("Error removing peer: an address or id is required for the peer to remove")
        }
        _ => bail!("Error removing peer: cannot give both an address and id"),
    };
    let mut parameters = parameter(key, std::slice::from_ref(value));
    if options.force {
        parameters.push("force".to_owned());
    }

    options
        .target
        .send(Method::DELETE, "raft/peer", parameters, &Value::Null)
        .context("Error removing peer")?;
    print(&format!("Removed peer with {key} {value:?}\n"));
    Ok(())
}

/// Makes another server the leader. Writes wait for a moment, and none fails.
#[derive(Debug, clap::Parser)]
struct TransferOptions {
    #[command(flatten)]
    target: Target,
    /// ID or name of the new leader. Default: the voter that is most up to date.
    #[arg(long, value_name = "id")]
    id: Option<String>,
}

fn transfer_leader(options: &TransferOptions) -> Result<()> {
    let parameters = parameter("id", options.id.as_slice());
    let TransferResponse { leader, .. } = options
        .target
        .request(Method::POST, "raft/transfer-leader", parameters, &Value::Null)
        .context("Error transferring leadership")?;
    // The table has one cell, and serves only to escape the leader's name.
    print(&table(&[row![format!("Success: the leader is {leader}")]]));
    Ok(())
}

/// Counts the nodes, services and instances of a datacenter.
#[derive(Debug, clap::Parser)]
struct UsageOptions {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    format: FormatFlag,
    /// Count those of every datacenter.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    all_datacenters: bool,
}

fn usage(options: &UsageOptions) -> Result<()> {
    let mut parameters = Vec::new();
    if options.all_datacenters {
        parameters.push("global".to_owned());
    }
    let response: UsageResponse = options
        .target
        .request(Method::GET, "usage", parameters, &Value::Null)
        .context("Error fetching usage information")?;
    if options.format.is_json() {
        print_json(&json!(response));
        return Ok(());
    }

    let mut rows = vec![row!["Datacenter", "Nodes", "Services", "Instances"]];
    for (name, counts) in &response.by_datacenter {
        rows.push(row![name, counts.nodes, counts.services, counts.instances]);
    }
    print(&table(&rows));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    // Serf's numeric member states.
    const ALIVE: u8 = 1;
    const FAILED: u8 = 4;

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
        table(&rows(serde_json::from_str(&text).unwrap(), &members, None))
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
        // Server 3 is not a gossip member.
        let members = [member(1, "n1", ALIVE), member(2, "n2", FAILED)].join(",");
        let text = listed(&format!("[{members}]"));
        assert!(text.contains("127.0.0.2:8300  failed   true"), "{text}");
        assert!(text.contains("127.0.0.3:8300  unknown  true"), "{text}");

        // Server 2 is alive again under a new name, while its old name is still listed as failed.
        let renamed = [members, member(2, "new", ALIVE)].join(",");
        let text = listed(&format!("[{renamed}]"));
        assert!(text.contains("127.0.0.2:8300  follower  true"), "{text}");
    }
}
