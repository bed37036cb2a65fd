//! Schedules check runs and handles their results.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use herald_health::{Input, Mechanism, Report};
use herald_types::{CheckId, ServiceId};

use super::super::turns::{Start, Weight};
use super::Core;

/// The minimum interval between the first runs of two checks.
const FIRST_RUNS_APART: Duration = Duration::from_millis(20);

/// Lets new checks run immediately, so that new services are discoverable quickly, but at most 50
/// per second, since there may be thousands at startup.
#[derive(Debug, Default)]
pub(super) struct FirstRuns {
    next: Option<Instant>,
}

impl FirstRuns {
    /// Reserves a start time for a new check, or returns `None` if that would not precede its first
    /// scheduled run.
    fn take(&mut self, now: Instant, turn: Instant) -> Option<Instant> {
        let at = self.next.map_or(now, |next| next.max(now));
        (at < turn).then(|| {
            self.next = Some(at + FIRST_RUNS_APART);
            at
        })
    }
}

impl Core {
    /// Returns whether any runs of this class are queued.
    pub(crate) fn has_turns(&self, weight: Weight) -> bool {
        self.turns.has(weight)
    }

    /// Takes the next run to start.
    pub(crate) fn take_turn(&mut self, weight: Weight) -> Option<Start> {
        let turn = self.turns.pop(weight)?;
        let definition = Arc::clone(&self.state.check(&turn.id)?.definition);
        let octets_max = definition
            .limits(self.limits.output_octets_max)
            .output_octets_max;
        Some(Start {
            turn,
            definition,
            octets_max,
        })
    }

    /// Records the end of a run; `report` is `None` if it had no result. A run that is no longer
    /// current is ignored.
    pub(crate) fn end_run(
        &mut self,
        now: Instant,
        id: &CheckId,
        number: u64,
        report: Option<Report>,
    ) {
        let machine = self.machines.get_mut(id);
        let Some(machine) = machine.filter(|_| self.turns.end(id, number)) else {
            return;
        };
        let actions = machine.handle(now, report.map_or(Input::Abandoned, Input::Finished));
        self.wind(id);
        if let Some(report) = actions.report {
            self.show(now, id, report);
        }
    }

    /// Queues a run that is due.
    pub(super) fn queue(&mut self, now: Instant, id: &CheckId, due: Instant) {
        let Some(local) = self.state.check(id) else {
            return;
        };
        let weight = if local.definition.mechanism.is_heavy() {
            Weight::Heavy
        } else {
            Weight::Light
        };
        // If the queue is full, skip this run so that the check is scheduled again.
        if !self.turns.push(id, weight, due)
            && let Some(machine) = self.machines.get_mut(id)
        {
            machine.handle(now, Input::Abandoned);
        }
    }

    /// Schedules a check at a random offset within its interval. A critical check, whose service is
    /// not discoverable, also runs as soon as [`FirstRuns`] allows. An alias only reads state, so
    /// it starts immediately.
    pub(super) fn begin(&mut self, now: Instant, id: &CheckId, mechanism: &Mechanism) {
        self.turns.cancel(id);
        let interval = mechanism.interval().unwrap_or_default();
        let delay = match mechanism {
            Mechanism::Alias { .. } => Duration::ZERO,
            _ => interval.mul_f64(self.random.random()),
        };
        if let Some(machine) = self.machines.get_mut(id) {
            machine.begin(now, delay);
            // A service that registers its check as passing may not be ready for it yet.
            if machine.is_critical()
                && !delay.is_zero()
                && let Some(at) = self.first_runs.take(now, now + delay)
            {
                machine.begin_early(at);
            }
        }
    }

    /// Wakes the aliases that watch this check.
    pub(super) fn stir_about(&mut self, now: Instant, id: &CheckId) {
        let Some(local) = self.state.check(id) else {
            return;
        };
        let is_alias = matches!(local.definition.mechanism, Mechanism::Alias { .. });
        match local.check.service_id.clone() {
            // Aliases ignore node-level aliases.
            None if is_alias => {}
            owner => self.stir(now, owner.as_ref()),
        }
    }

    /// Wakes the aliases that watch `service`, or the node.
    pub(super) fn stir(&mut self, now: Instant, service: Option<&ServiceId>) {
        for id in self.followers.of(service) {
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.hurry(now);
                self.wind(&id);
            }
        }
    }
}
