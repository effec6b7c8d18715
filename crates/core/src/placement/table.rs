//! [`SlotTable`]: assigns slots to members.
//!
//! Each (slot, member) pair has a cost derived from a hash ([`score`](super::score)). Conceptually, the pairs are
//! visited cheapest first, and the member gets the slot unless the slot is taken or the member is full. A member is
//! full at [`SHARE_PERCENT_MAX`] percent of its fair share, which keeps the load even. A member that joins or leaves
//! moves few slots besides its own. (Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads", SODA
//! 2018, propose such a cap, but skip full members in a fixed order.)
//!
//! Sorting all pairs would be slow and use a lot of memory, so the code uses deferred acceptance (Gale and Shapley,
//! "College Admissions and the Stability of Marriage", 1962). Each slot proposes to the best member that would accept
//! it, and a full member drops its costliest slot for a cheaper one. Slots and members rank pairs identically, so the
//! stable matching is unique and equals the result of sorting.

use std::{collections::BinaryHeap, sync::OnceLock};

use super::{
    SLOT_COUNT, Slot,
    score::{Cost, MemberScorer},
};
use crate::types::MEMBERS_MAX;

/// Cap on a member's slots, as a percentage of its fair share (rounded up to whole slots). A lower cap moves more slots
/// on membership changes; a higher one spreads load less evenly.
pub const SHARE_PERCENT_MAX: u64 = 102;

/// Marks an unowned slot in the owner table.
const NO_OWNER: u16 = u16::MAX;
const _: () = assert!(MEMBERS_MAX < NO_OWNER as usize);

/// Maps each slot to its owner, and to the stand-in that serves it while the owner is unreachable.
///
/// The table depends only on the members' names and weights, not on the machine or the order of the list.
///
/// # Examples
///
/// ```
/// use larder_core::placement::{Slot, SlotTable};
///
/// let table = SlotTable::new(&[("big", 2), ("small", 1), ("idle", 0)]);
/// let reversed = SlotTable::new(&[("idle", 0), ("small", 1), ("big", 2)]);
/// assert!(Slot::all().all(|slot| table.owner(slot) == reversed.owner(slot).map(|i| 2 - i)));
/// assert!(table.slots_of(0).len() > table.slots_of(1).len());
/// assert!(table.slots_of(2).is_empty());
/// ```
#[derive(Debug)]
pub struct SlotTable {
    owners: Box<[u16]>,
    shares: Box<[MemberSlots]>,
    /// Members with a nonzero weight, sorted by name.
    candidates: Box<[Candidate]>,
}

/// The slots owned by one member.
#[derive(Debug, Default)]
struct MemberSlots {
    /// Sorted in ascending order.
    slots: Box<[Slot]>,
    /// For each of `slots`, the member that serves it while the owner is unreachable. Computed on first use.
    stand_ins: OnceLock<Box<[u16]>>,
}

#[derive(Clone, Debug)]
struct Candidate {
    name: Box<str>,
    weight: u32,
    /// Index in the member list.
    member_index: u16,
}

impl SlotTable {
    /// Computes the table from the members' unique names and their weights. Takes 2 to 3 ms for 10 members, 15 ms for
    /// 100 and 150 ms for 1,000.
    ///
    /// # Panics
    ///
    /// If there are more than [`MEMBERS_MAX`] members.
    #[must_use]
    pub fn new(members: &[(&str, u32)]) -> Self {
        assert!(members.len() <= MEMBERS_MAX, "{} members: the limit is {MEMBERS_MAX}", members.len());
        let mut candidates: Vec<Candidate> = (0..)
            .zip(members)
            .filter(|(_, (_, weight))| *weight > 0)
            .map(|(member_index, (name, weight))| Candidate { name: (*name).into(), weight: *weight, member_index })
            .collect();
        candidates.sort_by(|a, b| a.name.cmp(&b.name));
        let owners = assign(&candidates);
        let mut slots = vec![Vec::new(); members.len()];
        for (slot, &owner) in Slot::all().zip(&owners) {
            if owner != NO_OWNER {
                slots[usize::from(owner)].push(slot);
            }
        }
        let share = |slots: Vec<Slot>| MemberSlots { slots: slots.into(), stand_ins: OnceLock::new() };
        Self { owners, shares: slots.into_iter().map(share).collect(), candidates: candidates.into() }
    }

    /// Returns the member index of the slot's owner, or `None` if all weights are zero. Costs one array lookup.
    #[inline]
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<usize> {
        decode_owner(self.owners[usize::from(slot.number())])
    }

