//! How a node calls its peers with control messages, and what a failed call means.
//!
//! This module decides when to ask again, how many members to ask at once, and which of them are gone. Each rule of the
//! protocol brings its own deadline, and draws its own conclusion from a [`CallFailure`].
//!
//! Gets, writes and edits don't pass through here, because they count for a [`Peer`]'s health.

use std::{fmt, sync::Arc, time::Duration, vec};

use futures_util::{
    StreamExt,
    stream::{self, BoxStream, BufferUnordered},
};
use tokio::time::{Instant, timeout, timeout_at};

use super::{Cluster, Peer};
use crate::{
    Error,
    message::{Call, ControlCall, ControlMessage, PeerError},
    types::Refusal,
};

/// How many members are called at once. Most clusters are smaller, and in the others this spreads out the replies.
const CONCURRENT_CALLS_MAX: usize = 64;

/// The first delay before a member is asked again. Most failures end when the views agree, which takes milliseconds.
const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The longest delay, which bounds how late a member that has recovered is asked.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Each delay is this much longer than the last. Clients often wait meanwhile, and doubling could double their wait.
const BACKOFF_FACTOR: f64 = 1.25;

/// How often a member that is gone is asked. One that has left the view may still answer over a new connection.
const GONE_TRIES_MAX: u32 = 3;

pub(crate) type CallResult<R> = Result<R, CallFailure>;

/// Why a call has no reply.
#[derive(Debug)]
pub(crate) enum CallFailure {
    /// The member has named a reason. No other failure says anything about what the member has.
    Refused(Refusal),
    /// Nothing came back, and the member has left the view or its port refuses connections. Its process may still be
    /// running behind a partition or a firewall.
    Gone(PeerError),
    /// Nothing came back, or only an error that names no refusal. The caller waits, or keeps what it has.
    Unanswered(PeerError),
}

impl CallFailure {
    /// Returns whether nothing at all came back. Even an error shows that the member is running.
    pub(crate) fn is_silence(&self) -> bool {
        !matches!(self, Self::Refused(_) | Self::Unanswered(PeerError::Remote(_)))
    }

    /// Returns the failure for a reply that breaks the protocol.
    pub(crate) fn malformed(reason: &str) -> Self {
        Self::Unanswered(PeerError::interrupted(reason))
    }
}

/// An error of this node's own, as when it answers its own call or can't store a reply.
impl From<Error> for CallFailure {
    fn from(error: Error) -> Self {
        match error.refusal() {
            Some(refusal) => Self::Refused(refusal),
            None => Self::Unanswered(PeerError::Remote(error)),
        }
    }
}

impl fmt::Display for CallFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => write!(f, "it has refused with {}", refusal.slug()),
            Self::Gone(error) | Self::Unanswered(error) => error.fmt(f),
        }
    }
}

impl Cluster {
    /// Asks a current or recently departed member once.
    pub(crate) async fn ask<R>(&self, member: &str, call: Call<R>, timeout: Duration) -> CallResult<R> {
        self.forward(member, call, Instant::now() + timeout).await.map_err(|error| self.judge(member, error))
    }

    /// Like [`ask`](Self::ask), for a caller that must reach one particular run, or a node that the view leaves out.
    pub(crate) async fn ask_over<R>(&self, link: &Peer, call: Call<R>, timeout: Duration) -> CallResult<R> {
        self.send(link, call, Instant::now() + timeout).await.map_err(|error| self.judge(&link.member().name, error))
    }

    /// Asks a member until it replies, refuses or stays gone, or until `deadline`. Each attempt may take `timeout`.
    pub(crate) async fn ask_until<R: Clone>(
        &self,
        member: &str,
        call: Call<R>,
        timeout: Duration,
        deadline: Instant,
    ) -> CallResult<R> {
        let mut backoff = Backoff::default();
        let mut gone_count = 0;
        loop {
            let result = self.ask(member, call.clone(), timeout.min(deadline - Instant::now())).await;
            match result {
                Ok(_) | Err(CallFailure::Refused(_)) => return result,
                Err(CallFailure::Gone(_)) => gone_count += 1,
                Err(CallFailure::Unanswered(_)) => {}
            }
            if gone_count == GONE_TRIES_MAX || timeout_at(deadline, backoff.wait(self)).await.is_err() {
                return result;
            }
        }
    }

