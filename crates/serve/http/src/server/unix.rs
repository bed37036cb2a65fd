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
        mode: Option<u32> => key_with("unix_sockets.mode", |field| field.non_empty()?.parse("a string", parse_mode).map(Some)),
    }
}

/// The largest value of `unix_sockets.mode`.
const MAX_MODE: u32 = 0o777;
/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1_024;

/// The value of `unix_sockets.mode` is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not an octal mode from 0000 to 0777")]
struct InvalidMode(String);

fn parse_mode(text: &str) -> Result<u32, InvalidMode> {
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode <= MAX_MODE => Ok(mode),
        _ => Err(InvalidMode(text.to_owned())),
    }
}

/// Listens at `path`. If a stopped agent has left a socket there, that socket is replaced.
pub(crate) async fn listen(path: &Path, config: &Config) -> io::Result<UnixListener> {
    let user = resolve(&config.user, user_id)?;
    let group = resolve(&config.group, group_id)?;

    // Remove only an abandoned socket. Any other file, or a socket that is in use, stays and makes
    // the bind fail.
    if is_abandoned_socket(path).await {
        fs::remove_file(path)?;
    }

    // Listen last, so that nobody can connect before the permissions are set.
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    if let Some(mode) = config.mode {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    chown(path, user, group)?;
    socket.listen(BACKLOG)
}

/// Returns whether `path` is a socket on which no process listens.
async fn is_abandoned_socket(path: &Path) -> bool {
    let is_socket =
        fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    if !is_socket {
        return false;
    }
    let connected = UnixStream::connect(path).await;
    connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns the ID of a user or group, given its name or its ID in digits. Returns `None` for an
/// empty `name`, with which `chown` leaves the user or group unchanged.
fn resolve(name: &str, look_up: fn(&str) -> io::Result<Option<u32>>) -> io::Result<Option<u32>> {
    if name.is_empty() {
        return Ok(None);
    }
    if name.bytes().all(|byte| byte.is_ascii_digit()) {
        return match name.parse::<u32>() {
            // `chown` takes the highest ID to mean "unchanged".
            Ok(id) if id != u32::MAX => Ok(Some(id)),
            _ => Err(io::Error::other(format!("the user or group ID {name} is out of range"))),
        };
    }
    match look_up(name)? {
        Some(id) => Ok(Some(id)),
        None => Err(io::Error::other(format!("there is no user or group {name:?}"))),
    }
}

fn user_id(name: &str) -> io::Result<Option<u32>> {
    Ok(User::from_name(name)?.map(|user| user.uid.as_raw()))
}

fn group_id(name: &str) -> io::Result<Option<u32>> {
    Ok(Group::from_name(name)?.map(|group| group.gid.as_raw()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_id_must_be_in_range() {
        assert_eq!(resolve("4294967294", user_id).unwrap(), Some(u32::MAX - 1));
        // These are `u32::MAX` and the number after it.
        for id in ["4294967295", "4294967296"] {
            let error = resolve(id, user_id).unwrap_err();
            assert_eq!(error.to_string(), format!("the user or group ID {id} is out of range"));
        }
    }
}
