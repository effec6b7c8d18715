//! Failure scenarios that every registry backend runs against a real server.
//!
//! These tests run in real time, because registries measure leases with their own clocks. They sleep to let a lease
//! expire, never to win a race.

use std::{fmt::Debug, sync::Arc, time::Duration};

use larder_core::{
    Clock, Error, Member, MemberState, Members, Membership, Moment,
    placement::{Slot, SlotTable},
    testing::membership::registered::RegistryFixture,
};
use larder_testkit::{
    poll::poll_every,
    proxy::{Mode, Proxy},
};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

pub(crate) use larder_testkit::clock::BootClock;
use larder_testkit::servers::Server;

/// A generous timeout for each step. Most take milliseconds, but a Consul agent that found no leader waits up to 30 s
/// before retrying.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A registry server that the scenarios can pause, kill and restart.
pub(crate) trait RegistryServer: Server {
    /// The lease TTL to use with this server.
    const TTL: Duration;

    /// Creates a membership for `me`. It connects through the given URL, or directly if there is none.
    fn join(&self, me: Member, lease_ttl: Duration, via: Option<&str>) -> Arc<dyn Membership>;
}

/// Lets the membership contract run against a real server.
pub(crate) struct ContractRegistry<S>(pub(crate) S);

impl<S: RegistryServer + Sync> RegistryFixture for ContractRegistry<S> {
    async fn join(&self, me: Member) -> Result<Arc<dyn Membership>, Error> {
        Ok(self.0.join(me, S::TTL, None))
    }

    fn crash_time_max(&self) -> Duration {
        // One lease, a second for the registry to notice the expiry, and slack for a busy machine.
        S::TTL + Duration::from_secs(6)
    }
}

/// Generates one test per scenario for a server type.
macro_rules! each_scenario {
    ($server:ty, $reason:literal) => {
        $crate::registry::tests::each_scenario! { @ $server, $reason:
            members_survive_a_registry_restart
            members_survive_a_long_outage_with_data_loss
            members_survive_a_quick_restart_with_data_loss
            members_survive_a_registry_pause_longer_than_a_lease
            node_that_crashes_during_an_outage_is_removed_afterwards
            restart_at_the_same_address_takes_over_immediately
            returning_node_loses_its_name_to_the_replacement
            authority_expires_during_an_outage_and_does_not_move
            partition_never_gives_two_owners_authority_over_a_slot
        }
    };
    (@ $server:ty, $reason:literal: $($name:ident)+) => {
        mod scenarios {
            use super::*;

            $(
                // Use worker threads, so that the nodes keep running while the test blocks on a process.
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                #[ignore = $reason]
                async fn $name() {
                    $crate::registry::tests::$name(<$server>::start()).await;
                }
            )+
        }
    };
}
pub(crate) use each_scenario;

pub(crate) fn member(name: &str) -> Member {
    Member {
        incarnation: u32::from(name.as_bytes()[0]),
        ..Member::new(name, format!("10.0.0.1:{}", name.as_bytes()[0]))
    }
}

/// A membership that has announced itself as serving.
pub(crate) struct TestNode {
    pub(crate) membership: Arc<dyn Membership>,
    pub(crate) list: watch::Receiver<Members>,
    pub(crate) me: Member,
}

impl TestNode {
    pub(crate) async fn join<S: RegistryServer>(server: &S, me: Member, via: Option<&str>) -> Self {
        Self::announce(server.join(me.clone(), S::TTL, via), me).await
    }

    pub(crate) async fn announce(membership: Arc<dyn Membership>, me: Member) -> Self {
        within("joining", membership.announce(MemberState::Serving)).await.unwrap();
        Self { list: membership.members(), membership, me }
    }

    /// Waits until the node lists exactly these members, one per character of `names`.
    pub(crate) async fn wait_for_members(&mut self, names: &str) {
        let is_expected = |members: &Members| members.iter().flat_map(|member| member.name.chars()).eq(names.chars());
        let listed = timeout(TEST_TIMEOUT, self.list.wait_for(is_expected)).await.is_ok();
        assert!(listed, "{} lists {:?} and not {names}", self.me.name, *self.list.borrow());
    }

    /// Waits for a proof from a read sent after this call.
    pub(crate) async fn wait_for_new_proof(&self) {
        let now = BootClock.now();
        let mut proofs = self.membership.authority().unwrap();
        let is_new = |proof: &Option<larder_core::Proof>| proof.as_ref().is_some_and(|proof| proof.sent > now);
        within("a proof", proofs.wait_for(is_new)).await.unwrap();
    }

