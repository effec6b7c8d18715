//! The [`Editor`] trait, and [`Editors`], which runs a node's editors.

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
pub(super) use self::draft::KeptMeta;
pub use self::draft::{Draft, KeyUses};
use crate::{Answer, Error, ErrorKind, Excerpt, Key, placement::Slot, types::Refusal};

/// How many editors run at once on a node. A ping or a claim waits behind at most this many slow ones.
const RUNNING_MAX: usize = 16;

/// An editor that has run this long lets the node's other tasks go before the next one.
const SLOW_RUN: Duration = Duration::from_micros(200);

/// How many keys a node edits by conditional writes at once, enough to fill frames.
const FALLBACK_LOCKS: usize = 256;

/// What the steps of an edit touch.
#[derive(Debug)]
pub enum EditScope {
    /// They only read the edit's key.
    Read,
    /// They may change the edit's key.
    Key,
    /// They cover several keys in one step.
    Keys(KeyScope),
    /// They are a message to the editor itself, so any node runs them, and without a draft.
    Node,
}

/// The keys that an edit names.
#[derive(Debug)]
pub struct KeyScope {
    /// They have the slot of the edit's key, unless the whole group has one owner.
    pub keys: Vec<Key>,
    /// Whether the steps can't change a key, and so need not wait for its copy.
    pub is_read_only: bool,
}

/// Returns the draft of a key that an edit does not have yet.
pub type KeyOpener<'a> = &'a mut dyn FnMut(Key) -> Result<Draft, Error>;

/// Interprets the steps of an [edit](crate::internal::EditPath::edit). [Add it](crate::Node::add_editor) to every node.
///
/// ```
/// use bytes::Bytes;
/// use larder_core::{Error, internal::{Draft, Editor}};
///
/// /// Stores the steps as the value, and returns the old one.
/// struct Swap;
///
/// impl Editor for Swap {
///     fn name(&self) -> &'static str {
///         "swap"
///     }
///
///     fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
///         let old = drafts[0].value().map(|value| value.to_bytes());
///         drafts[0].update(steps.to_vec().into());
///         Ok(old.unwrap_or_default())
///     }
/// }
/// ```
pub trait Editor: Send + Sync + 'static {
    /// Returns the name by which nodes ask each other for this editor. Change it with the format of the steps.
    fn name(&self) -> &'static str;

    /// Returns what `steps` touch. The owner learns that from the steps, so no message has to say it.
    ///
    /// # Errors
    ///
    /// If the steps are malformed.
    fn scope(&self, _steps: &[u8]) -> Result<EditScope, Error> {
        Ok(EditScope::Key)
    }

    /// Applies `steps` to the drafts, one for each key of the scope, and returns their results within milliseconds. It
    /// may run several times for one edit, of which at most one takes effect, so it must change nothing but the drafts.
    ///
    /// # Errors
    ///
    /// An error discards all drafts and goes to the caller.
    fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error>;

    /// Answers `steps` from what `lookup` finds in this node's memory, in a group of any kind. An editor that returns
    /// results here is never applied.
    fn read_cached(&self, _steps: &[u8], _lookup: &dyn Fn() -> Option<Answer>) -> Option<Bytes> {
        None
    }

    /// As [`apply`](Self::apply), for the scope [`EditScope::Keys`] on the owner of a whole group. The editor may open
    /// further keys, each only once, and appends their drafts in that order.
    ///
    /// # Errors
    ///
    /// As for [`apply`](Self::apply).
    fn apply_and_open(&self, steps: &[u8], drafts: &mut Vec<Draft>, _open: KeyOpener<'_>) -> Result<Bytes, Error> {
        self.apply(steps, drafts)
    }
}

/// Turns an editor's panic into an error, so that it fails only its own edit.
pub(in crate::group) fn without_panics<R>(apply: impl FnOnce() -> Result<R, Error>) -> Result<R, Error> {
    catch_unwind(AssertUnwindSafe(apply))
        .unwrap_or_else(|_| Err(Error::new(ErrorKind::Invalid, "the editor panicked: nothing was written")))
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
            Refusal::NoEditor
                .error(ErrorKind::Invalid, format!("the node has no editor {}: call add_editor first", Excerpt(name)))
        })
    }

    pub(super) async fn run(&self, editor: &dyn Editor, steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
        self.run_with(|| editor.apply(steps, drafts)).await
    }

    pub(super) async fn run_with(&self, apply: impl FnOnce() -> Result<Bytes, Error>) -> Result<Bytes, Error> {
        // The semaphore is never closed.
        let _permit = self.running.acquire().await;
        let (start, results) = (Instant::now(), without_panics(apply));
        if start.elapsed() >= SLOW_RUN {
            yield_now().await;
        }
        results
    }

    /// Returns whether an edit may run in place, because it need not wait for other editors.
    pub(super) fn has_room(&self) -> bool {
        self.running.available_permits() > 0
    }

    /// Lets other tasks run if an edit in place that began at `start` was slow. Returns the time afterwards.
    pub(super) async fn yield_if_slow(&self, start: Instant) -> Instant {
        let end = Instant::now();
        if end < start + SLOW_RUN {
            return end;
        }
        // Only a slow edit takes a permit, because all workers would contend for the semaphore.
        let _permit = self.running.try_acquire();
        yield_now().await;
        Instant::now()
    }

    /// Keeps this node's conditional writes of one key from defeating each other.
    pub(super) async fn lock_for_fallback(&self, slot: Slot) -> MutexGuard<'_, ()> {
        self.fallback_locks[usize::from(slot.number()) % FALLBACK_LOCKS].lock().await
    }
}
