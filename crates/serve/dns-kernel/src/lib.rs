//! Answers frequently used DNS names in the Linux kernel, before the queries reach a socket.
//!
//! A BPF program on the kernel's traffic control (tc) hook, `answer.bpf.c`, counts the questions
//! that arrive on an interface, and answers those that it finds in a table. Four times a second, a
//! thread takes the counts and fills the table. For each frequent question, it has a DNS
//! `Responder` compute several answers, so that the order of the records varies.
//!
//! The program needs the Cargo feature `bpf`, Linux 6.6, `CAP_BPF` and `CAP_NET_ADMIN`.
//!
//! # Invariants
//!
//! - An answer is removed from the table before a change of its services, its nodes or the settings
//!   shows in the answers from the agent's sockets.
//! - An answer expires within a second, so a frozen agent stops answering. The program is detached
//!   when the process ends, however it ends.
//! - A packet that is not answered continues unchanged.

#[cfg(any(feature = "bpf", test))]
mod dependencies;
mod error;
#[cfg(any(feature = "bpf", test))]
mod frequent;
#[cfg(any(feature = "bpf", test))]
mod layout;
#[cfg(feature = "bpf")]
mod maps;
#[cfg(feature = "bpf")]
mod table;

use herald_dns::{Handle, Sources};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;

pub use self::error::StartError;

/// Makes the kernel answer the queries that arrive on `interfaces` for the DNS server `dns`, until
/// `tasks` stop. The answers are computed from `sources`. Does nothing if `interfaces` is empty. If
/// the kernel cannot answer, logs why.
pub fn start(
    interfaces: &[String],
    dns: &Handle,
    sources: Sources,
    metrics: &Metrics,
    tasks: &Tasks,
) {
    if interfaces.is_empty() {
        return;
    }
    #[cfg(feature = "bpf")]
    let started = table::start(interfaces, dns, sources, metrics, tasks);
    #[cfg(not(feature = "bpf"))]
    let started: Result<(), StartError> = {
        // Without the feature `bpf`, these arguments would be unused.
        drop((dns, sources, metrics, tasks));
        Err(StartError::NotBuilt)
    };
    match started {
        Ok(()) => {
            tracing::info!("the kernel answers frequent DNS queries on {}", interfaces.join(", "));
        }
        Err(error) => tracing::warn!(
            "dns_config.kernel_interfaces has no effect, and the sockets answer all queries: {error}"
        ),
    }
}
