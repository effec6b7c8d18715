//! [`Channels`]: the subscriptions of one node's clients, and their mailboxes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use larder_core::Excerpt;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::{ChannelKind, Message, Posting};
use crate::{glob::Glob, wire::Result};

/// A subscriber with more unread bytes than this is disconnected, as in Redis.
pub(super) const BACKLOG_LEN_MAX: usize = 32 << 20;

/// The most different patterns on a node. Every message is matched against each.
const PATTERNS_MAX: usize = 65_536;

/// Why a subscriber is disconnected.
#[derive(Clone, Copy)]
pub(crate) enum CutCause {
    TooSlow,
    MissedMessage,
}

/// A message for one subscriber, with the pattern that has matched it.
pub(super) type Delivery = (Arc<Posting>, Option<Bytes>);

/// Holds a subscriber's messages until its connection's task runs.
pub(super) struct Mailbox {
    client_id: u64,
    opened_at: Instant,
    state: Mutex<MailboxState>,
}

#[derive(Default)]
struct MailboxState {
    deliveries: Vec<Delivery>,
    len: usize,
    cut: Option<CutCause>,
    waker: Option<Waker>,
}

impl Mailbox {
    fn add(&self, delivery: Delivery) {
        self.change(|state| {
            state.len += delivery.0.message.cost();
            state.deliveries.push(delivery);
            if state.len > BACKLOG_LEN_MAX {
                state.deliveries = Vec::new();
                state.cut = Some(CutCause::TooSlow);
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut MailboxState)) {
        let mut state = self.state.lock();
        if state.cut.is_none() {
            change(&mut state);
            state.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    pub(super) fn poll_news(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.cut.is_some() || !state.deliveries.is_empty() {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Returns the new messages, and whether they are the last.
    pub(super) fn take(&self) -> (Vec<Delivery>, Option<CutCause>) {
        let mut state = self.state.lock();
        state.len = 0;
        (std::mem::take(&mut state.deliveries), state.cut)
    }
}

/// Mailboxes by the IDs of their clients.
type Mailboxes = BTreeMap<u64, Arc<Mailbox>>;

#[derive(Default)]
pub(crate) struct Channels {
    tables: RwLock<ChannelTables>,
    /// The disconnected subscribers, by [`CutCause`].
    cuts: [AtomicU64; 2],
}

#[derive(Default)]
struct ChannelTables {
    all: Mailboxes,
    /// By [`ChannelKind`], and then by name. No entry is empty.
    by_name: [HashMap<Bytes, Mailboxes>; 3],
}

impl Channels {
    pub(super) fn open(&self, client_id: u64) -> Arc<Mailbox> {
        let mailbox = Arc::new(Mailbox { client_id, opened_at: Instant::now(), state: Mutex::default() });
        self.tables.write().all.insert(client_id, mailbox.clone());
        mailbox
    }

    pub(super) fn close(&self, mailbox: &Mailbox) {
        self.tables.write().all.remove(&mailbox.client_id);
    }

    pub(super) fn check_room_for_patterns(&self, count: usize) -> Result<()> {
        if self.name_count(ChannelKind::Pattern) + count > PATTERNS_MAX {
            return Err(format!("ERR a node has up to {PATTERNS_MAX} patterns: subscribe to channels by name").into());
        }
        Ok(())
    }

    pub(super) fn add(&self, kind: ChannelKind, name: Bytes, mailbox: &Arc<Mailbox>) {
        self.tables.write().by_name[kind as usize].entry(name).or_default().insert(mailbox.client_id, mailbox.clone());
    }

    pub(super) fn remove(&self, kind: ChannelKind, name: &[u8], mailbox: &Mailbox) {
        let table = &mut self.tables.write().by_name[kind as usize];
        let Some(mailboxes) = table.get_mut(name) else { return };
        mailboxes.remove(&mailbox.client_id);
        if mailboxes.is_empty() {
            table.remove(name);
        }
    }

    /// Gives a message to this node's subscribers, and returns their number.
    pub(super) fn deliver(&self, posting: &Arc<Posting>) -> u64 {
        self.visit_receivers(&posting.message, |mailbox, pattern| mailbox.add((posting.clone(), pattern.cloned())))
    }

    pub(crate) fn count_receivers(&self, message: &Message) -> u64 {
        self.visit_receivers(message, |_, _| {})
    }

    fn visit_receivers(&self, message: &Message, visit: impl Fn(&Mailbox, Option<&Bytes>)) -> u64 {
        let tables = &self.tables.read().by_name;
        let mut count = 0;
        let mut visit_all = |mailboxes: &Mailboxes, pattern| {
            mailboxes.values().for_each(|mailbox| visit(mailbox, pattern));
            count += mailboxes.len() as u64;
        };
        if let Some(mailboxes) = tables[message.kind as usize].get(&message.channel) {
            visit_all(mailboxes, None);
        }
        if message.kind == ChannelKind::Plain {
            for (pattern, mailboxes) in &tables[ChannelKind::Pattern as usize] {
                if Glob::new(pattern).is_ok_and(|glob| glob.matches(&message.channel)) {
                    visit_all(mailboxes, Some(pattern));
                }
            }
        }
        count
    }

    /// Disconnects the clients that had subscribed by the time when a message of this `node` may have been lost.
    pub(super) fn cut_subscribers_of(&self, lost_at: Instant, node: &str) {
        let mut count = 0;
        for mailbox in self.tables.read().all.values().filter(|mailbox| mailbox.opened_at <= lost_at) {
            mailbox.change(|state| {
                state.cut = Some(CutCause::MissedMessage);
                count += 1;
            });
        }
        if count > 0 {
            tracing::warn!(count, from = %Excerpt(node), "disconnecting subscribers that may have missed a message");
        }
    }

    pub(super) fn count_cut(&self, cause: CutCause) {
        self.cuts[cause as usize].fetch_add(1, Relaxed);
    }

    pub(crate) fn cut_count(&self, cause: CutCause) -> u64 {
        self.cuts[cause as usize].load(Relaxed)
    }

    pub(crate) fn subscriber_count(&self) -> usize {
        self.tables.read().all.len()
    }

    pub(crate) fn name_count(&self, kind: ChannelKind) -> usize {
        self.tables.read().by_name[kind as usize].len()
    }

    pub(super) fn names(&self, kind: ChannelKind) -> Vec<Bytes> {
        self.tables.read().by_name[kind as usize].keys().cloned().collect()
    }

    pub(super) fn subscribers_of(&self, kind: ChannelKind, name: &[u8]) -> usize {
        self.tables.read().by_name[kind as usize].get(name).map_or(0, Mailboxes::len)
    }
}
