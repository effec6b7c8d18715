//! The [`ChangeFeed`] trait, through which an origin reports changes that bypass the cache.

use std::{sync::Arc, time::Duration};

use futures_util::{future::BoxFuture, stream::BoxStream};
use parking_lot::Mutex;

use crate::{Key, LoadError, support::CRC_64};

/// The maximum time that a feed may take to detect a dead connection.
pub const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The scope of a change at an origin.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Changed {
    /// The value of a key.
    Key(Key),
    /// All values with a tag.
    Tag(Box<[u8]>),
    /// All values, or too many to list.
    Everything,
}

/// A live stream of an origin's changes. It ends with an error if the connection is lost.
pub type Changes = BoxStream<'static, Result<Changed, LoadError>>;

/// A source of change notifications from an origin.
///
/// ```
/// use futures_util::{StreamExt, future::{BoxFuture, ready}, stream};
/// use larder_core::{LoadError, changes::{ChangeFeed, Changed, Changes}};
///
/// /// Tells each new listener once that everything has changed.
/// struct Once;
///
/// impl ChangeFeed for Once {
///     fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
///         Box::pin(ready(Ok(stream::iter([Ok(Changed::Everything)]).chain(stream::pending()).boxed())))
///     }
/// }
/// ```
pub trait ChangeFeed: Send + Sync + 'static {
    /// Subscribes to changes.
    ///
    /// Once this returns, the stream must yield every committed change or end with an error, within [`SILENCE_MAX`] if
    /// the connection hangs. Errors are logged, so they must not contain secrets.
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>>;

    /// Like [`listen`](Self::listen), and also tells which server the subscription vouches for.
    #[doc(hidden)]
    fn listen_at_server(&self) -> BoxFuture<'_, Result<(Changes, FeedServer), LoadError>> {
        Box::pin(async { Ok((self.listen().await?, FeedServer::default())) })
    }

    /// Returns why a working subscription seems to miss changes.
    #[doc(hidden)]
    fn blind_spot(&self) -> Option<String> {
        None
    }
}

/// How long after an origin's move some node may still load from the former server. Each sees the new address up to a
/// record's TTL later, and then has to renew its connections.
#[doc(hidden)]
pub const MOVE_TIME_MAX: Duration = Duration::from_secs(180);

/// Identifies the server that all nodes load from, as far as a subscription knows. During a move it is the former one.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct FeedServer(Arc<Mutex<Option<u64>>>);

impl FeedServer {
    /// Sets the server by its own identifier, if it has revealed one.
    pub fn set(&self, id: Option<&str>) {
        *self.0.lock() = id.map(|id| CRC_64.checksum(id.as_bytes()));
    }

    /// Returns a hash of that identifier.
    #[must_use]
    pub fn get(&self) -> Option<u64> {
        *self.0.lock()
    }
}
