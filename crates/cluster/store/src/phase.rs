//! Whether a server's state can be taken for the whole truth. It cannot while a new cluster is taking
//! the place of another one under running agents, and a false "no such service" would be cached.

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
