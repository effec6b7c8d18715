//! When views differ or change, requests must not loop or be forwarded twice, and nodes must not cache keys that have
//! moved.

use std::{
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use larder_core::{
    Error, ErrorKind, GroupConfig, Member, Node,
    peer::{PeerClient, Transport},
    stats::Protocol,
    testing::{fake_peer::FakeNetwork, origin::FakeOrigin},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{Cluster, ManualMembership, TIMEOUT, members, names, node_config, run_ready_tasks, slot, text};

#[tokio::test(start_paused = true)]
async fn views_of_equal_members_are_equal_whatever_their_order() {
    let cluster = Cluster::of(3).loading().start().await;
    let reversed: Vec<String> = names(3).into_iter().rev().collect();
    let before = cluster.nodes[0].view();
    cluster.change_views(&[0], &members(&reversed));
    assert!(Arc::ptr_eq(&before, &cluster.nodes[0].view()), "nothing changed");
    assert_eq!(cluster.nodes[0].view().digest(), cluster.nodes[1].view().digest());
    let slots: usize = (0..3).map(|index| cluster.nodes[index].view().owned_slot_count()).sum();
    assert_eq!(slots, 16_384);
}

#[tokio::test(start_paused = true)]
async fn nodes_with_different_views_act_as_stand_ins_and_do_not_loop() {
    let cluster = Cluster::of(2).loading().start().await;
    // Each node believes that the other owns every slot.
    cluster.set_views(&[0], &[1]);
    cluster.set_views(&[1], &[0]);
    let started = Instant::now();
    let (one, other) = tokio::join!(cluster.get(0, "k"), cluster.get(1, "k"));
    for result in [one, other] {
        assert_eq!(text(&result.unwrap()), "k=0");
    }
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
    assert_eq!(cluster.origin.requests(), 2);
    for group in &cluster.groups {
        assert!(group.stats().server_requests.of(Protocol::Grpc).sum() <= 4);
    }
}

#[tokio::test(start_paused = true)]
async fn get_fails_if_views_differ_and_there_is_no_origin() {
    let cluster = Cluster::of(2).start().await;
    cluster.set_views(&[0], &[1]);
    cluster.set_views(&[1], &[0]);
    assert_eq!(cluster.get(0, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// A `NotOwner` response is retried with backoff, within the deadline (W2).
#[tokio::test(start_paused = true)]
async fn get_without_a_stand_in_waits_for_views_to_converge() {
    let cluster = Cluster::of(2).start().await;
    cluster.set_views(&[0], &[1]);
    cluster.set_views(&[1], &[0]);
    let get = cluster.spawn_get(0, "k");
    sleep(Duration::from_millis(200)).await;
    assert!(!get.is_finished());
    cluster.set_views(&[1], &[1]);
    assert!(get.await.unwrap().unwrap().value.is_none());
}

#[tokio::test(start_paused = true)]
async fn groupcache_peers_with_different_views_respond_without_caching() {
    let cluster = Cluster::of(2).loading().start().await;
    cluster.set_views(&[0], &[1]);
    cluster.set_views(&[1], &[0]);
    for node in &cluster.nodes {
        cluster.network.add(node.name().clone(), node.service(Protocol::Http));
    }
    for index in 0..2 {
        assert_eq!(text(&cluster.get(index, "k").await.unwrap()), "k=0");
        assert_eq!(cluster.groups[index].store_stats().items(), 0);
    }
}

/// A node detaches the flights of slots that change owner (W3, W4).
#[tokio::test(start_paused = true)]
async fn load_spanning_an_owner_change_is_returned_but_not_cached() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("k");
    cluster.origin.close_gate();
    let get = cluster.spawn_get(owner, "k");
    cluster.origin.wait_for_requests(1).await;
    let others: Vec<usize> = (0..3).filter(|index| *index != owner).collect();
    cluster.set_views(&[owner], &others);
    cluster.origin.let_through(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), "k=0");
    assert_eq!(cluster.groups[owner].store_stats().items(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_comes_back_does_not_bring_old_values_back() {
    let cluster = Cluster::of(2).loading().start().await;
    let owner = cluster.owner("k");
    cluster.get(owner, "k").await.unwrap();
    cluster.set_views(&[owner], &[1 - owner]);
    assert_eq!(cluster.groups[owner].store_stats().main.evictions.moved, 1);
    cluster.origin.change("k");
    cluster.set_views(&[owner], &[0, 1]);
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "k=1");
}

#[tokio::test(start_paused = true)]
async fn view_change_keeps_entries_whose_owner_is_unchanged() {
    let cluster = Cluster::of(2).loading().start().await;
    let keys: Vec<String> = (0..200).map(|n| format!("k{n}")).filter(|key| cluster.owner(key) == 0).collect();
    for key in &keys {
        cluster.get(0, key).await.unwrap();
    }
    let mut more = names(3);
    more.sort();
    let before = cluster.nodes[0].view();
    cluster.change_views(&[0], &members(&more));
    let after = cluster.nodes[0].view();
    let kept = keys.iter().filter(|key| after.is_mine(slot(key), key.as_bytes())).count();
    assert!(keys.iter().all(|key| before.is_mine(slot(key), key.as_bytes())));
    assert!((1..keys.len()).contains(&kept));
    assert_eq!(cluster.groups[0].store_stats().main.items, kept as u64);
}

#[tokio::test(start_paused = true)]
async fn view_changes_under_load_cause_no_wrong_responses() {
    let cluster = Cluster::of(4).origin(FakeOrigin::new(8)).start().await;
    let mut gets = JoinSet::new();
    for caller in 0..400_usize {
        let group = cluster.groups[caller % 4].clone();
        gets.spawn(async move {
            for n in 0..20 {
                let key = format!("k{}", (caller * 7 + n) % 50);
                match group.get(&key, TIMEOUT).await {
                    Ok(answer) => assert_eq!(text(&answer), format!("{key}=0")),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::OwnerUnreachable, "{error}"),
                }
                tokio::task::yield_now().await;
            }
        });
    }
    for round in 0..20_usize {
        for index in 0..4 {
            let listed: Vec<usize> = (0..4).filter(|other| (round + index) % 5 != *other).collect();
            cluster.set_views(&[index], &listed);
            run_ready_tasks().await;
        }
    }
    gets.join_all().await;
    assert!(cluster.origin.in_flight_max() <= 8, "four nodes, two loads of a key each at most");
}

#[tokio::test(start_paused = true)]
async fn get_fails_with_a_retryable_error_in_an_empty_view() {
    let cluster = Cluster::of(1).loading().start().await;
    cluster.change_views(&[0], &larder_core::Members::default());
    let error = cluster.get(0, "k").await.unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::OwnerUnreachable, true));
}

/// A transport that blocks the thread when it links to one given member, until the test resumes it.
struct BlockingTransport {
    network: FakeNetwork,
    blocked_member: &'static str,
    resume: Mutex<mpsc::Receiver<()>>,
}

impl Transport for BlockingTransport {
    fn name(&self) -> &'static str {
        self.network.name()
    }

    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error> {
        if *member.name == *self.blocked_member {
            self.resume.lock().unwrap().recv_timeout(TIMEOUT).expect("the test goes on meanwhile");
        }
        self.network.link(member)
    }
}

/// The runtime has a single thread, so computing the view on it would block all gets.
#[tokio::test]
async fn gets_are_served_while_a_large_view_is_computed() {
    let thousand = names(1_000);
    let (resume, resume_rx) = mpsc::channel();
    let transport =
        BlockingTransport { network: FakeNetwork::default(), blocked_member: "n999", resume: Mutex::new(resume_rx) };
    let config = node_config("n0", transport);
    let node = Node::new(config, members(&thousand[..1])).unwrap();
    let origin = FakeOrigin::new(1);
    let group = node.open_group("g", GroupConfig::default(), Some(Arc::new(origin))).unwrap();
    let listed = Arc::new(ManualMembership(watch::Sender::new(members(&thousand[..1]))));
    let follow_task = tokio::spawn(node.clone().follow(listed.clone()));
    listed.0.send_replace(members(&thousand));
    for number in 0..100 {
        group.get(format!("k{number}"), TIMEOUT).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(node.view().members().len(), 1);
    resume.send(()).unwrap();
    let changed = async {
        while node.view().members().len() == 1 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(4 * TIMEOUT, changed).await.expect("a new view");
    assert_eq!(node.view().members().len(), 1_000);
    follow_task.abort();
}
