//! The check that a node runs before it serves again, once its membership confirmation has expired (A1).
//!
//! The check works in rounds. A round either samples a few peers or reconciles with all of them. Sampling only shows
//! whether the peers list this node. Reconciling also takes back the slots that they served.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, select_ok};
use tokio::time::{Instant, sleep, timeout};

use super::Reconciler;
use crate::{Moment, cluster::Cluster, ownership::MembershipCheck};

/// How long a peer has to confirm the view. If none does, this node assumes a partition and keeps serving.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a node keeps trying to reach its peers after a pause. It has more likely been replaced than partitioned, so
/// this allows for reconnecting and for busy peers.
const AFTER_PAUSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node that its peers have removed waits for the views to agree. Static member lists may never agree.
const REMOVAL_WAIT: Duration = Duration::from_secs(3);

/// How long a node that was removed during a pause then keeps asking the peers that have not said what they served.
const REPORT_WAIT: Duration = Duration::from_secs(2);

/// The longest stall after which a round still counts. A busy machine causes shorter ones.
const STALL_MAX: Duration = Duration::from_secs(1);

/// How many peers a sample queries concurrently.
const SAMPLED_PEERS_MAX: usize = 3;

/// What a check has learned so far.
struct Check {
    was_paused: bool,
    /// Whether a peer has had a view without this node since the last confirmation.
    was_removed: bool,
    next_round: RoundKind,
    /// When to assume a partition if no peer replies.
    partition_at: Instant,
    /// When to stop waiting to be readmitted.
    readmission_deadline: Instant,
    /// When to stop waiting for the last reports. Set by the first round that lacks one.
    report_deadline: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundKind {
    /// Asks a few peers whether they list this node.
    Sample,
    /// Asks all peers, and takes back the slots that they served.
    Reconcile,
}

/// The result of a round.
struct Round {
    /// How many peers the node has.
    peers: usize,
    /// For each peer that replied, how long the node has been in its view, or `None` if it was removed.
    replies: Vec<Option<Duration>>,
    /// The time from the last confirmation to the start of the round.
    gap: Duration,
    /// Whether the node's own view gives it slots.
    is_serving: bool,
}

/// What follows a round.
enum Verdict {
    AskAgain,
    WaitAndAskAgain,
    /// A peer lists the node, and no report is missing.
    Confirmed,
    /// No peer replied.
    Partitioned,
    /// The views differ or reports are missing, and waiting has not helped or cannot help.
    Inconclusive,
}

impl Check {
    fn new(was_paused: bool) -> Self {
        let now = Instant::now();
        Self {
            was_paused,
            was_removed: false,
            next_round: if was_paused { RoundKind::Reconcile } else { RoundKind::Sample },
            partition_at: now + if was_paused { AFTER_PAUSE_TIMEOUT } else { CHECK_TIMEOUT },
            readmission_deadline: now + REMOVAL_WAIT,
            report_deadline: None,
        }
    }

