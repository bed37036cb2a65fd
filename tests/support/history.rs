//! Records client operations on registers, and checks the history for linearizability with the
//! algorithm of Wing, Gong and Lowe. A register is a single value that is read and written, here an
//! optional port number. (It is unrelated to `Operation::Register`, which is the write that sets
//! the port.)
//!
//! This module owns the history, the client loop and the checker. The caller executes each
//! operation.
//!
//! Each key is a separate register. Keys are checked independently, because a history is
//! linearizable if the history of each register is. The search is exponential in the number of
//! overlapping operations, and an operation with an unknown outcome overlaps all later operations.
//! Each key therefore has a limit on its operations and on its writes with an unknown outcome. When
//! a limit is reached, clients move on to the next key.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use todc_utils::{Action, Specification, WGLChecker};

/// Maximum number of operations per key.
const MAX_OPERATIONS: usize = 120;
/// Maximum number of writes with an unknown outcome per key. Writes that are already in flight when
/// the limit is reached may take the count above it.
const MAX_UNKNOWN: usize = 6;
/// Timeout of the search for one key's linearization, which usually takes milliseconds.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// An operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Sets the key's port.
    Register(u16),
    /// Clears the key's port.
    Deregister,
    /// A read in consistent mode (`?consistent`).
    Read,
    /// A read in the default mode, which relies on the leader's lease instead of confirming its
    /// leadership with a quorum.
    ReadLeased,
}

impl Operation {
    /// Returns the value that this operation writes, or `None` for a read.
    #[expect(
        clippy::option_option,
        reason = "the outer option is whether it writes, the inner one the value written"
    )]
    fn written_value(self) -> Option<Option<u16>> {
        match self {
            Self::Register(port) => Some(Some(port)),
            Self::Deregister => Some(None),
            Self::Read | Self::ReadLeased => None,
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationOutcome {
    /// The write was applied.
    Done,
    /// The read returned this value.
    Saw(Option<u16>),
    /// The operation was rejected and will never be applied.
    Rejected,
    /// The outcome is unknown. A write may be applied at any later time, or never.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// An operation was invoked by the client with this number. The event's position in the history
    /// is the operation's number.
    Called(Operation, usize),
    /// The operation with this number ended.
    Completed(usize, OperationOutcome),
}

/// The operations on one key, recorded in real-time order.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<Vec<Event>>);

/// Numbers of operations, by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OperationCounts {
    /// Keys used.
    pub(crate) keys: usize,
    /// Writes that were applied.
    pub(crate) writes: usize,
    /// Successful reads in consistent mode.
    pub(crate) reads: usize,
    /// Successful reads that relied on the leader's lease.
    pub(crate) leased: usize,
    pub(crate) rejected: usize,
    /// Writes with an unknown outcome.
    pub(crate) unknown: usize,
    /// Reads without a response.
    pub(crate) unanswered: usize,
}

impl History {
    fn events(&self) -> MutexGuard<'_, Vec<Event>> {
        self.0.lock().unwrap()
    }

    /// Records the invocation of an operation and returns its number.
    pub(crate) fn record_call(&self, operation: Operation, client: usize) -> usize {
        let mut events = self.events();
        events.push(Event::Called(operation, client));
        events.len() - 1
    }

    /// Records that the client received a response or gave up.
    pub(crate) fn record_outcome(&self, number: usize, outcome: OperationOutcome) {
        self.events().push(Event::Completed(number, outcome));
    }

    /// Returns whether clients must move on to the next key.
    fn is_full(&self) -> bool {
        let events = self.events();
        let is_call = |event: &&Event| matches!(event, Event::Called(..));
        let is_unknown_write = |event: &&Event| match event {
            Event::Completed(number, OperationOutcome::Unknown) => is_write(&events, *number),
            _ => false,
        };
        events.iter().filter(is_call).count() >= MAX_OPERATIONS
            || events.iter().filter(is_unknown_write).count() >= MAX_UNKNOWN
    }

    /// Picks a random operation. No port is registered twice.
    fn random_operation(&self, random: &mut StdRng) -> Operation {
        // The history grows with every call, so its length gives a new port each time.
        let port = u16::try_from(self.events().len() + 1)
            .expect("a key is retired long before ports run out");
        match random.random_range(0..10) {
            0..3 => Operation::Register(port),
            3 => Operation::Deregister,
            4..8 => Operation::Read,
            _ => Operation::ReadLeased,
        }
    }

    /// Adds the completed operations of this key to `counts`.
    fn count(&self, counts: &mut OperationCounts) {
        counts.keys += 1;
        let events = self.events();
        for event in events.iter() {
            let Event::Completed(number, outcome) = *event else {
                continue;
            };
            let write = is_write(&events, number);
            match outcome {
                OperationOutcome::Done => counts.writes += 1,
                OperationOutcome::Saw(_) if is_leased(&events, number) => counts.leased += 1,
                OperationOutcome::Saw(_) => counts.reads += 1,
                OperationOutcome::Rejected => counts.rejected += 1,
                OperationOutcome::Unknown if write => counts.unknown += 1,
                OperationOutcome::Unknown => counts.unanswered += 1,
            }
        }
    }

    /// Checks that some sequential order of the operations explains every response. Lease-based
    /// reads are included only if `include_leased` is true.
    ///
    /// # Errors
    /// Returns the shortest non-linearizable prefix of the history, without the operations that are
    /// irrelevant to the violation.
    pub(crate) fn check(&self, include_leased: bool) -> Result<(), Violation> {
        let events: Vec<_> = self.events().clone();
        let keep: BTreeSet<_> = (0..events.len())
            .filter(|number| include_leased || !is_leased(&events, *number))
            .collect();
        if is_linearizable(&events, &keep) {
            return Ok(());
        }

        // Reduce the history to what a person needs in order to see the violation.
        let shortest = (1..=events.len()).find(|end| !is_linearizable(&events[..*end], &keep));
        let prefix = events[..shortest.unwrap_or(events.len())].to_vec();
        Err(Violation { keep: shrink(&prefix, keep), events: prefix })
    }
}

