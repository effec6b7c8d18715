//! Tests of the failover from an owner whose process has died (L3, W7, W8).

use larder_core::{Key, claim::ControlMessage, internal::DepartureCause};

use super::*;

const LEASE: Duration = Duration::from_secs(1);

/// How long gossip takes to remove a process that is gone.
const VERDICT_TIME: Duration = Duration::from_millis(300);

/// Starts the nodes, and returns a key that node 0 owns and node 1 would inherit.
async fn start(nodes: ClusterBuilder) -> (Cluster, String) {
    let cluster = nodes.config(&GroupConfig { hot_lease: LEASE, ..GroupConfig::default() }).start().await;
    sleep(LEASE).await;
    let key = cluster.key_on(0, 1);
    (cluster, key)
}

/// Like [`start`], with the value "old", of which nodes 2 and 3 hold hot copies.
async fn with_hot_copies(nodes: ClusterBuilder) -> (Cluster, String) {
    let (cluster, key) = start(nodes).await;
    cluster.put(0, &key, "old").await.unwrap();
    make_hot(&cluster, &key, &[2, 3]).await;
    (cluster, key)
}

/// Returns how long a put through node 1 takes.
async fn put_time(cluster: &Cluster, key: &str) -> Duration {
    let start = Instant::now();
    cluster.put(1, key, "new").await.unwrap();
    start.elapsed()
}

