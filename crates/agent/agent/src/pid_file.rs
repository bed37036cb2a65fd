//! The agent's PID file.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use nix::fcntl::OFlag;

/// The PID file cannot be written. Nothing was started.
#[derive(Debug, thiserror::Error)]
#[error("cannot write pid_file {}: {source}", .path.display())]
pub struct PidFileError {
    path: PathBuf,
    source: io::Error,
}

/// A PID file, removed on drop.
#[derive(Debug)]
pub(super) struct PidFile {
    path: PathBuf,
}

impl PidFile {
    /// Writes the process ID to `path`. Does not follow a symlink, which in a shared directory
    /// could point to any file.
    pub(super) fn create(path: PathBuf) -> Result<Self, PidFileError> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .custom_flags(OFlag::O_NOFOLLOW.bits())
            .open(&path);
        let id = std::process::id().to_string();
        match file.and_then(|mut file| file.write_all(id.as_bytes())) {
            Ok(()) => Ok(Self { path }),
            Err(source) => Err(PidFileError { path, source }),
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!("cannot remove pid_file {}: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlink_is_not_followed() {
        let name = format!("herald-pid-{}", std::process::id());
        let path = std::env::temp_dir().join(&name);
        let other = std::env::temp_dir().join(format!("{name}-other"));
        fs::write(&other, "precious").unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        let refused = PidFile::create(path.clone()).unwrap_err().to_string();
        assert!(refused.starts_with("cannot write pid_file "), "{refused}");
        assert_eq!(fs::read_to_string(&other).unwrap(), "precious");
        fs::remove_file(path).unwrap();
        fs::remove_file(other).unwrap();
    }
}
