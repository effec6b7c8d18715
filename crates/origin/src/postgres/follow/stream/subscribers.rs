//! [`Subscribers`]: the queries of a stream, those that wait to join it, and their analyses after a migration.

use std::sync::Arc;

use tokio::{sync::mpsc, task::JoinSet};

use super::{
    control::{StreamControl, StreamShare},
    subscriber::Subscriber,
};
use crate::postgres::follow::{FollowError, analysis::Analysis};

type Reanalysis = (Arc<StreamShare>, Result<Analysis, FollowError>);

pub(super) struct Subscribers {
    pub(super) active: Vec<Subscriber>,
    pub(super) control: Arc<StreamControl>,
    /// Whether the stream decodes from a copied slot, and has not been current yet.
    pub(super) is_copy_unproven: bool,
    pending: mpsc::UnboundedReceiver<Subscriber>,
    arrived: Vec<Subscriber>,
    analysing: JoinSet<Reanalysis>,
    analysed: Vec<Reanalysis>,
}

impl Subscribers {
    pub(super) fn new(pending: mpsc::UnboundedReceiver<Subscriber>, control: Arc<StreamControl>) -> Self {
        Self {
            active: Vec::new(),
            control,
            is_copy_unproven: false,
            pending,
            arrived: Vec::new(),
            analysing: JoinSet::new(),
            analysed: Vec::new(),
        }
    }

    /// Returns whether the last subscription has ended.
    pub(super) fn have_left(&self) -> bool {
        self.pending.is_closed()
    }

    /// Waits until there is something to [update](Self::update), or all have left. Nothing is lost if this is cancelled.
    pub(super) async fn wait_for_change(&mut self) {
        tokio::select! {
            newcomer = self.pending.recv() => self.arrived.extend(newcomer),
            // A migration outdates many queries at once, and each update checks all of them.
            () = join_all(&mut self.analysing, &mut self.analysed), if !self.analysing.is_empty() => {}
        }
    }

    pub(super) async fn wait_until_left(&mut self) {
        while let Some(newcomer) = self.pending.recv().await {
            self.arrived.retain(|earlier| !earlier.has_ended());
            self.arrived.push(newcomer);
        }
    }

    /// Admits the newcomers, applies the finished analyses, and forgets those that have left. Returns whether any of that
    /// has happened. All changes so far must have been reported.
    pub(super) fn update(&mut self) -> bool {
        self.arrived.extend(std::iter::from_fn(|| self.pending.try_recv().ok()));
        self.analysed.extend(std::iter::from_fn(|| self.analysing.try_join_next()).flatten());
        let (len, has_news) = (self.active.len(), !self.arrived.is_empty() || !self.analysed.is_empty());
        for (share, analysis) in self.analysed.drain(..) {
            if let Some(subscriber) = self.active.iter_mut().find(|it| Arc::ptr_eq(&it.share, &share)) {
                subscriber.adopt(analysis);
            }
        }
        // An analysis that has panicked leaves no result.
        if self.analysing.is_empty() {
            self.active.iter_mut().filter(|it| it.is_outdated).for_each(|it| it.adopt(Err(FollowError::FeedEnded)));
        }
        self.active.append(&mut self.arrived);
        self.active.retain(|subscriber| !subscriber.has_ended());
        has_news || self.active.len() < len
    }

    /// Has the queries analysed again whose catalog has changed. They stay in the stream, because their rules may well
    /// still hold. They confirm nothing meanwhile, and the others need not wait.
    pub(super) fn analyse_again(&mut self, is_outdated: impl Fn(&Subscriber) -> bool) {
        for subscriber in self.active.iter_mut().filter(|it| !it.is_outdated && is_outdated(it)) {
            let (share, analysis) = (subscriber.share.clone(), subscriber.analyse_again());
            self.analysing.spawn(async move { (share, analysis.await) });
        }
    }

    pub(super) async fn end_all(mut self, error: &FollowError) {
        self.pending.close();
        self.wait_until_left().await;
        self.active.iter_mut().chain(&mut self.arrived).for_each(|subscriber| subscriber.end(error.clone()));
    }
}

async fn join_all(analysing: &mut JoinSet<Reanalysis>, analysed: &mut Vec<Reanalysis>) {
    while let Some(result) = analysing.join_next().await {
        analysed.extend(result.ok());
    }
}