    /// Returns the index of the member that serves `slot` while its owner is unreachable: the one that would own it if
    /// the owner left. Returns `None` if all other weights are zero.
    ///
    /// The first call for each owner computes and caches a table, which takes as long as [`SlotTable::new`].
    #[must_use]
    pub fn stand_in(&self, slot: Slot) -> Option<usize> {
        let owner = self.owner(slot)?;
        let share = &self.shares[owner];
        let stand_ins = share.stand_ins.get_or_init(|| {
            let others: Vec<Candidate> =
                self.candidates.iter().filter(|other| usize::from(other.member_index) != owner).cloned().collect();
            let owners = assign(&others);
            share.slots.iter().map(|slot| owners[usize::from(slot.number())]).collect()
        });
        let index = share.slots.binary_search(&slot).ok()?;
        decode_owner(stand_ins[index])
    }

    /// Returns true if the [`stand_in`](Self::stand_in) table for this slot is already computed.
    #[must_use]
    pub fn knows_stand_in(&self, slot: Slot) -> bool {
        self.owner(slot).is_none_or(|owner| self.shares[owner].stand_ins.get().is_some())
    }

    /// Returns the slots owned by the member at the given index, in order.
    ///
    /// # Panics
    ///
    /// If there is no such member.
    #[must_use]
    pub fn slots_of(&self, member_index: usize) -> &[Slot] {
        &self.shares[member_index].slots
    }
}

#[inline]
fn decode_owner(owner: u16) -> Option<usize> {
    (owner != NO_OWNER).then_some(usize::from(owner))
}

/// A member's state during slot assignment.
struct MemberBin {
    scorer: MemberScorer,
    slots_max: usize,
    /// The slots assigned so far, costliest first.
    slots: BinaryHeap<(Cost, Slot)>,
    /// The costliest slot, once the bin is full. A full bin accepts only cheaper slots.
    limit: Option<(Cost, Slot)>,
}

impl MemberBin {
    fn would_accept(&self, cost: Cost, slot: Slot) -> bool {
        self.limit.is_none_or(|limit| (cost, slot) < limit)
    }

    /// Adds a slot. If the bin was full, evicts and returns its costliest slot.
    fn accept(&mut self, cost: Cost, slot: Slot) -> Option<Slot> {
        self.slots.push((cost, slot));
        let evicted = if self.slots.len() > self.slots_max { self.slots.pop() } else { None };
        if self.slots.len() == self.slots_max {
            self.limit = self.slots.peek().copied();
        }
        evicted.map(|(_, slot)| slot)
    }
}

/// Computes the owner of each slot. `candidates` must be sorted by name, which breaks ties in cost.
fn assign(candidates: &[Candidate]) -> Box<[u16]> {
    #[cfg(feature = "simulation")]
    return crate::support::simulation::compute_once(candidates, match_slots);
    #[cfg(not(feature = "simulation"))]
    match_slots(candidates)
}

fn match_slots(candidates: &[Candidate]) -> Box<[u16]> {
    let mut owners = vec![NO_OWNER; usize::from(SLOT_COUNT)].into_boxed_slice();
    let mut bins = empty_bins(candidates);
    if bins.is_empty() {
        return owners;
    }
    for slot in Slot::all() {
        let mut free = Some(slot);
        while let Some(slot) = free {
            // Total capacity exceeds the number of slots, so some bin always has room.
            let Some((best, cost)) = cheapest_bin(&bins, slot) else { break };
            free = bins[best].accept(cost, slot);
        }
    }
    for (bin, candidate) in bins.iter().zip(candidates) {
        for (_, slot) in &bin.slots {
            owners[usize::from(slot.number())] = candidate.member_index;
        }
    }
    owners
}

fn empty_bins(candidates: &[Candidate]) -> Vec<MemberBin> {
    let weights = || candidates.iter().map(|candidate| candidate.weight);
    let weight_min = weights().min().unwrap_or(1);
    let weight_sum: u64 = weights().map(u64::from).sum();
    let bin = |candidate: &Candidate| MemberBin {
        scorer: MemberScorer::new(&candidate.name, candidate.weight, weight_min),
        slots_max: slots_max(candidate.weight, weight_sum),
        slots: BinaryHeap::new(),
        limit: None,
    };
    candidates.iter().map(bin).collect()
}

/// Returns the cap on a member's slots. This cannot overflow: the numerator needs 14 + 7 + 32 bits and the denominator
/// 7 + 44.
fn slots_max(weight: u32, weight_sum: u64) -> usize {
    let slots = (u64::from(SLOT_COUNT) * SHARE_PERCENT_MAX * u64::from(weight)).div_ceil(100 * weight_sum);
    slots.min(u64::from(SLOT_COUNT)) as usize
}

