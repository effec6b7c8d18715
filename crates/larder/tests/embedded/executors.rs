//! Tests callers that run on a different runtime from the node's, or on no runtime.

use std::{
    io,
    pin::pin,
    sync::mpsc,
    task::{Context, Poll, Wake, Waker},
};

use futures_util::FutureExt;
use larder::{
    Error, GroupOf,
    core::group::Fill,
    origin::{behind::Behind, journal::JournalConfig},
    setup::SystemClock,
};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::Notify,
};

use super::*;

/// Runs `future` on this thread, without tokio.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Wakeups(mpsc::Sender<()>);
    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            // The future may have finished already.
            let _finished = self.0.send(());
        }
    }
    assert!(Handle::try_current().is_err());
    let ((wakeups, woken), mut future) = (mpsc::channel(), pin!(future));
    let waker = Waker::from(Arc::new(Wakeups(wakeups)));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => woken.recv_timeout(TEST_TIMEOUT).expect("the test timed out"),
        }
    }
}

fn threaded() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// A loader that needs tokio's timers.
async fn echo(key: u32) -> io::Result<Option<u32>> {
    sleep(Duration::from_millis(1)).await;
    Ok(Some(key))
}

async fn save(key: u32, _: Option<u32>) -> io::Result<()> {
    echo(key).await.map(drop)
}

#[test]
fn load_outlives_the_idle_runtime_of_a_caller_that_gave_up() {
    for runtime in [threaded(), current_thread()] {
        let node = runtime.block_on(Node::builder().start()).unwrap();
        let steps = Arc::new([Notify::new(), Notify::new()]);
        let builder = node.typed_group::<u32, u32>("g").load_with(steps.clone(), async |steps, key| {
            steps[0].notify_one();
            steps[1].notified().await;
            echo(key).await
        });
        let (group, idle) = (builder.open().unwrap(), current_thread());
        idle.block_on(async {
            tokio::select! {
                got = group.get(1) => panic!("the load should still be waiting: {got:?}"),
                () = steps[0].notified() => {}
            }
        });
        steps[1].notify_one();
        assert_eq!(runtime.block_on(group.get(1)).unwrap(), Some(1));
    }
}

#[test]
fn loader_runs_on_the_nodes_runtime_and_get_with_on_the_callers() {
    let (runtime, other) = (threaded(), threaded());
    let node = runtime.block_on(Node::builder().start()).unwrap();
    let runtime_id = async || Ok::<_, Error>(Some(Handle::current().id().to_string()));
    let loaded = node.typed_group::<u32, String>("loaded").load(move |_| runtime_id()).open().unwrap();
    let filled = node.typed_group::<u32, String>("filled").open().unwrap();
    assert_eq!(other.block_on(loaded.get(1)).unwrap(), Some(runtime.handle().id().to_string()));
    assert_eq!(other.block_on(filled.get_with(1, runtime_id)).unwrap(), Some(other.handle().id().to_string()));
}

#[test]
fn lone_node_works_while_its_runtime_is_idle_or_gone() {
    for (runtime, is_dropped) in [(current_thread(), false), (current_thread(), true), (threaded(), true)] {
        let node = runtime.block_on(Node::builder().start()).unwrap();
        let group = node.typed_group::<u32, u32>("g").load(echo).open().unwrap();
        let _kept = (!is_dropped).then_some(runtime);
        assert_eq!(current_thread().block_on(in_time(group.get(1))).unwrap(), Some(1));
        assert_eq!(block_on(group.get(2)).unwrap(), Some(2));
    }
}

#[test]
fn loader_may_block_a_threaded_caller_if_the_nodes_runtime_is_gone() {
    let node = current_thread().block_on(Node::builder().start()).unwrap();
    let load = async |key: u32| io::Result::Ok(Some(tokio::task::block_in_place(|| key)));
    let group = node.typed_group::<u32, u32>("g").load(load).open().unwrap();
    assert_eq!(threaded().block_on(group.get(7)).unwrap(), Some(7));
}

#[test]
fn refreshes_go_on_after_a_callers_runtime_has_ended_while_they_were_gathered() {
    let node = current_thread().block_on(Node::builder().start()).unwrap();
    let loads = Arc::new(AtomicUsize::new(0));
    let builder = node.typed_group::<u32, u32>("g").ttl(Duration::from_millis(1)).stale_while_revalidate(TEST_TIMEOUT);
    let builder = builder.load_many_with(loads.clone(), async |loads, keys: Vec<u32>| {
        loads.fetch_add(1, Ordering::Relaxed);
        io::Result::Ok(keys.into_iter().map(|key| (key, key)).collect())
    });
    let (group, lasting) = (builder.open().unwrap(), threaded());
    let wait_for_refresh = || {
        let before = loads.load(Ordering::Relaxed);
        lasting.block_on(in_time(async {
            while loads.load(Ordering::Relaxed) == before {
                group.get(1).await.unwrap();
                tokio::task::yield_now().await;
            }
        }));
    };
    // Only some of the runtimes end at the right moment.
    for _ in 0..50 {
        wait_for_refresh();
        let brief = threaded();
        brief.block_on(in_time(async {
            // A refresh has a task and a waiter, and the third task gathers.
            while brief.metrics().num_alive_tasks() < 3 {
                group.get(1).await.unwrap();
                tokio::task::yield_now().await;
            }
        }));
    }
    wait_for_refresh();
}

