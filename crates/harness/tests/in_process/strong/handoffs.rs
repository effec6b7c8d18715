//! Values that move to a new owner in a strong group (H1, C6).

use super::*;

/// Without an origin, a key must not be reported as missing while the previous owner may still hand it off. Once
/// reported as missing, it must stay missing.
#[tokio::test(start_paused = true)]
async fn key_not_handed_off_is_missing_only_after_the_previous_owner_departs() {
    for has_departed in [false, true] {
        let (mut strong, key) = with_moving_value("v").await;
        strong.prove_on_refresh();
        strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
        let pages = strong.cluster.filter(0);
        pages.hold_pages();
        let all = strong.cluster.members_with(&[]);
        strong.publish_members(all.clone(), &[0, 2]).await;
        strong.cluster.block(0);
        if has_departed {
            strong.publish_members(without(&all, "n0"), &[2]).await;
        }
        let result = strong.cluster.get(2, &key).await;
        match has_departed {
            false => assert_eq!(error_kind(result), ErrorKind::OwnerUnreachable),
            true => assert_eq!(result.unwrap().value, None),
        }
        strong.cluster.reconnect(0);
        pages.release_pages().await;
        strong.prove_for(Duration::from_secs(2), &[2]).await;
        let result = strong.cluster.get(2, &key).await.unwrap();
        assert_eq!(result.value.is_none(), has_departed);
    }
}

/// Only one of two put-if-absent writes succeeds, even if the key moves to another node between them.
#[tokio::test(start_paused = true)]
async fn condition_at_the_new_owner_sees_values_of_the_previous_owner() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.prove_on_refresh();
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    let put =
        |index: usize| strong.cluster.groups[index].put(&key, Value::from("v"), None, Condition::IfAbsent, TIMEOUT);
    put(0).await.unwrap();
    // Block the handoff.
    strong.cluster.hold(2);
    let all = strong.cluster.members_with(&[]);
    strong.publish_members(all, &[0, 1, 2]).await;
    let put = strong.cluster.groups[2].put(&key, Value::from("w"), None, Condition::IfAbsent, TIMEOUT);
    assert_eq!(error_kind(put.await), ErrorKind::VersionMismatch);
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "v");
}

/// After a live node releases a slot, even a newly joined node can serve it with the first proof requested after the
/// release. The slot can then move on again immediately.
#[tokio::test(start_paused = true)]
async fn slot_moved_to_a_new_node_is_served_immediately() {
    let (mut strong, key) = with_moving_value("v").await;
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    sleep(Duration::from_millis(10)).await;
    let all = strong.cluster.members_with(&[]);
    let drained = strong.cluster.members_with(&[(2, MemberState::Draining)]);
    let start = Instant::now();
    strong.publish_members(all, &[0, 1, 2]).await;
    strong.cluster.assert_read(0..3, &key, "v").await;
    assert!(start.elapsed() < Duration::from_millis(200), "{:?}", start.elapsed());
    assert!(strong.cluster.nodes[2].has_established_authority());
    strong.publish_members(drained, &[0, 1, 2]).await;
    strong.cluster.assert_read(0..3, &key, "v").await;
    assert!(start.elapsed() < Duration::from_millis(400), "{:?}", start.elapsed());
}

/// The intermediate owner passes the slot on before it has obtained a proof for it.
#[tokio::test(start_paused = true)]
async fn value_survives_two_moves_without_a_proof_in_between() {
    let (mut strong, key) = with_moving_value("v").await;
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    sleep(Duration::from_millis(10)).await;
    let all = strong.cluster.members_with(&[]);
    let drained = strong.cluster.members_with(&[(2, MemberState::Draining)]);
    strong.publish_members(all, &[0, 1, 2]).await;
    strong.publish_members(drained, &[0, 1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "v");
}

/// The intermediate owner has not seen the view that moves the slot on, so it asks for the slot back.
#[tokio::test(start_paused = true)]
async fn value_that_is_still_arriving_survives_a_claim_back() {
    let (mut strong, key) = with_moving_value("v").await;
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    sleep(Duration::from_millis(10)).await;
    let pages = strong.cluster.filter(0);
    pages.hold_pages();
    let all = strong.cluster.members_with(&[]);
    let drained = strong.cluster.members_with(&[(0, MemberState::Draining), (2, MemberState::Draining)]);
    strong.publish_members(all, &[0, 1, 2]).await;
    strong.publish_members(drained.clone(), &[1]).await;
    sleep(Duration::from_millis(300)).await;
    pages.release_pages().await;
    strong.publish_members(drained, &[0, 1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "v");
}

/// The claimer may be paused during the handoff.
#[tokio::test(start_paused = true)]
async fn draining_node_retries_the_handoff_until_it_succeeds() {
    let mut strong = StrongCluster::without_origin().await;
    let key = strong.cluster.key_owned_by(0);
    strong.put(0, &key, "v").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1]).await;
    strong.cluster.hold(1);
    let leaving = strong.cluster.members_with(&[(0, MemberState::Draining), (2, MemberState::Joining)]);
    strong.publish_members(leaving.clone(), &[0, 1]).await;
    strong.prove_for(Duration::from_secs(4), &[0, 1]).await;
    strong.cluster.release(1);
    strong.cluster.nodes[0].handed_over().await;
    strong.cluster.block(0);
    strong.publish_members(without(&leaving, "n0"), &[1]).await;
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "v");
}

