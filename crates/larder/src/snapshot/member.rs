//! [`MemberRestores`]: loads the saved values of a member of a static list, once its peers have confirmed them (N4).

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use larder_core::{Group, Node, internal::SavedValues};
use tokio::{sync::watch, task::spawn_blocking};

use super::{member_record::MemberRecord, reader::SnapshotReader, warn_of_unused_entries};

/// The restores of one run. Dropping this ends those that are still waiting.
#[derive(Default)]
pub(super) struct MemberRestores {
    /// What the last run has saved beside its values.
    pub(super) last: Option<MemberRecord>,
    /// Each restore holds a receiver.
    is_stopping: watch::Sender<bool>,
    /// Whether values were loaded without a confirmation, in order to be saved again.
    has_unconfirmed_values: Arc<AtomicBool>,
}

impl MemberRestores {
    pub(super) fn after(last: Option<MemberRecord>) -> Self {
        Self { last, ..Self::default() }
    }

    /// Makes the misses of `group` wait for its saved values, and loads those in the background.
    pub(super) fn start(&self, group: &Group, reader: SnapshotReader) {
        let Some(MemberRecord { last_run, ref backlog, .. }) = self.last else { return };
        let backlog = backlog.iter().filter(|(name, _)| name == group.name()).map(|(_, pending)| pending);
        let mut values = SavedValues::expect(group, backlog);
        let mut is_stopping = self.is_stopping.subscribe();
        let has_unconfirmed_values = self.has_unconfirmed_values.clone();
        let name = group.name().clone();
        group.node().runtime().spawn(async move {
            let confirmed = tokio::select! {
                confirmed = values.confirm(last_run) => confirmed,
                stopped = is_stopping.wait_for(|is_stopping| *is_stopping) => {
                    if stopped.is_err() {
                        return;
                    }
                    has_unconfirmed_values.store(true, SeqCst);
                    Ok(())
                }
            };
            let load = move || confirmed.and_then(|()| reader.load(values.group(), Some(&values), &[]));
            if let Err(reason) = spawn_blocking(load).await.unwrap_or(Err("loading them has failed")) {
                warn_of_unused_entries(&name, reason);
            }
        });
    }

    /// Waits until all saved values are in their groups, and returns the record to save with `groups`. `node` must have
    /// stopped serving.
    pub(super) async fn finish(&self, node: &Node, groups: &[Group]) -> Option<MemberRecord> {
        let mut last_run = node.this_run();
        self.is_stopping.send_replace(true);
        self.is_stopping.closed().await;
        if let Some(last) = self.last.as_ref().filter(|_| self.has_unconfirmed_values()) {
            last_run.stopped_at = last.last_run.stopped_at;
        }
        let mut backlog = node.inherited_invalidations();
        for group in groups {
            backlog.extend(group.courier().pending().into_iter().map(|pending| (group.name().clone(), pending)));
        }
        Some(MemberRecord { last_run, tenures: node.tenures()?, backlog })
    }

    pub(super) fn has_unconfirmed_values(&self) -> bool {
        self.has_unconfirmed_values.load(SeqCst)
    }
}