    /// Waits until the node has no valid proof.
    pub(crate) async fn wait_for_proof_expiry(&self) {
        let proofs = self.membership.authority().unwrap();
        let holds = || proofs.borrow().as_ref().is_some_and(|proof| proof.holds_at(BootClock.now()));
        poll_every(Duration::from_millis(5), TEST_TIMEOUT, "the end of a proof", async || !holds()).await;
    }

    /// Records every member list that the node sees until it is dropped.
    pub(crate) fn record_lists(&self) -> JoinHandle<Vec<Members>> {
        let mut list = self.list.clone();
        tokio::spawn(async move {
            let mut lists = vec![list.borrow_and_update().clone()];
            while list.changed().await.is_ok() {
                lists.push(list.borrow_and_update().clone());
            }
            lists
        })
    }
}

pub(crate) async fn within<T>(step: &str, work: impl Future<Output = T>) -> T {
    timeout(TEST_TIMEOUT, work).await.unwrap_or_else(|_| panic!("{step} takes too long"))
}

/// Starts one node per character of `names` and waits until they all list each other.
pub(crate) async fn start_nodes<S: RegistryServer>(server: &S, names: &str) -> Vec<TestNode> {
    let mut nodes = Vec::new();
    for name in names.chars() {
        nodes.push(TestNode::join(server, member(&name.to_string()), None).await);
    }
    for node in &mut nodes {
        node.wait_for_members(names).await;
    }
    nodes
}

/// Waits until the nodes' proofs and then their leases have expired.
pub(crate) async fn wait_for_lease_expiry<S: RegistryServer>(nodes: &[TestNode]) {
    for node in nodes {
        node.wait_for_proof_expiry().await;
    }
    sleep(S::TTL).await;
}

/// Injects a registry fault, and checks that no node drops a member and that the cluster recovers.
async fn assert_members_survive<S: RegistryServer>(server: &mut S, fault: impl AsyncFnOnce(&mut S, &[TestNode])) {
    let mut nodes = start_nodes(server, "abc").await;
    let histories: Vec<_> = nodes.iter().map(TestNode::record_lists).collect();
    fault(server, &nodes).await;
    for node in &mut nodes {
        node.wait_for_new_proof().await;
    }
    // A new node must discover the existing nodes, and be discovered by them.
    nodes.push(TestNode::join(server, member("d"), None).await);
    for node in &mut nodes {
        node.wait_for_members("abcd").await;
    }
    drop(nodes);
    for history in histories {
        let lists = within("the end of a record", history).await.unwrap();
        let names = |members: &Members| members.iter().map(|member| member.name.to_string()).collect::<String>();
        assert!(
            lists.iter().all(|list| names(list).starts_with("abc")),
            "{:?}",
            lists.iter().map(names).collect::<Vec<_>>()
        );
    }
}

pub(crate) async fn members_survive_a_registry_restart<S: RegistryServer>(mut server: S) {
    assert_members_survive(&mut server, async |server, nodes| {
        server.stop();
        wait_for_lease_expiry::<S>(nodes).await;
        server.restart();
    })
    .await;
}

pub(crate) async fn members_survive_a_long_outage_with_data_loss<S: RegistryServer>(mut server: S) {
    assert_members_survive(&mut server, async |server, nodes| {
        server.kill();
        wait_for_lease_expiry::<S>(nodes).await;
        server.wipe_data();
        server.restart();
    })
    .await;
}

pub(crate) async fn members_survive_a_quick_restart_with_data_loss<S: RegistryServer>(mut server: S) {
    assert_members_survive(&mut server, async |server, _| {
        server.kill();
        server.wipe_data();
        server.restart();
    })
    .await;
}

pub(crate) async fn members_survive_a_registry_pause_longer_than_a_lease<S: RegistryServer>(mut server: S) {
    assert_members_survive(&mut server, async |server, nodes| {
        server.pause();
        wait_for_lease_expiry::<S>(nodes).await;
        server.resume();
    })
    .await;
}

/// Only the crashed node is removed once the registry recovers.
pub(crate) async fn node_that_crashes_during_an_outage_is_removed_afterwards<S: RegistryServer>(mut server: S) {
    let mut nodes = start_nodes(&server, "abc").await;
    server.kill();
    wait_for_lease_expiry::<S>(&nodes[1..]).await;
    let histories: Vec<_> = nodes[1..].iter().map(TestNode::record_lists).collect();
    drop(nodes.remove(0));
    assert!(nodes.iter().all(|node| node.list.borrow().len() == 3), "the list must not change");
    server.restart();
    for node in &mut nodes {
        node.wait_for_members("bc").await;
        node.wait_for_new_proof().await;
    }
    drop(nodes);
    for history in histories {
        assert_eq!(
            within("the end of a record", history).await.unwrap().len(),
            2,
            "the list with it and the one without"
        );
    }
}

