//! [`Subscriber`]: one query's share of a database's stream.

use std::{sync::Arc, time::Duration};

use larder_core::{LogLimit, changes::Changed, internal::FeedEvent};
use tokio::{sync::mpsc, time::Instant};
use tokio_postgres::Client;

use super::affected::Affected;
use crate::{
    postgres::follow::{
        FollowError,
        analysis::{AnalysedQuery, Analyser, Analysis},
    },
    root_cause,
};

/// The stream waits for a subscriber that has this many events unread.
const QUEUED_EVENTS_MAX: usize = 64;

/// How long a query may take to be analysed again, while its group serves on. After that, it has to subscribe anew.
const REANALYSIS_TIME_MAX: Duration = Duration::from_millis(1_500);

pub(in crate::postgres::follow) type Events = mpsc::Receiver<Result<FeedEvent, FollowError>>;

pub(super) struct Subscriber {
    pub(super) analyser: Arc<Analyser>,
    pub(super) analysis: Analysis,
    pub(super) query: Arc<AnalysedQuery>,
    /// What has not been reported yet.
    pub(super) affected: Affected,
    /// Whether the query's hazards have been sent since it was last analysed.
    has_sent_hazards: bool,
    /// `None` once the subscription has ended.
    events: Option<mpsc::Sender<Result<FeedEvent, FollowError>>>,
}

impl Subscriber {
    pub(super) fn new(analyser: Arc<Analyser>, analysis: Analysis) -> Result<(Self, Events), FollowError> {
        let (query, (sender, events)) = (analysis.followable()?, mpsc::channel(QUEUED_EVENTS_MAX));
        Ok((
            Self {
                analyser,
                analysis,
                query,
                affected: Affected::default(),
                has_sent_hazards: false,
                events: Some(sender),
            },
            events,
        ))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.events.as_ref().is_none_or(mpsc::Sender::is_closed)
    }

    /// Returns how many tables the longest lookup searches.
    pub(super) fn lookup_depth(&self) -> usize {
        self.query.rules.iter().filter_map(|rule| Some(rule.lookup.as_ref()?.steps.len())).max().unwrap_or(0)
    }

    /// Says that all commits before `as_of` have been reported.
    pub(super) async fn confirm(&mut self, as_of: Instant) {
        self.send(FeedEvent::Current(as_of)).await;
        if !self.has_sent_hazards {
            self.has_sent_hazards = true;
            self.send(FeedEvent::Hazards(self.query.hazards())).await;
        }
    }

    async fn send(&mut self, event: FeedEvent) {
        if let Some(events) = &self.events
            && events.send(Ok(event)).await.is_err()
        {
            self.events = None;
        }
    }

    pub(super) async fn end(&mut self, error: FollowError) {
        if let Some(events) = self.events.take() {
            // Sending fails only if nobody listens any more.
            let _is_heard = events.send(Err(error)).await;
        }
    }

    /// Reports the changes so far, which must be visible.
    pub(super) async fn report(&mut self, client: &Client, warnings: &LogLimit) {
        let mut affected = std::mem::take(&mut self.affected);
        if let Err(error) = affected.look_up(&self.query.rules, client).await
            && let Some(skipped) = warnings.admit(())
        {
            let error = root_cause(&error);
            tracing::warn!(
                error,
                skipped,
                "a lookup has failed, so its group is reloaded: see `larder explain` for indexes"
            );
        }
        let (count, scopes) = (affected.changes, affected.into_scopes(self.analyser.pattern()));
        if count > 0 || !scopes.is_empty() {
            self.send(FeedEvent::Changes { count, scopes }).await;
        }
    }

    /// Adapts to a changed catalog, or ends the subscription. Its next report covers all changes that it misses meanwhile.
    pub(super) async fn analyse_again(mut self) -> Self {
        let analysis = self.analyser.analyse(REANALYSIS_TIME_MAX).await;
        let analysis =
            analysis.and_then(|it| if it.session == self.analysis.session { Ok(it) } else { Err(FollowError::Moved) });
        // This also discards the pending lookups, which refer to the former rules.
        self.affected.add_everything();
        self.has_sent_hazards = false;
        match analysis.and_then(|analysis| Ok((analysis.followable()?, analysis))) {
            Ok(followable) => (self.query, self.analysis) = followable,
            Err(error) => {
                self.send(FeedEvent::Changes { count: 0, scopes: vec![Changed::Everything] }).await;
                self.end(error).await;
            }
        }
        self
    }
}
