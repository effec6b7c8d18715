//! [`Relay`] exchanges messages with the other nodes.
//!
//! Each peer has one call in flight, which keeps the messages in order. If a call fails, its messages count as lost, and
//! all further bulletins to that peer say so. A node with subscribers asks for a bulletin every second, so it learns of
//! a loss even if no message follows.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use larder_core::{
    Error, ErrorKind, Excerpt, Group, Key, Node, Peer, View,
    internal::{Draft, EditScope, Editor},
};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use super::{
    Channels, Message, Posting,
    bulletin::{Bulletin, parse_word},
    census,
    publishers::{Publishers, SILENCE_MAX},
};
use crate::wire::{Parser, encode_request};

const EDITOR: &str = "redis-pubsub";

/// How long a publisher waits for the peers. Its messages stay on their way afterwards.
const PUBLISH_WAIT: Duration = Duration::from_secs(1);

/// The time for a call with messages. The link ends the wait sooner if the peer falls silent.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// A call takes no further messages at this size.
const CALL_LEN: usize = 256 << 10;

/// The most bytes that wait for one peer. All peers share the messages, so this is about the node's limit too.
const QUEUED_LEN_MAX: usize = 64 << 20;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node without subscribers goes on asking. Otherwise it would forget a failure, and disconnect them again.
const RESUBSCRIBE_WAIT: Duration = Duration::from_secs(300);

pub(crate) struct Relay {
    name: Arc<str>,
    incarnation: u32,
    started_at: Instant,
    channels: Arc<Channels>,
    outgoing: Mutex<OutgoingMessages>,
    /// Locked before `outgoing`.
    watch: Mutex<PublisherWatch>,
}

#[derive(Default)]
struct PublisherWatch {
    publishers: Publishers,
    /// Whether a task asks them for their bulletins.
    is_running: bool,
}

#[derive(Default)]
struct OutgoingMessages {
    queues: BTreeMap<Arc<str>, PeerQueue>,
    /// The time of the last message. A peer without a queue has not got it.
    published_at: Option<Instant>,
    open_ports: usize,
}

#[derive(Default)]
struct PeerQueue {
    postings: VecDeque<Arc<Posting>>,
    len: usize,
    /// Dropping one of these tells a publisher that this peer is done with its messages.
    waiters: Vec<mpsc::Sender<()>>,
    /// When the call in flight began. `None` if the queue has no task.
    busy_since: Option<Instant>,
    is_failing: bool,
    lost_at: Option<Instant>,
}

impl PeerQueue {
    fn add(&mut self, postings: &[Arc<Posting>], waiter: &mpsc::Sender<()>, now: Instant) {
        if self.len > QUEUED_LEN_MAX {
            self.lose_all(now);
        }
        self.postings.extend(postings.iter().cloned());
        self.len += postings.iter().map(|posting| posting.message.cost()).sum::<usize>();
        // A peer that is half alive must not slow down every publisher.
        let is_stalled = self.busy_since.is_some_and(|since| since + PUBLISH_WAIT <= now);
        if !self.is_failing && !is_stalled {
            self.waiters.retain(|waiter| !waiter.is_closed());
            self.waiters.push(waiter.clone());
        }
    }

    /// Returns the messages of the next call, and the publishers that wait for no later one.
    fn take_next(&mut self) -> (Vec<Arc<Posting>>, Vec<mpsc::Sender<()>>) {
        let (mut postings, mut len) = (Vec::new(), 0);
        while len < CALL_LEN
            && let Some(posting) = self.postings.pop_front()
        {
            len += posting.message.cost();
            postings.push(posting);
        }
        self.len -= len;
        self.busy_since = (!postings.is_empty()).then(Instant::now);
        (postings, if self.postings.is_empty() { std::mem::take(&mut self.waiters) } else { Vec::new() })
    }

    fn lose_all(&mut self, now: Instant) {
        *self = Self { busy_since: self.busy_since, is_failing: true, lost_at: Some(now), ..Self::default() };
    }
}

/// The publishers' side.
impl Relay {
    pub(crate) fn new(node: &Node, channels: Arc<Channels>) -> Self {
        Self {
            name: node.name().clone(),
            incarnation: node.identity().incarnation(),
            started_at: Instant::now(),
            channels,
            outgoing: Mutex::default(),
            watch: Mutex::default(),
        }
    }

    /// Delivers messages on all nodes, and counts their receivers.
    pub(super) async fn publish(self: &Arc<Self>, group: Option<&Group>, postings: &[Arc<Posting>]) {
        for posting in postings {
            posting.receivers.fetch_add(self.channels.deliver(posting), Relaxed);
        }
        if let Some(group) = group {
            self.send(group, postings).await;
        }
    }