/// A restarted node does not wait for its previous incarnation's lease to expire.
pub(crate) async fn restart_at_the_same_address_takes_over_immediately<S: RegistryServer>(server: S) {
    let mut watcher = TestNode::join(&server, member("b"), None).await;
    let previous = TestNode::announce(server.join(member("a"), 5 * TEST_TIMEOUT, None), member("a")).await;
    watcher.wait_for_members("ab").await;
    drop(previous);
    let restarted = Member { incarnation: 7, weight: 3, ..member("a") };
    let _node = TestNode::join(&server, restarted.clone(), None).await;
    let expected = Members::new([restarted, watcher.me.clone()]).unwrap();
    within("the new run", watcher.list.wait_for(|members| *members == expected)).await.unwrap();
}

/// The replacement keeps the name, because it has been serving in the original node's place.
pub(crate) async fn returning_node_loses_its_name_to_the_replacement<S: RegistryServer>(server: S) {
    let proxy = Proxy::before(server.address()).await;
    let mut first = TestNode::join(&server, member("a"), Some(&proxy.url())).await;
    let mut other = TestNode::join(&server, member("b"), None).await;
    other.wait_for_members("ab").await;
    proxy.set(Mode::Stall);
    other.wait_for_members("b").await;
    let successor = Member { incarnation: 9, address: "10.0.9.9:1".into(), ..member("a") };
    let second = TestNode::join(&server, successor.clone(), None).await;
    other.wait_for_members("ab").await;
    let history = other.record_lists();
    proxy.set(Mode::Pass);
    let expected = Members::new([successor.clone(), other.me.clone()]).unwrap();
    within("the news", first.list.wait_for(|members| *members == expected)).await.unwrap();
    let message = expect_refusal(within("the refusal", first.membership.announce(MemberState::Serving)).await);
    assert!(message.contains("10.0.9.9:1 has taken the name \"a\""), "{message}");
    second.membership.leave().await;
    other.wait_for_members("b").await;
    expect_refusal(within("the refusal", first.membership.announce(MemberState::Serving)).await);
    other.wait_for_new_proof().await;
    drop(other);
    for list in within("the end of the record", history).await.unwrap() {
        assert!(list.iter().all(|member| *member.name != *"a" || *member == successor), "{list:?}");
    }
}

/// A period in which one node had authority over the slot.
#[derive(Clone, PartialEq, Debug)]
struct OwnershipSpan {
    name: String,
    from: Moment,
    until: Moment,
}

/// Records when this node may serve `slot`, which requires a valid proof of a list that makes it the owner.
///
/// A node that gains the slot, or whose proof lapsed, may have a predecessor that is still active. It therefore waits
/// one lease and then needs a proof sent after the wait (C6). The first owner skips the initial wait.
async fn record_ownership<S: RegistryServer>(
    node: Arc<dyn Membership>,
    name: String,
    slot: Slot,
    is_first_owner: bool,
    spans: watch::Sender<Vec<OwnershipSpan>>,
) {
    let proofs = node.authority().unwrap();
    let mut waits_until = is_first_owner.then(Moment::default);
    let mut was_owner = false;
    loop {
        let now = BootClock.now();
        let proof = proofs.borrow().clone().filter(|proof| proof.holds_at(now));
        let proof = proof.filter(|proof| owner(&proof.members, slot).as_deref() == Some(&*name));
        if proof.is_none() && was_owner {
            waits_until = None;
        }
        was_owner = proof.is_some();
        if let Some(proof) = proof
            && proof.sent >= *waits_until.get_or_insert(now + S::TTL)
        {
            spans.send_modify(|spans| match spans.last_mut() {
                Some(last) if last.name == name => last.until = now,
                _ => spans.push(OwnershipSpan { name: name.clone(), from: now, until: now }),
            });
        }
        sleep(Duration::from_millis(3)).await;
    }
}

fn owner(members: &Members, slot: Slot) -> Option<String> {
    let owners: Vec<&Member> = members.iter().filter(|member| member.takes_keys()).collect();
    let named: Vec<(&str, u32)> = owners.iter().map(|member| (&*member.name, member.weight)).collect();
    SlotTable::new(&named).owner(slot).map(|index| owners[index].name.to_string())
}

