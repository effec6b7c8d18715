//! The [`Editor`] trait, and [`Editors`], which runs those that a node has.

pub(super) mod built_in;
mod draft;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::{
    sync::{Mutex, MutexGuard, Semaphore},
    task::yield_now,
    time::Instant,
};

use self::built_in::{Increment, SetTtl};
pub use self::draft::Draft;
pub(super) use self::draft::KeptMeta;
use crate::{Error, ErrorKind, Excerpt, placement::Slot};

/// How many editors run at once on a node. A ping or a claim waits behind at most this many slow ones.
const RUNNING_MAX: usize = 16;

/// An editor that has run this long lets the node's other tasks go before the next one.
const SLOW_RUN: Duration = Duration::from_micros(200);

/// How many keys a node edits by conditional writes at once, enough to fill frames.
const FALLBACK_LOCKS: usize = 256;

/// Interprets the steps of an [edit](crate::Group::edit). [Add it](crate::Node::add_editor) to every node.
///
/// ```
/// use bytes::Bytes;
/// use larder_core::{Error, edit::{Draft, Editor}};
///
/// /// Stores the steps as the value, and returns the old one.
/// struct Swap;
///
/// impl Editor for Swap {
///     fn name(&self) -> &'static str {
///         "swap"
///     }
///
///     fn apply(&self, steps: &[u8], draft: &mut Draft) -> Result<Bytes, Error> {
///         let old = draft.value().map(|value| value.to_bytes());
///         draft.update(steps.to_vec().into());
///         Ok(old.unwrap_or_default())
///     }
/// }
/// ```
pub trait Editor: Send + Sync + 'static {
    /// Returns the name by which nodes ask each other for this editor. Change it with the format of the steps.
    fn name(&self) -> &'static str;

    /// Applies `steps` to `draft` and returns their results, within milliseconds. It may run several times for one
    /// edit, of which at most one takes effect, so it must change nothing but the draft.
    ///
    /// # Errors
    ///
    /// An error discards the draft and goes to the caller.
    fn apply(&self, steps: &[u8], draft: &mut Draft) -> Result<Bytes, Error>;
}

pub(crate) struct Editors {
    editors: RwLock<Vec<Arc<dyn Editor>>>,
    running: Semaphore,
    fallback_locks: [Mutex<()>; FALLBACK_LOCKS],
}

impl Default for Editors {
    fn default() -> Self {
        Self {
            editors: RwLock::new(vec![Arc::new(Increment), Arc::new(SetTtl)]),
            running: Semaphore::new(RUNNING_MAX),
            fallback_locks: std::array::from_fn(|_| Mutex::new(())),
        }
    }
}

impl Editors {
    pub(crate) fn add(&self, editor: Arc<dyn Editor>) {
        let mut editors = self.editors.write();
        editors.retain(|known| known.name() != editor.name());
        editors.push(editor);
    }

    pub(super) fn get(&self, name: &str) -> Result<Arc<dyn Editor>, Error> {
        self.editors.read().iter().find(|editor| editor.name() == name).cloned().ok_or_else(|| {
            Error::new(ErrorKind::Invalid, format!("the node has no editor {}: call add_editor first", Excerpt(name)))
        })
    }

    pub(super) async fn run(&self, editor: &dyn Editor, steps: &[u8], draft: &mut Draft) -> Result<Bytes, Error> {
        // The semaphore is never closed.
        let _permit = self.running.acquire().await;
        let start = Instant::now();
        let results = catch_unwind(AssertUnwindSafe(|| editor.apply(steps, draft)))
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::Invalid, "the editor panicked: nothing was written")));
        if start.elapsed() >= SLOW_RUN {
            yield_now().await;
        }
        results
    }

    /// Keeps this node's conditional writes of one key from defeating each other.
    pub(super) async fn lock_for_fallback(&self, slot: Slot) -> MutexGuard<'_, ()> {
        self.fallback_locks[usize::from(slot.number()) % FALLBACK_LOCKS].lock().await
    }
}