    /// Queues messages for all peers, and waits for a while until those have them and all earlier ones.
    async fn send(self: &Arc<Self>, group: &Group, postings: &[Arc<Posting>]) {
        let (waiter, mut all_done) = mpsc::channel(1);
        self.queue(group, postings, &waiter);
        drop(waiter);
        let _in_time = timeout(PUBLISH_WAIT, all_done.recv()).await;
    }

    fn queue(self: &Arc<Self>, group: &Group, postings: &[Arc<Posting>], waiter: &mpsc::Sender<()>) {
        let OutgoingMessages { queues, published_at, .. } = &mut *self.outgoing.lock();
        let view = group.node().view();
        let now = Instant::now();
        queues.retain(|name, queue| {
            let is_member = view.peer(name).is_some();
            if !is_member {
                queue.lose_all(now);
            }
            is_member || queue.busy_since.is_some()
        });
        for peer in view.peers() {
            let name = &peer.member().name;
            let new_queue = || PeerQueue { lost_at: *published_at, ..PeerQueue::default() };
            let queue = queues.entry(name.clone()).or_insert_with(new_queue);
            if postings.is_empty() && queue.busy_since.is_none() {
                continue;
            }
            queue.add(postings, waiter, now);
            if queue.busy_since.is_none() {
                queue.busy_since = Some(now);
                tokio::spawn(self.clone().send_queued(group.clone(), name.clone()));
            }
        }
        if !postings.is_empty() {
            *published_at = Some(now);
        }
    }

    async fn send_queued(self: Arc<Self>, group: Group, name: Arc<str>) {
        let mut done = Vec::new();
        while let Some((postings, waiters)) = self.with_queue(&name, PeerQueue::take_next)
            && !postings.is_empty()
        {
            // The last waiters go only once the queue is idle, because a stopping node's last bulletin depends on that.
            drop(std::mem::replace(&mut done, waiters));
            let peer = group.node().view().peer(&name).cloned();
            let is_sent = match peer {
                Some(peer) => self.call(&group, &peer, &postings, SEND_TIMEOUT).await,
                None => false,
            };
            if !is_sent {
                self.with_queue(&name, |queue| queue.lose_all(Instant::now()));
            }
        }
    }

    fn with_queue<T>(&self, name: &str, work: impl FnOnce(&mut PeerQueue) -> T) -> Option<T> {
        self.outgoing.lock().queues.get_mut(name).map(work)
    }

    /// Records that a command may have committed, although its reply and with that its messages are lost.
    pub(crate) fn note_lost_reply(&self) {
        let mut outgoing = self.outgoing.lock();
        let now = Instant::now();
        outgoing.published_at = Some(now);
        outgoing.queues.values_mut().for_each(|queue| queue.lost_at = Some(now));
        self.channels.cut_subscribers_of(now, &self.name);
    }

    pub(crate) fn open_port(&self) {
        self.outgoing.lock().open_ports += 1;
    }

    /// Sends bulletins while a port drains, because a stopping node refuses the calls that ask for them.
    pub(crate) async fn keep_in_touch(self: &Arc<Self>, group: &Group) -> ! {
        loop {
            sleep(POLL_INTERVAL).await;
            self.exchange_bulletins(group);
        }
    }

    fn exchange_bulletins(self: &Arc<Self>, group: &Group) {
        for peer in group.node().view().peers() {
            let (this, group, peer) = (self.clone(), group.clone(), peer.clone());
            tokio::spawn(async move { this.call(&group, &peer, &[], SILENCE_MAX).await });
        }
    }

    /// Call this once a port's commands have ended. After the last port, the peers hear that no message will follow.
    pub(crate) async fn close_port(self: &Arc<Self>, group: &Group) {
        self.send(group, &[]).await;
        {
            let mut outgoing = self.outgoing.lock();
            outgoing.open_ports -= 1;
            if outgoing.open_ports > 0 {
                return;
            }
        }
        let view = group.node().view();
        join_all(Vec::from_iter(view.peers().map(|peer| self.call(group, peer, &[], PUBLISH_WAIT)))).await;
    }

    fn bulletin_for(&self, peer: &str) -> Bulletin {
        let outgoing = self.outgoing.lock();
        let queue = outgoing.queues.get(peer);
        Bulletin {
            name: self.name.clone(),
            incarnation: self.incarnation,
            sent_at: self.started_at.elapsed(),
            may_publish: outgoing.open_ports > 0 || queue.is_some_and(|queue| queue.busy_since.is_some()),
            lost_at: queue.map_or(outgoing.published_at, |queue| queue.lost_at).map(|at| at - self.started_at),
        }
    }

