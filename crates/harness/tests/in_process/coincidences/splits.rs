//! Coincidences in which two nodes serve one slot. Each runs without a minimum size, and with `min_members = 2`.

use larder_core::{
    LockService,
    lock::{Acquired, ClusterLocks, LOCK_TTL_MAX, LockName, LockRequest},
    testing::fake_records::FakeRecords,
};
use tokio::time::sleep_until;

use super::*;
use crate::recovery::serving_only;

/// Cuts the owner off, and lets its successor acknowledge `k = new`.
async fn replace_owner(cluster: &Cluster, owner: usize, successor: usize) {
    cluster.cut_off(owner);
    cluster.unlist(owner);
    sleep(FAILOVER_WAIT).await;
    cluster.put(successor, "k", "new").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_goes_unnoticed_if_its_side_stops_before_the_merge() {
    for (min_members, expected) in [(1, Ok(())), (2, Err(ErrorKind::NoAuthority))] {
        let (cluster, [owner, taker, third]) = with_pending_write(Cluster::of(3).min_members(min_members)).await;
        cluster.flush(&[owner]).await;
        cluster.form_side(&[taker]);
        cluster.form_side(&[owner, third]);
        sleep(FAILOVER_WAIT).await;
        cluster.table.set("k", "new");
        let invalidated = cluster.groups[taker].invalidate("k", TIMEOUT).await;
        assert_eq!(invalidated.map_err(|error| error.kind()), expected);
        cluster.power_off(taker);
        sleep(FAILOVER_WAIT).await;
        assert_eq!(cluster.read(third, "k").await, some("old"));
    }
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_cut_off_node_is_forgotten_after_a_delayed_claim() {
    for (min_members, is_granted_twice) in [(1, true), (2, false)] {
        let (cluster, [_, _, _]) = with_pending_write(Cluster::of(3).min_members(min_members)).await;
        let node = &cluster.nodes[0];
        let mut names = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap());
        let mut own_name = || names.find(|name| node.lock_owner(name).as_ref() == Some(node.name())).unwrap();
        let name = own_name();
        let other_name = own_name();
        let is_granted = async |name: &LockName, token| {
            let request = LockRequest::new(name.clone(), LOCK_TTL_MAX, Duration::ZERO).unwrap();
            let locks = ClusterLocks::new(node.clone(), move || Ok(token));
            matches!(locks.acquire(request).await, Ok(Acquired::Granted(_)))
        };
        // A node that is cut off can't announce a longer ttl (X1).
        assert!(is_granted(&other_name, 0).await);
        (1..3).for_each(|peer| cluster.network.begin(0, peer, LinkFault::NoRoute));
        let delayed = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
        cluster.set_views(&[1, 2], &[1, 2]);
        sleep(Duration::from_millis(800)).await;
        let held_until = Instant::now() + LOCK_TTL_MAX;
        assert!(is_granted(&name, 1).await);
        cluster.cut_off(0);
        delayed.deliver().await;
        cluster.set_views(&[0], &[1, 2]);
        sleep(FAILOVER_WAIT).await;
        delayed.disable();
        cluster.form_side(&[0, 1, 2]);
        sleep_until(held_until - Duration::from_millis(100)).await;
        assert_eq!(is_granted(&name, 2).await, is_granted_twice, "min_members = {min_members}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_flushes_if_its_successor_does_not_reply() {
    for (min_members, reaches_third, row) in [(1, false, "old"), (2, false, "new"), (2, true, "new")] {
        let (cluster, roles @ [owner, successor, third]) =
            with_pending_write(Cluster::of(3).min_members(min_members)).await;
        replace_owner(&cluster, owner, successor).await;
        cluster.flush(&[successor]).await;
        cluster.set_views(&[owner], &[successor, third]);
        if reaches_third {
            cluster.connect(&[owner, third]);
            cluster.set_views(&[third], &roles);
        }
        if timeout(FAILOVER_WAIT, cluster.groups[owner].flushes().origin_turn()).await.is_ok() {
            // The flush reaches the origin even if no peer stores its mark.
            let flushed = cluster.disks[owner].flush().await;
            assert_eq!(flushed.is_ok(), reaches_third);
        }
        assert_eq!(cluster.table.row("k"), some(row), "min_members = {min_members}, {reaches_third}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_trusts_the_records_of_a_replaced_owner() {
    for (min_members, expected) in [(1, some("old")), (2, None)] {
        let (mut cluster, [owner, successor, third]) =
            with_pending_write(Cluster::of(3).min_members(min_members)).await;
        replace_owner(&cluster, owner, successor).await;
        cluster.power_off(successor);
        // A new node takes the successor's place, and reaches only the replaced owner.
        let present = [owner, third, 3];
        let view = with_state(&listed(&present), 3, MemberState::Joining);
        cluster.disks.push(FakeRecords::new());
        let joiner = cluster.add_node(&view);
        cluster.cut(joiner, third);
        cluster.change_views(&[owner, joiner], &serving_only(&present, &[joiner]));
        sleep(FAILOVER_WAIT).await;
        let answer = cluster.get(joiner, "k").await.ok();
        assert_eq!(answer.as_ref().map(text), expected.as_deref(), "min_members = {min_members}");
    }
}
