//! When views differ or change, requests must not loop or be forwarded twice, and nodes must not cache keys that have
//! moved.

use std::sync::{Mutex, mpsc};

use larder_core::{
    Membership, PeerClient, Transport,
    testing::{fake_peer::FakeNetwork, node::node_config},
};
use tokio::{sync::watch, task::JoinSet};

use super::*;

/// Starts two nodes, each of which believes that the other owns every slot.
async fn start_with_opposite_views(nodes: ClusterBuilder) -> Cluster {
    nodes.first_views(|index| with_state(&listed(&[0, 1]), index, MemberState::Joining)).start().await
}

/// Without claims, a slot moves as soon as a view does.
fn with_and_without_claims(count: usize) -> [ClusterBuilder; 2] {
    [Cluster::of(count), Cluster::of(count).without_claims()]
}

#[tokio::test(start_paused = true)]
async fn views_of_equal_members_are_equal_whatever_their_order() {
    let cluster = Cluster::of(3).loading().start().await;
    let before = cluster.nodes[0].view();
    cluster.set_views(&[0], &[2, 1, 0]);
    assert!(Arc::ptr_eq(&before, &cluster.nodes[0].view()), "nothing changed");
    assert_eq!(cluster.nodes[0].view().digest(), cluster.nodes[1].view().digest());
    let slots: usize = (0..3).map(|index| cluster.nodes[index].view().owned_slot_count()).sum();
    assert_eq!(slots, 16_384);
}

#[tokio::test(start_paused = true)]
async fn nodes_with_different_views_act_as_stand_ins_and_do_not_loop() {
    let cluster = start_with_opposite_views(Cluster::of(2).loading()).await;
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
    let cluster = start_with_opposite_views(Cluster::of(2)).await;
    assert_eq!(cluster.get(0, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// A `NotOwner` response is retried with backoff, within the deadline (W2).
#[tokio::test(start_paused = true)]
async fn get_without_a_stand_in_waits_for_views_to_converge() {
    let cluster = start_with_opposite_views(Cluster::of(2)).await;
    let get = cluster.spawn_get(0, "k");
    sleep(Duration::from_millis(200)).await;
    assert!(!get.is_finished());
    cluster.change_views(&[1], cluster.nodes[0].view().members());
    assert!(get.await.unwrap().unwrap().value.is_none());
}

#[tokio::test(start_paused = true)]
async fn groupcache_peers_with_different_views_respond_without_caching() {
    // Only a fake transport can lead to the nodes' service for groupcache.
    let network = FakeNetwork::default();
    let transport = network.clone();
    let nodes = Cluster::of(2).without_claims().configure(move |_, node| node.transport(transport.for_new_node()));
    let cluster = start_with_opposite_views(nodes.loading()).await;
    for node in &cluster.nodes {
        network.add(format!("{}:1", node.name()), node.service(Protocol::Http));
    }
    for index in 0..2 {
        assert_eq!(text(&cluster.get(index, "k").await.unwrap()), "k=0");
        assert_eq!(cluster.groups[index].store_stats().items(), 0);
    }
}

/// A node detaches the flights of slots that change owner (W3, W4).
#[tokio::test(start_paused = true)]
async fn load_spanning_an_owner_change_is_returned_but_not_cached() {
    for nodes in with_and_without_claims(3) {
        let cluster = nodes.loading().start().await;
        let owner = cluster.owner("k");
        cluster.origin.close_gate();
        let get = cluster.spawn_get(owner, "k");
        cluster.origin.wait_for_requests(1).await;
        cluster.change_views(&[owner], &without(&listed(&[0, 1, 2]), owner));
        cluster.origin.let_through(1);
        assert_eq!(text(&get.await.unwrap().unwrap()), "k=0");
        assert_eq!(cluster.groups[owner].store_stats().items(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_comes_back_does_not_bring_old_values_back() {
    for (nodes, dropped_at_once) in with_and_without_claims(2).into_iter().zip([0, 1]) {
        let cluster = nodes.loading().start().await;
        let owner = cluster.owner("k");
        cluster.get(owner, "k").await.unwrap();
        cluster.filter(owner).hold_pages();
        cluster.settle_with_states(&[(owner, MemberState::Draining)]).await;
        assert_eq!(cluster.groups[owner].store_stats().main.evictions.moved, dropped_at_once);
        cluster.origin.change("k");
        cluster.groups[1 - owner].invalidate("k", TIMEOUT).await.unwrap();
        // The get is served while the release is late.
        cluster.withhold(1 - owner, is_claim);
        cluster.set_states(&[]);
        assert_eq!(cluster.read(owner, "k").await, some("k=1"));
    }
}

#[tokio::test(start_paused = true)]
async fn view_change_keeps_entries_whose_owner_is_unchanged() {
    for nodes in with_and_without_claims(3) {
        let cluster = nodes.joining(2).loading().start().await;
        let owned = keys_of(&cluster, 0, 200);
        for key in &owned {
            cluster.get(0, key).await.unwrap();
        }
        cluster.settle_with_states(&[]).await;
        sleep(Duration::from_millis(1)).await;
        let kept = owned.iter().filter(|key| cluster.owner(key) == 0).count();
        assert!((1..owned.len()).contains(&kept));
        assert_eq!(cluster.groups[0].store_stats().main.items, kept as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn view_changes_under_load_cause_no_wrong_responses() {
    for nodes in with_and_without_claims(4) {
        let cluster = nodes.origin(FakeOrigin::new(8)).start().await;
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
}

#[tokio::test(start_paused = true)]
async fn get_fails_with_a_retryable_error_in_an_empty_view() {
    let cluster = Cluster::of(1).loading().start().await;
    cluster.change_views(&[0], &Members::default());
    let error = cluster.get(0, "k").await.unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::OwnerUnreachable, true));
}

/// A transport that blocks the thread when it links to `n999`, until the test resumes it.
struct BlockingTransport {
    network: FakeNetwork,
    resume: Mutex<mpsc::Receiver<()>>,
}

impl Transport for BlockingTransport {
    fn name(&self) -> &'static str {
        self.network.name()
    }

    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error> {
        if &*member.name == "n999" {
            self.resume.lock().unwrap().recv_timeout(TIMEOUT).expect("the test goes on meanwhile");
        }
        self.network.link(member)
    }
}

struct ManualMembership(watch::Sender<Members>);

impl Membership for ManualMembership {
    fn members(&self) -> watch::Receiver<Members> {
        self.0.subscribe()
    }
}

/// The runtime has a single thread, so computing the view on it would block all gets. A [`Cluster`] does just that,
/// to be repeatable.
#[tokio::test]
async fn gets_are_served_while_a_large_view_is_computed() {
    let (resume, resume_rx) = mpsc::channel();
    let transport = BlockingTransport { network: FakeNetwork::default(), resume: Mutex::new(resume_rx) };
    let node = Node::new(node_config("n0", transport), listed(&[0])).unwrap();
    let group = node.open_group("g", GroupConfig::default(), Some(Arc::new(FakeOrigin::new(1)))).unwrap();
    let thousand = watch::Sender::new(listed(&Vec::from_iter(0..1_000)));
    tokio::spawn(node.clone().follow(Arc::new(ManualMembership(thousand))));
    for key in numbered_keys(100) {
        group.get(key, TIMEOUT).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(node.view().members().len(), 1);
    resume.send(()).unwrap();
    wait_until(4 * TIMEOUT, || node.view().members().len() == 1_000).await;
}
