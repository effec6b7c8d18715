//! [`LifetimeSource`]: gets a node the statement that limits the values of a query which reads the clock.
//!
//! Only the listeners analyse a query by themselves. The [ID](super::analysis::Analysis::followed_id) that they confirm says
//! whether it reads the clock. If so, every node analyses it too, and caches values only if it arrives at the same ID.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::analysis::{ANALYSIS_TIME_MAX, Analyser, Analysis};

/// How long after a new ID a load waits for the analysis. Later loads don't wait, and are not cached until it has succeeded.
const ANALYSIS_WAIT: Duration = Duration::from_secs(2);

/// The pause before an analysis that has failed, or has arrived at another ID, is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct LifetimeSource {
    analyser: Arc<Analyser>,
    analysis: watch::Sender<Option<Analysis>>,
    /// The task that analyses, and when it has begun.
    search: Mutex<(JoinSet<()>, Instant)>,
}

impl LifetimeSource {
    pub(super) fn new(analyser: Arc<Analyser>) -> Self {
        Self { analyser, analysis: watch::Sender::default(), search: Mutex::new((JoinSet::new(), Instant::now())) }
    }

    /// Looks for the analysis with this ID, in place of any other. With `None`, it only stops looking.
    pub(super) fn look_for(&self, id: Option<u64>) {
        let mut tasks = JoinSet::new();
        if let Some(id) = id {
            tasks.spawn(find(self.analyser.clone(), id, self.analysis.clone()));
        }
        *self.search.lock() = (tasks, Instant::now());
    }

    pub(super) async fn get(&self, id: u64) -> Option<Analysis> {
        let (deadline, mut analysis) = (self.search.lock().1 + ANALYSIS_WAIT, self.analysis.subscribe());
        let found = analysis.wait_for(|analysis| analysis.as_ref().is_some_and(|it| it.followed_id() == id));
        timeout_at(deadline, found).await.ok()?.ok()?.clone()
    }
}

async fn find(analyser: Arc<Analyser>, id: u64, found: watch::Sender<Option<Analysis>>) {
    let mut analysis = analyser.latest();
    let mut pause = Duration::ZERO;
    while analysis.as_ref().is_none_or(|analysis| analysis.followed_id() != id) {
        sleep(std::mem::replace(&mut pause, RETRY_PAUSE)).await;
        let warn =
            |error: &_| tracing::warn!(%error, "a query that reads the clock is not cached until it has been analysed");
        analysis = analyser.analyse(ANALYSIS_TIME_MAX).await.inspect_err(warn).ok();
    }
    found.send_replace(analysis);
}
