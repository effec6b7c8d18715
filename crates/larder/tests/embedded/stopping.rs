//! Nodes shut down, restart and are dropped.

use std::{future::pending, sync::atomic::AtomicBool};

use futures_util::future::BoxFuture;
use larder::{
    ErrorKind,
    cluster::Static,
    core::{MemberState, placement::Slot},
    origin::{behind::Behind, journal::JournalConfig},
    setup::{Member, Members, Membership, SystemClock},
    untyped::store_fn,
};
use larder_testkit::{isolation::passed_in_own_process, log::LogCapture};
use tokio::{net::UdpSocket, sync::watch};

use super::*;

#[tokio::test]
async fn shutdown_may_be_called_twice_and_frees_the_ports() {
    if passed_in_own_process() {
        return;
    }
    let node = gossiping("a", None).start().await.unwrap();
    in_time(async { tokio::join!(node.shutdown(), node.shutdown()) }).await;
    UdpSocket::bind(node.gossip_address().unwrap()).await.unwrap();
    TcpListener::bind(node.listen_address().unwrap()).await.unwrap();
    in_time(node.shutdown()).await;
    assert_eq!(node.ready().await.unwrap_err().kind(), ErrorKind::Draining);
}

#[tokio::test(start_paused = true)]
async fn member_that_vanishes_is_logged_as_crashed_unless_the_cluster_is_stopping() {
    use MemberState::{Draining, Serving};

    let member = |name: &str, state| Member { incarnation: 1, state, ..Member::new(name, format!("{name}:1")) };
    for (own_state, other_state, warnings) in [(Serving, Draining, 1), (Draining, Serving, 1), (Draining, Draining, 0)]
    {
        let node = larder::TestCluster::new().start_node(Node::builder().name("a")).await.unwrap();
        let me = Member { state: own_state, ..node.core().view().members()[0].clone() };
        let members = [me, member("b", other_state), member("c", Serving)];
        node.core().change_view(Members::new(members.clone()).unwrap()).unwrap();
        let log = LogCapture::start();
        node.core().change_view(Members::new(members[..2].to_vec()).unwrap()).unwrap();
        assert_eq!((log.count("a member left"), log.count("it crashed")), (1, warnings), "{members:?}");
    }
}

#[tokio::test]
async fn dropping_a_node_frees_its_ports() {
    if passed_in_own_process() {
        return;
    }
    let node = gossiping("a", None).start().await.unwrap();
    let (tcp, udp) = (node.listen_address().unwrap(), node.gossip_address().unwrap());
    // A group may outlive its node.
    let _group = node.plain_group("plain").open().unwrap();
    drop(node);
    std::net::TcpListener::bind(tcp).unwrap();
    wait_until(|| std::net::UdpSocket::bind(udp).is_ok()).await;
}

#[tokio::test]
async fn shutdown_flushes_writes_and_does_not_wait_for_a_hung_origin() {
    for is_hung in [false, true] {
        let (dir, flushed) = (tempfile::tempdir().unwrap(), Arc::new(AtomicUsize::new(0)));
        let behind = Behind::open(dir.path(), JournalConfig::default(), SystemClock).await.unwrap();
        let drain_timeout = if is_hung { Duration::from_millis(100) } else { TEST_TIMEOUT };
        let node = Node::builder().journal(behind.clone()).drain_timeout(drain_timeout).start().await.unwrap();
        let count = flushed.clone();
        let store = store_fn(move |_| {
            let count = count.clone();
            async move {
                if is_hung {
                    pending::<()>().await;
                }
                count.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        });
        let loader = loader_fn(async |_| Ok::<Option<String>, !>(None));
        let group = node.group("rows", loader).write_behind(store, 10 * TEST_TIMEOUT).open().unwrap();
        put_all(&group).await;
        in_time(node.shutdown()).await;
        assert_eq!(flushed.load(Ordering::Relaxed), if is_hung { 0 } else { KEYS });
    }
}

/// A membership that ignores announcements like a list in DNS, and counts how often the node leaves.
struct UnchangingList {
    list: Static,
    leaves: AtomicUsize,
    /// Whether the announcement as serving never completes.
    hangs: bool,
    /// Leaving waits for this lock.
    exit: tokio::sync::Mutex<()>,
}

impl Membership for UnchangingList {
    fn members(&self) -> watch::Receiver<Members> {
        self.list.members()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), larder::Error>> {
        if self.hangs && state == MemberState::Serving { Box::pin(pending()) } else { Box::pin(async { Ok(()) }) }
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        self.leaves.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { drop(self.exit.lock().await) })
    }
}

