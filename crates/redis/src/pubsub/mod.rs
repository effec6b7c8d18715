//! Pub/sub. The node of a message's publisher sends it to all other nodes, and each delivers it to its own subscribers.
//!
//! - A command only *returns* its messages, as a [`Publication`]. They are published when that reply is sent, so a
//!   script publishes once and after its commit, wherever and however often it has run.
//! - `channels.rs` finds a message's subscribers, and `subscriber.rs` is a connection's side of that.
//! - `relay.rs` sends messages to the peers, in the form of `bulletin.rs`. It never repeats one. Instead, a subscriber
//!   that may have missed a message is disconnected, which `publishers.rs` decides.
//! - `census.rs` answers `PUBSUB`.

mod bulletin;
mod census;
mod channels;
mod publishers;
mod relay;
mod subscriber;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;

pub(crate) use self::{
    census::pubsub,
    channels::{Channels, CutCause},
    relay::Relay,
    subscriber::Subscriber,
};
use crate::{
    server::Shared,
    wire::{Args, Reply, Result},
};

/// The size limit of a message, which leaves room for two in a subscriber's backlog.
const PAYLOAD_LEN_MAX: usize = 16 << 20;

/// The size limit of a channel's name. Libraries derive it from a key.
const CHANNEL_LEN_MAX: usize = 16 << 10;

/// About how much memory a queued message or a subscription takes beside its text.
const OVERHEAD_LEN: usize = 128;

/// The three namespaces of subscriptions.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ChannelKind {
    Plain,
    Pattern,
    Sharded,
}

pub(crate) struct Message {
    /// Never [`ChannelKind::Pattern`].
    kind: ChannelKind,
    channel: Bytes,
    payload: Bytes,
}

impl Message {
    pub(crate) fn cost(&self) -> usize {
        OVERHEAD_LEN + self.channel.len() + self.payload.len()
    }

    /// Returns the form in which the message travels between nodes.
    pub(crate) fn words(&self) -> [&[u8]; 3] {
        [if self.kind == ChannelKind::Sharded { b"s" } else { b"" }, &self.channel, &self.payload]
    }

    pub(crate) fn from_words(words: Args<'_>) -> Option<Self> {
        let [kind, channel, payload] = words else { return None };
        Self::new(if kind.is_empty() { ChannelKind::Plain } else { ChannelKind::Sharded }, channel, payload).ok()
    }

    fn new(kind: ChannelKind, channel: &[u8], payload: &[u8]) -> Result<Self> {
        check_channel(channel)?;
        if payload.len() > PAYLOAD_LEN_MAX {
            let mib = PAYLOAD_LEN_MAX >> 20;
            return Err(format!("ERR a message may have {mib} MiB: store the data, and publish its key").into());
        }
        Ok(Self { kind, channel: Bytes::copy_from_slice(channel), payload: Bytes::copy_from_slice(payload) })
    }
}

/// A reply with the messages that its command publishes.
pub(crate) struct Publication {
    pub(crate) messages: Vec<Message>,
    /// `None` stands for the number of receivers.
    pub(crate) reply: Option<Reply>,
    /// The group in which the command has run. Only tokens that may read it get the messages.
    group: Arc<str>,
}

impl Publication {
    /// Runs `PUBLISH` or `SPUBLISH`.
    pub(crate) fn of_command(kind: ChannelKind, args: Args<'_>) -> Result {
        let messages = vec![Message::new(kind, args[0], args[1])?];
        Ok(Reply::Publishing(Box::new(Self { messages, reply: None, group: Arc::default() })))
    }

    pub(crate) fn of_script(reply: Reply, messages: Vec<Message>) -> Reply {
        Reply::Publishing(Box::new(Self { messages, reply: Some(reply), group: Arc::default() }))
    }

    pub(crate) fn cost(&self) -> usize {
        self.messages.iter().map(Message::cost).chain(self.reply.iter().map(Reply::cost)).sum()
    }
}

impl Reply {
    /// Names the group of the reply's messages, if it has any. The caller must be allowed to write there.
    #[inline]
    pub(crate) fn publish_in(&mut self, group: &str) {
        if let Self::Publishing(publication) = self {
            publication.group = group.into();
        }
    }
}

/// A message that has been published.
struct Posting {
    message: Message,
    group: Arc<str>,
    receivers: AtomicU64,
}

impl Posting {
    fn new(message: Message, group: Arc<str>) -> Arc<Self> {
        Arc::new(Self { message, group, receivers: AtomicU64::new(0) })
    }
}

/// Publishes the messages of `replies` in their order, and leaves only what their client is to see.
pub(crate) async fn publish(server: &Shared, replies: &mut [Reply]) {
    let mut postings = Vec::new();
    let mut counted = Vec::new();
    for reply in replies {
        let Reply::Publishing(publication) = reply else { continue };
        let first = postings.len();
        postings.extend(publication.messages.drain(..).map(|it| Posting::new(it, publication.group.clone())));
        match publication.reply.take() {
            Some(own) => *reply = own,
            None => counted.push((reply, first)),
        }
    }
    if postings.is_empty() {
        return;
    }
    server.counters.published.add(postings.len() as u64);
    server.relay.publish(server.messaging_group().as_ref(), &postings).await;
    for (reply, index) in counted {
        *reply = Reply::count(postings[index].receivers.load(Relaxed));
    }
}

fn check_channel(name: &[u8]) -> Result<()> {
    if name.len() > CHANNEL_LEN_MAX {
        return Err(format!("ERR the channel's name is too long: the limit is {CHANNEL_LEN_MAX} bytes").into());
    }
    Ok(())
}
