//! `herald snapshot`: saves, checks and restores backups.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use herald_acl::object::{MANAGEMENT_POLICY_ID, Object as _, Token};
use herald_import::LeftOut;
use herald_runtime::private_file;
use herald_store::State;
use herald_store::archive::{self, ArchiveError, Contents, MAX_STATE_BYTES};

use super::connection::{ConnectionFlags, ReadFlags, with_query};
use super::table::{row, table};
use super::text::escape;
use super::{Command, block_on, commands, print};

pub(super) const COMMANDS: [Command; 4] = commands! {
    "inspect" => inspect(InspectOptions): "Shows what a snapshot says about itself",
    "restore" => restore(RestoreOptions): "Replaces the servers' state with a snapshot",
    "save" => save(SaveOptions): "Saves a snapshot of the servers' state",
    "verify" => verify(VerifyOptions): "Checks that this release can restore a snapshot",
};

const PATH: &str = "/v1/snapshot";
/// The size of the pieces in which a file is uploaded.
const CHUNK_BYTES: u64 = 256 << 10;
/// Maximum number of management tokens that are named before a restore.
const MAX_NAMED_TOKENS: usize = 5;

/// The file that a command works on.
#[derive(Debug, clap::Args)]
struct FileArgument {
    /// The snapshot file.
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: Option<PathBuf>,
}

impl FileArgument {
    fn path(&self) -> Result<&Path> {
        self.file.as_deref().context("Missing FILE argument")
    }

    fn open(&self) -> Result<File> {
        let path = self.path()?;
        ensure!(!path.is_dir(), "Error opening snapshot file: {} is a directory", path.display());
        File::open(path)
            .with_context(|| format!("Error opening snapshot file: open {}", path.display()))
    }

    fn read(&self) -> Result<Contents> {
        archive::read(self.open()?, MAX_STATE_BYTES).context("Error verifying snapshot")
    }
}

/// Decodes a snapshot of herald or of Consul. For Consul's, also returns what herald leaves out.
fn decode(contents: &Contents) -> Result<(State, LeftOut)> {
    match contents.decode() {
        Err(ArchiveError::Foreign) => {
            Ok(herald_import::read_archive(contents).map(|it| (it.state, it.left_out))?)
        }
        own => Ok((own?, LeftOut::default())),
    }
}

fn left_out_notice(left_out: &LeftOut) -> String {
    if left_out.is_empty() {
        String::new()
    } else {
        format!("Left out: {}\n", escape(&left_out.to_string()))
    }
}

/// Saves the catalog, keys, sessions, prepared queries and ACLs to a file that only its owner can
/// read. An existing file is replaced only once the new one has been verified. With ACLs, the command
/// needs `acl:write`.
#[derive(Debug, clap::Parser)]
struct SaveOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    #[command(flatten)]
    file: FileArgument,
}

