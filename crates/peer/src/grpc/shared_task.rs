//! [`SharedTask`] runs the futures of one peer connection in a single task.
//!
//! hyper splits an HTTP/2 connection into futures that wake each other: one for the socket, and one for each body. As
//! tasks of their own, they would send every message through the scheduler several times, and often from one thread to
//! another. Here a future that is woken by another one runs in the same poll.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::{FutureExt, future::BoxFuture, task::AtomicWaker};
use hyper::rt::Executor;
use parking_lot::Mutex;

/// How often the futures may wake each other before other tasks get a turn. A request and its response take three.
const ROUNDS_PER_POLL_MAX: usize = 8;

/// The futures that run beside a main one. Dropping this drops them.
#[derive(Default)]
pub(super) struct SharedTask {
    executor: SharedExecutor,
    guests: Vec<(BoxFuture<'static, ()>, Alarm)>,
}

/// Adds futures to a [`SharedTask`].
#[derive(Clone, Default)]
pub(super) struct SharedExecutor(Arc<ExecutorState>);

#[derive(Default)]
struct ExecutorState {
    futures: Mutex<Vec<BoxFuture<'static, ()>>>,
    has_futures: AtomicBool,
    must_yield: AtomicBool,
    /// Empty while the task is being polled, so that a wake-up then only sets a flag.
    task: Arc<AtomicWaker>,
}

/// Records whether one of the futures has been woken.
struct Alarm {
    bell: Arc<Bell>,
    waker: Waker,
}

struct Bell {
    has_rung: AtomicBool,
    task: Arc<AtomicWaker>,
}

impl SharedTask {
    pub(super) fn executor(&self) -> SharedExecutor {
        self.executor.clone()
    }

    /// Runs `main` and the executor's futures, until `main` completes.
    pub(super) async fn run<T>(mut self, main: impl Future<Output = T>) -> T {
        let (mut main, alarm) = (pin!(main), self.new_alarm());
        poll_fn(|cx| self.poll(main.as_mut(), &alarm, cx)).await
    }

    fn poll<F: Future>(&mut self, mut main: Pin<&mut F>, alarm: &Alarm, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.executor.0.task.take();
        for _ in 0..ROUNDS_PER_POLL_MAX {
            self.admit_new_futures();
            // hyper adds the socket's future before the bodies that write to it.
            for index in (0..self.guests.len()).rev() {
                let (guest, alarm) = &mut self.guests[index];
                if alarm.poll_if_rung(Pin::new(guest)).is_ready() {
                    drop(self.guests.remove(index));
                }
            }
            if let Poll::Ready(output) = alarm.poll_if_rung(main.as_mut()) {
                return Poll::Ready(output);
            }
            if self.executor.0.must_yield.swap(false, SeqCst) || !self.has_work(alarm) {
                break;
            }
        }
        // In this order, a wake-up from another thread either finds the waker or is seen by the check.
        self.executor.0.task.register(cx.waker());
        if self.has_work(alarm) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn admit_new_futures(&mut self) {
        if self.executor.0.has_futures.load(SeqCst) {
            self.executor.0.has_futures.store(false, SeqCst);
            let arrived = std::mem::take(&mut *self.executor.0.futures.lock());
            for future in arrived {
                self.guests.push((future, self.new_alarm()));
            }
        }
    }

    fn has_work(&self, main: &Alarm) -> bool {
        main.has_rung() || self.guests.iter().any(|(_, it)| it.has_rung()) || self.executor.0.has_futures.load(SeqCst)
    }

    /// A new future has to be polled once, so its alarm has rung already.
    fn new_alarm(&self) -> Alarm {
        let bell = Arc::new(Bell { has_rung: AtomicBool::new(true), task: self.executor.0.task.clone() });
        Alarm { waker: bell.clone().into(), bell }
    }
}

impl Drop for SharedTask {
    fn drop(&mut self) {
        // A future may hold an executor, and would then keep itself alive.
        let never_polled = std::mem::take(&mut *self.executor.0.futures.lock());
        drop(never_polled);
    }
}

impl SharedExecutor {
    /// Makes the future that is being polled run again, but only after other tasks have had a turn. Waking itself would
    /// not do that.
    pub(super) fn yield_to_other_tasks(&self, cx: &Context<'_>) {
        self.0.must_yield.store(true, SeqCst);
        cx.waker().wake_by_ref();
    }
}

/// Makes the future that is being polled run again once the runtime has run out of work and has polled its sockets. A
/// busy runtime does that every few dozen tasks.
pub(super) fn wake_after_sockets(cx: &mut Context<'_>) {
    let _pending = pin!(tokio::task::yield_now()).poll(cx);
}

impl<F: Future + Send + 'static> Executor<F> for SharedExecutor {
    fn execute(&self, future: F) {
        self.0.futures.lock().push(future.map(drop).boxed());
        self.0.has_futures.store(true, SeqCst);
        self.0.task.wake();
    }
}

impl Alarm {
    fn has_rung(&self) -> bool {
        self.bell.has_rung.load(SeqCst)
    }

