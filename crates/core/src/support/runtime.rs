//! [`NodeRuntime`]: keeps a request's tasks, timers and sockets off its caller's executor.
//!
//! Loads, links and alarms serve many callers. If they ran where their first caller runs, they would stop for everyone
//! when that runtime goes idle, and a caller without tokio could not start them. So a request from outside the node's
//! runtime is polled in that runtime's context, so that everything it spawns runs there.
//!
//! The node's runtime is not always usable: a current-thread runtime runs only while the program blocks on it, and the
//! program may drop any runtime but keep the node. In both cases, a request from a multi-thread runtime stays on its
//! caller's runtime. Other outside requests use a *spare* runtime, whose thread starts on first use.

use std::{
    future::{pending, poll_fn},
    io,
    pin::Pin,
    sync::{Arc, OnceLock, mpsc},
    task::Poll,
    thread,
};

use tokio::{
    runtime::{Builder, EnterGuard, Handle, Id, RuntimeFlavor},
    sync::oneshot,
    task::AbortHandle,
};

/// The tokio runtime on which a node was created. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeRuntime(Arc<Runtimes>);

#[derive(Debug)]
struct Runtimes {
    /// `None` for a node that was created outside any runtime. Each caller's runtime then counts as the node's.
    own: Option<Id>,
    /// The node's runtime if it has worker threads, with a task that ends only when that runtime shuts down.
    threaded: Option<(Handle, AbortHandle)>,
    /// The spare runtime stops when the sender is dropped. `None` if it could not start.
    spare: OnceLock<Option<(Handle, oneshot::Sender<()>)>>,
}

impl NodeRuntime {
    pub(crate) fn current() -> Self {
        let own = Handle::try_current().ok();
        let threaded = own.clone().filter(|own| own.runtime_flavor() != RuntimeFlavor::CurrentThread).map(|own| {
            let sentinel = own.spawn(pending::<()>()).abort_handle();
            (own, sentinel)
        });
        Self(Arc::new(Runtimes { own: own.as_ref().map(Handle::id), threaded, spare: OnceLock::new() }))
    }

    /// Runs `request` in the caller's task, and its tasks and timers on this runtime. It takes a closure, because a
    /// future that is passed by value is stored twice.
    #[inline]
    pub async fn run<F: Future>(&self, request: impl FnOnce() -> F) -> F::Output {
        let Some(runtime) = self.for_outside_caller() else { return request().await };
        let mut request = OutsideRequest { runtime, future: Some(Box::pin(async move { request().await })) };
        poll_fn(|cx| {
            let _context = runtime.enter();
            request.future.as_mut().map_or(Poll::Pending, |future| future.as_mut().poll(cx))
        })
        .await
    }

    /// Makes this runtime the current one until the guard is dropped, which must happen before the next await.
    #[must_use]
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        self.for_outside_caller().map(Handle::enter)
    }

    /// Spawns a task from any thread. It never panics, so a destructor may call it.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = self.for_outside_caller().cloned().or_else(|| Handle::try_current().ok()) {
            runtime.spawn(task);
        }
    }

    /// Returns the runtime that the caller has to enter, or `None` if it stays where it is.
    fn for_outside_caller(&self) -> Option<&Handle> {
        let Runtimes { own, threaded, spare } = &*self.0;
        if Handle::try_current().is_ok_and(|current| own.is_none_or(|own| own == current.id())) {
            return None;
        }
        if let Some((runtime, sentinel)) = threaded
            && !sentinel.is_finished()
        {
            return Some(runtime);
        }
        // A loader may block such a runtime, which would stall all keys on the spare one.
        if Handle::try_current().is_ok_and(|current| current.runtime_flavor() != RuntimeFlavor::CurrentThread) {
            return None;
        }
        let warn = |error: &_| tracing::error!(%error, "can't start a thread, so loads run on their callers' runtimes");
        spare.get_or_init(|| start_spare().inspect_err(warn).ok()).as_ref().map(|(runtime, _)| runtime)
    }
}

impl Drop for Runtimes {
    fn drop(&mut self) {
        if let Some((_, sentinel)) = &self.threaded {
            sentinel.abort();
        }
    }
}

/// Drops a request in the runtime's context, because a cancelled request may spawn a task that cleans up after it.
struct OutsideRequest<'a, F> {
    runtime: &'a Handle,
    /// `None` only during the drop.
    future: Option<Pin<Box<F>>>,
}

impl<F> Drop for OutsideRequest<'_, F> {
    fn drop(&mut self) {
        let _context = self.runtime.enter();
        self.future = None;
    }
}

/// The runtime is built on its own thread, because tokio forbids dropping one in async code.
#[cold]
fn start_spare() -> io::Result<(Handle, oneshot::Sender<()>)> {
    let ((started_tx, started), (stop, stopped)) = (mpsc::channel(), oneshot::channel());
    thread::Builder::new().name("larder".into()).spawn(move || {
        // The receiver waits for this message, so sending it can't fail.
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                drop(started_tx.send(Ok(runtime.handle().clone())));
                let _closed = runtime.block_on(stopped);
            }
            Err(error) => drop(started_tx.send(Err(error))),
        }
    })?;
    Ok((started.recv().map_err(io::Error::other)??, stop))
}
