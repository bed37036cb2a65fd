//! `herald init`: sets up a machine in one command.
//!
//! **Invariant**: a cluster is created only on a machine that shows no sign of having been in one.
//! **Invariant**: each step is skipped if it has been done, so an interrupted run can be repeated.

mod config_file;
mod options;
mod service;

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use herald_agent::setup;
use herald_config::{Config, closed_cluster_store, resolve_key_argument};
use herald_pki::Role;
use herald_store::archive::{self, MAX_STATE_BYTES};
use herald_trust::{Files, JoinSecret, Keys, Member, stored_keys};

use self::config_file::ConfigFile;
pub(super) use self::options::Options;
use super::text::escape;
use super::{block_on, print, snapshot};

/// Where a machine gets the cluster's keys.
enum Source {
    NewCluster,
    Secret(JoinSecret),
    Snapshot { archive: Vec<u8>, keys: Box<Keys>, has_tokens: bool },
}

pub(super) fn run(options: &Options) -> Result<()> {
    options.validate()?;
    // A machine that has joined needs no source, whose file may have been deleted since.
    let source = Source::read(options);
    let mut file = ConfigFile::new(options, source.as_ref().ok().and_then(Source::home))?;
    let config = file.resolve()?;
    let files = Files(closed_cluster_store(&file.data_dir));

    let existing = files.load().context("Run this as root")?;
    let is_new = existing.is_none();
    let member = if let Some(member) = existing {
        setup::require_match(&member, &config, source.as_ref().ok().and_then(Source::secret))?;
        print("This machine is already set up.\n");
        if options.restore.is_some() {
            print("To replace the state of a running cluster, use `herald snapshot restore`.\n");
        }
        member
    } else {
        let source = source?;
        file.require_bootstrap_applies(&config)?;
        prepare_directories(options, &file)?;
        source.enrol(options, &config, &files)?
    };

    file.complete(&member);
    let path = file.path();
    if !path.exists() {
        file.write().with_context(|| format!("Error writing {}", path.display()))?;
        print(&format!("Wrote {}.\n", path.display()));
    }
    let started = start(options, &config, &member, file.bootstrap_expect);
    if is_new && options.creates_cluster() {
        print(&instructions(&config, &files));
    }
    if is_new && files.token_file().exists() {
        let path = files.token_file();
        print(&format!(
            "\nThe management token is in this file. Keep a copy elsewhere.\n\n    export HERALD_HTTP_TOKEN_FILE={}\n",
            path.display()
        ));
    }
    started
}

impl Source {
    fn read(options: &Options) -> Result<Self> {
        if let Some(path) = &options.restore {
            return Self::read_snapshot(path, options.identity.as_deref());
        }
        let Some(argument) = &options.secret else {
            return Ok(Self::NewCluster);
        };
        let secret: JoinSecret = resolve_key_argument(argument)?.parse().context("-secret")?;
        match secret.role {
            Role::Server => ensure!(
                options.server,
                "This secret is for servers: pass -server, or use one for client agents."
            ),
            Role::Client => ensure!(
                !options.server,
                "This secret is for client agents: a server needs one for servers."
            ),
        }
        Ok(Self::Secret(secret))
    }

    fn read_snapshot(path: &Path, identity: Option<&Path>) -> Result<Self> {
        let mut archive = Vec::new();
        snapshot::open(path, identity)?
            .read_to_end(&mut archive)
            .context("Error reading snapshot")?;
        let decoded =
            archive::read(&archive[..], MAX_STATE_BYTES).and_then(|contents| contents.decode());
        let state = decoded.context("Error verifying snapshot")?;
        let keys = stored_keys(&state).context(
            "This snapshot has no CA. Use one that a server of a closed cluster has saved on its \
             schedule, or create a new cluster and run `herald snapshot restore`.",
        )?;
        Ok(Self::Snapshot {
            archive,
            keys: Box::new(keys),
            has_tokens: state.acl.bootstrap_index().is_some(),
        })
    }