/// Wraps a node's service and drops its first reply to a claim.
struct DropFirstClaimReply {
    service: Arc<dyn PeerService>,
    has_dropped: AtomicBool,
}

impl PeerService for DropFirstClaimReply {
    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        self.service.serve_get(question)
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        self.service.write(request)
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        let is_claim = matches!(request.call, ControlCall::Claim(_));
        Box::pin(async move {
            let reply = self.service.control(request).await;
            let gets_lost = is_claim && !self.has_dropped.swap(true, Ordering::Relaxed);
            if gets_lost { Err(Error::new(ErrorKind::TimedOut, "lost")) } else { reply }
        })
    }
}

/// A repeated claim gets the same reply, including the previous owner's proof (C3).
#[tokio::test(start_paused = true)]
async fn release_counts_even_if_the_first_reply_is_lost() {
    let (mut strong, key) = with_moving_value("v").await;
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    let service = strong.cluster.nodes[0].service(Protocol::Grpc);
    strong.cluster.network.add("n0", Arc::new(DropFirstClaimReply { service, has_dropped: AtomicBool::new(false) }));
    // The previous owner receives the claim before the new view.
    let all = strong.cluster.members_with(&[]);
    strong.publish_members(all, &[2]).await;
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "v");
}

/// A draining node was paused, and the others took over after its proof expired. Its entries are stale when it resumes.
#[tokio::test(start_paused = true)]
async fn late_handoff_from_a_draining_node_does_not_overwrite_newer_writes() {
    let mut strong = StrongCluster::without_origin().await;
    let key = strong.cluster.key_owned_by(0);
    strong.put(0, &key, "old").await.unwrap();
    let leaving = strong.cluster.members_with(&[(0, MemberState::Draining), (2, MemberState::Joining)]);
    strong.cluster.block(0);
    strong.publish_members(leaving.clone(), &[0, 1]).await;
    strong.publish_members(without(&leaving, "n0"), &[1]).await;
    strong.prove_for(LEASE_TTL * 2, &[1]).await;
    strong.put(1, &key, "new").await.unwrap();
    strong.cluster.reconnect(0);
    strong.publish_members(leaving, &[1]).await;
    strong.prove_for(LEASE_TTL * 2, &[0, 1]).await;
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "new");
}

