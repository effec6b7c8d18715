//! [`ReplicaSenders`]: notices when replicas of a slot arrive from its owners out of order.
//!
//! A replica is labelled with its last sender, and a new owner's `Forget` drops those with any other label. But the
//! previous owner may still be sending the same records:
//!
//! 1. The new owner replicates a record here, and counts on this copy.
//! 2. The previous owner's copy arrives, and changes the label.
//! 3. The new owner's `Forget` drops the record, which is then on one disk.
//!
//! This node's view may lag, so it cannot tell which sender is the newer one. It only keeps track of the order.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::placement::Slot;

/// How many changes of sender are remembered for a slot. Each move of the slot starts the list anew.
const SENDERS_MAX: usize = 8;

/// For each group and slot, the members that sent replicas since the last `Forget`, in order and without repetitions.
#[derive(Default)]
pub(super) struct ReplicaSenders(Mutex<HashMap<Arc<str>, SendersBySlot>>);

type SendersBySlot = HashMap<Slot, SmallVec<Arc<str>, 1>>;

impl ReplicaSenders {
    /// Notes that `from` has sent a replica. Call this before it is stored.
    pub(super) fn note(&self, group: &Arc<str>, slot: Slot, from: &Arc<str>) {
        let mut groups = self.0.lock();
        let senders = groups.entry(group.clone()).or_default().entry(slot).or_default();
        if senders.last() != Some(from) {
            if senders.len() == SENDERS_MAX {
                senders.remove(0);
            }
            senders.push(from.clone());
        }
    }

    /// Returns whether replicas that `owner` sent may since have been labelled with another name.
    pub(super) fn was_overtaken(&self, group: &str, slot: Slot, owner: &Arc<str>) -> bool {
        let groups = self.0.lock();
        let senders = groups.get(group).and_then(|slots| slots.get(&slot));
        senders.and_then(|senders| senders.split_last()).is_some_and(|(_, earlier)| earlier.contains(owner))
    }

    /// Forgets the senders of the slots that `is_chosen` selects.
    pub(super) fn clear(&self, group: &str, is_chosen: impl Fn(Slot) -> bool) {
        if let Some(slots) = self.0.lock().get_mut(group) {
            slots.retain(|slot, _| !is_chosen(*slot));
        }
    }
}
