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
    /// No interface has this name.
    #[error("cannot attach the program to {0}: there is no such interface")]
    NoInterface(String),
    /// The program cannot parse the frames of the interface with this name.
    #[error("cannot attach the program to {0}: it is neither Ethernet nor loopback")]
    InterfaceType(String),
    /// The kernel did not attach the program.
    #[error("cannot attach the program to {interface}: {reason}; this needs Linux 6.6")]
    Attach {
        /// The name of the interface.
        interface: String,
        /// The message of the kernel, or of the library that calls it.
        reason: String,
    },
    /// The thread that renews the answers cannot be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}