/// Node 0 resumes from a pause, and answers a claim that node 1 has given up. So node 1 never fetches its values.
#[tokio::test(start_paused = true)]
async fn release_that_came_after_the_takeover_does_not_delay_the_slots_return() {
    let mut strong = StrongCluster::without_origin().await;
    let key = strong.cluster.key_owned_by(0);
    strong.put(0, &key, "old").await.unwrap();
    let listed = strong.cluster.members_with(&[(2, MemberState::Joining)]);
    let claims = strong.cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    strong.publish_members(without(&listed, "n0"), &[0, 1, 2]).await;
    strong.prove_for(LEASE_TTL * 2, &[1, 2]).await;
    strong.put(1, &key, "new").await.unwrap();

    claims.deliver().await;
    claims.disable();
    strong.publish_members(listed, &[0, 1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    assert!(strong.cluster.nodes[0].has_all_its_slots());
    strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
    strong.cluster.assert_read(0..2, &key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn joiner_that_was_refused_once_still_waits_for_a_cut_off_holder() {
    let (mut strong, key) = with_moving_value("old").await;
    let all = listed(&[0, 1, 2]);
    strong.publish_members(without(&all, "n2"), &[0]).await;
    strong.publish_members(all.clone(), &[1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    strong.cluster.block(0);
    strong.publish_members(all, &[0, 1, 2]).await;
    strong.prove_for(LEASE_TTL * 3, &[0, 1, 2]).await;
    strong.prove_on_refresh();
    assert!(strong.put(2, &key, "new").await.is_err(), "the holder is still a member, and has the old value");

    strong.cluster.reconnect(0);
    strong.prove_for(LEASE_TTL * 2, &[0, 1, 2]).await;
    strong.put(2, &key, "new").await.unwrap();
}

/// Moves a key that has a value from node 0 to node 2. Also returns the key, and the proxy that holds its page.
async fn move_key_without_its_page() -> (StrongCluster, String, Arc<HeldPages>) {
    let (mut strong, key) = with_moving_value("v").await;
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    let pages = strong.cluster.filter(0);
    pages.hold_pages();
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    (strong, key, pages)
}

/// The key moves from node 0 to node 2 and on to node 1, while node 0 pauses while the value is in transit.
#[tokio::test(start_paused = true)]
async fn key_stays_missing_if_its_page_arrives_after_the_original_owner_departed() {
    let (mut strong, key, pages) = move_key_without_its_page().await;
    strong.cluster.block(0);
    let draining = strong.cluster.members_with(&[(0, MemberState::Draining), (2, MemberState::Draining)]);
    strong.publish_members(draining.clone(), &[1, 2]).await;
    strong.prove_for(Duration::from_secs(3), &[1, 2]).await;
    strong.publish_members(without(&draining, "n0"), &[1, 2]).await;
    strong.cluster.pause_tasks(0);
    strong.cluster.hold(0);
    assert_eq!(strong.cluster.get(1, &key).await.unwrap().value, None);
    pages.release_pages().await;
    assert_eq!(strong.cluster.get(1, &key).await.unwrap().value, None);
}

/// A peer may have taken the slot during the new owner's gap, written the key and died.
#[tokio::test(start_paused = true)]
async fn previous_owners_entries_are_not_used_after_a_gap_in_proofs() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "old").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "old");
    strong.prove_for(2 * LEASE_TTL, &[0, 1]).await;
    table.set(&key, "new");
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "new");
}

/// The previous owner loses the entry after it has sent it, here to an invalidation that reaches it first.
#[tokio::test(start_paused = true)]
async fn key_stays_missing_if_a_read_overtakes_its_page() {
    let (strong, key, pages) = move_key_without_its_page().await;
    let nodes = &strong.cluster.nodes;
    let to = nodes[0].identity().next_version().reading();
    let call = ControlCall::Raise { group: "g".into(), marks: vec![Mark::All], to };
    let raise = ControlMessage::new(nodes[1].name().clone(), 2, call);
    nodes[0].service(Protocol::Grpc).control(raise).await.unwrap();
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
    pages.release_pages().await;
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn key_stays_missing_at_a_new_owner_whose_own_handoffs_are_disabled() {
    let (strong, key, pages) = move_key_without_its_page().await;
    strong.cluster.nodes[2].limit_handoffs(0);
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
    pages.release_pages().await;
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
}

/// A new owner that cannot reach this node may have taken over meanwhile, accepted a write and died.
#[tokio::test(start_paused = true)]
async fn slot_that_returns_after_a_long_time_without_a_claim_has_lost_its_values() {
    let (mut strong, key) = with_moving_value("old").await;
    strong.publish_members(strong.cluster.members_with(&[]), &[0]).await;
    strong.prove_for(8 * LEASE_TTL, &[0, 1]).await;
    strong.cluster.block(2);
    strong.publish_members(without(&strong.cluster.members_with(&[]), "n2"), &[0, 1]).await;
    strong.prove_for(2 * LEASE_TTL, &[0, 1]).await;
    assert_eq!(strong.cluster.get(0, &key).await.unwrap().value, None);
}

/// Node 2 receives the key without a proof. Node 1 replaces it, writes the key and dies.
#[tokio::test(start_paused = true)]
async fn handoff_from_before_a_replacement_is_not_used_after_it() {
    for had_proof in [true, false] {
        let (mut strong, key) = with_moving_value("old").await;
        if had_proof {
            strong.prove(2);
        }
        strong.prove_for(LEASE_TTL, &[0, 1]).await;
        let view = strong.cluster.members_with(&[(0, MemberState::Draining)]);
        strong.publish_members(view.clone(), &[0, 1, 2]).await;
        strong.cluster.block(2);
        strong.publish_members(without(&view, "n2"), &[0, 1]).await;
        strong.prove_for(2 * LEASE_TTL, &[0, 1]).await;
        strong.put(1, &key, "new").await.unwrap();
        strong.cluster.block(1);
        strong.cluster.reconnect(2);
        strong.publish_members(without(&view, "n1"), &[0, 2]).await;
        strong.prove_for(2 * LEASE_TTL, &[0, 2]).await;
        assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None, "had a proof: {had_proof}");
    }
}

/// A node may have joined during the gap, written the key and died, and no peer would know.
#[tokio::test(start_paused = true)]
async fn lone_node_keeps_its_values_across_a_gap_only_if_the_registry_has_not_changed() {
    for has_changed in [false, true] {
        let cluster = Cluster::of(1).config(&config()).start().await;
        let mut strong = StrongCluster::follow(cluster, |_| listed(&[0]));
        strong.prove_for(2 * LEASE_TTL, &[0]).await;
        strong.put(0, "k", "old").await.unwrap();
        sleep(3 * LEASE_TTL).await;
        if has_changed {
            strong.publish_members(listed(&[0]), &[0]).await;
        }
        strong.prove_for(2 * LEASE_TTL, &[0]).await;
        assert_eq!(strong.cluster.get(0, "k").await.unwrap().value.is_none(), has_changed);
    }
}

/// The node in the middle is either a member with a proof, or a joiner that has had none yet.
#[tokio::test(start_paused = true)]
async fn value_survives_a_release_that_arrives_after_its_slot_has_moved_on() {
    for (middle, last, claim_delay) in [(1, 2, Duration::ZERO), (2, 1, Duration::from_millis(400))] {
        let (mut strong, key) = with_moving_value("v").await;
        strong.prove_for(Duration::ZERO, &[0, 1]).await;
        strong.cluster.hold(0);
        let list = |other| strong.cluster.members_with(&[(0, MemberState::Draining), other]);
        let [first, second] = [(last, MemberState::Joining), (middle, MemberState::Draining)].map(list);
        strong.publish_members(first, &[0, 1, 2]).await;
        sleep(claim_delay).await;
        strong.publish_members(second.clone(), &[0, middle]).await;
        strong.cluster.release(0);
        run_ready_tasks().await;
        strong.publish_members(second, &[0, 1, 2]).await;
        strong.prove_for(LEASE_TTL * 2, &[0, last]).await;
        assert_eq!(text(&strong.cluster.get(last, &key).await.unwrap()), "v", "through n{middle}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_whose_first_proof_is_late_keeps_values_and_locks() {
    let (mut strong, key) = with_moving_value("v").await;
    strong.cluster.nodes.iter().for_each(Node::vouch_for_locks);
    let all = placement_among(3);
    let mut names = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap());
    let name = names.find(|name| all.nodes[0].lock_owner(name).as_deref() == Some("n2")).unwrap();
    let request = LockRequest::new(name, Duration::from_secs(30), Duration::ZERO).unwrap();
    let [holder, rival] = [1, 2].map(|token| ClusterLocks::new(strong.cluster.nodes[0].clone(), move || Ok(token)));
    assert!(matches!(holder.acquire(request.clone()).await, Ok(Acquired::Granted(_))));
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    sleep(Duration::from_millis(200)).await;
    strong.prove_on_refresh();
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "v");
    assert!(!matches!(rival.acquire(request).await.unwrap(), Acquired::Granted(_)));
}

#[tokio::test(start_paused = true)]
async fn joiner_without_a_proof_claims_its_slots_before_reads_give_up() {
    let mut strong = StrongCluster::without_origin().await;
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    assert!(!strong.cluster.nodes[2].has_all_its_slots());
    sleep(Duration::from_millis(350)).await;
    assert!(strong.cluster.nodes[2].has_all_its_slots());
}

/// The previous owner has lost its authority with the slot, so it may not return what it has loaded.
#[tokio::test(start_paused = true)]
async fn get_whose_slot_moves_during_the_load_is_served_by_the_new_owner() {
    let origin = FakeOrigin::new(1);
    let loader: Arc<dyn Loader> = Arc::new(origin.clone());
    let cluster = Cluster::on_network(&FakeNetwork::with_claims(), 3, &config(), origin, Some(&loader));
    let mut strong = StrongCluster::from_cluster(cluster).await;
    let key = moving_key(&strong.cluster);
    strong.prove_on_refresh();
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    strong.cluster.origin.close_gate();
    let gets = [0, 1].map(|index| strong.cluster.spawn_get(index, &key));
    strong.cluster.origin.wait_for_requests(1).await;
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    strong.cluster.origin.let_through(2);
    assert_all_return(gets, &format!("{key}=0")).await;
}
