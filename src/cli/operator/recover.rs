//! `herald operator raft recover`: recovers a cluster after a majority of its servers is lost.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use herald_agent::{RecoverError, StoppedServer};
use herald_config::raft_directory;
use herald_types::NodeId;

use crate::cli::table::{row, table};
use crate::cli::{block_on, print};

/// Recovers a cluster that has permanently lost a majority of its servers. The command operates on
/// the data directory of a stopped server. Without -keep it changes nothing and reports this
/// server's state.
///
/// To recover, run it with the same -keep=ID on every remaining server. The server with that ID
/// keeps its data and restarts as a single-server cluster. On the other servers, the command moves
/// the old Raft log aside, so that they join as new servers.
///
/// A lost server that returns stands down, and keeps its data. To undo a recovery, stop all servers,
/// move the directory raft out of the data directory of each server of the recovered cluster, and
/// recover again from the servers that were left out. That loses the writes since the recovery.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// Data directory of the server, which must be stopped.
    #[arg(long, value_name = "path")]
    data_dir: Option<PathBuf>,
    /// ID of the one server whose data to keep. Choose the server with the highest Raft term and,
    /// on a tie, the highest log index, as reported without -keep. That server has everything that
    /// the others have.
    #[arg(long, value_name = "id")]
    keep: Vec<NodeId>,
    /// Discard the log from this entry on. Use it only if every server has failed to apply that entry,
    /// with the highest index that their logs name. Neither it nor a later write was acknowledged.
    #[arg(long, value_name = "index")]
    discard_from: Option<u64>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let data_dir = options.data_dir.as_deref().context("recover needs -data-dir")?;
    if options.keep.len() > 1 {
        bail!(
            "-keep takes one server: the others join as new servers and replicate everything from it"
        );
    }
    let keep = options.keep.first().copied();
    if keep.is_none() && options.discard_from.is_some() {
        bail!("-discard-from needs -keep");
    }

    let report = block_on(recover(data_dir, keep, options.discard_from))??;
    print(&report);
    Ok(())
}

/// Performs this server's part of the recovery, and returns the text to print. `keep` is the server
/// whose data survives. If it is `None`, changes nothing and only reports this server's state.
async fn recover(
    data_dir: &Path,
    keep: Option<NodeId>,
    discard_from: Option<u64>,
) -> Result<String> {
    // In a data directory that Consul has used, herald's own files are in a subdirectory.
    let directory = raft_directory(&herald_import::own_directory(data_dir));
    let mut server = StoppedServer::open(&directory).await?;
    let result = match keep {
        None => Ok(describe(&server, data_dir)),
        Some(id) if server.id() == id.into() => continue_alone(&mut server, discard_from).await,
        // Check that the ID belongs to a known server. With a mistyped ID, no server would keep its
        // data: each would move its Raft log aside.
        Some(id) if !server.servers().iter().any(|known| known.id == id.into()) => {
            Err(RecoverError::Unknown(id.into()))
        }
        Some(id) => move_log_aside(&server, id),
    };
    // Close the Raft log even if recovery failed.
    server.close().await;
    Ok(result?)
}

/// Reports where the server's Raft log ends and which peers it knows, followed by recovery
/// instructions.
fn describe(server: &StoppedServer, data_dir: &Path) -> String {
    let (term, index) = server.last_term_and_index();
    let id = server.id();
    let servers = server.servers();
    let mut rows = vec![row!["Node", "ID", "Address", "Voter"]];
    for known in servers {
        rows.push(row![known.peer.name, known.id, known.peer.address, known.voter]);
    }
    let voters = servers.iter().filter(|known| known.voter).count();
    let quorum = voters / 2 + 1;

    format!(
        "This is server {id}. Its log ends in term {term} at index {index}.\n\n{}\n\
         The cluster needs {quorum} of its {voters} voters. If that many can be restarted, restart \
         them instead of recovering.\n\
         Otherwise, with all servers stopped:\n\
         1. Run this command on each remaining server. Choose the one with the highest term, and \
         among those the highest index.\n\
         2. On each of them, with the ID of the chosen server:\n   \
            herald operator raft recover -data-dir={} -keep=ID\n\
         3. Start the chosen server first, then the others.\n",
        table(&rows),
        data_dir.display()
    )
}

/// Makes this server the only member of its cluster, and returns the instructions to print. With
/// `discard_from`, the log entry at that index and all later entries are discarded.
async fn continue_alone(
    server: &mut StoppedServer,
    discard_from: Option<u64>,
) -> Result<String, RecoverError> {
    let id = server.id();
    let (term, index) = server.last_term_and_index();
    let kept = match discard_from {
        Some(first_discarded) => format!("before index {first_discarded}"),
        None => format!("up to term {term}, index {index}"),
    };
    let peer = server.force_new_cluster(discard_from).await?;
    Ok(format!(
        "Server {} will continue alone with everything {kept}, once it is \
         started.\n\
         A server that starts with its old data stands down once gossip tells it of this recovery. Run \
         this on each of them before it starts, so that it joins instead:\n   \
            herald operator raft recover -data-dir=DIR -keep={id}\n",
        peer.name
    ))
}

/// Moves this server's log aside so that it can join `survivor` as a new server, and returns the
/// instructions to print.
fn move_log_aside(server: &StoppedServer, survivor: NodeId) -> Result<String, RecoverError> {
    let backup_path = server.move_aside()?;
    Ok(format!(
        "This server will join the cluster of {survivor} as a new server when started. Its old log is in {}; \
         delete it once you have verified the cluster's data.\n",
        backup_path.display()
    ))
}
