//! Binds the Unix sockets on which HTTP is served.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown};
use std::path::Path;

use nix::unistd::{Group, User};
use tokio::net::{UnixListener, UnixSocket, UnixStream};

use herald_document::keys;

keys! {
    /// Who may connect to the Unix sockets.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Name or ID of the user that owns the Unix sockets of `addresses.http`. Default: the agent's.
        user: String => key("unix_sockets.user"),
        /// Name or ID of their group. Default: the agent's.
        group: String => key("unix_sockets.group"),
        /// Their permissions as a string of octal digits, such as `"0660"`. Default: as the umask allows.
        mode: Option<u32> => key_with("unix_sockets.mode", |it| it.non_empty()?.parse("a string", parse_mode).map(Some)),
    }
}

fn parse_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|it| *it <= 0o777);
    mode.ok_or_else(|| format!("{text:?} is not an octal mode from 0000 to 0777"))
}

/// Listens at `path`, in place of a socket that a stopped agent has left behind.
pub(crate) async fn listen(path: &Path, config: &Config) -> io::Result<UnixListener> {
    let user = resolve(&config.user, |name| Ok(User::from_name(name)?.map(|it| it.uid.as_raw())))?;
    let group =
        resolve(&config.group, |name| Ok(Group::from_name(name)?.map(|it| it.gid.as_raw())))?;
    let is_socket = fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_socket());
    // Any other file, or a socket that is in use, makes the bind fail.
    if is_socket
        && UnixStream::connect(path)
            .await
            .is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    // Nobody can connect before the permissions are set.
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    if let Some(mode) = config.mode {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    chown(path, user, group)?;
    socket.listen(1_024)
}

/// Returns the ID of a user or group, or `None` for an empty name.
fn resolve(name: &str, look_up: fn(&str) -> io::Result<Option<u32>>) -> io::Result<Option<u32>> {
    if name.is_empty() || name.bytes().all(|it| it.is_ascii_digit()) {
        return Ok(name.parse().ok());
    }
    look_up(name)?
        .map(Some)
        .ok_or_else(|| io::Error::other(format!("there is no user or group {name:?}")))
}
