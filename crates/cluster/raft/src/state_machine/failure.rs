//! Turns any failure to apply a command, even a panic, into an error that names its log entry.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use herald_store::{Command, CorruptState};
use herald_types::Index;

/// Runs `apply` on the commands. `apply` must apply each command before it takes the next from the
/// iterator, because a panic is blamed on the command that was taken last.
///
/// # Errors
/// `apply` has failed or panicked. Its state must not be used again.
pub(super) fn apply_guarded<T>(
    commands: Vec<(Index, Command)>,
    apply: impl FnOnce(&mut dyn Iterator<Item = (Index, Command)>) -> Result<T, CorruptState>,
) -> Result<T, CorruptState> {
    let first = commands.first().map_or(Index::ZERO, |(index, _)| *index);

    // Track which entry is being applied, so that a panic can be attributed to it.
    let current = Cell::new(first);
    let mut remaining = commands.into_iter();
    let mut commands = std::iter::from_fn(|| {
        let next = remaining.next();
        // After the last command, `apply` publishes all changes together. Any command may be the
        // cause of a panic there, so the error names the first.
        current.set(next.as_ref().map_or(first, |(index, _)| *index));
        next
    });

    let Ok(result) = catch_unwind(AssertUnwindSafe(|| apply(&mut commands))) else {
        // The panic hook has already printed the message.
        return Err(CorruptState {
            index: current.get(),
            what: "applying this entry has caused a panic".to_owned(),
        });
    };
    result
}

/// What to do about an entry that cannot be applied.
pub(super) const REMEDY: &str = "run the newest release that this cluster has run. If this is that \
    release and a majority of the servers is working, move the directory raft in the data directory \
    away: the server then gets everything from the others. If all servers fail at this entry, see \
    -discard-from in `herald operator raft recover -h`";

#[cfg(test)]
mod tests {
    use super::*;

    fn entries_4_to_8() -> Vec<(Index, Command)> {
        let empty = || Command::new(0, Vec::<herald_store::Operation>::new());
        (4..9).map(|index| (Index(index), empty())).collect()
    }

    #[test]
    fn panic_becomes_an_error_that_names_the_entry() {
        let applied = apply_guarded(entries_4_to_8(), |commands| {
            commands.for_each(|(index, _)| assert_ne!(index, Index(6)));
            Ok(())
        });
        assert_eq!(applied.unwrap_err().index, Index(6));
    }

    #[test]
    fn panic_after_the_last_command_names_the_first_entry() {
        let applied = apply_guarded(entries_4_to_8(), |commands| {
            // This takes all five commands and then panics on purpose.
            assert_eq!(commands.count(), 0, "publishing fails");
            Ok(())
        });
        assert_eq!(applied.unwrap_err().index, Index(4));
    }
}