/// With a quorum, the wait of Q2 applies instead.
#[tokio::test(start_paused = true)]
async fn dead_owners_hot_copies_are_dropped_instead_of_waited_for() {
    let (cluster, key) = with_hot_copies(Cluster::of(4).without_quorum()).await;
    cluster.crash(0);
    cluster.unlist(0);
    assert!(put_time(&cluster, &key).await < LEASE / 10);
    cluster.assert_read(1..4, &key, "new").await;
    // A copy must expire later than the dropped ones.
    sleep(Duration::from_millis(1)).await;
    make_hot(&cluster, &key, &[2]).await;
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_for_the_leases_unless_every_holder_has_dropped_its_copies() {
    for case in ["silent owner", "other view", "no reply", "second departure"] {
        let (cluster, key) = with_hot_copies(Cluster::of(4).without_quorum()).await;
        match case {
            "silent owner" => cluster.block(0),
            _ => cluster.crash(0),
        }
        if case == "no reply" {
            cluster.withhold(3, |call| matches!(call, ControlCall::DropHotCopies { .. }));
        }
        match case {
            "other view" => cluster.set_views(&[1, 2], &[1, 2, 3]),
            "second departure" => cluster.set_views(&[1, 2], &[1, 2]),
            _ => cluster.unlist(0),
        }
        assert!(put_time(&cluster, &key).await >= LEASE, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_the_hot_copies_covers_one_in_transit() {
    for drops in [false, true] {
        let (cluster, key) = with_hot_copies(Cluster::of(4)).await;
        cluster.filter(0).hold_responses();
        let get = cluster.spawn_get(1, &key);
        run_ready_tasks().await;
        if drops {
            let call = ControlCall::DropHotCopies { view: cluster.nodes[2].view().digest() };
            let message = ControlMessage::new("n2".into(), 3, call);
            cluster.nodes[1].service(Protocol::Grpc).control(message).await.unwrap();
        }
        cluster.filter(0).release_responses();
        get.await.unwrap().unwrap();
        assert_eq!(is_hot(&cluster.get(1, &key).await.unwrap()), !drops);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_wait_until_the_successor_has_removed_the_owner_too() {
    let (cluster, key) = start(Cluster::of(4)).await;
    cluster.power_off(0);
    run_ready_tasks().await;
    let put = cluster.spawn_put(2, &key, "new");
    let get = cluster.spawn_get(3, &key);
    sleep(Duration::from_secs(2)).await;
    cluster.set_views(&[2, 3], &[1, 2, 3]);
    sleep(Duration::from_millis(1_500)).await;
    cluster.set_views(&[1], &[1, 2, 3]);
    put.await.unwrap().unwrap();
    get.await.unwrap().unwrap();
    cluster.assert_read(1..4, &key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_dead_static_member_counts_from_its_failure() {
    let (cluster, key) = start(Cluster::of(4).discovery(Discovery::Static)).await;
    cluster.crash(0);
    run_ready_tasks().await;
    cluster.nodes[3].set_failover_wait(Duration::ZERO);
    let failure_time = async |index| {
        let start = Instant::now();
        let (put, get) = tokio::join!(cluster.put(index, &key, "new"), cluster.get(index, &key));
        assert_eq!([put.unwrap_err().kind(), get.unwrap_err().kind()], [ErrorKind::OwnerUnreachable; 2]);
        start.elapsed().as_secs()
    };
    // The first requests end just before their deadline, the next ones with the wait, and later ones don't wait.
    assert_eq!([failure_time(2).await, failure_time(2).await, failure_time(2).await], [4, 1, 0]);
    assert_eq!(failure_time(3).await, 0);
}

#[tokio::test(start_paused = true)]
async fn write_that_may_have_been_sent_does_not_wait_for_the_failover() {
    let (cluster, key) = start(Cluster::of(4)).await;
    cluster.hold(0);
    let put = cluster.spawn_put(2, &key, "new");
    sleep(Duration::from_secs(2)).await;
    cluster.unlist(0);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

#[tokio::test(start_paused = true)]
async fn write_is_tried_again_if_the_view_has_changed_during_its_last_attempt() {
    let (cluster, key) = start(Cluster::of(4)).await;
    let moved = cluster.members_with(&[(0, MemberState::Draining), (1, MemberState::Draining)]);
    cluster.change_views(&[0, 1], &moved);
    let put = cluster.spawn_put(2, &key, "new");
    sleep(Duration::from_millis(450)).await;
    cluster.hold(0);
    sleep(Duration::from_millis(450)).await;
    cluster.change_views(&[2, 3], &moved);
    cluster.release(0);
    put.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn get_does_not_wait_for_an_owner_that_still_answers_probes() {
    let (cluster, key) = start(Cluster::of(4)).await;
    cluster.withhold(0, |_| false);
    let start = Instant::now();
    let get = cluster.spawn_get(2, &key);
    // The link sends a get again if its connection breaks.
    for _ in 0..2 {
        sleep(VERDICT_TIME / 3).await;
        cluster.break_connections(0);
    }
    assert_eq!(get.await.unwrap().unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert!(start.elapsed() < VERDICT_TIME, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn idle_node_suspects_only_the_member_that_refuses_connections() {
    let (cluster, _) = start(Cluster::of(4)).await;
    cluster.block(2);
    cluster.hold(3);
    assert!(!cluster.nodes[1].probe_peers(Instant::now() + TIMEOUT).await);
    cluster.crash(0);
    sleep(TIMEOUT).await;
    assert_eq!(cluster.membership(1).suspects(), [Arc::from("n0")]);
}

#[tokio::test(start_paused = true)]
async fn get_waits_for_the_verdict_on_a_suspected_owner_if_it_has_the_time() {
    let (cluster, key) = start(Cluster::of(4).loading()).await;
    cluster.crash(0);
    run_ready_tasks().await;
    let hurried = cluster.key_on(0, 3);
    cluster.groups[2].get(&hurried, VERDICT_TIME).await.unwrap();
    let get = cluster.spawn_get(2, &key);
    sleep(VERDICT_TIME).await;
    assert!(!get.is_finished(), "the stand-in's load would have to be repeated");
    cluster.unlist(0);
    get.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn hurried_get_ends_the_wait_for_the_verdict_on_its_key() {
    let (cluster, key) = start(Cluster::of(4).loading()).await;
    cluster.crash(0);
    let mut patient = Vec::new();
    for _ in 0..2 {
        run_ready_tasks().await;
        patient.push(cluster.spawn_get(2, &key));
    }
    run_ready_tasks().await;
    cluster.groups[2].get(&key, VERDICT_TIME).await.unwrap();
    for get in patient {
        get.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn increment_whose_caller_gave_up_is_not_applied_after_the_failover() {
    let (cluster, key) = start(Cluster::of(4)).await;
    let key = Key::new(key).unwrap();
    let increment = || cluster.groups[2].increment(&key, 1, None, TIMEOUT);
    cluster.power_off(0);
    run_ready_tasks().await;
    timeout(Duration::from_secs(1), increment()).await.unwrap_err();
    cluster.unlist(0);
    cluster.wait_until_settled().await;
    sleep(LEASE).await;
    assert_eq!(increment().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn load_after_a_crash_does_not_hide_the_dead_owners_late_write() {
    for nodes in with_and_without_quorum(3) {
        let (cluster, key) = start(nodes.write_through()).await;
        cluster.put(1, &key, "old").await.unwrap();
        cluster.crash(0);
        assert!(!cluster.nodes[1].probe_peers(Instant::now() + TIMEOUT).await);
        cluster.unlist(0);
        sleep(LEASE).await;
        cluster.wait_until_settled().await;
        cluster.assert_read(1..2, &key, "old").await;
        cluster.table.set(&key, "late");
        sleep(4 * SECOND).await;
        cluster.assert_read(1..2, &key, "late").await;
    }
}

#[tokio::test(start_paused = true)]
async fn departure_is_recorded_with_its_cause() {
    let cluster = Cluster::of(4).state(3, MemberState::Draining).start().await;
    let node = &cluster.nodes[1];
    let all = node.view().members().clone();
    cluster.crash(0);
    cluster.block(2);
    cluster.crash(3);
    assert!(!node.probe_peers(Instant::now() + TIMEOUT).await);
    cluster.set_views(&[1], &[1]);
    let causes: Vec<_> = all.iter().map(|member| node.departure_cause(member)).collect();
    assert_eq!(causes, [Some(DepartureCause::Gone), None, Some(DepartureCause::Silent), Some(DepartureCause::Orderly)]);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_start_together_search_for_few_claims_at_a_time() {
    let cluster = Cluster::of(10).latency(Duration::from_millis(1)).start_paused();
    let slow = cluster.withhold(0, |call| matches!(call, ControlCall::Held));
    cluster.resume_all_tasks();
    sleep(Duration::from_millis(300)).await;
    assert!((9..=9 * 4).contains(&slow.withheld_count()), "{} searches", slow.withheld_count());
    slow.disable();
    cluster.wait_until_settled().await;
}
