//! [`ChangeFeed`]: the seam to an origin that tells what others change in it, behind the cache's back.
//!
//! One node of the cluster listens and invalidates, on every node, what it hears; a second one listens too and takes its place when it is
//! gone: [`Group::follow_changes`](crate::Group::follow_changes) in `follow.rs`. What was heard and is not yet invalidated waits in `invalidation_queue.rs`.

mod follow;
mod invalidation_queue;

use std::time::Duration;

use futures_util::{future::BoxFuture, stream::BoxStream};

use crate::{Key, LoadError};

/// How soon a feed finds out that it hears nothing any more, at the latest.
pub const SILENCE_MAX: Duration = Duration::from_secs(5);

/// What was changed at an origin.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Changed {
    /// The value of a key.
    Key(Key),
    /// All values that bear a tag.
    Tag(Box<[u8]>),
    /// All that there is, or more than can be told.
    Everything,
}

/// The changes at an origin, as they happen. It ends with an error when the origin can't be heard any more.
pub type Changes = BoxStream<'static, Result<Changed, LoadError>>;

/// An origin that tells what is changed in it.
///
/// ```
/// use futures_util::{StreamExt, future::{BoxFuture, ready}, stream};
/// use larder_core::{LoadError, changes::{ChangeFeed, Changed, Changes}};
///
/// /// Changes all it has once, when somebody begins to listen.
/// struct Once;
///
/// impl ChangeFeed for Once {
///     fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
///         Box::pin(ready(Ok(stream::iter([Ok(Changed::Everything)]).chain(stream::pending()).boxed())))
///     }
/// }
/// ```
pub trait ChangeFeed: Send + Sync + 'static {
    /// Begins to listen. Once this has returned, every change that is committed is heard, or the stream ends with an error: within
    /// [`SILENCE_MAX`] also where the connection goes silent. The text of an error reaches logs, so that it must hold no secret.
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>>;
}
