//! [`LoadFailures`]: passes the error of a `get_with` closure to the callers on this node that wait for its key.
//!
//! Otherwise each waiter would run its own closure in turn, just when the database can least afford it. A closure that
//! is cancelled or panics has no error to share, so the next waiter loads the key.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use crate::{Error, Key, support::RandomState};

/// A key is listed only while callers ask for its ticket, so the limit of flights also bounds this table.
#[derive(Default)]
pub(super) struct LoadFailures(Mutex<HashMap<Key, KeyWatchers, RandomState>>);

#[derive(Default)]
struct KeyWatchers {
    count: usize,
    failure: Arc<SetOnce<Error>>,
}

/// One caller's interest in the next failed load of a key.
pub(super) struct FailureWatch<'a> {
    table: &'a LoadFailures,
    key: &'a Key,
    failure: Arc<SetOnce<Error>>,
}

impl LoadFailures {
    pub(super) fn watch<'a>(&'a self, key: &'a Key) -> FailureWatch<'a> {
        let mut keys = self.0.lock();
        let watchers = keys.entry(key.clone()).or_default();
        watchers.count += 1;
        FailureWatch { table: self, key, failure: watchers.failure.clone() }
    }

    /// Fails the present watchers of `key`. The error is not kept, so a later caller loads the key again.
    pub(super) fn share(&self, key: &Key, error: &Error) {
        let Some(watchers) = self.0.lock().remove(key) else { return };
        let is_first = watchers.failure.set(error.clone()).is_ok();
        debug_assert!(is_first, "only the caller that removes the watchers fails them");
    }
}

impl FailureWatch<'_> {
    pub(super) async fn failed(&self) -> Error {
        self.failure.wait().await.clone()
    }
}

impl Drop for FailureWatch<'_> {
    fn drop(&mut self) {
        let mut keys = self.table.0.lock();
        // After a failure, the key may be listed for later callers.
        let Some(watchers) = keys.get_mut(self.key).filter(|it| Arc::ptr_eq(&it.failure, &self.failure)) else {
            return;
        };
        watchers.count -= 1;
        if watchers.count == 0 {
            keys.remove(self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn failure_reaches_only_earlier_watchers_and_the_last_one_to_leave_frees_the_key() {
        let (failures, key) = (LoadFailures::default(), Key::new("k").unwrap());
        let earlier = failures.watch(&key);
        failures.share(&key, &Error::origin("down"));
        let later = [failures.watch(&key), failures.watch(&key)];
        assert_eq!(earlier.failed().now_or_never().unwrap().message(), "down");
        assert!(later[0].failed().now_or_never().is_none());

        let [first, last] = later;
        drop((earlier, first));
        assert_eq!(failures.0.lock().len(), 1);
        drop(last);
        assert!(failures.0.lock().is_empty());
    }
}