#[test]
fn dropped_node_leaves_no_task_on_its_runtime() {
    let runtime = threaded();
    drop(runtime.block_on(Node::builder().start()).unwrap());
    runtime.block_on(wait_until(|| runtime.metrics().num_alive_tasks() == 0));
}

#[test]
fn every_request_works_without_tokio_at_the_owner_and_through_a_peer() {
    let runtime = threaded();
    let nodes = runtime.block_on(listed_pair());
    let open = |node: &Node| {
        let loaded = node.typed_group::<u32, u32>("loaded").load(echo).write_through(save).open().unwrap();
        (loaded, node.typed_group::<u32, i64>("plain").open().unwrap())
    };
    let groups = nodes.each_ref().map(open);
    nodes.iter().for_each(|node| block_on(node.ready()).unwrap());
    // Each key is asked for at both nodes, of which one owns it.
    for (node, (loaded, plain)) in nodes.iter().zip(&groups) {
        block_on(async {
            assert_eq!((loaded.peek(1).await?, loaded.get(1).await?), (None, Some(1)));
            assert!(loaded.get_many(2..20).await.into_iter().all(|(key, got)| got.unwrap() == Some(key)));
            loaded.put(1, &7).await?;
            let updates = join_all((0..3).map(|_| loaded.update(1, |old| old.map(|old| old + 1)))).await;
            assert_eq!(updates.into_iter().map(Result::unwrap).max(), Some(Some(10)));
            loaded.invalidate_tags(["tag"]).await?;
            loaded.invalidate_all().await?;

            assert_eq!(plain.get_with(1, async || Ok::<_, Error>(Some(1))).await?, Some(1));
            assert_eq!(plain.increment(1, 1, None).await?, 2);
            assert_eq!(plain.group().core().count_keys(TEST_TIMEOUT).await?, 1);
            assert_eq!(plain.group().core().scan(0, b"", 10, TEST_TIMEOUT).await?.keys.len(), 1);
            plain.delete(1).await?;
            // After a few failures, the callers share a load that has no ticket.
            let failures = join_all((0..10).map(|_| plain.get_with(1, async || Err::<Option<i64>, _>("down")))).await;
            assert!(failures.into_iter().all(|failure| failure.unwrap_err().message() == "down"));

            let guard = node.lock("job").acquire().await?;
            assert!(guard.lost().now_or_never().is_none() && guard.release().await?);
            Ok::<_, Error>(())
        })
        .unwrap();
    }
    block_on(join_all(nodes.iter().map(Node::shutdown)));
}

#[test]
fn stale_hit_without_tokio_starts_a_refresh() {
    let runtime = threaded();
    let node = runtime.block_on(Node::builder().start()).unwrap();
    let builder = node.typed_group("g").ttl(Duration::from_millis(1)).stale_while_revalidate(TEST_TIMEOUT);
    let count = async |loads: Arc<AtomicUsize>, _| Ok::<_, Error>(Some(loads.fetch_add(1, Ordering::Relaxed)));
    let group: GroupOf<u32, usize> = builder.load_with(Arc::default(), count).open().unwrap();
    let outside = || std::thread::scope(|scope| scope.spawn(|| block_on(group.get(1))).join().unwrap().unwrap());
    runtime.block_on(wait_until(|| outside() > Some(0)));
}

#[test]
fn lock_and_ticket_are_given_back_while_their_holders_runtime_is_idle() {
    let (runtime, idle) = (threaded(), current_thread());
    let node = runtime.block_on(Node::builder().start()).unwrap();
    let group = node.plain_group("g").open().unwrap();
    let take_both = async || {
        let guard = node.lock("job").ttl(TEST_TIMEOUT).acquire().await.unwrap();
        let fill = group.core().get_or_ticket("k", TEST_TIMEOUT, TEST_TIMEOUT / 6).await.unwrap();
        assert!(matches!(fill, Fill::Ticket(_)));
        (guard, fill)
    };
    drop(idle.block_on(take_both()));
    drop(runtime.block_on(take_both()));
}

#[test]
fn group_that_writes_behind_opens_and_flushes_without_tokio() {
    let (runtime, dir, flushed) = (threaded(), tempfile::tempdir().unwrap(), Arc::new(Notify::new()));
    let journal = runtime.block_on(Behind::open(dir.path(), JournalConfig::default(), SystemClock)).unwrap();
    let node = runtime.block_on(Node::builder().journal(journal.clone()).start()).unwrap();
    let flush = async |flushed: Arc<Notify>, key, value| save(key, value).await.inspect(|()| flushed.notify_one());
    let builder = node.typed_group::<u32, u32>("g").load(echo);
    let group = builder.write_behind_with(flushed.clone(), flush, Duration::ZERO).open().unwrap();
    block_on(group.put(1, &2)).unwrap();
    block_on(flushed.notified());
    runtime.block_on(journal.close());
}
