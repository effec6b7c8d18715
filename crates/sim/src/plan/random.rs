//! Draws faults at random.

use std::time::Duration;

use fastrand::Rng;

use super::{Backing, Discovery, Fault, Mode, Plan, PlannedFault, Scenario, fault_length, millis, pick};

/// How many faults a plan draws at most. Some do not apply to its cluster.
const DRAWS_MAX: usize = 500;

/// The time between faults that do not overlap. It covers a removal, a readmission and the claims that follow.
const CALM: Duration = Duration::from_secs(7);

impl Plan {
    /// A rollout is a series of joins and drains, in a burst or mostly in turn. Those are no failures, so it counts as one fault.
    pub(super) fn add_faults(&mut self, rng: &mut Rng, mut start: Duration, is_rollout: bool) {
        self.scenario = if is_rollout { Scenario::Rollout } else { Scenario::Random };
        let is_single = self.mode == Mode::Single && !is_rollout;
        let count = if is_single { pick(rng, [1, 1, 2]) } else { rng.usize(2..=6) };
        let rollout_gap = pick(rng, [0..150, 150..1_200]);
        let mut members: Vec<usize> = (0..self.nodes).collect();
        for _ in 0..DRAWS_MAX {
            rng.shuffle(&mut members);
            let Some(fault) = self.draw_fault(rng, &members) else { continue };
            let mut active = self.faults.iter().filter(|other| other.end >= start);
            let node = fault.restarted_node();
            match fault {
                _ if node.is_some() && active.any(|other| other.fault.restarted_node() == node) => continue,
                Fault::Join { node } => members.push(node),
                // Two of the first nodes stay, to hold the records.
                _ if is_rollout && !matches!(fault, Fault::Drain { node: 2.., .. }) => continue,
                Fault::Drain { node, returns: false } => members.retain(|member| *member != node),
                _ => {}
            }
            let end = start + if is_rollout { millis(rng, 20..3_000) } else { fault_length(rng) };
            self.faults.push(PlannedFault { start, end, fault });
            if self.faults.len() == count {
                return;
            }
            let gap = if is_rollout { rollout_gap.clone() } else { pick(rng, [0..200, 200..2_000, 2_000..5_000]) };
            start = if is_single { end + CALM } else { start + millis(rng, gap) };
        }
    }

    /// Returns a fault of the first `members`, or `None` if the kind that was drawn does not apply to this cluster.
    fn draw_fault(&self, rng: &mut Rng, members: &[usize]) -> Option<Fault> {
        let (node, other) = (members[0], members[1]);
        let (is_dynamic, has_registry) = (self.discovery != Discovery::Static, self.discovery == Discovery::Registry);
        let has_origin = self.groups.iter().any(|group| group.backing != Backing::None);
        let joiner = self.nodes + self.faults.iter().filter(|it| matches!(it.fault, Fault::Join { .. })).count();
        let may_shrink = is_dynamic && members.len() > self.min_members.max(2);
        Some(match rng.u8(..24) {
            0 | 1 => Fault::Delay { from: node, to: other, max: millis(rng, 100..2_500) },
            2 => Fault::Loss { node },
            3 | 4 => Fault::Cut { from: node, to: other },
            5 | 6 => Fault::Split { minority: (1 << node) | (u16::from(members.len() > 3 && rng.bool()) << other) },
            7..=10 => Fault::Crash { node, keeps_disk: rng.u8(..3) > 0, moves: is_dynamic && rng.u8(..3) == 0 },
            11 | 12 => Fault::Pause { node },
            // Two clocks stay within the 10 s that nodes accept (V2).
            13 => Fault::Skew { node, ms: rng.i64(-4_000..=4_000) },
            14 if is_dynamic => Fault::RegistryLag { node, by: millis(rng, 100..1_500) },
            15 if has_registry => Fault::RegistryCut { node },
            16 if has_registry => Fault::RegistryDown,
            17 if has_origin => Fault::OriginDown,
            18 if has_origin => Fault::OriginLate,
            19 | 20 if is_dynamic && joiner < self.nodes_max() => Fault::Join { node: joiner },
            21..=23 => Fault::Drain { node, returns: !may_shrink || rng.bool() },
            _ => return None,
        })
    }
}