    fn judge(&mut self, Round { peers, replies, gap, is_serving }: &Round) -> Verdict {
        let now = Instant::now();
        if replies.is_empty() {
            // Old links may be dead and peers may be busy, so retry.
            let is_hopeful = *peers > 0 && now + CHECK_TIMEOUT < self.partition_at;
            return if is_hopeful { Verdict::WaitAndAskAgain } else { Verdict::Partitioned };
        }
        let listed_by = replies.iter().flatten().count();
        if listed_by == 0 && !is_serving {
            return Verdict::Inconclusive;
        }
        let lists_throughout = |member_for: &Option<Duration>| member_for.is_some_and(|time| time >= *gap);
        let shows_removal = !replies.iter().all(lists_throughout);
        if shows_removal {
            self.was_removed = true;
        }
        if self.was_paused && shows_removal {
            // The peers are alive and may serve this node's slots, so a silence that follows is likely to be brief.
            self.partition_at = now + AFTER_PAUSE_TIMEOUT;
        }
        let this_round = self.next_round;
        self.next_round = RoundKind::Sample;
        if listed_by == 0 && now < self.readmission_deadline {
            self.report_deadline = None;
            return Verdict::WaitAndAskAgain;
        }
        if !self.was_removed {
            return Verdict::Confirmed;
        }
        // A report is final only if its sender lists this node. Until then, it may take over more slots.
        self.next_round = RoundKind::Reconcile;
        if this_round == RoundKind::Sample {
            return Verdict::AskAgain;
        }
        let has_enough_reports = if self.was_paused { listed_by == *peers } else { listed_by > 0 };
        if has_enough_reports {
            // If this round took longer than a confirmation lasts, a sample is enough for the next one.
            self.was_removed = false;
            self.next_round = RoundKind::Sample;
            return Verdict::Confirmed;
        }
        if !self.was_paused {
            return Verdict::Inconclusive;
        }
        let report_deadline = *self.report_deadline.get_or_insert(now + REPORT_WAIT);
        let is_removed_by_all = listed_by == 0 && replies.len() == *peers;
        if !is_removed_by_all && now < report_deadline { Verdict::WaitAndAskAgain } else { Verdict::Inconclusive }
    }
}

impl Reconciler {
    async fn run_membership_check(&self) {
        let contact = self.cluster.contact();
        contact.count_doubt();
        let mut check = Check::new(false);
        let mut watch = StallWatch { cluster: &self.cluster, last_seen: self.cluster.now(), has_stalled: false };
        while self.cluster.needs_confirmation() {
            let sent = watch.look();
            let gap = sent.since(contact.last());
            let has_stalled = std::mem::take(&mut watch.has_stalled);
            let gap_shows_pause = !check.was_paused && gap > 2 * contact.validity();
            if has_stalled || gap_shows_pause {
                tracing::info!(stood_still = ?gap, "this node was paused: reconciling with its peers");
                check = Check { was_removed: check.was_removed, ..Check::new(true) };
            }
            let view = self.cluster.view();
            let mut peers = view.peer_names();
            let is_alone = peers.is_empty();
            if is_alone {
                peers = self.cluster.departed();
            }
            let replies = match check.next_round {
                RoundKind::Reconcile => watch.during(self.reconcile_with_all(peers.clone())).await,
                RoundKind::Sample => watch.during(self.sample_membership(peers.clone())).await,
            };
            let ended = watch.last_seen;
            // After a pause, a timeout does not indicate a partition.
            let is_slow = !check.was_paused && ended.since(contact.last()) > 2 * contact.validity();
            if watch.has_stalled || (is_slow && replies.is_empty()) {
                continue;
            }
            let round = Round { peers: peers.len(), replies, gap, is_serving: view.is_serving() };
            match check.judge(&round) {
                Verdict::AskAgain => {}
                Verdict::WaitAndAskAgain => watch.during(sleep(CHECK_TIMEOUT)).await,
                Verdict::Confirmed => contact.set(sent),
                Verdict::Partitioned => {
                    tracing::debug!("no peer confirmed the view");
                    // Keep trying to reconcile in the background.
                    for peer in peers {
                        self.reconcile_later(peer);
                    }
                    // A node without peers needs no confirmation until one joins.
                    contact.set(if is_alone { Moment::NEVER } else { ended });
                }
                Verdict::Inconclusive => {
                    if round.is_serving && round.replies.iter().all(Option::is_none) {
                        // The peers refuse this node's claims, so its requests are forwarded to them (C4).
                        tracing::warn!("this node is missing from its peers' member lists: they serve its keys");
                    }
                    contact.set(ended);
                }
            }
        }
    }

    /// Asks a few of `peers` how long this node has been in their views. Returns the first reply, if any.
    async fn sample_membership(&self, mut peers: Vec<Arc<str>>) -> Vec<Option<Duration>> {
        if peers.is_empty() {
            return Vec::new();
        }
        self.cluster.with_rng(|rng| rng.shuffle(&mut peers));
        let sampled = peers.into_iter().take(SAMPLED_PEERS_MAX);
        let requests = sampled.map(|name| Box::pin(self.send_reconcile_request(name, CHECK_TIMEOUT)));
        select_ok(requests).await.into_iter().map(|(report, _)| report.member_for).collect()
    }
}

/// Notices a pause that falls within a check. The replies and timeouts of that round say nothing about the time after
/// it.
struct StallWatch<'a> {
    cluster: &'a Cluster,
    last_seen: Moment,
    has_stalled: bool,
}

impl StallWatch<'_> {
    /// Reads the clock.
    fn look(&mut self) -> Moment {
        let now = self.cluster.now();
        if now.since(self.last_seen) > STALL_MAX {
            self.has_stalled = true;
        }
        self.last_seen = now;
        now
    }

    /// Runs `work` to its end, and keeps reading the clock meanwhile.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let done = timeout(STALL_MAX / 4, &mut work).await;
            self.look();
            if let Ok(done) = done {
                return done;
            }
        }
    }
}

impl MembershipCheck for Reconciler {
    fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.run_membership_check().await;
            // The claim driver's timers may have been paused too.
            self.ownership.signals.work.notify_one();
        })
    }
}
