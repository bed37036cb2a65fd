//! `herald snapshot`: saves, checks and restores backups.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::json;

use herald_acl::object::{MANAGEMENT_POLICY_ID, Object as _, Token};
use herald_http_client::HttpClient;
use herald_import::LeftOut;
use herald_operator::encryption::{Recipient, decrypt, encrypt};
use herald_runtime::private_file;
use herald_store::State;
use herald_store::archive::{self, ArchiveError, Contents, MAX_STATE_BYTES};

use super::connection::{ConnectionFlags, ReadFlags, with_query};
use super::output::{FormatFlag, print_json};
use super::table::{row, table};
use super::text::{escape, format_time};
use super::{Command, block_on, commands, print, progress};

pub(super) const COMMANDS: [Command; 4] = commands! {
    "inspect" => inspect(InspectOptions): "Shows what a snapshot says about itself",
    "restore" => restore(RestoreOptions): "Replaces the servers' state with a snapshot",
    "save" => save(SaveOptions): "Saves a snapshot of the servers' state",
    "verify" => verify(VerifyOptions): "Checks that this release can restore a snapshot",
};

const PATH: &str = "/v1/snapshot";
/// The size of the chunks in which a file is uploaded: 256 KiB.
const CHUNK_BYTES: u64 = 256 * 1024;
/// Maximum number of management tokens that are named before a restore.
const MAX_NAMED_TOKENS: usize = 5;
/// The column at which `inspect` prints its values. It is the same as in Consul, because scripts
/// extract the values by position.
const VALUE_COLUMN: usize = 13;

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
}

/// A snapshot that a command reads.
#[derive(Debug, clap::Args)]
struct InputFile {
    #[command(flatten)]
    file: FileArgument,
    /// File with the private key from `age-keygen`, for a snapshot that is encrypted.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    identity: Option<PathBuf>,
}

impl InputFile {
    fn open(&self) -> Result<Box<dyn Read + Send>> {
        open(self.file.path()?, self.identity.as_deref())
    }

    fn read(&self) -> Result<Contents> {
        let _progress = progress::spinner("Reading the snapshot");
        archive::read(self.open()?, MAX_STATE_BYTES).context("Error verifying snapshot")
    }
}

/// Opens a snapshot, and decrypts it with the key in the file `identity` if necessary.
pub(super) fn open(path: &Path, identity: Option<&Path>) -> Result<Box<dyn Read + Send>> {
    ensure!(!path.is_dir(), "Error opening snapshot file: {} is a directory", path.display());
    let file = File::open(path)
        .with_context(|| format!("Error opening snapshot file: open {}", path.display()))?;
    decrypt(file, identity).context("Error opening snapshot file")
}

/// The records of a snapshot.
struct Decoded {
    state: State,
    /// What herald leaves out of a snapshot that Consul has saved.
    left_out: LeftOut,
}

