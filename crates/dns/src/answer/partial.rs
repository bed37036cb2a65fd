//! Reports answers that leave instances out: it tells the client in an extended error where
//! it fits, the operator in the log.

use herald_types::ServiceName;

use super::instances::lookup::ServiceMatch;
use super::instances::select::Kind;
use super::tools::{Client, Context, Portion, Tools};

/// Octets that an extended error with the shortest portion takes.
const ERROR_OCTETS_MIN: usize = 6 + "1 of 2 instances".len();

/// A limit that leaves instances out of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// `dns_config.a_record_limit`.
    Addresses,
    /// `dns_config.udp_answer_limit`.
    Answers,
    /// The octets of a message.
    Octets,
}

/// Where an answer was cut off.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    /// The records that were asked for.
    pub(crate) kind: Kind,
    /// Instances that are in the answer.
    pub(crate) answered: usize,
    /// The limit that left out the others.
    pub(crate) limit: Limit,
    /// Octets that the message has left.
    pub(crate) room: usize,
}

/// Notes that an answer leaves instances out, and tells of it where that is due.
pub(crate) fn note(context: &Context<'_>, tools: &mut Tools, found: &ServiceMatch<'_>, cut: Cut) {
    tools.is_partial = true;
    // With TC, clients know and can ask over TCP.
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
    // A worker never waits: the log may be a pipe that is full.
    let write = move || tracing::info!("{line}");
    drop(
        std::thread::Builder::new()
            .name("dns-log".to_owned())
            .spawn(write),
    );
}
