//! Reports answers that omit instances: to the client in an extended error if it fits, and to the
//! operator in the log.

use herald_types::ServiceName;

use super::instances::lookup::ServiceMatch;
use super::instances::select::Kind;
use super::tools::{Client, Context, Portion, Tools};

/// Size of the shortest extended error that reports a partial answer.
const ERROR_OCTETS_MIN: usize = 6 + "1 of 2 instances".len();

/// A limit that can cause instances to be omitted from an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// `dns_config.a_record_limit`.
    Addresses,
    /// `dns_config.udp_answer_limit`.
    Answers,
    /// The message size.
    Octets,
}

/// Where and why an answer was cut short.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    /// The kind of record that was queried.
    pub(crate) kind: Kind,
    /// Number of instances in the answer.
    pub(crate) answered: usize,
    /// The limit that excluded the rest.
    pub(crate) limit: Limit,
    /// Bytes still available in the message.
    pub(crate) room: usize,
}

/// Records that an answer omits instances, and reports it to the client and the log where
/// appropriate.
pub(crate) fn note(context: &Context<'_>, tools: &mut Tools, found: &ServiceMatch<'_>, cut: Cut) {
    tools.is_partial = true;
    // With TC set, the client knows and can retry over TCP.
    let is_told = context.settings.enable_truncate
        && cut.limit != Limit::Addresses
        && context.client != Client::Tcp;
    let is_due = !is_told && tools.teller.is_due(&found.view.name);
    // Without an OPT record there is no extended error.
    let fits = context.client != Client::Plain && cut.room >= ERROR_OCTETS_MIN;
    if !is_due && !fits {
        return;
    }
    let instances = found.pool.count_distinct(context, tools, cut.kind);
    let portion = Portion {
        answered: cut.answered,
        instances: instances.max(cut.answered + 1),
    };
    tools.portion = fits.then_some(portion);
    if is_due {
        tell(context.client, &found.view.name, portion, cut.limit);
    }
}

#[cold]
fn tell(client: Client, service: &ServiceName, portion: Portion, limit: Limit) {
    let key = match (limit, client) {
        (Limit::Addresses, _) => "dns_config.a_record_limit",
        (Limit::Answers, _) => "dns_config.udp_answer_limit",
        (Limit::Octets, Client::Tcp) => "no message can be longer",
        (Limit::Octets, _) => "dns_config.enable_truncate",
    };
    let line = format!("{client} see {portion} of {service}: {key}");
    // Log from another thread: the log may be a full pipe, and a worker must never block.
    let write = move || tracing::info!("{line}");
    drop(
        std::thread::Builder::new()
            .name("dns-log".to_owned())
            .spawn(write),
    );
}