/// Returns the operation with this number, or `None` if the event at that position is not a call.
fn operation(events: &[Event], number: usize) -> Option<Operation> {
    match events.get(number) {
        Some(Event::Called(operation, _)) => Some(*operation),
        _ => None,
    }
}

fn is_write(events: &[Event], number: usize) -> bool {
    operation(events, number).is_some_and(|operation| operation.written_value().is_some())
}

fn is_leased(events: &[Event], number: usize) -> bool {
    operation(events, number) == Some(Operation::ReadLeased)
}

/// One register, for the checker.
struct Register;

/// An operation as the checker sees it.
#[derive(Clone, Copy, Debug)]
enum Step {
    Write(Option<u16>),
    Read(Option<u16>),
}

impl Specification for Register {
    type State = Option<u16>;
    type Operation = Step;

    fn init() -> Self::State {
        None
    }

    /// Returns whether `step` is valid in `state`, and the state after the step.
    fn apply(step: &Step, state: &Self::State) -> (bool, Self::State) {
        match step {
            Step::Write(to) => (true, *to),
            Step::Read(value) => (value == state, *state),
        }
    }
}

/// Returns the values observed by the reads whose operation numbers are in `keep`.
fn observed_values(events: &[Event], keep: &BTreeSet<usize>) -> BTreeSet<Option<u16>> {
    let value_read = |event: &Event| match event {
        Event::Completed(number, OperationOutcome::Saw(value)) if keep.contains(number) => {
            Some(*value)
        }
        _ => None,
    };
    events.iter().filter_map(value_read).collect()
}

/// Converts an operation for the checker, or returns `None` if the checker can do without it.
/// `observed` holds the values that reads have returned.
fn checker_step(
    operation: Operation,
    outcome: OperationOutcome,
    observed: &BTreeSet<Option<u16>>,
) -> Option<Step> {
    match (outcome, operation.written_value()) {
        (OperationOutcome::Saw(value), _) => Some(Step::Read(value)),
        (OperationOutcome::Done, Some(value)) => Some(Step::Write(value)),
        // A write with an unknown outcome can be omitted if no read observed its value. No read can
        // then follow it directly in a valid order, so removing it changes no read's result.
        (OperationOutcome::Unknown, Some(value)) if observed.contains(&value) => {
            Some(Step::Write(value))
        }
        _ => None,
    }
}

/// Checks linearizability of only the operations in `keep`.
fn is_linearizable(events: &[Event], keep: &BTreeSet<usize>) -> bool {
    let observed = observed_values(events, keep);
    // The outcomes, by operation number. An operation that has not ended stays unknown.
    let mut outcomes = vec![OperationOutcome::Unknown; events.len()];
    for event in events {
        if let Event::Completed(number, outcome) = event {
            outcomes[*number] = *outcome;
        }
    }
    let to_step = |number: usize| {
        if !keep.contains(&number) {
            return None;
        }
        checker_step(operation(events, number)?, outcomes[number], &observed)
    };

    // The checker pairs calls with responses by process ID. Each operation is a process of its own,
    // with the operation's number as the ID.
    let mut actions = Vec::new();
    let mut final_responses = Vec::new();
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Called(..) => {
                let Some(step) = to_step(position) else {
                    continue;
                };
                actions.push((position, Action::Call(step)));
                if outcomes[position] == OperationOutcome::Unknown {
                    final_responses.push((position, Action::Response(step)));
                }
            }
            // This operation's response is in `final_responses`.
            Event::Completed(_, OperationOutcome::Unknown) => {}
            Event::Completed(number, _) => {
                if let Some(step) = to_step(*number) {
                    actions.push((*number, Action::Response(step)));
                }
            }
        }
    }

    // Operations with an unknown outcome complete at the very end. The checker can then order them
    // after all reads, which is the same as never applying them.
    actions.append(&mut final_responses);
    actions.is_empty()
        || WGLChecker::<Register>::is_linearizable(todc_utils::History::from_actions(actions))
}

