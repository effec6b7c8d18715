//! [`GroupEvents`]: reports of what happens to the values that a node owns.
//!
//! Events never slow the cache down. A subscriber that falls behind loses the oldest events, and is told how many.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicUsize, Ordering},
};

use tokio::sync::broadcast::{self, error::RecvError};

use crate::{
    Key,
    store::{EvictionReason, MemoryStore},
};

/// How many events a subscriber may fall behind. That is twice what the longest step of a sweep can free, in
/// about 1 MiB if the keys are short.
pub const EVENTS_MAX: usize = 8_192;

/// Something that happened to a value on its key's owner.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event<K = Key> {
    /// The value was loaded, by the group's loader or by the holder of a fill ticket.
    Loaded(K),
    /// The value was removed to make room.
    Evicted(K),
    /// The value was removed because its ttl and stale windows had passed.
    Expired(K),
    /// The value was deleted or invalidated. For a tag or the whole group, this is reported when the entry is freed.
    Invalidated(K),
    /// The value was removed because its key has a new owner.
    Moved(K),
    /// The subscriber fell more than [`EVENTS_MAX`] events behind, and missed this many.
    Lagged(u64),
}

impl<K> Event<K> {
    /// Converts the event's key. Returns `None` if `convert` does.
    pub fn filter_map_key<T>(self, convert: impl FnOnce(K) -> Option<T>) -> Option<Event<T>> {
        match self {
            Self::Loaded(key) => convert(key).map(Event::Loaded),
            Self::Evicted(key) => convert(key).map(Event::Evicted),
            Self::Expired(key) => convert(key).map(Event::Expired),
            Self::Invalidated(key) => convert(key).map(Event::Invalidated),
            Self::Moved(key) => convert(key).map(Event::Moved),
            Self::Lagged(count) => Some(Event::Lagged(count)),
        }
    }
}

/// A subscription to a group's [events](Event), from [`Group::events`](crate::Group::events).
///
/// ```
/// use larder_core::{Group, group::Event};
///
/// async fn log_evictions(group: &Group) {
///     let mut events = group.events();
///     while let Some(event) = events.recv().await {
///         if let Event::Evicted(key) = event {
///             println!("no room for {key:?}");
///         }
///     }
/// }
/// ```
pub struct GroupEvents {
    receiver: broadcast::Receiver<Event>,
    subscribers: Arc<AtomicUsize>,
}

impl GroupEvents {
    /// Waits for the next event. Returns `None` once the group and its node have been dropped. Cancel safe.
    pub async fn recv(&mut self) -> Option<Event> {
        match self.receiver.recv().await {
            Ok(event) => Some(event),
            Err(RecvError::Lagged(count)) => Some(Event::Lagged(count)),
            Err(RecvError::Closed) => None,
        }
    }
}

impl Drop for GroupEvents {
    fn drop(&mut self) {
        self.subscribers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A group's sender of events. It is created for the first subscriber.
#[derive(Default)]
pub(super) struct EventSource(OnceLock<EventSender>);

#[derive(Clone)]
struct EventSender {
    channel: broadcast::Sender<Event>,
    /// The channel knows this count too, but only under its lock.
    subscribers: Arc<AtomicUsize>,
}

impl EventSender {
    fn send(&self, event: fn(Key) -> Event, key: &[u8]) {
        if self.subscribers.load(Ordering::Relaxed) > 0
            && let Ok(key) = Key::copy_from(key)
        {
            // This fails only if the last subscriber has just left.
            drop(self.channel.send(event(key)));
        }
    }
}

impl EventSource {
    #[inline]
    pub(super) fn loaded(&self, key: &Key) {
        if let Some(sender) = self.0.get() {
            sender.send(Event::Loaded, key.as_bytes());
        }
    }

    pub(super) fn subscribe(&self, store: &MemoryStore) -> GroupEvents {
        let sender = self.0.get_or_init(|| {
            let sender = EventSender { channel: broadcast::Sender::new(EVENTS_MAX), subscribers: Arc::default() };
            let listener = sender.clone();
            store.listen(move |key, reason| listener.send(removal_event(reason), key));
            sender
        });
        sender.subscribers.fetch_add(1, Ordering::Relaxed);
        GroupEvents { receiver: sender.channel.subscribe(), subscribers: sender.subscribers.clone() }
    }
}

fn removal_event(reason: EvictionReason) -> fn(Key) -> Event {
    match reason {
        EvictionReason::Capacity => Event::Evicted,
        EvictionReason::Expired => Event::Expired,
        EvictionReason::Invalidated => Event::Invalidated,
        EvictionReason::Moved => Event::Moved,
    }
}