/// Returns the cheapest bin that would accept `slot`, and its cost.
fn cheapest_bin(bins: &[MemberBin], slot: Slot) -> Option<(usize, Cost)> {
    let mut best = None;
    let mut cost_min = Cost::MAX;
    for (index, bin) in bins.iter().enumerate() {
        let cost = bin.scorer.cost(slot);
        if cost < cost_min && bin.would_accept(cost, slot) {
            best = Some((index, cost));
            cost_min = cost;
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: usize) -> Vec<String> {
        (0..count).map(|number| format!("node-{number}")).collect()
    }

    fn equal_weight_table(names: &[String]) -> SlotTable {
        SlotTable::new(&names.iter().map(|name| (name.as_str(), 1)).collect::<Vec<_>>())
    }

    /// Counts the slots whose owner differs. One member list must be a prefix of the other.
    fn count_moved(one: &SlotTable, other: &SlotTable) -> f64 {
        Slot::all().filter(|&slot| one.owner(slot) != other.owner(slot)).count() as f64
    }

    #[test]
    fn shares_are_even_and_few_slots_move_when_a_node_joins_or_leaves() {
        let names = names(101);
        let mut before = equal_weight_table(&names[..1]);
        // Each step covers both a join and, in reverse, a departure.
        for count in 2..=101_usize {
            let table = equal_weight_table(&names[..count]);
            let mean = f64::from(SLOT_COUNT) / count as f64;
            let max = (0..count).map(|member_index| table.slots_of(member_index).len()).max().unwrap_or(0);
            assert!(max as f64 / mean <= 1.03, "{count} nodes: {max} slots at one of them");
            let moved = count_moved(&before, &table);
            assert!(moved <= 1.6 * mean, "{count} nodes: {moved} slots moved for the last of them");
            before = table;
        }
    }

    #[test]
    fn removing_a_middle_member_moves_few_slots() {
        let names = names(12);
        let all = equal_weight_table(&names);
        for removed in 0..names.len() {
            let rest: Vec<String> =
                names.iter().enumerate().filter(|(i, _)| *i != removed).map(|(_, n)| n.clone()).collect();
            let table = equal_weight_table(&rest);
            let index_before = |member_index: usize| member_index + usize::from(member_index >= removed);
            let moved = Slot::all().filter(|&slot| all.owner(slot) != table.owner(slot).map(index_before)).count();
            assert!(moved as f64 <= 1.6 * f64::from(SLOT_COUNT) / 12.0, "{moved} slots moved for {removed}");
        }
    }

    #[test]
    fn the_order_of_the_list_makes_no_difference() {
        let mut random = fastrand::Rng::with_seed(7);
        let mut members: Vec<(String, u32)> = names(9).into_iter().zip([1, 3, 0, 2, 2, 7, 1, 1, 5]).collect();
        let by_name = |members: &[(String, u32)]| -> Vec<Option<String>> {
            let list: Vec<(&str, u32)> = members.iter().map(|(name, weight)| (name.as_str(), *weight)).collect();
            let table = SlotTable::new(&list);
            let name = |member_index: Option<usize>| member_index.map(|member_index| members[member_index].0.clone());
            Slot::all().flat_map(|slot| [name(table.owner(slot)), name(table.stand_in(slot))]).collect()
        };
        let expected = by_name(&members);
        for _ in 0..5 {
            random.shuffle(&mut members);
            assert_eq!(by_name(&members), expected);
        }
    }

    #[test]
    fn cost_ties_are_broken_by_name() {
        // Extreme weight ratios make costs coarse enough to produce a tie.
        let slot = Slot::new(11_378).unwrap();
        let (one, other) = (MemberScorer::new("n61", u32::MAX, 1), MemberScorer::new("n94", u32::MAX, 1));
        assert_eq!(one.cost(slot), other.cost(slot));
        let members = [("n61", u32::MAX), ("n94", u32::MAX), ("small", 1)];
        assert_eq!(SlotTable::new(&members).owner(slot), Some(0));
        assert_eq!(SlotTable::new(&[members[2], members[1], members[0]]).owner(slot), Some(2));
    }

    /// All versions must compute the same table, or a rolling upgrade would split the cluster. The expected digests
    /// come from a separate implementation that sorts all pairs.
    #[test]
    fn table_matches_golden_digests() {
        let digest = |members: &[(&str, u32)]| {
            let table = SlotTable::new(members);
            let owners: Vec<u8> =
                Slot::all().flat_map(|slot| (table.owner(slot).unwrap() as u16).to_be_bytes()).collect();
            crc::Crc::<u64>::new(&crc::CRC_64_XZ).checksum(&owners)
        };
        assert_eq!(digest(&[("a", 1), ("b", 1), ("c", 1)]), 0x79b6_de60_c56a_55fc);
        assert_eq!(
            digest(&[("10.0.0.1:5274", 1), ("10.0.0.2:5274", 2), ("10.0.0.3:5274", 100), ("ü", 3)]),
            0x8cd5_a290_59be_abf4
        );
        let names = names(50);
        assert_eq!(digest(&names.iter().map(|name| (name.as_str(), 1)).collect::<Vec<_>>()), 0xb1fb_3906_9cf3_f59d);
    }

    #[test]
    fn slot_share_is_proportional_to_weight() {
        let members = [("a", 1), ("b", 2), ("c", 3), ("d", 10), ("e", 84)];
        let table = SlotTable::new(&members);
        for (member_index, (name, weight)) in members.into_iter().enumerate() {
            let fair = f64::from(SLOT_COUNT) * f64::from(weight) / 100.0;
            let slots = table.slots_of(member_index).len() as f64;
            assert!(slots <= fair * 1.02 + 1.0 && slots >= fair * 0.85, "{name}: {slots} of {fair}");
        }
    }

    #[test]
    fn scaling_all_weights_changes_nothing() {
        let table = SlotTable::new(&[("a", 1), ("b", 2), ("c", 3)]);
        for factor in [2, 3, 1_000, u32::MAX / 3] {
            let scaled = SlotTable::new(&[("a", factor), ("b", 2 * factor), ("c", 3 * factor)]);
            assert_eq!(count_moved(&table, &scaled), 0.0, "{factor}");
        }
    }

    #[test]
    fn most_slots_go_to_their_cheapest_member() {
        let names = names(10);
        let table = equal_weight_table(&names);
        let scorers: Vec<MemberScorer> = names.iter().map(|name| MemberScorer::new(name, 1, 1)).collect();
        let favourite = |slot| (0..10).min_by_key(|&member_index: &usize| scorers[member_index].cost(slot));
        let preferred_count = Slot::all().filter(|&slot| table.owner(slot) == favourite(slot)).count();
        assert!(preferred_count > 15_700, "{preferred_count}");
    }

    #[test]
    fn assignment_is_a_stable_matching() {
        let names = names(7);
        let table = equal_weight_table(&names);
        let scorers: Vec<MemberScorer> = names.iter().map(|name| MemberScorer::new(name, 1, 1)).collect();
        let full = slots_max(1, 7);
        for (member_index, scorer) in scorers.iter().enumerate() {
            let slots = table.slots_of(member_index);
            assert!(slots.len() <= full);
            let costliest = slots.iter().map(|&slot| scorer.cost(slot)).max().unwrap();
            let would_accept = |cost| slots.len() < full || cost < costliest;
            for slot in Slot::all() {
                let cost = scorer.cost(slot);
                let owner_cost = scorers[table.owner(slot).unwrap()].cost(slot);
                assert!(cost >= owner_cost || !would_accept(cost), "{slot} and {}", names[member_index]);
            }
        }
    }

    #[test]
    fn the_stand_in_is_the_owner_in_the_table_without_the_owner() {
        let members = [("a", 1), ("b", 2), ("c", 3), ("d", 1)];
        let table = SlotTable::new(&members);
        for removed in 0..members.len() {
            let mut others = members;
            others[removed].1 = 0;
            let without = SlotTable::new(&others);
            assert!(!table.slots_of(removed).is_empty());
            assert!(!table.knows_stand_in(table.slots_of(removed)[0]), "stand-ins are computed lazily per owner");
            for &slot in table.slots_of(removed) {
                assert_eq!(table.stand_in(slot), without.owner(slot));
                assert!(table.knows_stand_in(slot));
            }
        }
    }

    #[test]
    fn every_slot_is_listed_with_its_owner_and_nowhere_else() {
        let table = equal_weight_table(&names(6));
        let listed: usize = (0..6).map(|member_index| table.slots_of(member_index).len()).sum();
        assert_eq!(listed, usize::from(SLOT_COUNT));
        for member_index in 0..6 {
            assert!(table.slots_of(member_index).is_sorted());
            assert!(table.slots_of(member_index).iter().all(|&slot| table.owner(slot) == Some(member_index)));
        }
    }

    #[test]
    fn members_with_zero_weight_own_no_slots() {
        let slot = Slot::of("users", b"42");
        for members in [&[][..], &[("a", 0)], &[("a", 0), ("b", 0)]] {
            let table = SlotTable::new(members);
            assert_eq!((table.owner(slot), table.stand_in(slot)), (None, None));
        }
        let alone = SlotTable::new(&[("idle", 0), ("alone", 9)]);
        assert!(Slot::all().all(|slot| alone.owner(slot) == Some(1) && alone.stand_in(slot).is_none()));
    }

    #[test]
    fn slot_cap_is_102_percent_of_the_fair_share_rounded_up() {
        assert_eq!(slots_max(1, 3), 5_571);
        assert_eq!(slots_max(1, MEMBERS_MAX as u64), 5);
        assert_eq!(slots_max(u32::MAX, u64::from(u32::MAX)), usize::from(SLOT_COUNT));
        assert_eq!(slots_max(1, MEMBERS_MAX as u64 * u64::from(u32::MAX)), 1);
    }
}