/// Returns builders for two nodes, and the list that they share.
async fn listed_nodes(hangs: bool) -> ([NodeBuilder; 2], Arc<UnchangingList>) {
    let ((a, at_a), (b, at_b)) = (bind().await, bind().await);
    let list = Static::new([Member::new("a", at_a.to_string()), Member::new("b", at_b.to_string())]).unwrap();
    let list = Arc::new(UnchangingList { list, leaves: AtomicUsize::new(0), hangs, exit: Default::default() });
    let builder =
        |name, listener| Node::builder().name(name).listen_on(listener).membership(list.clone()).min_members(1);
    ([builder("a", a), builder("b", b)], list)
}

#[tokio::test(start_paused = true)]
async fn cancelled_start_leaves() {
    let ([a, _b], list) = listed_nodes(true).await;
    assert!(timeout(Duration::from_millis(50), a.start()).await.is_err());
    wait_until(|| Arc::strong_count(&list) == 2).await;
    assert_eq!(list.leaves.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn node_leaves_the_programs_list_once_and_does_not_wait_for_a_handover_that_it_ignores() {
    let ([a, b], list) = listed_nodes(false).await;
    let (a, b) = tokio::try_join!(a.drain_timeout(10 * TEST_TIMEOUT).start(), b.start()).unwrap();
    in_time(a.shutdown()).await;
    assert_eq!(list.leaves.load(Ordering::Relaxed), 1);
    drop((a, b));
    wait_until(|| Arc::strong_count(&list) == 1).await;
    assert_eq!(list.leaves.load(Ordering::Relaxed), 2, "the node that was only dropped should leave too");
}

/// Once it is off the list, the other node could take its slots over and flush newer writes.
#[tokio::test]
async fn node_starts_no_flush_after_it_has_closed_its_port() {
    let (([a, b], list), flushed) = (listed_nodes(false).await, Arc::new(AtomicUsize::new(0)));
    let start = async |builder: NodeBuilder| {
        let (dir, flushed) = (tempfile::tempdir().unwrap(), flushed.clone());
        let behind = Behind::open(dir.path(), JournalConfig::default(), SystemClock).await.unwrap();
        let node = builder.journal(behind).drain_timeout(10 * TEST_TIMEOUT).start().await.unwrap();
        let store = store_fn(move |_| {
            flushed.fetch_add(1, Ordering::Relaxed);
            async { Ok(()) }
        });
        let loader = loader_fn(async |_| Ok::<Option<String>, !>(None));
        let group = node.group("rows", loader).write_behind(store, 10 * TEST_TIMEOUT).open().unwrap();
        (node, group, dir)
    };
    let ((a, rows, _a_dir), _b) = tokio::join!(Box::pin(start(a)), Box::pin(start(b)));
    let owned_by_a = |key: &String| a.view().is_mine(Slot::of("rows", key.as_bytes()), key.as_bytes());
    let key = (0..).map(|key| format!("k{key}")).find(owned_by_a).unwrap();
    rows.put(&key, "early").await.unwrap();
    let exit = list.exit.lock().await;
    let write_while_leaving = async {
        wait_until(|| list.leaves.load(Ordering::Relaxed) == 1).await;
        rows.put(&key, "late").await.unwrap();
        drop(exit);
    };
    in_time(async { tokio::join!(a.shutdown(), Box::pin(write_while_leaving)) }).await;
    assert_eq!(flushed.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn node_that_is_wired_by_hand_stops_owning_keys_with_its_shutdown() {
    let list = Arc::new(Static::new([Member::new("a", "")]).unwrap());
    let node = Node::builder().name("a").membership(list).start().await.unwrap();
    let plain = node.plain_group("plain").open().unwrap();
    plain.put("k", "v").await.unwrap();
    in_time(node.shutdown()).await;
    assert_eq!(plain.get("k").await.unwrap_err().kind(), ErrorKind::Draining);
}

/// Each node opens its group a while after it has started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine"]
async fn rolling_restart_under_load_fails_no_request_and_loses_no_value() {
    let start = async |name: &str, seed: Option<&Node>| {
        let node = gossiping(name, seed).drain_timeout(TEST_TIMEOUT).start().await.unwrap();
        sleep(Duration::from_millis(100)).await;
        let group = node.plain_group("plain").open().unwrap();
        node.ready().await.unwrap();
        (node, group)
    };
    let a = start("a", None).await;
    let b = start("b", Some(&a.0)).await;
    put_all(&a.1).await;

    // The client uses the node that is not restarting.
    let (entry, is_done) = (watch::Sender::new(a.1.clone()), AtomicBool::new(false));
    let rounds = watch::Sender::new(0_u32);
    let client = async {
        while !is_done.load(Ordering::Relaxed) {
            let (group, value) = (entry.borrow().clone(), rounds.borrow().to_string());
            let rewrite = async |key: String| {
                group.put(format!("w{key}"), value.clone()).await.unwrap();
                assert_eq!(group.get(format!("w{key}")).await.unwrap().as_deref(), Some(value.as_bytes()));
            };
            tokio::join!(get_all(&group), join_all(keys().map(rewrite)));
            rounds.send_modify(|rounds| *rounds += 1);
            sleep(Duration::from_millis(5)).await;
        }
    };
    let restarts = async {
        let (mut staying, mut restarting) = (a, b);
        for name in ["b", "a"] {
            entry.send_replace(staying.1.clone());
            rounds.subscribe().changed().await.unwrap();
            restarting.0.shutdown().await;
            let restarted = start(name, Some(&staying.0)).await;
            (staying, restarting) = (restarted, staying);
        }
        is_done.store(true, Ordering::Relaxed);
        (staying, restarting)
    };
    let ((), (a, b)) = in_time(Box::pin(async { tokio::join!(client, restarts) })).await;
    tokio::join!(get_all(&a.1), get_all(&b.1));
}

#[tokio::test]
async fn groups_of_a_stopped_node_no_longer_act_as_owners() {
    for is_dropped in [true, false] {
        let node = gossiping("a", None).start().await.unwrap();
        let (plain, loaded) = (node.plain_group("plain").open().unwrap(), CountingOrigin::default().open(&node));
        plain.put("k", "v").await.unwrap();
        if is_dropped {
            drop(node);
        } else {
            in_time(node.shutdown()).await;
        }
        let errors = [plain.get("k").await.err(), loaded.get("k").await.err(), plain.put("k", "w").await.err()];
        for error in errors.into_iter().chain([plain.invalidate_all().await.err()]).map(Option::unwrap) {
            assert!(!is_dropped || error.message().contains("keep it alive"), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_node_starts_no_flush_and_delivers_no_load() {
    let (listener, address) = bind().await;
    let builder = Node::builder().name("a").listen_on(listener).members([format!("a={address}")]);
    let node = builder.start().await.unwrap();
    let (origin, turn) = (CountingOrigin::default(), async |group: &Group| group.core().flushes().origin_turn().await);
    let group = origin.open(&node);
    drop(turn(&group).await);
    let (loaded, ()) = tokio::join!(group.get("k"), async {
        wait_until(|| origin.loads() == 1).await;
        drop(node);
    });
    assert_eq!(loaded.unwrap_err().kind(), ErrorKind::Draining);
    assert!(timeout(TEST_TIMEOUT, turn(&group)).await.is_err());
}

#[tokio::test]
async fn waiter_for_a_ticket_does_not_hold_up_the_owners_shutdown() {
    let (log, (at_a, a_address), (at_b, b_address)) =
        (larder_testkit::log::LogCapture::start(), bind().await, bind().await);
    let members = [format!("a={a_address}"), format!("b={b_address}")];
    let start = |name, listener| Node::builder().name(name).listen_on(listener).members(&members).start();
    let (a, b) = tokio::try_join!(start("a", at_a), start("b", at_b)).unwrap();
    let open = |node: &Node| node.typed_group::<String, u8>("drafts").hard_timeout(TEST_TIMEOUT).open().unwrap();
    let (drafts, _opened) = (open(&a), open(&b));
    let owned = b.core().group("drafts").unwrap();
    wait_until_formed(&[&a, &b]).await;
    let key = keys().find(|key| a.core().place("drafts", key.as_bytes()).owner.as_deref() == Some("b")).unwrap();
    let _ticket = owned.get_or_ticket(&key, TEST_TIMEOUT, TEST_TIMEOUT).await.unwrap();
    let asked = || owned.stats().server_requests.of(larder::core::stats::Protocol::Grpc).sum() > 0;
    let stop = async {
        wait_until(asked).await;
        // The request for a ticket follows the get at once, so it arrives before the second of these.
        for _ in 0..2 {
            drafts.get(key.clone()).await.unwrap();
        }
        b.shutdown().await;
    };
    let waiter = drafts.get_with(key.clone(), async || Ok::<_, !>(Some(7)));
    assert_eq!(in_time(async { tokio::join!(waiter, stop) }).await.0.unwrap(), Some(7));
    assert_eq!((log.count("not all requests of peers"), log.count("get_with does not cache what it loads")), (0, 1));
    // Without an answer the waiter would go on too, but only once the owner has cut its connection.
    assert_eq!(log.count("the key's owner is shutting down"), 1);
}
