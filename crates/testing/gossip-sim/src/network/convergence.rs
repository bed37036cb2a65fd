//! Checks each member's view of the pool against the true state.

use anyhow::{Result, bail};

use herald_gossip::swim::SwimState;

use super::{Member, Network, index_of};

impl Network {
    /// Returns how often members have refuted a claim that they were suspect or dead.
    pub(crate) fn refutations(&self) -> u64 {
        let mut total = 0;
        for member in &self.members {
            let own_name = &member.swim.own().name;
            let own = member.swim.find(own_name).expect("every member knows itself");
            // Incarnations start at 1, and in the simulator only a refutation raises them.
            total += u64::from(own.incarnation) - 1;
        }
        total
    }

    /// Checks that every running member sees exactly the running members as alive.
    pub(crate) fn check_converged(&self) -> Result<()> {
        self.check_each_view(|state, is_running| (state == SwimState::Alive) == is_running)?;

        // The check above overlooks a running member that is missing from another member's table.
        let running = self.running_members().count();
        for member in self.running_members() {
            let seen_alive =
                member.swim.nodes().filter(|(_, state)| *state == SwimState::Alive).count();
            if seen_alive != running {
                let name = &member.swim.own().name;
                bail!("{name} sees {seen_alive} of {running} members as alive");
            }
        }
        Ok(())
    }

    /// Checks that no running member sees a stopped one as alive or suspect.
    pub(crate) fn check_deaths_detected(&self) -> Result<()> {
        self.check_each_view(|state, is_running| {
            is_running || !matches!(state, SwimState::Alive | SwimState::Suspect)
        })
    }

    /// Checks every entry in the member table of every running member. `is_correct` receives the
    /// listed state of a member, and whether that member is actually running.
    fn check_each_view(&self, is_correct: impl Fn(SwimState, bool) -> bool) -> Result<()> {
        for member in self.running_members() {
            for (node, state) in member.swim.nodes() {
                let is_running = self.is_running(index_of(node.address));
                if !is_correct(state, is_running) {
                    let observer = &member.swim.own().name;
                    let name = &node.name;
                    let truth = if is_running { "is running" } else { "is not running" };
                    bail!("{observer} sees {name}, which {truth}, as {state:?}");
                }
            }
        }
        Ok(())
    }

    fn running_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.running)
    }
}