    /// Asks each of `members` once, and yields the results as they arrive.
    pub(crate) fn ask_all<R: Clone + Send + 'static>(
        &self,
        members: Vec<Arc<str>>,
        call: Call<R>,
        timeout: Duration,
    ) -> BoxStream<'_, (Arc<str>, CallResult<R>)> {
        let ask = move |member: Arc<str>| {
            let call = call.clone();
            async move {
                let result = self.ask(&member, call, timeout).await;
                (member, result)
            }
        };
        fan_out(members, ask).boxed()
    }

    /// Passes a client's request on to a member. The member's error is meant for that client, so it is not judged.
    pub(crate) async fn forward<R>(&self, member: &str, call: Call<R>, deadline: Instant) -> Result<R, PeerError> {
        let link =
            self.link_to(member).ok_or_else(|| PeerError::not_sent(format!("node {member:?} is not a member")))?;
        self.send(&link, call, deadline).await
    }

    pub(crate) fn control_message(&self, call: ControlCall) -> ControlMessage {
        ControlMessage::new(self.name().clone(), self.identity().incarnation(), call)
    }

    async fn send<R>(&self, link: &Peer, call: Call<R>, deadline: Instant) -> Result<R, PeerError> {
        let reply = link.send_control_message(self.control_message(call.request), deadline).await?;
        (call.read_reply)(reply).ok_or_else(|| PeerError::interrupted("the response does not match the request"))
    }

    fn judge(&self, member: &str, error: PeerError) -> CallFailure {
        let is_gone = self.peek_view().peer(member).is_none_or(|peer| peer.refuses_connections());
        match error {
            PeerError::Remote(error) => error.into(),
            error if is_gone => CallFailure::Gone(error),
            error => CallFailure::Unanswered(error),
        }
    }
}

/// Like [`Cluster::ask_all`], for an exchange that differs between the members or takes several calls.
pub(crate) fn fan_out<M, F: Future>(
    members: impl IntoIterator<Item = M>,
    exchange: impl FnMut(M) -> F,
) -> BufferUnordered<stream::Iter<vec::IntoIter<F>>> {
    let exchanges: Vec<F> = members.into_iter().map(exchange).collect();
    stream::iter(exchanges).buffer_unordered(CONCURRENT_CALLS_MAX)
}

/// The delays of [`Cluster::ask_until`], for a caller whose request or goal changes between its attempts.
pub(crate) struct Backoff {
    delay: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { delay: BACKOFF_MIN }
    }
}

impl Backoff {
    pub(crate) fn next_delay(&mut self, cluster: &Cluster) -> Duration {
        let delay = cluster.jittered(self.delay);
        self.delay = self.delay.mul_f64(BACKOFF_FACTOR).min(BACKOFF_MAX);
        delay
    }

