//! [`Subscriber`]: one query's share of a database's stream.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use larder_core::internal::{FeedEvent, FeedSink, QueryHazard};
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};

use super::{
    affected::Affected,
    control::{StreamControl, StreamShare},
};
use crate::postgres::follow::{
    FollowError,
    analysis::{AnalysedQuery, Analyser, Analysis},
};

/// How long a query may take to be analysed again, while its group serves on. After that, it has to subscribe anew.
const REANALYSIS_TIME_MAX: Duration = Duration::from_millis(1_500);

/// Says first that the stream serves the query, and then why it has ceased to.
pub(super) type Outcomes = mpsc::UnboundedReceiver<Result<(), FollowError>>;

pub(super) struct Subscriber {
    analyser: Arc<Analyser>,
    pub(super) analysis: Analysis,
    /// The rules in use. They may be from an earlier analysis with the same meaning.
    pub(super) query: Arc<AnalysedQuery>,
    /// What has not been reported yet.
    pub(super) affected: Affected,
    pub(super) share: Arc<StreamShare>,
    /// Whether the query is being analysed again.
    pub(super) is_outdated: bool,
    /// When a migration was found to have changed the query's results, if that has not been reported.
    migrated_at: Option<Instant>,
    /// The hazards of the latest analysis, until they have been sent.
    hazards: Option<Vec<QueryHazard>>,
    /// The commits before the subscription has begun are not its concern.
    has_begun: bool,
    sink: FeedSink,
    /// `None` once the subscription has ended.
    outcomes: Option<mpsc::UnboundedSender<Result<(), FollowError>>>,
}

impl Subscriber {
    pub(super) fn new(
        analyser: Arc<Analyser>,
        analysis: Analysis,
        sink: FeedSink,
        control: Arc<StreamControl>,
    ) -> Result<(Self, Outcomes), FollowError> {
        let (query, (sender, outcomes)) = (analysis.followable()?, mpsc::unbounded_channel());
        let followed_id = analysis.followed_id().into();
        let subscriber = Self {
            analyser,
            analysis,
            hazards: Some(query.hazards()),
            query,
            affected: Affected::default(),
            share: Arc::new(StreamShare { control, followed_id, skipped: Mutex::default() }),
            is_outdated: false,
            migrated_at: None,
            has_begun: false,
            sink,
            outcomes: Some(sender),
        };
        Ok((subscriber, outcomes))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.outcomes.as_ref().is_none_or(mpsc::UnboundedSender::is_closed)
    }

    /// Returns how many tables the longest lookup searches.
    pub(super) fn lookup_depth(&self) -> usize {
        self.query.rules.iter().filter_map(|rule| Some(rule.lookup.as_ref()?.steps.len())).max().unwrap_or(0)
    }

    /// Says that the query's analysis is up to date. In a stream that decodes, all commits before `as_of` must have been
    /// reported.
    pub(super) fn confirm(&mut self, as_of: Option<Instant>) {
        if self.is_outdated {
            return;
        }
        if !std::mem::replace(&mut self.has_begun, true) {
            self.outcomes.take_if(|outcomes| outcomes.send(Ok(())).is_err());
        }
        let events = [self.hazards.take().map(FeedEvent::Hazards), as_of.map(FeedEvent::Current)];
        events.into_iter().flatten().for_each(|event| self.send(event));
    }

    fn send(&self, event: FeedEvent) {
        if self.has_begun && !self.has_ended() {
            (self.sink)(event);
        }
    }

    pub(super) fn end(&mut self, error: FollowError) {
        // Sending fails only if nobody listens any more.
        let _is_heard = self.outcomes.take().map(|outcomes| outcomes.send(Err(error)));
    }

    /// Reports the changes so far, which must be visible and have been looked up.
    pub(super) fn report(&mut self) {
        let mut affected = std::mem::take(&mut self.affected);
        if self.analyser.pattern().len() == 0 {
            affected.narrow_to_only_key();
        }
        let table =
            affected.cause().and_then(|oid| self.query.tables.get(&oid)).map(|it| it.shape.name.as_str().into());
        let (count, scopes) = (affected.changes, affected.into_scopes(self.analyser.pattern()));
        if count > 0 || !scopes.is_empty() {
            self.send(FeedEvent::Changes { count, scopes, table });
        }
    }

    pub(super) fn analyse_again(&mut self) -> impl Future<Output = Result<Analysis, FollowError>> + use<> {
        self.is_outdated = true;
        let (analyser, session) = (self.analyser.clone(), self.analysis.session);
        async move {
            let analysis = analyser.analyse(REANALYSIS_TIME_MAX).await?;
            if analysis.session == session { Ok(analysis) } else { Err(FollowError::Moved) }
        }
    }

    /// Adapts to a changed catalog, or ends the subscription.
    pub(super) fn adopt(&mut self, analysis: Result<Analysis, FollowError>) {
        self.is_outdated = false;
        match analysis.and_then(|analysis| Ok((analysis.followable()?, analysis))) {
            Ok((query, analysis)) => {
                self.hazards = Some(query.hazards());
                if !self.analysis.query.as_ref().is_ok_and(|earlier| query.meaning.continues(&earlier.meaning)) {
                    self.query = query;
                    self.migrated_at = Some(Instant::now());
                }
                self.share.followed_id.store(analysis.followed_id(), Ordering::Release);
                self.analysis = analysis;
            }
            Err(error) => {
                if self.share.control.is_decoding() {
                    self.affected.add_everything(None);
                    self.report();
                }
                self.end(error);
            }
        }
    }

    /// Makes the next report cover a migration, unless another node has checked the catalog since, and has reported it.
    pub(super) fn account_for_migration(&mut self) {
        let skipped = *self.share.skipped.lock();
        if self.migrated_at.take().is_some_and(|at| skipped.is_none_or(|skipped| skipped.as_of < at)) {
            self.affected.add_everything(None);
        }
    }
}