/// Shrinks a violation by removing reads and unobserved writes for as long as the violation
/// remains. Removing such operations cannot create a new violation. Returns the numbers of the
/// operations that are left.
fn shrink(events: &[Event], mut keep: BTreeSet<usize>) -> BTreeSet<usize> {
    for number in 0..events.len() {
        let Some(operation) = operation(events, number) else {
            continue;
        };
        let mut candidate = keep.clone();
        candidate.remove(&number);
        let irrelevant = match operation.written_value() {
            Some(value) => !observed_values(events, &candidate).contains(&value),
            None => true,
        };
        if irrelevant && !is_linearizable(events, &candidate) {
            keep = candidate;
        }
    }
    keep
}

/// A history that is not linearizable.
#[derive(Debug)]
pub(crate) struct Violation {
    events: Vec<Event>,
    /// The numbers of the operations that are relevant to the violation.
    keep: BTreeSet<usize>,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, event) in self.events.iter().enumerate() {
            match event {
                Event::Called(operation, client) if self.keep.contains(&position) => {
                    writeln!(
                        formatter,
                        "{position:4} client {client} calls {operation:?} (#{position})"
                    )?;
                }
                Event::Completed(number, outcome) if self.keep.contains(number) => {
                    writeln!(formatter, "{position:4}          #{number} ends: {outcome:?}")?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// A sequence of keys. Clients use each key until its history reaches `MAX_OPERATIONS` or
/// `MAX_UNKNOWN`, and then move on to the next.
#[derive(Debug)]
pub(crate) struct Keys {
    name: String,
    all: Mutex<Vec<Arc<History>>>,
}

impl Keys {
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), all: Mutex::new(Vec::new()) }
    }

    /// Returns the name and history of every key used so far.
    pub(crate) fn all(&self) -> Vec<(String, Arc<History>)> {
        let all = self.all.lock().unwrap();
        all.iter()
            .enumerate()
            .map(|(number, history)| (format!("{}-{number}", self.name), Arc::clone(history)))
            .collect()
    }

    /// Returns the name and history of the key in use. Moves on to a new key if that history is
    /// full.
    fn current(&self) -> (String, Arc<History>) {
        let mut all = self.all.lock().unwrap();
        if all.last().is_none_or(|last| last.is_full()) {
            all.push(Arc::default());
        }
        let last = all.last().expect("the list is not empty");
        (format!("{}-{}", self.name, all.len() - 1), Arc::clone(last))
    }
}

/// Runs the client `number`, which issues operations sequentially while `keep_running` returns
/// true. `execute` performs one operation on the key whose name it is given.
pub(crate) async fn client(
    number: usize,
    keys: &Keys,
    mut random: StdRng,
    keep_running: impl Fn() -> bool,
    execute: impl AsyncFn(&mut StdRng, &str, Operation) -> OperationOutcome,
) {
    while keep_running() {
        let (key, history) = keys.current();
        let operation = history.random_operation(&mut random);
        let operation_number = history.record_call(operation, number);
        let outcome = execute(&mut random, &key, operation).await;
        history.record_outcome(operation_number, outcome);
    }
}

/// Counts the operations that have ended so far.
pub(crate) fn count(keys: &[Keys]) -> OperationCounts {
    let mut counts = OperationCounts::default();
    for (_, history) in keys.iter().flat_map(Keys::all) {
        history.count(&mut counts);
    }
    counts
}

/// Checks a history without the lease-based reads first, and then with them. An error names the
/// kind of read that shows the violation.
fn check_both_read_modes(history: &History) -> Result<(), (&'static str, Violation)> {
    history.check(false).map_err(|violation| ("consistent", violation))?;
    history.check(true).map_err(|violation| ("leased", violation))
}

/// Checks every key, both with and without the lease-based reads. Returns the operation counts.
///
/// # Panics
/// Panics if a history is not linearizable or the search times out. The message says which kind of
/// read shows the violation.
pub(crate) fn assert_linearizable(keys: &[Keys]) -> OperationCounts {
    for (key, history) in keys.iter().flat_map(Keys::all) {
        // The search cannot be interrupted, so it runs on a thread that a timeout leaves behind.
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || {
            let checked = check_both_read_modes(&history);
            // The receiver is gone if the search has timed out.
            drop(sender.send(checked));
        });
        match receiver.recv_timeout(SEARCH_TIMEOUT) {
            Ok(Ok(())) => {}
            Ok(Err((read_mode, violation))) => {
                panic!(
                    "no order of the operations on {key} explains its {read_mode} reads:\n{violation}"
                )
            }
            Err(error) => panic!("no verdict on {key}: {error}"),
        }
    }
    count(keys)
}
