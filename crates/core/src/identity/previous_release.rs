//! [`OlderPeers`]: the peers that run the previous release, which never follows timestamps that are far ahead (V2).
//!
//! A node that followed such timestamps would lose those peers, so it follows none while it knows one of them.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;

use crate::Members;

/// The most names that are kept. One is enough for the effect.
const PEERS_MAX: usize = 1_024;

/// The longest name that is kept, in bytes. A handshake may come from a node that is no member.
const NAME_LEN_MAX: usize = 1_024;

/// Timestamps that are already ahead advance by one part in this many of the time that passes, because older peers
/// reject them until the wall clock has caught up. That is still enough for fences to rise during the wait after a
/// crash.
const PROGRESS_PARTS: u32 = 64;

#[derive(Default)]
pub(super) struct OlderPeers(Mutex<BTreeSet<String>>);

impl OlderPeers {
    pub(super) fn note_hello(&self, name: &str, is_older: bool) {
        let mut names = self.0.lock();
        if !is_older {
            names.remove(name);
        } else if names.len() < PEERS_MAX && name.len() <= NAME_LEN_MAX {
            names.insert(name.to_owned());
        }
    }

    pub(super) fn retain(&self, members: &Members) {
        self.0.lock().retain(|name| members.iter().any(|member| *member.name == **name));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns how far timestamps that are ahead may move in `elapsed`, or `None` if no peer limits that.
    pub(super) fn progress_in(&self, elapsed: Duration) -> Option<Duration> {
        (!self.is_empty()).then(|| elapsed / PROGRESS_PARTS)
    }
}