    fn home(&self) -> Option<&str> {
        match self {
            Self::NewCluster => None,
            Self::Secret(secret) => Some(&secret.home),
            Self::Snapshot { keys, .. } => Some(&keys.shared.home),
        }
    }

    fn secret(&self) -> Option<&JoinSecret> {
        if let Self::Secret(secret) = self { Some(secret) } else { None }
    }

    fn enrol(self, options: &Options, config: &Config, files: &Files) -> Result<Member> {
        let datacenter = config.identity.datacenter.as_str();
        let node = &config.identity.node;
        match self {
            Self::NewCluster => {
                let keys = Keys::new(
                    options.ca.read_or_create()?,
                    datacenter,
                    config.gossip.encrypt.as_ref(),
                );
                let token = config.acl.enabled.then(herald_acl::object::new_id);
                let member = setup::found(config, files, keys, token)?;
                print(&format!("Created a new cluster, with {node} as its first server.\n"));
                Ok(member)
            }
            Self::Secret(secret) => {
                let report = |reason: &str| eprintln!("Waiting to join: {}", escape(reason));
                let member =
                    block_on(setup::join(config, files, &secret, options.timeout, report))??;
                print(&format!(
                    "Joined the cluster as {node}. Delete the secret from this machine.\n"
                ));
                Ok(member)
            }
            Self::Snapshot { archive, keys, has_tokens } => {
                let home = &keys.shared.home;
                ensure!(home == datacenter, "The snapshot is of {home}, not of {datacenter}.");
                files.0.write(&files.snapshot_file(), archive)?;
                // Otherwise any caller could create the first management token.
                let token = (config.acl.enabled && !has_tokens).then(herald_acl::object::new_id);
                let member = setup::found(config, files, *keys, token)?;
                print(
                    "The cluster will start from this snapshot, with its CA and its tokens.\n\
                     Lock-outs and revocations after the snapshot are lost: repeat them.\n",
                );
                Ok(member)
            }
        }
    }
}

/// Checks that the machine is unused, and that its configuration can be written once it has joined.
fn prepare_directories(options: &Options, file: &ConfigFile<'_>) -> Result<()> {
    ensure!(
        !file.data_dir.join("node-id").exists()
            && !herald_config::raft_directory(&file.data_dir).exists(),
        "An agent has already run in {}. Stop it and empty that directory or, to keep its cluster, see docs/closed-cluster.md.",
        file.data_dir.display()
    );
    ensure!(
        !options.creates_cluster() || !file.path().exists(),
        "This machine has been in a cluster, and has lost its data. To return, pass -join and -secret, \
         or -restore. To create a new cluster instead, first delete {}.",
        file.path().display()
    );
    let directory = &options.config_dir;
    let context = || format!("Error writing to {}", directory.display());
    std::fs::create_dir_all(directory).with_context(context)?;
    nix::unistd::access(directory, nix::unistd::AccessFlags::W_OK).with_context(context)
}

fn start(options: &Options, config: &Config, member: &Member, expected: u32) -> Result<()> {
    if !service::start(&options.config_dir)? {
        let directory = options.config_dir.display();
        print(&format!("Start the agent with: herald agent -config-dir {directory}\n"));
        return Ok(());
    }
    // systemd has waited until the server's port is open, which is all that the others need.
    if member.founding.is_some() && member.servers.len() + 1 < expected as usize {
        print(&format!("The agent runs. The cluster works once {expected} servers have joined.\n"));
        return Ok(());
    }
    block_on(service::wait_until_ready(config, member, options.timeout))??;
    print("The agent is ready.\n");
    Ok(())
}

/// Says how to go on after the first server. The text contains no secret.
fn instructions(config: &Config, files: &Files) -> String {
    let host = config.identity.server_address.ip();
    let directory = files.0.directory().display();
    format!(
        "\nTo add a machine within 24 hours, copy a secret from {directory} to it, and run there:\n\n    \
         herald init -server -join {host} -secret @server.secret  # a server, which gets every key\n    \
         herald init -join {host} -secret @client.secret          # a client agent\n"
    )
}