    /// Waits for the next attempt. A new view ends the wait and resets the delay, because it often removes the cause.
    pub(crate) async fn wait(&mut self, cluster: &Cluster) {
        let mut view_changes = cluster.failover.view_changes.subscribe();
        if timeout(self.next_delay(cluster), view_changes.changed()).await.is_ok() {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::future::BoxFuture;
    use parking_lot::Mutex;
    use tokio::time::sleep;

    use super::{CallFailure::*, *};
    use crate::{
        ErrorKind, Member, Members, PeerService, Version,
        message::{ControlReply, PeerResponse, PeerWrite, ReceivedGet, call},
        testing::{fake_peer::FakeNetwork, node::node_config},
    };

    const TIMEOUT: Duration = Duration::from_secs(2);

    /// Timers round up to this.
    const TICK: Duration = Duration::from_millis(1);

    /// Returns the response to the call with this index, or `None` to stay silent.
    type Script = fn(usize) -> Option<Result<ControlReply, Error>>;

    /// Plays all peers, and records when the calls arrive.
    struct ScriptedPeers {
        script: Script,
        arrivals: Mutex<Vec<Instant>>,
    }

    impl PeerService for ScriptedPeers {
        fn serve_get(&self, _: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
            panic!("unexpected get")
        }

        fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
            panic!("unexpected write")
        }

        fn control(&self, _: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
            let mut arrivals = self.arrivals.lock();
            let response = (self.script)(arrivals.len());
            arrivals.push(Instant::now());
            match response {
                Some(response) => Box::pin(ready(response)),
                None => Box::pin(pending()),
            }
        }
    }

    /// The node `a`, and peers whose names and addresses are numbers.
    struct CallRig {
        cluster: Cluster,
        network: FakeNetwork,
        peers: Arc<ScriptedPeers>,
    }

    impl CallRig {
        fn new(script: Script) -> Self {
            Self::on(FakeNetwork::with_claims(), 1, script)
        }

        fn on(network: FakeNetwork, peer_count: usize, script: Script) -> Self {
            let peers = Arc::new(ScriptedPeers { script, arrivals: Mutex::default() });
            let mut members = vec![Member::new("a", "a")];
            for name in (0..peer_count).map(|number| number.to_string()) {
                network.add(name.clone(), peers.clone());
                members.push(Member::new(name.clone(), name));
            }
            let config = node_config("a", network.for_new_node());
            let cluster = Cluster::new(config, Members::new(members).unwrap(), 1).unwrap();
            Self { cluster, network, peers }
        }

        async fn ask(&self, member: &str) -> CallResult<()> {
            self.cluster.ask(member, call::drop_hot_copies(0), TIMEOUT).await
        }

        /// Repeats a call to the first peer for up to `time`, and also returns how long that took.
        async fn ask_for(&self, time: Duration) -> (CallResult<()>, Duration) {
            let start = Instant::now();
            let result = self.cluster.ask_until("0", call::drop_hot_copies(0), TIMEOUT, start + time).await;
            (result, start.elapsed())
        }

        fn arrivals(&self) -> Vec<Instant> {
            self.peers.arrivals.lock().clone()
        }
    }

    fn overloaded() -> Error {
        Error::new(ErrorKind::Overloaded, "later")
    }

    #[tokio::test(start_paused = true)]
    async fn call_is_repeated_with_growing_delays_until_the_reply() {
        let rig = CallRig::new(|index| Some(if index < 30 { Err(overloaded()) } else { Ok(ControlReply::Confirmed) }));
        rig.ask_for(Duration::from_secs(60)).await.0.unwrap();
        let arrivals = rig.arrivals();
        assert_eq!(arrivals.len(), 31);
        for (index, pair) in (0..).zip(arrivals.windows(2)) {
            let longest = BACKOFF_MIN.mul_f64(BACKOFF_FACTOR.powi(index)).min(BACKOFF_MAX);
            let delay = pair[1] - pair[0];
            assert!((longest / 2..=longest + TICK).contains(&delay), "delay {index} is {delay:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_view_ends_the_delay_and_resets_the_backoff() {
        let rig = CallRig::new(|_| Some(Err(overloaded())));
        let change_view = async {
            sleep(Duration::from_secs(10)).await;
            let earlier_calls = rig.arrivals().len();
            rig.cluster.publish_view(&rig.cluster.view());
            (earlier_calls, Instant::now())
        };
        let (_, (earlier_calls, changed_at)) = tokio::join!(rig.ask_for(Duration::from_secs(12)), change_view);
        let later = &rig.arrivals()[earlier_calls..];
        assert_eq!(later[0], changed_at);
        assert!(later[1] - later[0] <= BACKOFF_MIN + TICK, "{later:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_cuts_the_last_attempt_short() {
        let rig = CallRig::new(|_| None);
        let (result, elapsed) = rig.ask_for(TIMEOUT * 5 / 2).await;
        assert!(matches!(result, Err(Unanswered(PeerError::TimedOut))), "{result:?}");
        assert_eq!(elapsed, TIMEOUT * 5 / 2);
        assert_eq!(rig.arrivals().len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_cuts_the_last_delay_short() {
        let (result, elapsed) = CallRig::new(|_| Some(Err(overloaded()))).ask_for(Duration::from_secs(10)).await;
        assert!(matches!(result, Err(Unanswered(PeerError::Remote(_)))), "{result:?}");
        assert_eq!(elapsed, Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_is_final() {
        let rig = CallRig::new(|_| Some(Err(Refusal::NoJournal.error(ErrorKind::Invalid, "no"))));
        let failure = rig.ask_for(Duration::from_secs(60)).await.0.unwrap_err();
        assert!(matches!(failure, Refused(Refusal::NoJournal)), "{failure:?}");
        assert!(!failure.is_silence());
        assert_eq!(rig.arrivals().len(), 1);
    }

    /// A wrong clock has the same kind of error as a missing journal, and must not be taken for one.
    #[tokio::test(start_paused = true)]
    async fn error_without_a_refusal_leaves_the_call_unanswered_but_is_no_silence() {
        let rig = CallRig::new(|_| Some(Err(Error::new(ErrorKind::Invalid, "the clock is wrong"))));
        let failure = rig.ask("0").await.unwrap_err();
        assert!(matches!(failure, Unanswered(PeerError::Remote(_))), "{failure:?}");
        assert!(!failure.is_silence());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_node_is_gone_only_if_its_port_refuses_or_it_is_no_member() {
        let rig = CallRig::on(FakeNetwork::with_claims(), 2, |_| None);
        rig.network.remove("0");
        rig.network.kill("1");
        for (member, is_gone) in [("0", false), ("1", true), ("stranger", true)] {
            let failure = rig.ask(member).await.unwrap_err();
            assert!(failure.is_silence(), "{member}: {failure:?}");
            assert_eq!(matches!(failure, Gone(_)), is_gone, "{member}: {failure:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn member_that_is_gone_is_asked_only_a_few_times() {
        // Each attempt takes a second, so the elapsed time counts them.
        let rig = CallRig::on(FakeNetwork::with_claims().with_latency(Duration::from_secs(1)), 1, |_| None);
        rig.network.kill("0");
        let (result, elapsed) = rig.ask_for(Duration::from_secs(60)).await;
        assert!(matches!(result, Err(Gone(_))), "{result:?}");
        assert_eq!(elapsed.as_secs(), u64::from(GONE_TRIES_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn only_so_many_members_are_asked_at_once() {
        let rig = CallRig::on(FakeNetwork::with_claims(), CONCURRENT_CALLS_MAX + 1, |_| None);
        let start = Instant::now();
        let results = rig.cluster.ask_all(rig.cluster.view().peer_names(), call::held(), TIMEOUT);
        assert_eq!(results.count().await, CONCURRENT_CALLS_MAX + 1);
        assert_eq!(rig.arrivals(), [vec![start; CONCURRENT_CALLS_MAX], vec![start + TIMEOUT]].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn reply_of_the_wrong_kind_confirms_nothing() {
        let failure = CallRig::new(|_| Some(Ok(ControlReply::Revoked))).ask("0").await.unwrap_err();
        assert!(matches!(failure, Unanswered(_)), "{failure:?}");
        assert!(failure.to_string().contains("does not match the request"), "{failure}");
    }
}
