//! [`BackupNotes`]: what an owner has found out about the members as backups of its copies, and as owners.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{accepts_no_copies, restore::nodes_max, routes::BackupHealth};
use crate::{
    Member, MemberState, Peer, View,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        CallResult,
    },
    message::{CopyReceipt, PeerError},
    types::Refusal,
};

/// How often a member that can't hold copies is tried again.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How soon it is tried again if writes wait until it has recorded a label.
const URGENT_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct BackupNotes(BTreeMap<Arc<str>, MemberNote>);

#[derive(Default)]
struct MemberNote {
    health: BackupHealth,
    is_being_told: bool,
    recording: LabelRecording,
    told_at: Option<Instant>,
    /// When the last call ended, if it has failed.
    failed_at: Option<Instant>,
}

/// Whether a member has its labels recorded by the same quorum as this node (K3).
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum LabelRecording {
    #[default]
    Unknown,
    Same,
    /// It has another `min_members`, or serves the group without copies.
    Different,
}

impl BackupNotes {
    pub(super) fn health(&self, name: &str) -> BackupHealth {
        self.0.get(name).map(|note| note.health).unwrap_or_default()
    }

    /// Forgets the members that have left or restarted between two views, and returns their names.
    pub(super) fn forget_changed(&mut self, old: &View, new: &View) -> Vec<Arc<str>> {
        let incarnation = |view: &View, name: &str| view.peer(name).map(|peer| peer.member().incarnation);
        let mut changed = old.peer_names();
        changed.retain(|name| incarnation(old, name) != incarnation(new, name));
        self.0.retain(|name, _| !changed.contains(name));
        changed
    }

    /// Returns whether every quorum includes a node that knows the latest label, as far as this node has heard.
    pub(super) fn do_all_record(&self, view: &View, min_members: usize) -> bool {
        // A dead member may still be listed beside its replacement.
        let is_down =
            |peer: &Peer| peer.refuses_connections() || self.health(&peer.member().name) == BackupHealth::Silent;
        let running_peers = view.peers().filter(|peer| !is_down(peer)).count();
        let is_majority = running_peers < nodes_max(min_members);
        is_majority && self.0.values().all(|note| note.recording != LabelRecording::Different)
    }

    /// Returns whether the member should be asked even if there is no news for it.
    pub(super) fn needs_probe(&self, name: &str, now: Instant) -> bool {
        let Some(note) = self.0.get(name) else { return true };
        let is_settled = note.health == BackupHealth::Usable && note.recording == LabelRecording::Same;
        !is_settled && note.told_at.is_none_or(|at| at + PROBE_INTERVAL <= now)
    }

    /// Returns whether the member can be told of labels now.
    pub(super) fn may_tell(&self, name: &str, is_urgent: bool, now: Instant) -> bool {
        let Some(note) = self.0.get(name) else { return true };
        let interval = if is_urgent { URGENT_INTERVAL } else { PROBE_INTERVAL };
        let is_backing_off = note.failed_at.is_some_and(|at| now < at + interval);
        !note.is_being_told && !is_backing_off
    }

    pub(super) fn begin_telling(&mut self, name: &Arc<str>, now: Instant) {
        let note = self.0.entry(name.clone()).or_default();
        note.is_being_told = true;
        note.told_at = Some(now);
    }

    pub(super) fn end_telling(&mut self, member: &Member, result: &CallResult<CopyReceipt>, min_members: usize) {
        let note = self.0.entry(member.name.clone()).or_default();
        note.is_being_told = false;
        // A member that has drained accepts no copies, but takes no slots either.
        let may_take_slots = member.state != MemberState::Draining;
        note.recording = match result {
            Ok(receipt) if receipt.min_members as usize == min_members => LabelRecording::Same,
            Ok(_) => LabelRecording::Different,
            Err(Refused(Refusal::NoCopies | Refusal::Leaving)) if may_take_slots => LabelRecording::Different,
            Err(Refused(_) | Gone(_) | Unanswered(_)) => note.recording,
        };
    }

    /// Learns from a call's result. Returns the member's health if that has changed.
    pub(super) fn note_result(
        &mut self,
        peer: &Peer,
        result: &CallResult<CopyReceipt>,
        has_failed_before: bool,
    ) -> Option<BackupHealth> {
        let note = self.0.entry(peer.member().name.clone()).or_default();
        note.failed_at = result.is_err().then(Instant::now);
        // A static list does not show a restart, which may have changed the member's settings.
        if result.is_err() && note.recording == LabelRecording::Same {
            note.recording = LabelRecording::Unknown;
        }
        let health = match result {
            Ok(_) => BackupHealth::Usable,
            Err(error) if accepts_no_copies(error) || peer.refuses_connections() => BackupHealth::Absent,
            Err(Gone(_) | Unanswered(PeerError::Unreachable { silent: true, .. })) => BackupHealth::Silent,
            // A new copy leaves the slots unprotected for a while, so one broken connection is no reason for it.
            Err(_) if has_failed_before => BackupHealth::Silent,
            Err(_) => note.health,
        };
        if health == note.health {
            return None;
        }
        note.health = health;
        Some(health)
    }
}
