//! What `larder-sim` needs of the core. Not for use by other programs.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt::Debug,
    hash::BuildHasher,
};

use foldhash::quality::{self, FixedState};
use tokio::task::JoinHandle;

use super::rules::{RULES, TAKEN_OUT};

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static OWNER_TABLES: RefCell<BTreeMap<String, Box<[u16]>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Keeps all work of this thread's nodes on this thread, and switches off the rule with this name, if there is one.
pub fn enter(without: Option<&str>) {
    IS_SIMULATED.set(true);
    TAKEN_OUT.set(RULES.iter().find(|(name, _)| Some(*name) == without).map(|(_, rule)| *rule));
}

/// Returns the names of the rules that can be switched off.
pub fn rules() -> impl Iterator<Item = &'static str> {
    RULES.iter().map(|(name, _)| *name)
}

/// Hashes with a random seed, except on a simulated thread.
#[derive(Clone, Debug)]
pub(crate) struct RandomState(FixedState);

impl Default for RandomState {
    fn default() -> Self {
        Self(FixedState::with_seed(if IS_SIMULATED.get() { 0 } else { quality::RandomState::default().hash_one(0) }))
    }
}

impl BuildHasher for RandomState {
    type Hasher = <FixedState as BuildHasher>::Hasher;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}

/// Like tokio's function, except that a simulated thread does the work itself.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if IS_SIMULATED.get() { tokio::spawn(async { work() }) } else { tokio::task::spawn_blocking(work) }
}

/// Shares an owner table among the simulated nodes, which all compute the same few.
pub(crate) fn compute_once<M: Debug>(members: &[M], compute: fn(&[M]) -> Box<[u16]>) -> Box<[u16]> {
    if !IS_SIMULATED.get() {
        return compute(members);
    }
    let key = format!("{members:?}");
    OWNER_TABLES.with_borrow_mut(|tables| tables.entry(key).or_insert_with(|| compute(members)).clone())
}
