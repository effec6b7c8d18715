//! A forced takeover: an operator ends the wait for members that will not return (B4).

use std::{collections::BTreeSet, fmt, sync::Arc};

use super::{Recoverer, Recovery};
use crate::{Excerpt, placement::SlotSet};

/// The result of a forced takeover: the slots that stopped waiting, and the members whose records were given up.
///
/// ```
/// use larder_core::behind::Takeover;
///
/// let takeover = Takeover { slots: 5_461, without: vec!["c".into()] };
/// assert!(takeover.to_string().contains("stored only on c"));
/// ```
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Takeover {
    /// The number of slots that were waiting.
    pub slots: usize,
    /// The members that had not responded.
    pub without: Vec<Arc<str>>,
}

impl fmt::Display for Takeover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.slots == 0 {
            return f.write_str("no slots wait for writes from other members: nothing is given up");
        }
        let without = Excerpt(self.without.join(", "));
        let Self { slots, .. } = self;
        write!(f, "{slots} slots are served from now on: acknowledged writes stored only on {without} are given up")
    }
}

impl Recoverer {
    /// Returns what a takeover would do now.
    pub(crate) fn pending_takeover(&self) -> Takeover {
        self.sum_up_waiting(|_| {})
    }

    /// Makes all recoveries finish without the members that have not responded.
    pub(crate) fn take_over_records(&self) -> Takeover {
        let takeover = self.sum_up_waiting(|recovery| recovery.is_forced = true);
        self.tracker.changed.send_replace(());
        tracing::warn!("{takeover}");
        takeover
    }

    fn sum_up_waiting(&self, visit: fn(&mut Recovery)) -> Takeover {
        let (mut slots, mut without) = (SlotSet::default(), BTreeSet::new());
        for recovery in self.recoveries.lock().iter_mut() {
            // Skip slots that have moved. Their new owners are told which members are missing.
            let held = self.ownership.slots().still_held(&recovery.slots.pairs());
            if !held.is_empty() {
                visit(recovery);
                slots.insert_all(&held);
                without.extend(recovery.sources.pending().iter().cloned());
            }
        }
        Takeover { slots: slots.len(), without: without.into_iter().collect() }
    }
}
