//! `herald join-secret`, `herald lock-out` and `herald rotate`: manage who is in a closed cluster.
//!
//! These commands use the secret in a server's data directory instead of a token, so that the
//! permissions of its files decide who may run them, with and without ACLs.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::time::sleep;

use herald_config::closed_cluster_store;
use herald_pki::{ClusterCa, Role};
use herald_runtime::clock;
use herald_trust::{self as trust, Failure, Files, Identity, Member, Reply, Terms};

use super::environment::DEFAULT_DATA_DIR;
use super::flags::parse_duration;
use super::output::{FormatFlag, print_json};
use super::table::{row, table};
use super::text::{escape, format_time};
use super::{Command, block_on, commands, print};

pub(super) const JOIN_SECRET: [Command; 4] = commands! {
    "create" => create(CreateOptions): "Creates a join secret",
    "gossip-key" => print_gossip_key(GossipKeyOptions): "Prints the gossip key, for Consul's agents",
    "list" => list(ListOptions): "Lists the join secrets, or the machines that have joined",
    "revoke" => revoke(RevokeOptions): "Revokes a join secret",
};

pub(super) const ROTATE: [Command; 2] = commands! {
    "ca" => rotate_ca(RotateCaOptions): "Replaces the CA",
    "gossip-key" => rotate_gossip_key(RotateKeyOptions): "Replaces the gossip key",
};

/// How long a command is retried. That covers an election.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long a command waits for all stages of a replacement.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_NAMED_MEMBERS: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The server on whose machine a command runs.
#[derive(Debug, clap::Args)]
struct Server {
    /// Data directory of the server on this machine. Default /var/lib/herald.
    #[arg(long, value_name = "path", default_value = DEFAULT_DATA_DIR, value_hint = clap::ValueHint::DirPath)]
    data_dir: PathBuf,
}

/// The files of an existing CA.
#[derive(Debug, clap::Args)]
pub(super) struct CaFlags {
    /// Certificate of a CA of your own. Default: a new CA.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    ca_cert: Option<PathBuf>,
    /// Key of that CA. All servers get it, so do not use one that signs for other systems.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    ca_key: Option<PathBuf>,
}

impl CaFlags {
    pub(super) fn is_set(&self) -> bool {
        self.ca_cert.is_some() || self.ca_key.is_some()
    }

    pub(super) fn read_or_create(&self) -> Result<ClusterCa> {
        match (&self.ca_cert, &self.ca_key) {
            (Some(certificate), Some(key)) => Ok(ClusterCa::read(certificate, key)?),
            (None, None) => Ok(ClusterCa::create()?),
            _ => bail!("Specify both -ca-cert and -ca-key, or neither."),
        }
    }
}

impl Server {
    fn files(&self) -> Files {
        Files(closed_cluster_store(&herald_import::own_directory(&self.data_dir)))
    }

    fn member(&self) -> Result<Member> {
        let member = self.files().load().context("Run this as root or as the agent's user")?;
        member.filter(|member| member.grant.identity.role == Role::Server).with_context(|| {
            let path = self.data_dir.display();
            format!("{path} is not the data directory of a server in a closed cluster")
        })
    }

    fn execute(&self, command: &trust::Command) -> Result<Reply> {
        let member = self.member()?;
        block_on(async {
            let deadline = clock::now() + PATIENCE;
            loop {
                match member.execute(command.clone()).await {
                    Err(Failure::Unavailable(_)) if clock::now() < deadline => {
                        sleep(POLL_INTERVAL).await;
                    }
                    result => return result.context("Error"),
                }
            }
        })?
    }