    fn poll_if_rung<F: Future>(&self, future: Pin<&mut F>) -> Poll<F::Output> {
        if !self.has_rung() {
            return Poll::Pending;
        }
        self.bell.has_rung.swap(false, SeqCst);
        future.poll(&mut Context::from_waker(&self.waker))
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.has_rung.store(true, SeqCst);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, sync::atomic::AtomicUsize};

    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    /// Polls `future` once, and returns how often it has woken its task meanwhile.
    fn poll_once<F: Future>(future: Pin<&mut F>, wakes: &Arc<WakeCount>) -> (Poll<F::Output>, usize) {
        let poll = future.poll(&mut Context::from_waker(&wakes.clone().into()));
        (poll, wakes.0.swap(0, SeqCst))
    }

    /// Returns a task whose main future sends `count` numbers to a guest, and waits for the echo of each.
    fn echo(count: usize) -> impl Future<Output = ()> {
        let ((ask, mut asked), (answer, mut answered)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let task = SharedTask::default();
        task.executor().execute(async move {
            while let Some(number) = asked.recv().await {
                answer.send(number).unwrap();
            }
        });
        task.run(async move {
            for number in 0..count {
                ask.send(number).unwrap();
                assert_eq!(answered.recv().await, Some(number));
            }
        })
    }

    #[test]
    fn futures_wake_each_other_without_the_scheduler() {
        assert_eq!(poll_once(pin!(echo(3)), &Arc::default()), (Poll::Ready(()), 0));
    }

    #[test]
    fn long_conversation_lets_other_tasks_run() {
        let (mut task, wakes) = (pin!(echo(ROUNDS_PER_POLL_MAX + 1)), Arc::default());
        assert_eq!(poll_once(task.as_mut(), &wakes), (Poll::Pending, 1));
        assert_eq!(poll_once(task, &wakes), (Poll::Ready(()), 0));
    }

    #[test]
    fn future_can_let_other_tasks_run() {
        let (task, mut polls) = (SharedTask::default(), 0);
        let executor = task.executor();
        let yielding = poll_fn(|cx| {
            polls += 1;
            executor.yield_to_other_tasks(cx);
            Poll::<()>::Pending
        });
        assert_eq!(poll_once(pin!(task.run(yielding)), &Arc::default()), (Poll::Pending, 1));
        assert_eq!(polls, 1);
    }

    #[test]
    fn guest_is_woken_from_outside_and_dropped_with_the_task() {
        let ((start, started), (mut alive, is_alive)) = (oneshot::channel::<()>(), oneshot::channel::<()>());
        let (task, wakes) = (SharedTask::default(), Arc::default());
        task.executor().execute(async move {
            let _alive = (started.await, is_alive);
            pending::<()>().await;
        });
        let mut task = Box::pin(task.run(pending::<()>()));
        assert_eq!(poll_once(task.as_mut(), &wakes), (Poll::Pending, 0));
        start.send(()).unwrap();
        assert_eq!(wakes.0.load(SeqCst), 1);
        assert!(alive.closed().now_or_never().is_none());
        drop(task);
        assert!(alive.is_closed());
    }
}
