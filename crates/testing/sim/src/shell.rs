//! Lets the operator, who is a program, act on the machines.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::datacenter::Datacenter;

type Action = Box<dyn FnOnce(&mut Datacenter) + Send>;

/// A queue of actions that run between two ticks. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Shell(Arc<Mutex<Vec<Action>>>);

impl Shell {
    /// Runs `action` before the next tick, and returns its result.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut Datacenter) -> T + Send + 'static,
    ) -> T {
        let (sender, result) = oneshot::channel();
        self.0.lock().push(Box::new(|datacenter| drop(sender.send(action(datacenter)))));
        result.await.expect("every action runs")
    }

    /// Runs the queued actions.
    pub(crate) fn tick(&self, datacenter: &mut Datacenter) {
        let actions = std::mem::take(&mut *self.0.lock());
        for action in actions {
            action(datacenter);
        }
    }
}
