//! Maps keys to their owners. The mapping is a pure function of the members and the key, so nodes with the same member
//! list agree without communicating.
//!
//! [`Placement`] selects one of two schemes. [`SlotTable`], Larder's own, maps keys to [`Slot`]s and slots to members.
//! [`GroupcacheRing`] is golang/groupcache's hash ring, for clusters that include Go nodes.
//!
//! This module knows nothing about liveness, groups or networking and can be used on its own. It takes a list of member
//! names and weights and returns indexes into that list.
//!
//! # Examples
//!
//! ```
//! use larder_core::placement::{Slot, SlotTable};
//!
//! let members = [("a", 1), ("b", 1), ("c", 1)];
//! let table = SlotTable::new(&members);
//! let slot = Slot::of("users", b"42");
//! let owner = table.owner(slot).expect("a member has a nonzero weight");
//! let stand_in = table.stand_in(slot).expect("there is a second member");
//! assert_ne!(owner, stand_in);
//! ```

mod ring;
mod score;
mod slot;
mod slot_set;
mod slots_by;
mod table;

pub use ring::{GroupcacheRing, RING_POINTS};
pub use slot::{SLOT_COUNT, Slot};
pub use slot_set::SlotSet;
pub(crate) use slots_by::SlotsBy;
pub use table::{SHARE_PERCENT_MAX, SlotTable};

/// A scheme for mapping keys to members.
///
/// # Examples
///
/// ```
/// use larder_core::placement::{Placement, Slot, SlotTable};
///
/// let placement = Placement::Slots(SlotTable::new(&[("a", 1)]));
/// let (group, key) = ("users", b"42");
/// assert_eq!(placement.owner(Slot::of(group, key), key), Some(0));
/// assert_eq!(placement.stand_in(Slot::of(group, key), key), None);
/// ```
#[derive(Debug)]
pub enum Placement {
    /// Maps keys to slots, and slots to members.
    Slots(SlotTable),
    /// Uses golang/groupcache's hash ring, which ignores the group.
    Groupcache(GroupcacheRing),
}

impl Placement {
    /// Returns the member index of the key's owner, or `None` if no member can own keys.
    #[inline]
    #[must_use]
    pub fn owner(&self, slot: Slot, key: &[u8]) -> Option<usize> {
        match self {
            Self::Slots(table) => table.owner(slot),
            Self::Groupcache(ring) => ring.owner(key),
        }
    }

    /// Returns the index of the member that serves the key while its owner is unreachable: the one that would own it if
    /// the owner left. Returns `None` if there is no other member.
    #[must_use]
    pub fn stand_in(&self, slot: Slot, key: &[u8]) -> Option<usize> {
        match self {
            Self::Slots(table) => table.stand_in(slot),
            Self::Groupcache(ring) => ring.stand_in(key),
        }
    }

    /// Returns true if [`stand_in`](Self::stand_in) can return for this slot without computing a table.
    #[must_use]
    pub fn knows_stand_in(&self, slot: Slot) -> bool {
        match self {
            Self::Slots(table) => table.knows_stand_in(slot),
            Self::Groupcache(_) => true,
        }
    }
}
