//! The flags of `herald init`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use herald_operator::encryption::Recipient;

use crate::cli::closed_cluster::CaFlags;
use crate::cli::flags::parse_duration;

/// The directory that the systemd unit reads.
pub(super) const DEFAULT_CONFIG_DIR: &str = "/etc/herald.d";

/// Sets up this machine as an agent of a closed cluster whose ACLs deny by default, with HTTPS and, on
/// a server, hourly snapshots. With -server alone it creates the cluster, with -secret it joins one,
/// and with -restore it rebuilds one.
///
/// The command writes one configuration file, starts the service if there is a systemd, and waits until
/// the agent is ready. It asks nothing and overwrites nothing, and running it again changes nothing.
#[derive(Debug, clap::Parser)]
pub(in crate::cli) struct Options {
    /// Address that other agents use to reach this one, if it differs from -bind.
    #[arg(long, value_name = "address")]
    pub(super) advertise: Option<String>,
    /// Address for the cluster's ports and for HTTPS. Default: all, and the private one is advertised.
    #[arg(long, value_name = "address")]
    pub(super) bind: Option<String>,
    /// Number of servers with which the cluster begins. Default: 1, or that of the server joined.
    #[arg(long, value_name = "number")]
    pub(super) bootstrap_expect: Option<u32>,
    #[command(flatten)]
    pub(super) ca: CaFlags,
    /// Directory of the configuration. Files that are already there apply too. Default /etc/herald.d.
    #[arg(long, value_name = "path", default_value = DEFAULT_CONFIG_DIR, value_hint = clap::ValueHint::DirPath)]
    pub(super) config_dir: PathBuf,
    /// Directory of the agent's state. Default /var/lib/herald.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::DirPath)]
    pub(super) data_dir: Option<PathBuf>,
    /// Name of the datacenter. Default: that of the secret or the snapshot, or dc1.
    #[arg(long, value_name = "name")]
    pub(super) datacenter: Option<String>,
    /// Encrypt this server's snapshots to a public key from `age-keygen`; may be repeated.
    #[arg(long, value_name = "key")]
    pub(super) encrypt_to: Vec<Recipient>,
    /// File with the private key for the snapshot of -restore, if that is encrypted.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    pub(super) identity: Option<PathBuf>,
    /// Address or host name of a server; may be repeated.
    #[arg(long, value_name = "address")]
    pub(super) join: Vec<String>,
    /// Make this a client agent without gossip, which only connects to servers.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    pub(super) no_gossip: bool,
    /// Name of this node. Default: the host name.
    #[arg(long, value_name = "name")]
    pub(super) node: Option<String>,
    /// Rebuild a cluster that has lost all its servers from this snapshot.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    pub(super) restore: Option<PathBuf>,
    /// File with a join secret, such as `@client.secret`. It is not needed afterwards.
    #[arg(long, value_name = "@path")]
    pub(super) secret: Option<String>,
    /// Make this a server.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    pub(super) server: bool,
    /// Maximum time to wait for the servers, and then for the agent. Default 2m.
    #[arg(long, value_name = "time", default_value = "2m", value_parser = parse_duration)]
    pub(super) timeout: Duration,
}

impl Options {
    pub(super) fn creates_cluster(&self) -> bool {
        self.secret.is_none() && self.restore.is_none()
    }

    pub(super) fn validate(&self) -> Result<()> {
        ensure!(
            self.secret.is_none() || self.restore.is_none(),
            "Specify either -secret or -restore, not both."
        );
        if self.creates_cluster() {
            ensure!(
                self.server && self.join.is_empty(),
                "To join a cluster, pass both -join and -secret. To create one, pass -server and neither."
            );
        } else {
            ensure!(!self.ca.is_set(), "-ca-cert and -ca-key are only for a new cluster.");
        }
        let has_server_flags = self.restore.is_some()
            || self.bootstrap_expect.is_some()
            || !self.encrypt_to.is_empty();
        ensure!(
            self.server || !has_server_flags,
            "-restore, -bootstrap-expect and -encrypt-to need -server."
        );
        ensure!(!self.server || !self.no_gossip, "-no-gossip is only for client agents.");
        ensure!(self.identity.is_none() || self.restore.is_some(), "-identity needs -restore.");
        ensure!(self.bootstrap_expect != Some(0), "-bootstrap-expect must be at least 1.");
        Ok(())
    }
}