fn save(options: &SaveOptions) -> Result<()> {
    let (target, client) = (options.file.path()?, options.connection.client()?);
    // The new file is renamed into place, which would replace a device such as /dev/stdout.
    let is_special = target == Path::new("-")
        || target.metadata().is_ok_and(|it| !it.is_file())
        || target.starts_with("/dev") && target.is_symlink();
    ensure!(!is_special, "Error saving snapshot: {} is not a regular file", target.display());
    let path = with_query(PATH, &options.read.parameters());
    let write_error = || format!("Error writing unverified snapshot file {}", target.display());
    let saved = private_file::replace_with(target, |file, temporary| {
        let (mut progress, mut written) = (Progress::new("Received", None), Ok(()));
        let download = client.stream(&path, |bytes| {
            progress.add(bytes.len());
            written = file.write_all(bytes);
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        block_on(download)?.context("Error saving snapshot")?;
        written?;
        archive::read(File::open(temporary)?, MAX_STATE_BYTES)
            .context("Error verifying snapshot file")
    });
    let saved = saved.map_err(|error| {
        if error.is::<io::Error>() { error.context(write_error()) } else { error }
    })?;
    print(&format!("Saved and verified snapshot to index {}\n", saved.meta.index));
    Ok(())
}

/// Replaces the catalog, keys, sessions, prepared queries and ACLs with those of a snapshot that herald or
/// Consul has saved. The leader checks every record first, and changes nothing if one is unusable. Nodes that have an agent keep
/// their current services and checks. With ACLs, the command needs `acl:write`, and the tokens of the
/// snapshot replace the current ones.
#[derive(Debug, clap::Parser)]
struct RestoreOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    #[command(flatten)]
    file: FileArgument,
}

fn restore(options: &RestoreOptions) -> Result<()> {
    let (file, client) = (options.file.open()?, options.connection.client()?);
    // This read fails without ACLs.
    let own = block_on(client.get::<Value>("/v1/acl/token/self"))?.ok();
    // If the file is unusable, the leader will say why.
    let contents =
        options.file.read().ok().filter(|it| own.is_some() || it.meta.release.is_empty());
    if let Some((state, left_out)) = contents.and_then(|it| decode(&it).ok()) {
        let tokens = own.map(|it| token_notice(&state, &it["SecretID"]));
        eprint!("{}{}", left_out_notice(&left_out), tokens.unwrap_or_default());
    }
    let mut progress = Progress::new("Sent", Some(file.metadata()?.len()));
    let chunks = std::iter::from_fn(move || {
        // After a read error, the leader rejects the archive as incomplete.
        let mut chunk = Vec::new();
        progress.add((&file).take(CHUNK_BYTES).read_to_end(&mut chunk).ok()?);
        (!chunk.is_empty()).then_some(chunk)
    });
    let path = with_query(PATH, &options.read.datacenter());
    block_on(client.upload(&path, chunks))?.context("Error restoring snapshot")?;
    print("Restored snapshot\n");
    eprintln!(
        "Nodes that have an agent keep their current services and checks, because agents own them."
    );
    Ok(())
}

/// Says which tokens will manage the cluster once `state` is restored, unless `secret` is one of them.
fn token_notice(state: &State, secret: &Value) -> String {
    let tokens = state.acl.all(Token::KIND).map(|row| Token::from_row(&state.acl, row));
    let managers: Vec<_> =
        tokens.filter(|it| it.policies.iter().any(|it| it.id == MANAGEMENT_POLICY_ID)).collect();
    if managers.iter().any(|it| *secret == json!(it.secret)) {
        return String::new();
    }
    let mut rows = vec![row!["AccessorID", "Description"]];
    rows.extend(managers.iter().take(MAX_NAMED_TOKENS).map(|it| row![it.accessor, it.description]));
    let advice = if managers.is_empty() {
        "It has no management token: run `herald acl bootstrap` afterwards.\n".to_owned()
    } else {
        format!("Use the secret of one of these afterwards:\n{}", table(&rows))
    };
    format!(
        "The snapshot replaces all tokens, and yours is not among its management tokens. {advice}"
    )
}

/// Checks the checksums of a snapshot, and shows its ID, size, index, term and version. This works on
/// Consul's snapshots too, and needs no agent.
#[derive(Debug, clap::Parser)]
struct InspectOptions {
    #[command(flatten)]
    file: FileArgument,
}

fn inspect(options: &InspectOptions) -> Result<()> {
    let meta = options.file.read()?.meta;
    let mut rows = vec![
        row!["ID", meta.id],
        row!["Size", meta.size],
        row!["Index", meta.index],
        row!["Term", meta.term],
        row!["Version", meta.version],
    ];
    if !meta.release.is_empty() {
        rows.extend([row!["Release", meta.release], row!["Format", meta.format]]);
    }
    // Scripts cut the values out at Consul's column.
    for row in rows {
        print(&format!("{:13}{}\n", row[0], escape(&row[1])));
    }
    print("\n");
    Ok(())
}

/// Decodes and checks every record of a snapshot, as a restore does, and counts them. This needs no
/// agent. Run it with a new release before you upgrade to it.
#[derive(Debug, clap::Parser)]
struct VerifyOptions {
    #[command(flatten)]
    file: FileArgument,
}

fn verify(options: &VerifyOptions) -> Result<()> {
    let contents = options.file.read()?;
    let (state, left_out) = decode(&contents).context("Error verifying snapshot")?;
    print(&format!("Verified snapshot at index {}\n\n", contents.meta.index));
    print(&table(&[
        row!["Nodes", state.catalog.node_count()],
        row!["Instances", state.catalog.instance_count()],
        row!["Keys", state.kv.entries.count()],
        row!["Sessions", state.sessions.count()],
        row!["Prepared queries", state.queries.count()],
        row!["Tokens", state.acl.all(Token::KIND).count()],
    ]));
    print(&left_out_notice(&left_out));
    Ok(())
}

/// A line on a terminal that counts the bytes of a transfer. Dropping it erases the line.
struct Progress {
    verb: &'static str,
    total: Option<u64>,
    bytes: u64,
    is_shown: bool,
}

impl Progress {
    fn new(verb: &'static str, total: Option<u64>) -> Self {
        Self { verb, total, bytes: 0, is_shown: io::stderr().is_terminal() }
    }

    fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if self.is_shown {
            let total =
                self.total.map(|it| format!(" of {}", it.div_ceil(1_000))).unwrap_or_default();
            eprint!("\r{} {}{total} kB", self.verb, self.bytes.div_ceil(1_000));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            eprint!("\r\x1b[K");
        }
    }
}