    /// Waits until this server has seen the end of the replacement that `reply` has begun.
    fn wait_for_replacement(&self, reply: &Reply, what: &str) -> Result<()> {
        print(&format!("Replacing {what}. This goes on if you interrupt the command.\n"));
        block_on(async {
            let deadline = clock::now() + REPLACEMENT_TIMEOUT;
            while clock::now() < deadline {
                if let Some(keys) = self.member()?.grant.all_keys()
                    && keys.shared.version >= reply.version
                    && keys.server.is_settled()
                {
                    print("Done. Agents that are down get the new keys when they return.\n");
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
            bail!("This server has not seen the replacement end: run `herald status`.")
        })?
    }

    fn print_ca_advice(&self) {
        print(&format!(
            "Programs that trust the old CA keep working. Give them {}, so that they stop trusting it.\n\
             Only a snapshot from now on can rebuild the cluster.\n",
            self.files().0.ca_file().display()
        ));
    }
}

/// Creates a secret with which machines join, and prints it. Run this on a server, as root or as the
/// agent's user. The end of a secret does not affect the machines that have joined with it.
#[derive(Debug, clap::Parser)]
struct CreateOptions {
    #[command(flatten)]
    local: Server,
    /// Node name that a client agent may take from an earlier machine that has left, or a prefix such
    /// as `worker-*`. Default: none.
    #[arg(long, value_name = "name")]
    replace: Option<String>,
    /// Admit servers instead of client agents. A server gets the CA's key and every token.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    server: bool,
    /// A service that the agents may register from their files, or a prefix such as `web-*`; may be
    /// repeated. Default: any.
    #[arg(long, value_name = "name")]
    service: Vec<String>,
    /// Time after which the secret expires. Default 24h.
    #[arg(long, value_name = "time", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Number of machines that it admits. Default: any.
    #[arg(long, value_name = "number")]
    uses: Option<u32>,
}

fn create(options: &CreateOptions) -> Result<()> {
    let ttl = options.ttl.unwrap_or(trust::DEFAULT_TTL);
    ensure!(!ttl.is_zero() && options.uses != Some(0), "-ttl and -uses must be above 0.");
    let role = if options.server { Role::Server } else { Role::Client };
    let secret = options.local.member()?.new_join_secret(role);
    let mut terms = secret.terms(ttl);
    terms.uses_left = options.uses;
    terms.replaces.clone_from(&options.replace);
    if !options.service.is_empty() {
        terms.services.clone_from(&options.service);
    }

    options.local.execute(&trust::Command::CreateSecret(terms.clone()))?;
    print(&format!("{}\n", secret.reveal()));
    eprintln!(
        "Created the join secret {}, which expires at {}.",
        terms.id(),
        format_time(terms.expires)
    );
    Ok(())
}

/// Lists the join secrets, without the secrets themselves. Each is listed until a week after its
/// expiry. Run this on a server, as root or as the agent's user.
#[derive(Debug, clap::Parser)]
struct ListOptions {
    #[command(flatten)]
    local: Server,
    #[command(flatten)]
    format: FormatFlag,
    /// List the machines instead, each with the secret that it has joined with.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    nodes: bool,
}

fn list(options: &ListOptions) -> Result<()> {
    let Reply { mut secrets, machines, .. } = options.local.execute(&trust::Command::List)?;
    secrets.sort_by_key(|terms| (terms.role == Role::Client, terms.expires));
    if options.format.is_json() {
        // Do not serialize the records themselves: they hold the digests of the secrets.
        let listed: Value = if options.nodes {
            machines.iter().map(machine_json).collect()
        } else {
            secrets.iter().map(secret_json).collect()
        };
        print_json(&listed);
        return Ok(());
    }
    let rows = if options.nodes { machine_rows(&machines) } else { secret_rows(&secrets) };
    print(&table(&rows));
    Ok(())
}

fn secret_status(terms: &Terms) -> &str {
    terms.end(clock::timestamp().0).unwrap_or("valid")
}

fn secret_json(terms: &Terms) -> Value {
    json!({
        "ID": terms.id(),
        "Role": terms.role.to_string(),
        "Status": secret_status(terms),
        "Expires": format_time(terms.expires),
        "UsesLeft": terms.uses_left,
        "Services": terms.services,
    })
}

fn machine_json(machine: &Identity) -> Value {
    json!({
        "Node": machine.node,
        "Datacenter": machine.datacenter,
        "Role": machine.role.to_string(),
        "Joined": format_time(machine.joined),
        "JoinSecretID": machine.secret_id,
        "Services": machine.services,
    })
}

fn secret_rows(secrets: &[Terms]) -> Vec<Vec<String>> {
    let mut rows = vec![row!["ID", "Role", "Status", "Expires", "Uses left", "Services"]];
    for terms in secrets {
        let status = secret_status(terms);
        let uses = terms.uses_left.map_or_else(|| "any".to_owned(), |uses| uses.to_string());
        let expires = format_time(terms.expires);
        rows.push(row![terms.id(), terms.role, status, expires, uses, terms.services.join(",")]);
    }
    rows
}

fn machine_rows(machines: &[Identity]) -> Vec<Vec<String>> {
    let mut rows = vec![row!["Node", "DC", "Role", "Joined", "Secret", "Services"]];
    for Identity { node, datacenter, role, joined, secret_id, services, .. } in machines {
        let secret = if secret_id.is_empty() { "-" } else { secret_id };
        rows.push(row![node, datacenter, role, format_time(*joined), secret, services.join(",")]);
    }
    rows
}

/// Revokes a join secret. The machines that have joined with it stay: see `herald join-secret list
/// -nodes` and `herald lock-out`. Run this on a server, as root or as the agent's user.
#[derive(Debug, clap::Parser)]
struct RevokeOptions {
    #[command(flatten)]
    local: Server,
    /// ID of the secret, as shown by `herald join-secret list`.
    id: Option<String>,
}

fn revoke(options: &RevokeOptions) -> Result<()> {
    let id = options.id.clone().context("Missing ID argument")?;
    print_revoked(&options.local.execute(&trust::Command::RevokeSecret(id))?);
    Ok(())
}

fn print_revoked(reply: &Reply) {
    for terms in &reply.secrets {
        print(&format!("Revoked the join secret {}.\n", terms.id()));
    }
}

/// Prints the gossip key, for the `encrypt` setting of agents that cannot use a join secret. Run this
/// on a server, as root or as the agent's user.
#[derive(Debug, clap::Parser)]
struct GossipKeyOptions {
    #[command(flatten)]
    local: Server,
}

fn print_gossip_key(options: &GossipKeyOptions) -> Result<()> {
    let keyring = options.local.member()?.grant.keys.keyring();
    print(&format!(
        "{}\n",
        keyring.context("This server has no gossip key.")?.primary().to_base64()
    ));
    Ok(())
}

/// Locks a machine out for good: the servers close its connections, refuse its certificate, delete its
/// node and its tokens, revoke the secret that it has joined with, and replace the gossip key. For a
/// server, which must be down, they also replace the CA and revoke all join secrets. Run this on a server,
/// as root or as the agent's user.
#[derive(Debug, clap::Parser)]
pub(super) struct LockOutOptions {
    #[command(flatten)]
    local: Server,
    /// Datacenter of the machine. Default: this server's.
    #[arg(long, value_name = "name")]
    datacenter: Option<String>,
    /// Lock out the name even if the servers have no record of it, as after a rebuild from a snapshot.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    force: bool,
    /// Node name of the machine.
    node: Option<String>,
}

pub(super) fn lock_out(options: &LockOutOptions) -> Result<()> {
    let node = options.node.as_ref().context("Missing NODE argument")?;
    let command = trust::Command::LockOut {
        node: node.clone(),
        datacenter: options.datacenter.clone(),
        is_forced: options.force,
    };
    let reply = options.local.execute(&command)?;
    print(&format!("Locked out {node}.\n"));
    print_revoked(&reply);
    if !reply.siblings.is_empty() {
        let names = first_names(&reply.siblings);
        print(&format!(
            "These have joined with the same secret, newest first: {names}. Lock out any that you do not know.\n"
        ));
    }
    if !reply.strangers.is_empty() {
        eprintln!("{}", describe_strangers(&reply));
    }
    if reply.machines.is_empty() {
        print(
            "The servers have no record of it. If it was a server, also run `herald rotate ca`.\n",
        );
    }

    if reply.machines.iter().all(|machine| machine.role == Role::Client) {
        options.local.wait_for_replacement(&reply, "the gossip key")?;
        print("Delete the tokens of its programs, and save a snapshot that has the lock-out.\n");
        return Ok(());
    }
    options.local.wait_for_replacement(&reply, "the CA and the gossip key")?;
    options.local.print_ca_advice();
    print("A server holds every token. If this one was stolen, see docs/closed-cluster.md.\n");
    Ok(())
}

fn describe_strangers(reply: &Reply) -> String {
    let names = first_names(&reply.strangers);
    format!("Members that have not joined with a secret do not get the new keys: {names}.")
}

fn first_names(names: &[String]) -> String {
    let count = names.len();
    format!("{} ({count} in all)", escape(&names[..count.min(MAX_NAMED_MEMBERS)].join(", ")))
}

/// The flags of both rotations.
#[derive(Debug, clap::Args)]
struct Rotation {
    #[command(flatten)]
    local: Server,
    /// Go on even if that cuts off members, such as Consul's agents.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    force: bool,
}

impl Rotation {
    fn run(&self, command: &trust::Command, what: &str) -> Result<()> {
        let listed = self.local.execute(&trust::Command::List)?;
        ensure!(
            self.force || listed.strangers.is_empty(),
            "{} To go on, pass -force.",
            describe_strangers(&listed)
        );
        self.local.wait_for_replacement(&self.local.execute(command)?, what)
    }
}

/// Replaces the CA of a closed cluster, all certificates and the gossip key, without an outage. Run this
/// on a server, as root or as the agent's user.
#[derive(Debug, clap::Parser)]
struct RotateCaOptions {
    #[command(flatten)]
    rotation: Rotation,
    #[command(flatten)]
    ca: CaFlags,
}

fn rotate_ca(options: &RotateCaOptions) -> Result<()> {
    let command = trust::Command::ReplaceCa(options.ca.read_or_create()?);
    options.rotation.run(&command, "the CA and the gossip key")?;
    options.rotation.local.print_ca_advice();
    Ok(())
}

/// Replaces the gossip key of a closed cluster, without an outage. Run this on a server, as root or as
/// the agent's user. Other clusters use `herald keyring`.
#[derive(Debug, clap::Parser)]
struct RotateKeyOptions {
    #[command(flatten)]
    rotation: Rotation,
}

fn rotate_gossip_key(options: &RotateKeyOptions) -> Result<()> {
    options.rotation.run(&trust::Command::ReplaceGossipKey, "the gossip key")
}
