//! [`Events`]: a group's events, with keys of the program's own type.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::{Stream, StreamExt, stream};
use larder_core::group::{Event, GroupEvents};

use super::{GroupKey, key::parse_exact};

/// A subscription to the [events](Event) of the keys that this node owns, from
/// [`GroupOf::events`](crate::GroupOf::events). It is also a [`Stream`].
///
/// Subscribe on every node to see the whole cluster. A subscriber never slows
/// the cache down: if it falls 8,192 events behind, it loses the oldest and receives [`Event::Lagged`].
///
/// For 30 s after a key has moved, its previous owner may also report its removal. Values that have expired or were
/// invalidated by tag are reported when a get or the background sweep frees them.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// let node = larder::Node::builder().start().await?;
/// let names = node.typed_group::<u32, String>("names").open()?;
/// let mut events = names.events();
/// names.put(1, &"Ada".into()).await?;
/// names.invalidate(1).await?;
/// assert_eq!(events.recv().await, Some(larder::events::Event::Invalidated(1)));
/// # Ok(()) }
/// ```
pub struct Events<K>(stream::BoxStream<'static, Event<K>>);

impl<K: GroupKey> Events<K> {
    pub(super) fn new(events: GroupEvents) -> Self {
        let next = async |mut events: GroupEvents| loop {
            // Skip keys that HTTP clients wrote and that are not a `K`.
            if let Some(event) = events.recv().await?.filter_map_key(|key| parse_exact(key.as_bytes())) {
                return Some((event, events));
            }
        };
        Self(stream::unfold(events, next).fuse().boxed())
    }

    /// Waits for the next event. Returns `None` once the group and its node have been dropped. Cancel safe.
    pub async fn recv(&mut self) -> Option<Event<K>> {
        self.0.next().await
    }
}

impl<K> Stream for Events<K> {
    type Item = Event<K>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Event<K>>> {
        self.0.poll_next_unpin(cx)
    }
}
