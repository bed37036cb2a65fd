//! Why answers from the kernel are not available.

/// Why the kernel does not answer. Nothing is attached, and the sockets answer as usual.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The program was not compiled.
    #[error("this binary was built without the Cargo feature `kernel`")]
    NotBuilt,
    /// The kernel did not accept the program.
    #[error("cannot load the program, which needs Linux 6.6, CAP_BPF and CAP_NET_ADMIN: {0}")]
    Load(String),
    /// The program cannot run on this interface, for this reason.
    #[error("cannot attach the program to {0}: {1}")]
    Attach(String, String),
    /// The thread cannot be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}