/// Decodes a snapshot that herald or Consul has saved.
fn decode(contents: &Contents) -> Result<Decoded> {
    let _progress = progress::spinner("Decoding the snapshot");
    match contents.decode() {
        Ok(state) => Ok(Decoded { state, left_out: LeftOut::default() }),
        // herald has not saved this snapshot, so read it as one of Consul's.
        Err(ArchiveError::Foreign) => {
            let imported = herald_import::read_archive(contents)?;
            Ok(Decoded { state: imported.state, left_out: imported.left_out })
        }
        Err(error) => Err(error.into()),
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
    /// Encrypt the snapshot to this public key from `age-keygen`; may be repeated.
    #[arg(long, value_name = "key")]
    encrypt_to: Vec<Recipient>,
}

fn save(options: &SaveOptions) -> Result<()> {
    let target = options.file.path()?;
    let client = options.connection.client()?;
    // The new file is renamed into place, which would replace a device such as /dev/stdout.
    ensure!(
        !is_special_file(target),
        "Error saving snapshot: {} is not a regular file",
        target.display()
    );

    let path = with_query(PATH, &options.read.parameters());
    let saved = private_file::replace_with(target, |file, temporary_path| {
        if !options.encrypt_to.is_empty() {
            // The plain text must not reach the disk, and only it can be verified.
            let mut plain = Vec::new();
            download(&client, &path, &mut plain)?;
            let _progress = progress::spinner("Verifying the snapshot");
            encrypt(&options.encrypt_to, file, |out| out.write_all(&plain))?;
            return archive::read(&plain[..], MAX_STATE_BYTES)
                .context("Error verifying snapshot file");
        }
        download(&client, &path, file)?;
        let _progress = progress::spinner("Verifying the snapshot");
        archive::read(File::open(temporary_path)?, MAX_STATE_BYTES)
            .context("Error verifying snapshot file")
    });
    let contents = match saved {
        Ok(contents) => contents,
        // An I/O error does not name the file. The other errors already have their context.
        Err(error) if error.is::<io::Error>() => {
            let context = format!("Error writing unverified snapshot file {}", target.display());
            return Err(error.context(context));
        }
        Err(error) => return Err(error),
    };
    print(&format!("Saved and verified snapshot to index {}\n", contents.meta.index));
    Ok(())
}

/// Returns whether `path` is `-`, a link in /dev, or anything else that exists and is not a file.
fn is_special_file(path: &Path) -> bool {
    let is_not_a_file = path.metadata().is_ok_and(|metadata| !metadata.is_file());
    let is_link_in_dev = path.starts_with("/dev") && path.is_symlink();
    path == Path::new("-") || is_not_a_file || is_link_in_dev
}

/// Writes the response to a request for `path` into `file`.
fn download(client: &HttpClient, path: &str, file: &mut impl Write) -> Result<()> {
    let progress = progress::download("Saving the snapshot");
    let mut written: io::Result<()> = Ok(());
    let stream = client.stream(path, |bytes| {
        progress.inc(bytes.len() as u64);
        written = file.write_all(bytes);
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    block_on(stream)?.context("Error saving snapshot")?;
    Ok(written?)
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
    file: InputFile,
}

fn restore(options: &RestoreOptions) -> Result<()> {
    let mut file = options.file.open()?;
    let client = options.connection.client()?;
    // The token that this command uses. It is `None` without ACLs, where this read fails.
    let own_token = block_on(client.get::<Token>("/v1/acl/token/self"))?.ok();
    warn_about_losses(&options.file, own_token.as_ref());

    let total_bytes = options.file.file.path()?.metadata()?.len();
    let progress = progress::upload("Restoring the snapshot", total_bytes);
    // The bar outlives the upload, because the leader then still has to apply the snapshot.
    let sent = progress.clone();
    let chunks = std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        // A read error only ends the upload. The leader then rejects the archive as incomplete.
        let bytes = file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).ok()?;
        sent.inc(bytes as u64);
        if chunk.is_empty() { None } else { Some(chunk) }
    });
    let path = with_query(PATH, &options.read.datacenter());
    block_on(client.upload(&path, chunks))?.context("Error restoring snapshot")?;
    progress.finish_and_clear();

    print("Restored snapshot\n");
    eprintln!(
        "Nodes that have an agent keep their current services and checks, because agents own them."
    );
    Ok(())
}

/// Says on standard error what a restore of `file` leaves out, and whether it replaces `own_token`.
/// Prints nothing if the file is unusable, because the leader will say why.
fn warn_about_losses(file: &InputFile, own_token: Option<&Token>) {
    let Ok(contents) = file.read() else {
        return;
    };
    // Skip the decoding if there is nothing to say: nothing is left out of herald's own snapshots,
    // and without `own_token` there is no token to warn about.
    let is_from_herald = !contents.meta.release.is_empty();
    if is_from_herald && own_token.is_none() {
        return;
    }
    let Ok(Decoded { state, left_out }) = decode(&contents) else {
        return;
    };

    eprint!("{}", left_out_notice(&left_out));
    if let Some(token) = own_token {
        eprint!("{}", token_notice(&state, &token.secret));
    }
}

/// Returns a notice that names the management tokens in `state`, which the user will need after the
/// restore. The notice is empty if `secret` belongs to one of those tokens.
fn token_notice(state: &State, secret: &str) -> String {
    let is_management =
        |token: &Token| token.policies.iter().any(|policy| policy.id == MANAGEMENT_POLICY_ID);
    let managers: Vec<Token> = state
        .acl
        .all(Token::KIND)
        .map(|row| Token::from_row(&state.acl, row))
        .filter(is_management)
        .collect();
    if managers.iter().any(|token| token.secret == secret) {
        return String::new();
    }

    let mut rows = vec![row!["AccessorID", "Description"]];
    for token in managers.iter().take(MAX_NAMED_TOKENS) {
        rows.push(row![token.accessor, token.description]);
    }
    let advice = if managers.is_empty() {
        "It has no management token: run `herald acl bootstrap` afterwards.\n".to_owned()
    } else {
        format!("Use the secret of one of these afterwards:\n{}", table(&rows))
    };
    format!(
        "The snapshot replaces all tokens, and yours is not among its management tokens. {advice}"
    )
}