/// A node that is partitioned from the registry loses authority before another node gains it.
pub(crate) async fn partition_never_gives_two_owners_authority_over_a_slot<S: RegistryServer>(server: S) {
    let proxy = Proxy::before(server.address()).await;
    let url = proxy.url();
    let mut partitioned = TestNode::join(&server, member("a"), Some(&url)).await;
    let mut other = TestNode::join(&server, member("b"), None).await;
    partitioned.wait_for_members("ab").await;
    other.wait_for_members("ab").await;
    let mut history = OwnershipHistory::start::<S>(&partitioned, &other);
    history.wait_for_owners("a").await;
    proxy.set(Mode::Stall);
    partitioned.wait_for_proof_expiry().await;
    other.wait_for_members("b").await;
    history.wait_for_owners("ab").await;
    assert_eq!(partitioned.list.borrow().len(), 2, "the partitioned node keeps its last list");
    proxy.set(Mode::Pass);
    partitioned.wait_for_members("ab").await;
    other.wait_for_members("ab").await;
    history.wait_for_owners("aba").await;
    partitioned.wait_for_new_proof().await;
    for pair in history.finish().windows(2) {
        assert!(pair[0].until < pair[1].from, "ownership overlaps: {pair:?}");
    }
}

/// During an outage, the last proof lasts for 90% of a lease, and no other node gains authority.
pub(crate) async fn authority_expires_during_an_outage_and_does_not_move<S: RegistryServer>(mut server: S) {
    let nodes = start_nodes(&server, "ab").await;
    let mut history = OwnershipHistory::start::<S>(&nodes[0], &nodes[1]);
    history.wait_for_owners("a").await;
    for is_paused in [true, false] {
        if is_paused {
            server.pause();
        } else {
            server.stop();
        }
        let outage_start = BootClock.now();
        for node in &nodes {
            node.wait_for_proof_expiry().await;
        }
        let last = history.last();
        assert!(last.until <= outage_start + S::TTL.mul_f64(0.9), "{last:?}, away since {outage_start:?}");
        if is_paused {
            server.resume();
        } else {
            server.restart();
        }
        for node in &nodes {
            node.wait_for_new_proof().await;
        }
        history.wait_for_owner_after(BootClock.now()).await;
    }
    let spans = history.finish();
    assert_eq!(spans.len(), 1, "{spans:?}");
}

/// Records over time which of two nodes has authority over one slot.
struct OwnershipHistory {
    spans: watch::Receiver<Vec<OwnershipSpan>>,
    tasks: JoinSet<()>,
}

impl OwnershipHistory {
    fn start<S: RegistryServer>(owner_now: &TestNode, other: &TestNode) -> Self {
        let list = other.list.borrow().clone();
        let slot = Slot::all().find(|slot| owner(&list, *slot).as_deref() == Some(&*owner_now.me.name)).unwrap();
        let spans = watch::Sender::new(Vec::new());
        let mut tasks = JoinSet::new();
        for (node, is_first_owner) in [(owner_now, true), (other, false)] {
            let (node, name) = (node.membership.clone(), node.me.name.to_string());
            tasks.spawn(record_ownership::<S>(node, name, slot, is_first_owner, spans.clone()));
        }
        Self { spans: spans.subscribe(), tasks }
    }

    /// Waits until the sequence of owners matches `names`.
    async fn wait_for_owners(&mut self, names: &str) {
        let is_expected = |spans: &Vec<OwnershipSpan>| spans.iter().flat_map(|it| it.name.chars()).eq(names.chars());
        let is_reached = timeout(TEST_TIMEOUT, self.spans.wait_for(is_expected)).await.is_ok();
        assert!(is_reached, "{:?} does not match {names}", self.spans.borrow());
    }

    fn last(&self) -> OwnershipSpan {
        self.spans.borrow().last().expect("the slot has had an owner").clone()
    }

    /// Waits until an owner is active at or after `moment`.
    async fn wait_for_owner_after(&mut self, moment: Moment) {
        let is_active = |spans: &Vec<OwnershipSpan>| spans.last().is_some_and(|last| last.until >= moment);
        within("waiting for an active owner", self.spans.wait_for(is_active)).await.unwrap();
    }

    fn finish(self) -> Vec<OwnershipSpan> {
        drop(self.tasks);
        self.spans.borrow().clone()
    }
}

/// Asserts that the call was rejected as invalid, and returns the error message.
pub(crate) fn expect_refusal<T: Debug>(result: Result<T, larder_core::Error>) -> String {
    let error = result.unwrap_err();
    assert!(error.is_invalid(), "{error}");
    error.message().to_owned()
}
