//! Schedules check runs and handles their results. A run is one execution of a check.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use herald_health::{CheckInput, CheckKind, CheckResult};
use herald_types::{CheckId, ServiceId};

use super::super::scheduler::{RunClass, RunJob};
use super::Core;

impl Core {
    /// Returns whether any runs of this class are queued.
    pub(crate) fn has_queued_runs(&self, class: RunClass) -> bool {
        self.run_queue.has_queued(class)
    }

    /// Takes the next run to start.
    pub(crate) fn take_run(&mut self, class: RunClass) -> Option<RunJob> {
        let scheduled = self.run_queue.pop(class)?;
        let definition = Arc::clone(&self.state.check(&scheduled.id)?.definition);
        let limits = definition.limits(self.limits.max_output_bytes);
        Some(RunJob {
            is_from_file: self.files.defines_check(&scheduled.id),
            run: scheduled,
            definition,
            max_output_bytes: limits.max_output_bytes,
        })
    }

    /// Records the end of a run; `report` is `None` if it had no result. The run is ignored if
    /// `number` is not that of the check's current run, because the check was replaced or removed.
    pub(crate) fn finish_run(
        &mut self,
        now: Instant,
        id: &CheckId,
        number: u64,
        report: Option<CheckResult>,
    ) {
        let Some(machine) = self.machines.get_mut(id) else {
            return;
        };
        let is_current_run = self.run_queue.finish(id, number);
        if !is_current_run {
            return;
        }

        let input = match report {
            Some(report) => CheckInput::Finished(report),
            None => CheckInput::Abandoned,
        };
        let actions = machine.handle(now, input);
        self.reset_timer(id);
        if let Some(report) = actions.report {
            self.record_result(now, id, report);
        }
    }

    /// Queues a run that is due.
    pub(super) fn enqueue_run(&mut self, now: Instant, id: &CheckId, due: Instant) {
        let Some(local) = self.state.check(id) else {
            return;
        };
        let class =
            if local.definition.kind.spawns_process() { RunClass::Heavy } else { RunClass::Light };
        let is_queued = self.run_queue.push(id, local.service_name.as_ref(), class, due);
        // If the queue is full, report the run as abandoned, so that the check's state machine
        // schedules the next one.
        if !is_queued && let Some(machine) = self.machines.get_mut(id) {
            machine.handle(now, CheckInput::Abandoned);
        }
    }

    /// Schedules a check at a random offset within its interval.
    ///
    /// A critical check keeps its service from being discovered, so it also gets an early run, as
    /// soon as `FirstRunLimiter` allows. An alias check, which mirrors the health of another
    /// service or node, starts immediately because it only reads state.
    pub(super) fn schedule(&mut self, now: Instant, id: &CheckId, kind: &CheckKind) {
        // A run in flight belongs to the previous definition.
        self.run_queue.cancel(id);
        let interval = kind.interval().unwrap_or_default();
        let delay = match kind {
            CheckKind::Alias { .. } => Duration::ZERO,
            _ => interval.mul_f64(self.random.random()),
        };
        let Some(machine) = self.machines.get_mut(id) else {
            return;
        };
        machine.start_schedule(now, delay);

        // Only critical checks run early: a service that registers its check as passing may not be
        // ready to be checked yet.
        if !machine.is_critical() || delay.is_zero() {
            return;
        }
        if let Some(start) = self.first_runs.reserve(now, now + delay) {
            machine.schedule_early_run(start);
        }
    }

    /// Wakes the alias checks that watch this check, so that they run now.
    pub(super) fn wake_aliases_of_check(&mut self, now: Instant, id: &CheckId) {
        let Some(local) = self.state.check(id) else {
            return;
        };
        let is_alias = matches!(local.definition.kind, CheckKind::Alias { .. });
        let owner = local.check.service_id.clone();
        // No alias check watches an alias check of the node, so none needs to be woken.
        if is_alias && owner.is_none() {
            return;
        }
        self.wake_aliases(now, owner.as_ref());
    }

    /// Wakes the alias checks that watch `service`. `None` stands for a change of a node check,
    /// which wakes all alias checks that watch this node or one of its services.
    pub(super) fn wake_aliases(&mut self, now: Instant, service: Option<&ServiceId>) {
        for id in self.aliases.watching(service) {
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.run_now(now);
                self.reset_timer(&id);
            }
        }
    }
}
