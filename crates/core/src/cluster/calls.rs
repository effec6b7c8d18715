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
    message::{ControlCall, ControlMessage, FromReply, PeerError},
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
    pub(crate) async fn ask<R: FromReply>(&self, member: &str, call: ControlCall, timeout: Duration) -> CallResult<R> {
        self.forward(member, call, Instant::now() + timeout).await.map_err(|error| self.judge(member, error))
    }

    /// Like [`ask`](Self::ask), for a caller that must reach one particular run, or a node that the view leaves out.
    pub(crate) async fn ask_over<R: FromReply>(
        &self,
        link: &Peer,
        call: ControlCall,
        timeout: Duration,
    ) -> CallResult<R> {
        self.send(link, call, Instant::now() + timeout).await.map_err(|error| self.judge(&link.member().name, error))
    }

    /// Asks a member until it replies, refuses or stays gone, or until `deadline`. Each attempt may take `timeout`.
    pub(crate) async fn ask_until<R: FromReply>(
        &self,
        member: &str,
        call: ControlCall,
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
    pub(crate) fn ask_all<R: FromReply>(
        &self,
        members: Vec<Arc<str>>,
        call: ControlCall,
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
    pub(crate) async fn forward<R: FromReply>(
        &self,
        member: &str,
        call: ControlCall,
        deadline: Instant,
    ) -> Result<R, PeerError> {
        let link =
            self.link_to(member).ok_or_else(|| PeerError::not_sent(format!("node {member:?} is not a member")))?;
        self.send(&link, call, deadline).await
    }

    pub(crate) fn control_message(&self, call: ControlCall) -> ControlMessage {
        ControlMessage::new(self.name().clone(), self.identity().incarnation(), call)
    }

    async fn send<R: FromReply>(&self, link: &Peer, call: ControlCall, deadline: Instant) -> Result<R, PeerError> {
        let reply = link.send_control_message(self.control_message(call), deadline).await?;
        R::from_reply(reply).ok_or_else(|| PeerError::interrupted("the response does not match the request"))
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
