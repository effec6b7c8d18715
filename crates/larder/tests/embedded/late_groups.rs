//! A node takes over slots before its program opens the groups.

use futures_util::FutureExt;
use larder::{
    ErrorKind,
    core::{
        peer::{Condition, PeerWrite, WriteOp},
        stats::Protocol,
    },
    untyped::store_fn,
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
async fn node_that_stops_before_it_opens_a_group_costs_no_value() {
    let a = gossiping("a", None).first_start().start().await.unwrap();
    let plain = a.plain_group("plain").open().unwrap();
    put_all(&plain).await;
    let b = gossiping("b", Some(&a)).drain_timeout(Duration::from_secs(2)).start().await.unwrap();
    // A program may take a lock before it opens its groups, for example to migrate its database.
    b.lock("migration").acquire().await.unwrap().release().await.unwrap();
    assert!(!b.view().is_serving());
    in_time(b.shutdown()).await;
    wait_until_formed(&[&a]).await;
    get_all(&plain).await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn loaded_values_move_to_a_node_that_opens_its_group_after_its_claims() {
    let (a, origin) = (gossiping("a", None).start().await.unwrap(), CountingOrigin::default());
    get_all(&origin.open(&a)).await;
    let b = gossiping("b", Some(&a)).start().await.unwrap();
    let _first = b.plain_group("first").open().unwrap();
    wait_until(|| b.core().has_requests_waiting_for_groups()).await;
    let (moved, group) = (keys_of(&b, "loaded").len() as u64, origin.open(&b));
    // No get is needed: the handoff has waited for the group.
    wait_until(|| group.core().store_stats().items() == moved).await;
    assert_eq!(origin.loads(), KEYS);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn get_with_waits_for_the_owner_to_open_its_group() {
    let a = gossiping("a", None).start().await.unwrap();
    let at_a = a.plain_group("filled").open().unwrap();
    let b = gossiping("b", Some(&a)).start().await.unwrap();
    wait_until_formed(&[&a, &b]).await;
    let key = keys_of(&b, "filled").remove(0);
    let (filled, at_b) = tokio::join!(at_a.get_with(&key, async || Ok::<_, !>(Some("once"))), async {
        wait_until(|| b.core().has_requests_waiting_for_groups()).await;
        b.plain_group("filled").open().unwrap()
    });
    assert_eq!((filled.unwrap(), at_b.get(&key).await.unwrap()), (Some("once".into()), Some("once".into())));
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn late_group_does_not_load_a_row_that_the_previous_owner_is_writing() {
    assert_write_guards_reach_the_owner(false).await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn write_guards_pass_through_a_node_that_has_not_opened_their_group() {
    assert_write_guards_reach_the_owner(true).await;
}

/// The write guards of `a` arrive at `b` with the slots, before the group exists (C2). The slots may then move on to `c`.
async fn assert_write_guards_reach_the_owner(moves_on: bool) {
    let (writes, may_finish) = (watch::Sender::new(0), watch::Sender::new(false));
    let open = |node: &Node| {
        let (is_written, may_finish, writes) = (may_finish.subscribe(), may_finish.subscribe(), writes.clone());
        let loader =
            loader_fn(move |_| std::future::ready(Ok::<_, !>(Some(if *is_written.borrow() { "new" } else { "old" }))));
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
    let (written, (_nodes, at_owner, key)) = tokio::join!(join_all(keys().map(put)), async {
        writes.subscribe().wait_for(|writes| *writes == KEYS).await.unwrap();
        let b = gossiping("b", Some(&a)).start().await.unwrap();
        in_time(b.ready()).await.unwrap();
        let mut moved = keys_of(&b, "rows");
        let c = if moves_on { Some(gossiping("c", Some(&a)).start().await.unwrap()) } else { None };
        let at_owner = open(c.as_ref().unwrap_or(&b));
        if let Some(c) = &c {
            wait_until_formed(&[&a, &b, c]).await;
            moved.retain(|key| keys_of(c, "rows").contains(key));
        }
        let key = moved.remove(0);
        let early = at_owner.lookup(&key, Duration::from_millis(200)).await;
        assert_eq!(early.map(|answer| answer.value).unwrap_err().kind(), ErrorKind::TimedOut);
        // The writes end by notifying each key's owner.
        let _at_b = moves_on.then(|| open(&b));
        may_finish.send_replace(true);
        ((b, c), at_owner, key)
    });
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    assert_eq!(at_owner.get(key).await.unwrap(), Some("new".into()));
}

#[tokio::test(start_paused = true)]
async fn request_for_a_group_that_never_opens_fails_ten_seconds_after_the_start() {
    let (listener, address) = bind().await;
    let node = Node::builder().name("a").listen_on(listener).members([format!("a={address}")]).start().await.unwrap();
    let (service, started) = (node.core().service(Protocol::Grpc), Instant::now());
    let delete = || {
        let (group, key, deadline) = ("missing".into(), Key::new("k").unwrap(), Instant::now() + TEST_TIMEOUT);
        let (op, condition) = (WriteOp::Delete, Condition::Always);
        service.write(PeerWrite { group, key, op, condition, idempotency_key: None, deadline, trace: None })
    };
    assert_eq!(delete().await.unwrap_err().kind(), ErrorKind::UnknownGroup);
    assert_eq!(started.elapsed().as_secs_f64().round(), 10.0);
    assert_eq!(delete().now_or_never().unwrap().unwrap_err().kind(), ErrorKind::UnknownGroup);
}