    /// Sends messages, and exchanges bulletins. Returns whether the peer has answered.
    async fn call(&self, group: &Group, peer: &Arc<Peer>, postings: &[Arc<Posting>], timeout: Duration) -> bool {
        let name = &peer.member().name;
        let mut call = self.bulletin_for(name).encode();
        for posting in postings {
            encode_request(&mut call, &[posting.group.as_bytes()], &posting.message.words());
        }
        let reply = call_relay(group, peer, call, timeout).await;
        let read = reply.and_then(|reply| self.read_reply(reply.into(), postings).ok_or_else(malformed));
        read.inspect_err(|error| tracing::debug!(peer = %Excerpt(name), %error, "a call for pub/sub has failed"))
            .is_ok()
    }

    fn read_reply(&self, mut reply: Vec<u8>, postings: &[Arc<Posting>]) -> Option<()> {
        let mut parser = Parser::default();
        let rows = parser.parse_all(&mut reply).ok()?;
        let mut rows = rows.iter();
        self.note_bulletin(Bulletin::parse(rows.next()?)?);
        for posting in postings {
            posting.receivers.fetch_add(parse_word(rows.next()?[0])?, Relaxed);
        }
        Some(())
    }
}

/// The subscribers' side.
impl Relay {
    /// Asks the peers for their bulletins, for as long as this node has subscribers.
    pub(super) fn watch_publishers(self: &Arc<Self>, group: Group) {
        let PublisherWatch { publishers, is_running } = &mut *self.watch.lock();
        if !*is_running {
            *is_running = true;
            publishers.begin_watching();
            tokio::spawn(self.clone().poll_publishers(group));
        }
    }

    async fn poll_publishers(self: Arc<Self>, group: Group) {
        let mut used_at = Instant::now();
        while self.check_publishers(&group.node().view(), &mut used_at) {
            self.exchange_bulletins(&group);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether to go on. `used_at` is when this node last had a subscriber.
    fn check_publishers(&self, view: &View, used_at: &mut Instant) -> bool {
        let PublisherWatch { publishers, is_running } = &mut *self.watch.lock();
        let now = Instant::now();
        if self.channels.subscriber_count() > 0 {
            *used_at = now;
        } else if *used_at + RESUBSCRIBE_WAIT <= now || self.outgoing.lock().open_ports == 0 {
            *is_running = false;
        }
        if let Some(peer) = publishers.take_failed(view, now) {
            self.channels.cut_subscribers_of(now, &peer);
        }
        *is_running
    }

    fn note_bulletin(&self, bulletin: Bulletin) {
        let peer = bulletin.name.clone();
        self.with_queue(&peer, |queue| queue.is_failing = false);
        let mut watch = self.watch.lock();
        if let Some(lost_at) = watch.publishers.note(bulletin, Instant::now()) {
            self.channels.cut_subscribers_of(lost_at, &peer);
        }
    }

    fn receive(&self, mut call: Vec<u8>) -> Option<Vec<u8>> {
        let mut parser = Parser::default();
        let rows = parser.parse_all(&mut call).ok()?;
        let mut rows = rows.iter();
        let bulletin = Bulletin::parse(rows.next()?)?;
        let mut reply = self.bulletin_for(&bulletin.name).encode();
        // In this order, no subscriber gets a message after one that it has missed.
        self.note_bulletin(bulletin);
        for row in rows {
            let posting = Posting::new(Message::from_words(&row[1..])?, str::from_utf8(row[0]).ok()?.into());
            let receivers = self.channels.deliver(&posting);
            encode_request(&mut reply, &[itoa::Buffer::new().format(receivers).as_bytes()], &[]);
        }
        Some(reply)
    }
}

impl Editor for Relay {
    fn name(&self) -> &'static str {
        EDITOR
    }

    fn scope(&self, _: &[u8]) -> Result<EditScope, Error> {
        Ok(EditScope::Node)
    }

    fn apply(&self, call: &[u8], _: &mut [Draft]) -> Result<Bytes, Error> {
        match call {
            [census::QUESTION, question @ ..] => census::answer_peer(&self.channels, question.into()),
            call => self.receive(call.into()).map(Bytes::from).ok_or_else(malformed),
        }
    }
}

pub(super) async fn call_relay(
    group: &Group,
    peer: &Arc<Peer>,
    call: Vec<u8>,
    timeout: Duration,
) -> Result<Bytes, Error> {
    // An edit needs a key, which says nothing here.
    group.edits().call_editor_at((peer, EDITOR), (Key::copy_from(b"~pubsub~")?, call.into()), timeout).await
}

pub(super) fn malformed() -> Error {
    Error::new(ErrorKind::Invalid, "a call between nodes for pub/sub is malformed")
}
