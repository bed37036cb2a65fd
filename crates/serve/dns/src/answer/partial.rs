//! Reports partial answers, which omit instances: to the client in an extended DNS error (EDE) if
//! that fits, and to the operator in the log.

use herald_types::ServiceName;

use super::instances::lookup::ServiceMatch;
use super::instances::select::RecordKind;
use super::state::{ClientKind, Context, Coverage, WorkerState};

/// Size of the shortest extended error that reports a partial answer. It is the text plus 6 bytes
/// for the option code, the option length and the error code.
const MIN_EDE_BYTES: usize = 6 + "1 of 2 instances".len();

/// A limit that can cause instances to be omitted from an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnswerLimit {
    /// `dns_config.a_record_limit`.
    Addresses,
    /// `dns_config.udp_answer_limit`.
    Answers,
    /// The message size.
    MessageSize,
}

/// Where and why an answer was cut short.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Omission {
    /// The kind of record that was queried.
    pub(crate) kind: RecordKind,
    /// Number of instances in the answer.
    pub(crate) answered: usize,
    /// The limit that excluded the rest.
    pub(crate) limit: AnswerLimit,
    /// Bytes still available in the message.
    pub(crate) remaining: usize,
}

/// Records that an answer omits instances, and reports it to the client and the log where
/// appropriate.
pub(crate) fn report(
    context: &Context<'_>,
    state: &mut WorkerState,
    service_match: &ServiceMatch<'_>,
    omission: Omission,
) {
    state.query.is_partial = true;

    // An answer with the TC (truncated) flag needs no log line: the client knows that the answer is
    // incomplete, and can retry over TCP. The flag is never set for `a_record_limit`, because that
    // limit applies over TCP too.
    let signals_truncation = context.settings.enable_truncate
        && omission.limit != AnswerLimit::Addresses
        && context.client != ClientKind::Tcp;
    let should_log =
        !signals_truncation && state.omissions.log_throttle.is_due(&service_match.view.name);
    // A `Plain` client sent no OPT record, so it cannot receive an extended error.
    let ede_fits = context.client != ClientKind::Plain && omission.remaining >= MIN_EDE_BYTES;
    // Counting the instances may need a scan, so skip it if no one will see the result.
    if !should_log && !ede_fits {
        return;
    }

    let instances = service_match.candidates.count_distinct(context, state, omission.kind);
    // `count_distinct` may undercount, but at least one instance is known to be omitted.
    let coverage =
        Coverage { answered: omission.answered, instances: instances.max(omission.answered + 1) };
    state.query.coverage = ede_fits.then_some(coverage);
    if should_log {
        log_partial_answer(context.client, &service_match.view.name, coverage, omission.limit);
    }
}

#[cold]
fn log_partial_answer(
    client: ClientKind,
    service: &ServiceName,
    coverage: Coverage,
    limit: AnswerLimit,
) {
    // The line ends with the setting to change or, over TCP, with the reason why no setting helps.
    let hint = match (limit, client) {
        (AnswerLimit::Addresses, _) => "dns_config.a_record_limit",
        (AnswerLimit::Answers, _) => "dns_config.udp_answer_limit",
        (AnswerLimit::MessageSize, ClientKind::Tcp) => "no message can be longer",
        (AnswerLimit::MessageSize, _) => "dns_config.enable_truncate",
    };
    // For example: "clients without EDNS see 3 of 8 instances: dns_config.udp_answer_limit".
    let line = format!("{client} see {coverage} of {service}: {hint}");

    // Log from another thread: the log may be a full pipe, and a thread that answers queries must
    // never block.
    let write = move || tracing::info!("{line}");
    let thread = std::thread::Builder::new().name("dns-log".to_owned());
    drop(thread.spawn(write));
}
