//! [`OriginScope`]: what the origins of one node share, such as the connections to a database.
//!
//! A program creates an origin before the origin knows its node, so the node hands its scope over when it opens the
//! group. That does not reach an origin inside a program's own loader or store. Such an origin finds the scope in a
//! task-local value during its first load or write.

use std::{any::Any, sync::Arc};

use parking_lot::Mutex;

tokio::task_local! {
    static CURRENT: OriginScope;
}

/// Holds one value of each type that an origin asks for. Clones share the values.
#[derive(Clone, Default, Debug)]
pub struct OriginScope(Arc<Mutex<Vec<Arc<dyn Any + Send + Sync>>>>);

impl OriginScope {
    /// Returns the scope of the node for which this task is loading or writing, if any.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Returns the scope's value of this type, and creates it if there is none.
    #[must_use]
    pub fn get<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut values = self.0.lock();
        if let Some(value) = values.iter().find_map(|value| value.clone().downcast().ok()) {
            return value;
        }
        let value = Arc::new(T::default());
        values.push(value.clone());
        value
    }

    /// Runs a call of a loader or a store with this as the [current](Self::current) scope.
    pub(crate) fn enter<F: Future>(&self, call: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), call)
    }
}
