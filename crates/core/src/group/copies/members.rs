//! [`BackupNotes`]: what an owner has found out about the members as backups of its copies.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{keeps_no_copies, routes::BackupHealth};
use crate::{
    Peer, View,
    message::{CopyReceipt, PeerError},
};

/// How often a member that can't hold copies is tried again.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct BackupNotes(BTreeMap<Arc<str>, MemberNote>);

#[derive(Default)]
struct MemberNote {
    health: BackupHealth,
    /// Whether it runs a build that can't stage a copy.
    is_older_build: bool,
    is_being_told: bool,
    probe_at: Option<Instant>,
}

impl BackupNotes {
    pub(super) fn health(&self, name: &str) -> BackupHealth {
        self.0.get(name).map(|note| note.health).unwrap_or_default()
    }

    pub(super) fn can_stage(&self, name: &str) -> bool {
        self.0.get(name).is_none_or(|note| !note.is_older_build)
    }

    /// Forgets the members that have left or restarted between two views, and returns their names.
    pub(super) fn forget_changed(&mut self, old: &View, new: &View) -> Vec<Arc<str>> {
        let incarnation = |view: &View, name: &str| view.peer(name).map(|peer| peer.member().incarnation);
        let mut changed = old.peer_names();
        changed.retain(|name| incarnation(old, name) != incarnation(new, name));
        self.0.retain(|name, _| !changed.contains(name));
        changed
    }

    /// Returns whether the member can be told of a copy now.
    pub(super) fn may_tell(&self, name: &str, now: Instant) -> bool {
        let Some(note) = self.0.get(name) else { return true };
        let is_backing_off = note.probe_at.is_some_and(|at| now < at);
        !note.is_being_told && !is_backing_off
    }

    pub(super) fn set_being_told(&mut self, name: &Arc<str>, is_being_told: bool) {
        self.0.entry(name.clone()).or_default().is_being_told = is_being_told;
    }

    /// Learns from a call's result. Returns the member's health if that has changed.
    pub(super) fn note_result(
        &mut self,
        peer: &Peer,
        result: &Result<CopyReceipt, PeerError>,
        has_failed_before: bool,
    ) -> Option<BackupHealth> {
        let note = self.0.entry(peer.member().name.clone()).or_default();
        note.probe_at = result.is_err().then(|| Instant::now() + PROBE_INTERVAL);
        let health = match result {
            Ok(receipt) => {
                note.is_older_build = !receipt.can_move;
                BackupHealth::Usable
            }
            Err(error) if keeps_no_copies(error) || peer.refuses_connections() => BackupHealth::Absent,
            Err(PeerError::Unreachable { silent: true, .. }) => BackupHealth::Silent,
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
