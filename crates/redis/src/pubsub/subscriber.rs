//! [`Subscriber`]: the subscriptions of one connection.

use std::{
    collections::BTreeSet,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes};
use larder_peer::security::Caller;

use super::{
    ChannelKind::{self, Pattern, Plain, Sharded},
    OVERHEAD_LEN,
    channels::{BACKLOG_LEN_MAX, Channels, CutCause, Delivery, Mailbox},
    check_channel,
};
use crate::{
    glob::Glob,
    server::{FREE_LEN_MAX, Shared},
    wire::{Args, Output, Reply, ReplyError, Result},
};

/// The memory for a connection's subscriptions, which is enough for about 400,000.
const SUBSCRIPTIONS_LEN_MAX: usize = 64 << 20;

pub(crate) struct Subscriber<'s> {
    server: &'s Shared,
    client_id: u64,
    /// `None` without subscriptions.
    mailbox: Option<Arc<Mailbox>>,
    /// By [`ChannelKind`].
    names: [BTreeSet<Bytes>; 3],
    held_len: usize,
    is_cut: bool,
}

impl<'s> Subscriber<'s> {
    pub(crate) fn new(server: &'s Shared, client_id: u64) -> Self {
        Self { server, client_id, mailbox: None, names: Default::default(), held_len: 0, is_cut: false }
    }

    fn channels(&self) -> &'s Channels {
        &self.server.context.channels
    }

    #[inline]
    pub(crate) fn is_subscribed(&self) -> bool {
        self.mailbox.is_some()
    }

    /// Returns whether the connection has to close, because it may have missed a message.
    #[inline]
    pub(crate) fn is_cut(&self) -> bool {
        self.is_cut
    }

    #[inline]
    pub(crate) fn held_len(&self) -> usize {
        self.held_len
    }

    /// Returns the number of subscriptions by [`ChannelKind`].
    pub(crate) fn counts(&self) -> [usize; 3] {
        self.names.each_ref().map(BTreeSet::len)
    }

    /// Subscribes to all of `names`, or to none.
    pub(crate) fn subscribe(&mut self, kind: ChannelKind, names: Args<'_>, output: &mut Output) -> Result<()> {
        self.check(kind, names)?;
        let channels = self.channels();
        let mailbox = self.mailbox.get_or_insert_with(|| channels.open(self.client_id)).clone();
        if let Some(group) = self.server.messaging_group() {
            self.server.relay.watch_publishers(group);
        }
        for name in names.iter().map(|name| Bytes::copy_from_slice(name)) {
            if self.names[kind as usize].insert(name.clone()) {
                self.held_len += OVERHEAD_LEN + name.len();
                channels.add(kind, name.clone(), &mailbox);
            }
            output.push(self.confirmation(["subscribe", "psubscribe", "ssubscribe"], kind, Some(name)));
        }
        Ok(())
    }

    fn check(&self, kind: ChannelKind, names: Args<'_>) -> Result<()> {
        if self.server.messaging_group().is_none() {
            return Err(ReplyError::unsupported("pub/sub needs a database whose group has no origin"));
        }
        for name in names {
            check_channel(name)?;
            if [&b"__keyspace@"[..], b"__keyevent@", b"__key*"].iter().any(|prefix| name.starts_with(prefix)) {
                return Err(ReplyError::unsupported("there are no keyspace notifications"));
            }
        }
        if kind == Pattern {
            names.iter().try_for_each(|pattern| Glob::new(pattern).map(drop))?;
            self.channels().check_room_for_patterns(names.len())?;
        }
        let len = self.held_len + names.iter().map(|name| OVERHEAD_LEN + name.len()).sum::<usize>();
        if len > SUBSCRIPTIONS_LEN_MAX {
            return Err("ERR this connection has too many subscriptions: use a pattern".into());
        }
        if len > FREE_LEN_MAX { self.server.check_buffers() } else { Ok(()) }
    }

    /// Without `names`, this ends all subscriptions of the kind.
    pub(crate) fn unsubscribe(&mut self, kind: ChannelKind, names: Args<'_>, caller: &Caller, output: &mut Output) {
        let verbs = ["unsubscribe", "punsubscribe", "sunsubscribe"];
        let names: Vec<_> = match names {
            [] => self.names[kind as usize].iter().cloned().collect(),
            names => names.iter().map(|name| Bytes::copy_from_slice(name)).collect(),
        };
        if names.is_empty() {
            output.push(self.confirmation(verbs, kind, None));
        }
        for name in names {
            self.remove(kind, &name);
            // No message of a channel may follow its confirmation.
            self.take_messages(caller, output);
            output.push(self.confirmation(verbs, kind, Some(name)));
        }
        if self.held_len == 0 {
            self.clear();
        }
    }

    fn remove(&mut self, kind: ChannelKind, name: &[u8]) {
        if let Some(mailbox) = &self.mailbox
            && self.names[kind as usize].remove(name)
        {
            self.held_len -= OVERHEAD_LEN + name.len();
            self.channels().remove(kind, name, mailbox);
        }
    }

    /// Ends all subscriptions without telling the client.
    pub(crate) fn clear(&mut self) {
        for kind in [Plain, Pattern, Sharded] {
            while let Some(name) = self.names[kind as usize].first().cloned() {
                self.remove(kind, &name);
            }
        }
        if let Some(mailbox) = self.mailbox.take() {
            self.channels().close(&mailbox);
        }
    }

    fn confirmation(&self, verbs: [&'static str; 3], kind: ChannelKind, name: Option<Bytes>) -> Reply {
        let [plain, patterns, sharded] = self.counts();
        let count = if kind == Sharded { sharded } else { plain + patterns };
        Reply::Push(vec![Reply::bulk(verbs[kind as usize]), Reply::bulk_or_null(name), Reply::count(count)])
    }

    /// Completes when [`take_messages`](Self::take_messages) has something to do.
    #[inline]
    pub(crate) fn poll_news(&self, context: &Context<'_>) -> Poll<()> {
        self.mailbox.as_ref().map_or(Poll::Pending, |mailbox| mailbox.poll_news(context))
    }

    /// Appends the new messages to `output`, except for those of groups that the caller's token does not cover.
    pub(crate) fn take_messages(&mut self, caller: &Caller, output: &mut Output) {
        let Some((mut deliveries, cut)) = self.mailbox.as_ref().map(|mailbox| mailbox.take()) else { return };
        deliveries.retain(|(posting, _)| caller.covers(posting.group.as_bytes()));
        let unread = output.remaining();
        let lacks_room = || unread > BACKLOG_LEN_MAX || (unread > FREE_LEN_MAX && self.server.check_buffers().is_err());
        if !deliveries.is_empty() && lacks_room() {
            return self.cut(CutCause::TooSlow);
        }
        deliveries.into_iter().for_each(|delivery| output.push(to_reply(delivery)));
        if let Some(cause) = cut {
            self.cut(cause);
        }
    }

    fn cut(&mut self, cause: CutCause) {
        self.channels().count_cut(cause);
        self.is_cut = true;
        self.clear();
    }
}

impl Drop for Subscriber<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

fn to_reply((posting, pattern): Delivery) -> Reply {
    let message = &posting.message;
    let kind = if pattern.is_some() { Pattern } else { message.kind };
    let name = Bytes::from(["message", "pmessage", "smessage"][kind as usize]);
    let words = [Some(name), pattern, Some(message.channel.clone()), Some(message.payload.clone())];
    Reply::Push(words.into_iter().flatten().map(Reply::bulk).collect())
}
