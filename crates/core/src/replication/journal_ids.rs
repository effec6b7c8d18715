//! Recognizes a journal that returns under another node name, as a pod's volume does at a new address (B6).
//!
//! Each journal has an ID, and stores the journal IDs of the other members. A recovery that waits for a former member
//! can therefore ask the node that currently has that member's journal.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::Replication;
use crate::{
    Error, ErrorKind, Peer, Version, View,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        Cluster, fan_out,
    },
    message::{JournalIds, call},
    replication::Records,
    types::{MEMBERS_MAX, Refusal},
};

/// How long a member has to report its IDs, and the delay before it is asked again.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The longest member name that is stored, in bytes: a DNS name and a port.
const NAME_LEN_MAX: usize = 260;

/// What a running node knows about journals.
pub(super) struct KnownJournals {
    cluster: Arc<Cluster>,
    records: Arc<dyn Records>,
    /// The journal that was last seen under each name, by this node or a peer.
    by_name: Mutex<BTreeMap<Arc<str>, Version>>,
    /// The peers that have answered, each with its link and the ID of its journal, if that has one.
    answered: Mutex<HashMap<Arc<str>, JournalAnswer>>,
    /// Held while the IDs are saved.
    saving: tokio::sync::Mutex<()>,
}

type JournalAnswer = (Arc<Peer>, Option<Version>);

impl KnownJournals {
    pub(super) fn new(cluster: Arc<Cluster>, records: Arc<dyn Records>) -> Self {
        let by_name = Mutex::new(records.ids().map(|ids| ids.members).unwrap_or_default());
        Self { cluster, records, by_name, answered: Mutex::default(), saving: tokio::sync::Mutex::default() }
    }

    /// Returns the peers in `view` that have yet to answer. One that has restarted may have another journal.
    fn unanswered(&self, view: &View) -> Vec<Arc<Peer>> {
        let mut answered = self.answered.lock();
        answered.retain(|name, (link, _)| view.peer(name).is_some_and(|peer| Arc::ptr_eq(peer, link)));
        view.peers().filter(|peer| !answered.contains_key(&peer.member().name)).cloned().collect()
    }

    fn record_answer(&self, peer: Arc<Peer>, ids: Option<JournalIds>) {
        let name = peer.member().name.clone();
        self.answered.lock().insert(name.clone(), (peer, ids.as_ref().map(|ids| ids.own)));
        let Some(JournalIds { own, members }) = ids else { return };
        let mut by_name = self.by_name.lock();
        by_name.insert(name, own);
        for (name, id) in members {
            by_name.entry(name).or_insert(id);
        }
    }

    /// Returns the node that has the journal of the former member `name`. It may be this one.
    pub(super) fn heir(&self, view: &View, name: &str) -> Option<Arc<str>> {
        if view.lists(name) {
            return None;
        }
        let id = *self.by_name.lock().get(name)?;
        if self.records.ids().is_some_and(|ids| ids.own == id) {
            return Some(self.cluster.name().clone());
        }
        let answered = self.answered.lock();
        answered
            .iter()
            .find(|(heir, (_, its))| *its == Some(id) && view.peer(heir).is_some())
            .map(|(heir, _)| heir.clone())
    }
}

impl Replication {
    /// Learns and saves the IDs of the members' journals, whenever the view changes.
    pub(super) async fn track_journal_ids(&self) {
        loop {
            let view = self.cluster.view();
            fan_out(self.journals.unanswered(&view), |peer| self.ask_for_journal_ids(peer)).collect::<()>().await;
            let saved = self.save_journal_ids().await;
            // The journal reports its own failure.
            let is_done = saved.is_ok() && self.journals.unanswered(&view).is_empty();
            let changed = self.tracker.wait_for_records(|| self.cluster.peek_view().number() != view.number());
            if is_done {
                changed.await;
            } else {
                let _has_changed = timeout(CALL_TIMEOUT, changed).await;
            }
        }
    }

    async fn ask_for_journal_ids(&self, peer: Arc<Peer>) {
        let ids = match self.cluster.ask_over(&peer, call::journals(), CALL_TIMEOUT).await {
            Ok(ids) => Some(ids),
            // The peer's journal stores no IDs.
            Err(Refused(Refusal::Unsupported)) => None,
            // A peer without a journal is asked again too, because a reload may give it one.
            Err(Refused(_) | Gone(_) | Unanswered(_)) => return,
        };
        self.journals.record_answer(peer, ids);
        self.tracker.changed.send_replace(());
    }

    /// Answers [`ControlCall::Journals`](crate::message::ControlCall::Journals).
    pub(crate) async fn report_journal_ids(&self) -> Result<JournalIds, Error> {
        if self.tracker.records.ids().is_none() {
            self.save_journal_ids().await?;
        }
        self.tracker
            .records
            .ids()
            .ok_or_else(|| Refusal::Unsupported.error(ErrorKind::Invalid, "this node's journal has no ID"))
    }

    /// Saves the IDs of all members that a recovery may ask for, and gives a new journal its own.
    async fn save_journal_ids(&self) -> Result<(), Error> {
        let _saving = self.journals.saving.lock().await;
        let stored = self.tracker.records.ids();
        let own = stored.as_ref().map_or_else(|| self.cluster.next_version(), |ids| ids.own);
        let mut names = self.history.unseen_members();
        names.extend(self.tracker.records.members().into_iter().flatten().chain(self.recoverer.missing_members()));
        names.extend(
            self.cluster.view().members().iter().map(|member| member.name.clone()).chain([self.cluster.name().clone()]),
        );
        let members = {
            let mut by_name = self.journals.by_name.lock();
            by_name.insert(self.cluster.name().clone(), own);
            if by_name.len() > MEMBERS_MAX {
                by_name.retain(|name, _| names.contains(name));
            }
            let needed = by_name.iter().filter(|(name, _)| names.contains(*name) && name.len() <= NAME_LEN_MAX);
            needed.take(MEMBERS_MAX).map(|(name, id)| (name.clone(), *id)).collect()
        };
        let ids = JournalIds { own, members };
        if stored.as_ref() == Some(&ids) { Ok(()) } else { self.tracker.records.remember_ids(ids).await }
    }
}
