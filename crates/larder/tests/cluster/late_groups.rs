//! A node takes over slots before its program opens the groups.

use futures_util::FutureExt;
use larder::{
    ErrorKind,
    core::{
        peer::{Condition, PeerWrite, WriteOp},
        stats::Protocol,
    },
    store_fn,
};
use tokio::{sync::watch, time::Instant};

use super::*;

fn keys_of(owner: &Node, group: &str) -> Vec<String> {
    let is_owned = |key: &String| owner.core().place(group, key.as_bytes()).owner.as_ref() == Some(owner.core().name());
    let owned: Vec<String> = keys().filter(is_owned).collect();
    assert!(!owned.is_empty());
    owned
}

#[tokio::test]
async fn loaded_values_move_to_a_node_that_opens_its_group_after_its_claims() {
    let (a, origin) = (gossiping("a", None).start().await.unwrap(), CountingOrigin::default());
    get_all(&origin.open(&a)).await;
    let b = gossiping("b", Some(&a)).start().await.unwrap();
    wait_until(|| b.core().has_requests_waiting_for_groups()).await;
    let (moved, group) = (keys_of(&b, "loaded").len() as u64, origin.open(&b));
    // No get is needed: the push has waited for the group.
    wait_until(|| group.core().store_stats().items() == moved).await;
    assert_eq!(origin.loads(), KEYS);
}

#[tokio::test]
async fn get_with_waits_for_the_owner_to_open_its_group() {
    let a = gossiping("a", None).start().await.unwrap();
    let at_a = a.plain_group("filled").open().unwrap();
    let b = gossiping("b", Some(&a)).start().await.unwrap();
    wait_until_formed(&[&a, &b]).await;
    let key = keys_of(&b, "filled").remove(0);
    let (filled, at_b) = tokio::join!(at_a.get_with(&key, async || Ok::<_, Infallible>(Some("once"))), async {
        wait_until(|| b.core().has_requests_waiting_for_groups()).await;
        b.plain_group("filled").open().unwrap()
    });
    assert_eq!((filled.unwrap(), at_b.get(&key).await.unwrap()), (Some("once".into()), Some("once".into())));
}

/// The previous owner's write guards arrive with the slots, before the group exists (C2).
#[tokio::test]
async fn late_group_does_not_load_a_row_that_the_previous_owner_is_writing() {
    let (writes, may_finish) = (watch::Sender::new(0), watch::Sender::new(false));
    let open = |node: &Node| {
        let (is_written, may_finish, writes) = (may_finish.subscribe(), may_finish.subscribe(), writes.clone());
        let loader = loader_fn(move |_| {
            std::future::ready(Ok::<_, Infallible>(Some(if *is_written.borrow() { "new" } else { "old" })))
        });
        let store = store_fn(move |_| {
            writes.send_modify(|writes| *writes += 1);
            let mut may_finish = may_finish.clone();
            async move {
                may_finish.wait_for(|may_finish| *may_finish).await.unwrap();
                Ok(())
            }
        });
        node.group("rows", loader).write_through(store).hard_timeout(TEST_TIMEOUT).open().unwrap()
    };
    let a = gossiping("a", None).start().await.unwrap();
    let at_a = open(&a);
    let put = |key| at_a.core().put(key, "new".into(), None, Condition::Always, TEST_TIMEOUT);
    let (written, (_b, at_b, key)) = tokio::join!(join_all(keys().map(put)), async {
        writes.subscribe().wait_for(|writes| *writes == KEYS).await.unwrap();
        let b = gossiping("b", Some(&a)).start().await.unwrap();
        in_time(b.ready()).await.unwrap();
        let (at_b, key) = (open(&b), keys_of(&b, "rows").remove(0));
        let early = at_b.lookup(&key, Duration::from_millis(200)).await;
        assert_eq!(early.map(|answer| answer.value).unwrap_err().kind(), ErrorKind::TimedOut);
        may_finish.send_replace(true);
        (b, at_b, key)
    });
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    assert_eq!(at_b.get(key).await.unwrap(), Some("new".into()));
}

#[tokio::test(start_paused = true)]
async fn request_for_a_group_that_never_opens_fails_ten_seconds_after_the_start() {
    let (listener, address) = bind().await;
    let node = Node::builder().name("a").listen_on(listener).members([format!("a={address}")]).start().await.unwrap();
    let (service, started) = (node.core().service(Protocol::Grpc), Instant::now());
    let delete = || {
        let (group, key, deadline) = ("missing".into(), Key::new("k").unwrap(), Instant::now() + TEST_TIMEOUT);
        let (op, condition) = (WriteOp::Delete, Condition::Always);
        service.write(PeerWrite { group, key, op, condition, idempotency_key: None, deadline })
    };
    assert_eq!(delete().await.unwrap_err().kind(), ErrorKind::UnknownGroup);
    assert_eq!(started.elapsed().as_secs_f64().round(), 10.0);
    assert_eq!(delete().now_or_never().unwrap().unwrap_err().kind(), ErrorKind::UnknownGroup);
}
