//! Whether a server's state is complete. The state is incomplete while a new cluster replaces an
//! old one whose agents keep running. If the server answered as usual then, clients would cache a
//! false "no such service".

/// How complete the state is. Each server decides that for itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The state is about to be replaced with Consul's. Nothing may be read or written.
    Importing,
    /// Some agents have not registered yet, so a service that is missing may exist.
    Registering,
    /// The state is complete.
    #[default]
    Ready,
}
