//! Checks each member's view of the pool against the true state.

use herald_gossip::swim::SwimState;

use super::{Member, Network, index_of};

impl Network {
    /// Returns how often members have refuted a claim that they were suspect or dead.
    pub(crate) fn refutations(&self) -> u64 {
        let refutations_by = |member: &Member| {
            let incarnation = member.swim.find(&member.swim.own().name).map(|(.., i)| i);
            // Incarnations start at 1, and in the simulator only a refutation raises them.
            u64::from(incarnation.expect("every member knows itself")) - 1
        };
        self.members.iter().map(refutations_by).sum()
    }

    /// Checks that every running member sees exactly the running members as alive.
    pub(crate) fn check_converged(&self) -> Result<(), String> {
        let running = self.members.iter().filter(|member| member.running).count();
        self.check_each_view(|_, state, running| (state == SwimState::Alive) == running)?;
        // The check above overlooks a running member that is missing from another member's table.
        for member in self.members.iter().filter(|member| member.running) {
            let seen_alive =
                member.swim.nodes().filter(|(_, state)| *state == SwimState::Alive).count();
            if seen_alive != running {
                let name = &member.swim.own().name;
                return Err(format!("{name} sees {seen_alive} of {running} members as alive"));
            }
        }
        Ok(())
    }

    /// Checks that no running member sees a stopped one as alive or suspect.
    pub(crate) fn check_deaths_detected(&self) -> Result<(), String> {
        self.check_each_view(|_, state, running| {
            running || !matches!(state, SwimState::Alive | SwimState::Suspect)
        })
    }

    /// Checks every entry in the member table of every running member. `is_correct` receives the
    /// index of the listed member, its listed state, and whether it is actually running.
    fn check_each_view(
        &self,
        is_correct: impl Fn(usize, SwimState, bool) -> bool,
    ) -> Result<(), String> {
        for member in self.members.iter().filter(|member| member.running) {
            for (node, state) in member.swim.nodes() {
                let index = index_of(node.address);
                let running = self.members[index].running;
                if !is_correct(index, state, running) {
                    let (own, name) = (&member.swim.own().name, &node.name);
                    let what = if running { "is running" } else { "is not running" };
                    return Err(format!("{own} sees {name}, which {what}, as {state:?}"));
                }
            }
        }
        Ok(())
    }
}
