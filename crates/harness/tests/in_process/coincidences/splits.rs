//! Coincidences in which two nodes serve one slot. Each runs without a minimum size, and with `min_members = 2`.

use larder_core::{
    LockService,
    lock::{Acquired, ClusterLocks, LOCK_TTL_MAX, LockName, LockRequest},
    testing::fake_records::FakeRecords,
};
use tokio::time::{Instant, sleep_until, timeout};

use super::*;

/// Starts three nodes with the unflushed write `k = old`. Also returns its owner, its stand-in and the third node.
async fn three_nodes(min_members: usize) -> (WriteBehindCluster, Mesh, [usize; 3]) {
    let (mut fixture, mut mesh) = (start_nodes(disks(0), &FakeTable::new(), 0).await, Mesh::new(min_members));
    (0..3).for_each(|_| add_node(&mut fixture, &mut mesh, listed(&[0, 1, 2])).vouch_for_locks());
    cluster.connect(&[0, 1, 2]);
    sleep(TIMEOUT).await;
    fixture.put(0, "k", "old").await.unwrap();
    let roles = fixture.cluster.roles("k");
    (fixture, mesh, roles)
}

fn add_node(fixture: &mut WriteBehindCluster, mesh: &mut Mesh, view: Members) -> Node {
    let (disk, origin) = (FakeRecords::new(), Arc::new(fixture.table.clone()));
    let node = mesh.add_node(&mut fixture.cluster, view, |node| {
        node.set_records(Arc::new(disk.clone()), false)?;
        node.open_group_behind("g", GroupConfig::default(), origin.clone(), origin.clone(), Duration::ZERO)
    });
    fixture.disks.push(disk);
    fixture.record_tasks.push(tokio::spawn(node.clone().keep_records()).abort_handle());
    node
}

/// Cuts the owner off, and lets its successor acknowledge `k = new`.
async fn replace_owner(fixture: &WriteBehindCluster, mesh: &Mesh, [owner, successor, third]: [usize; 3]) {
    cluster.cut_off(owner);
    fixture.shrink_view_to(&[successor, third]);
    sleep(FAILOVER_WAIT).await;
    fixture.put(successor, "k", "new").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_goes_unnoticed_if_its_side_stops_before_the_merge() {
    for (min_members, expected) in [(1, Ok(())), (2, Err(ErrorKind::NoAuthority))] {
        let (fixture, mesh, [owner, taker, third]) = three_nodes(min_members).await;
        fixture.flush_all(&[owner]).await;
        cluster.cut_off(taker);
        fixture.shrink_view_to(&[taker]);
        fixture.shrink_view_to(&[owner, third]);
        sleep(FAILOVER_WAIT).await;
        fixture.table.set("k", "new");
        let invalidated = fixture.cluster.groups[taker].invalidate("k", TIMEOUT).await;
        assert_eq!(invalidated.map_err(|error| error.kind()), expected);
        fixture.kill(taker);
        sleep(FAILOVER_WAIT).await;
        assert_eq!(fixture.get(third, "k").await, some("old"));
    }
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_cut_off_node_is_forgotten_after_a_delayed_claim() {
    for (min_members, is_granted_twice) in [(1, true), (2, false)] {
        let (fixture, mesh, _) = three_nodes(min_members).await;
        let (cluster, node) = (&fixture.cluster, &fixture.cluster.nodes[0]);
        let mut names = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap());
        let mut own_name = || names.find(|name| node.lock_owner(name).as_ref() == Some(node.name())).unwrap();
        let (name, other_name) = (own_name(), own_name());
        let is_granted = async |name: &LockName, token| {
            let request = LockRequest::new(name.clone(), LOCK_TTL_MAX, Duration::ZERO).unwrap();
            matches!(
                ClusterLocks::new(node.clone(), move || Ok(token)).acquire(request).await,
                Ok(Acquired::Granted(_))
            )
        };
        // A node that is cut off can't announce a longer ttl (X1).
        assert!(is_granted(&other_name, 0).await);
        cluster.cut_off(0);
        let delayed = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
        mesh.networks[1..].iter().for_each(|network| network.add("n0", delayed.clone()));
        cluster.set_views(&[1, 2], &[1, 2]);
        sleep(Duration::from_millis(800)).await;
        let held_until = Instant::now() + LOCK_TTL_MAX;
        assert!(is_granted(&name, 1).await);
        cluster.cut_off(0);
        delayed.deliver().await;
        cluster.set_views(&[0], &[1, 2]);
        sleep(FAILOVER_WAIT).await;
        cluster.connect(&[0, 1, 2]);
        cluster.set_states(&[]);
        sleep_until(held_until - Duration::from_millis(100)).await;
        assert_eq!(is_granted(&name, 2).await, is_granted_twice, "min_members = {min_members}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_flushes_if_its_successor_does_not_reply() {
    for (min_members, reaches_third, row) in [(1, false, "old"), (2, false, "new"), (2, true, "new")] {
        let (fixture, mesh, roles @ [owner, successor, third]) = three_nodes(min_members).await;
        replace_owner(&fixture, &mesh, roles).await;
        fixture.flush_all(&[successor]).await;
        fixture.cluster.set_views(&[owner], &[successor, third]);
        if reaches_third {
            cluster.connect(&[owner, third]);
            fixture.cluster.set_views(&[third], &roles);
        }
        if timeout(FAILOVER_WAIT, fixture.cluster.groups[owner].flushes().origin_turn()).await.is_ok() {
            // The flush reaches the origin even if no peer stores its mark.
            let flushed = fixture.disks[owner].flush().await;
            assert_eq!(flushed.is_ok(), reaches_third);
        }
        assert_eq!(fixture.table.row("k"), some(row), "min_members = {min_members}, {reaches_third}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_trusts_the_records_of_a_replaced_owner() {
    for (min_members, expected) in [(1, some("old")), (2, None)] {
        let (mut fixture, mut mesh, roles @ [owner, successor, third]) = three_nodes(min_members).await;
        replace_owner(&fixture, &mesh, roles).await;
        cluster.cut_off(successor);
        fixture.kill(successor);
        // A new node takes the successor's place, and reaches only the replaced owner.
        let member = |index: usize, state| Member { state, ..Member::new(format!("n{index}"), format!("n{index}")) };
        let view = [(owner, MemberState::Serving), (third, MemberState::Serving), (3, MemberState::Joining)];
        add_node(&mut fixture, &mut mesh, Members::new(view.map(|(index, state)| member(index, state))).unwrap());
        cluster.connect(&[owner, 3]);
        let view = [(owner, MemberState::Draining), (third, MemberState::Draining), (3, MemberState::Serving)];
        let cluster = &fixture.cluster;
        cluster.change_views(&[owner, 3], &Members::new(view.map(|(index, state)| member(index, state))).unwrap());
        sleep(FAILOVER_WAIT).await;
        let answer = cluster.get(3, "k").await.ok();
        assert_eq!(answer.as_ref().map(text), expected.as_deref(), "min_members = {min_members}");
    }
}