/// Checks the checksums of a snapshot, and shows its ID, size, index, term, version and date, and
/// counts its records. This works on Consul's snapshots too, and needs no agent.
#[derive(Debug, clap::Parser)]
struct InspectOptions {
    #[command(flatten)]
    file: InputFile,
    #[command(flatten)]
    format: FormatFlag,
}

fn inspect(options: &InspectOptions) -> Result<()> {
    let contents = options.file.read()?;
    // The metadata is useful even if the records cannot be decoded, as those of a later release.
    let counts = match decode(&contents) {
        Ok(decoded) => Some(Counts::new(&decoded.state)),
        Err(error) => {
            eprintln!("The records cannot be counted: {}", escape(&format!("{error:#}")));
            None
        }
    };
    let meta = contents.meta;
    let date = date_from_id(&meta.id);
    if options.format.is_json() {
        let mut report = json!(meta);
        report["Date"] = json!(date);
        report["Counts"] = json!(counts);
        print_json(&report);
        return Ok(());
    }

    let mut rows = vec![
        row!["ID", meta.id],
        row!["Size", meta.size],
        row!["Index", meta.index],
        row!["Term", meta.term],
        row!["Version", meta.version],
        row!["Date", date.as_deref().unwrap_or("unknown")],
    ];
    // Consul's snapshots have neither a release nor a format.
    if !meta.release.is_empty() {
        rows.extend([row!["Release", meta.release], row!["Format", meta.format]]);
    }

    for row in rows {
        print(&format!("{:VALUE_COLUMN$}{}\n", row[0], escape(&row[1])));
    }
    print("\n");
    if let Some(counts) = counts {
        print(&counts.table());
    }
    Ok(())
}

/// Returns when a snapshot was saved. Its ID is `TERM-INDEX-TIME`, with Unix milliseconds.
fn date_from_id(id: &str) -> Option<String> {
    let milliseconds = id.splitn(3, '-').nth(2)?.parse().ok()?;
    Some(format_time(milliseconds))
}

/// Decodes and checks every record of a snapshot, as a restore does, and counts them. This needs no
/// agent. Run it with a new release before you upgrade to it.
#[derive(Debug, clap::Parser)]
struct VerifyOptions {
    #[command(flatten)]
    file: InputFile,
    #[command(flatten)]
    format: FormatFlag,
}

fn verify(options: &VerifyOptions) -> Result<()> {
    let contents = options.file.read()?;
    let Decoded { state, left_out } = decode(&contents).context("Error verifying snapshot")?;
    let counts = Counts::new(&state);
    if options.format.is_json() {
        let losses: Vec<String> = left_out.losses().collect();
        print_json(&json!({"Index": contents.meta.index, "Counts": counts, "LeftOut": losses}));
        return Ok(());
    }
    print(&format!("Verified snapshot at index {}\n\n", contents.meta.index));
    print(&counts.table());
    print(&left_out_notice(&left_out));
    Ok(())
}

/// The number of records of each kind in a snapshot.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Counts {
    nodes: usize,
    instances: u64,
    keys: usize,
    sessions: usize,
    prepared_queries: usize,
    tokens: usize,
}

impl Counts {
    fn new(state: &State) -> Self {
        Self {
            nodes: state.catalog.node_count(),
            instances: state.catalog.instance_count(),
            keys: state.kv.entries.count(),
            sessions: state.sessions.count(),
            prepared_queries: state.queries.count(),
            tokens: state.acl.all(Token::KIND).count(),
        }
    }

    fn table(&self) -> String {
        table(&[
            row!["Nodes", self.nodes],
            row!["Instances", self.instances],
            row!["Keys", self.keys],
            row!["Sessions", self.sessions],
            row!["Prepared queries", self.prepared_queries],
            row!["Tokens", self.tokens],
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_is_read_from_the_id_if_it_has_one() {
        assert_eq!(date_from_id("2-17-61999").as_deref(), Some("1970-01-01T00:01:01Z"));
        for id in ["", "2-17", "2-17-now"] {
            assert_eq!(date_from_id(id), None, "{id}");
        }
    }
}
