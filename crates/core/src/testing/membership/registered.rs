//! Contract tests for a [`Membership`] in which nodes register themselves.
//!
//! [`registered_membership_contract!`](crate::registered_membership_contract) generates one test per function. A node
//! is listed from its first [`announce`](Membership::announce). Dropping a membership without calling
//! [`leave`](Membership::leave) simulates a crash: its tasks must stop, and its peers must detect the failure.

use std::{future::Future, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{PROPAGATION_TIMEOUT, sorted, wait_for_members};
use crate::{Error, Member, MemberState, Members, Membership, types::LOOK_TIME_MAX};

/// Time allowed for a refresh beyond [`LOOK_TIME_MAX`], so that tests pass on a busy machine.
const REFRESH_SLACK: Duration = Duration::from_secs(5);

/// Maximum time for all nodes to see a graceful leave, which needs no failure detection.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(5);

/// Number of random operations in the churn test.
const CHURN_STEPS: usize = 40;

/// A membership backend that the tests can add nodes to.
pub trait RegistryFixture {
    /// Creates the membership for a new node. The member's state is ignored, because the node announces it later.
    fn join(&self, member: Member) -> impl Future<Output = Result<Arc<dyn Membership>, Error>>;

    /// Returns the maximum time for all nodes to detect a crash, including slack for a busy machine.
    fn crash_time_max(&self) -> Duration;
}

fn member(name: &str) -> Member {
    let number = name.bytes().map(u32::from).sum::<u32>();
    let http = format!("10.0.1.{}:5273", number % 250).into();
    Member { incarnation: number, http, ..Member::new(name, format!("10.0.1.{}:5274", number % 250)) }
}

fn with_state(member: &Member, state: MemberState) -> Member {
    Member { state, ..member.clone() }
}

/// A test node's membership, and the member entry that its peers should see.
struct RegisteredNode {
    member: Member,
    membership: Arc<dyn Membership>,
    list: watch::Receiver<Members>,
}

impl RegisteredNode {
    /// Joins the cluster and announces the member's state.
    async fn join(cluster: &impl RegistryFixture, member: Member) -> Self {
        let joining = async {
            let membership = cluster.join(member.clone()).await?;
            membership.announce(member.state).await?;
            Ok::<_, Error>(membership)
        };
        let joined = timeout(PROPAGATION_TIMEOUT, joining).await.expect("joining ends in time");
        let membership = joined.unwrap_or_else(|error| panic!("{} can't join: {error}", member.name));
        let list = membership.members();
        Self { member, membership, list }
    }

    async fn announce(&mut self, state: MemberState) {
        let announced = timeout(PROPAGATION_TIMEOUT, self.membership.announce(state)).await;
        announced.expect("announcing ends in time").expect("the node is not refused");
        self.member.state = state;
    }

    async fn leave(&self) {
        timeout(LEAVE_TIME_MAX, self.membership.leave()).await.expect("leaving ends in time");
    }
}

/// Starts serving nodes with these names and waits until they all see each other.
async fn start_nodes(cluster: &impl RegistryFixture, names: &[&str]) -> Vec<RegisteredNode> {
    let mut nodes = Vec::with_capacity(names.len());
    for name in names {
        nodes.push(RegisteredNode::join(cluster, member(name)).await);
    }
    wait_for_agreement(&mut nodes).await;
    nodes
}

/// Waits until every node lists exactly these nodes.
async fn wait_for_agreement(nodes: &mut [RegisteredNode]) {
    let members: Vec<Member> = nodes.iter().map(|node| node.member.clone()).collect();
    for node in nodes {
        wait_for_members(&mut node.list, &members).await;
    }
}

/// Every field of a new member reaches all nodes.
pub async fn joiner_appears_on_all_nodes_with_all_fields(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    let joiner = Member {
        incarnation: u32::MAX,
        weight: 7,
        zone: "eu west/1, \"ü\"".into(),
        state: MemberState::Joining,
        ..member("c")
    };
    nodes.push(RegisteredNode::join(cluster, joiner).await);
    wait_for_agreement(&mut nodes).await;
    let weightless = Member { incarnation: 1, weight: 0, http: "".into(), ..member("d") };
    nodes.push(RegisteredNode::join(cluster, weightless).await);
    wait_for_agreement(&mut nodes).await;
}

/// A state change reaches all nodes, including the one that announced it.
pub async fn announced_states_reach_all_nodes(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    nodes.push(RegisteredNode::join(cluster, with_state(&member("c"), MemberState::Joining)).await);
    wait_for_agreement(&mut nodes).await;
    for state in [MemberState::Serving, MemberState::Draining, MemberState::Serving] {
        nodes[2].announce(state).await;
        wait_for_agreement(&mut nodes).await;
    }
}

/// After a burst of announcements, all nodes see the last state.
pub async fn last_announced_state_wins(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    for state in [MemberState::Draining, MemberState::Serving, MemberState::Joining, MemberState::Draining] {
        nodes[1].announce(state).await;
    }
    wait_for_agreement(&mut nodes).await;
}

/// A node that leaves gracefully is removed without waiting for failure detection.
pub async fn leaving_node_is_removed_promptly(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b", "c"]).await;
    let leaver = nodes.remove(1);
    let start = Instant::now();
    leaver.leave().await;
    wait_for_agreement(&mut nodes).await;
    assert!(start.elapsed() <= LEAVE_TIME_MAX, "the leave took too long to propagate");
    drop(leaver);
    let last = nodes.pop().expect("there are two");
    last.leave().await;
    wait_for_agreement(&mut nodes).await;
}

/// A crashed node is detected and removed, and live nodes stay listed.
pub async fn crashed_node_is_removed_in_time(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b", "c"]).await;
    drop(nodes.remove(0));
    let start = Instant::now();
    wait_for_agreement(&mut nodes).await;
    let elapsed = start.elapsed();
    assert!(elapsed <= cluster.crash_time_max(), "it took {elapsed:?}");
}

/// A node can rejoin under the same name after a crash or a leave, and its old entry is replaced.
pub async fn restarted_node_replaces_its_previous_incarnation(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b", "c"]).await;
    drop(nodes.remove(1));
    let restarted = Member {
        incarnation: 12,
        address: "10.0.2.1:5274".into(),
        http: "10.0.2.1:5273".into(),
        weight: 3,
        ..member("b")
    };
    nodes.push(RegisteredNode::join(cluster, restarted).await);
    wait_for_agreement(&mut nodes).await;
    let left = nodes.pop().expect("there are three");
    left.leave().await;
    drop(left);
    wait_for_agreement(&mut nodes).await;
    nodes.push(RegisteredNode::join(cluster, Member { incarnation: 7, ..member("b") }).await);
    wait_for_agreement(&mut nodes).await;
}

/// Two nodes with the same name would serve the same keys, so the second is rejected and the first is unaffected.
pub async fn duplicate_name_is_rejected(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    let duplicate = Member { incarnation: 99, address: "10.0.3.1:5274".into(), weight: 5, ..member("b") };
    let joining = async {
        let membership = cluster.join(duplicate).await?;
        membership.announce(MemberState::Serving).await
    };
    let refused = timeout(PROPAGATION_TIMEOUT, joining).await.expect("the refusal comes in time");
    let error = refused.expect_err("the name is taken");
    assert!(error.is_invalid() && error.message().contains("\"b\""), "{error}");
    nodes[1].announce(MemberState::Draining).await;
    nodes.push(RegisteredNode::join(cluster, member("c")).await);
    wait_for_agreement(&mut nodes).await;
}

/// After random joins, leaves, crashes and state changes, all nodes end up with the same list.
pub async fn member_lists_converge_after_churn(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b", "c"]).await;
    let mut rng = fastrand::Rng::with_seed(5);
    let states = [MemberState::Joining, MemberState::Serving, MemberState::Draining];
    for step in 0..CHURN_STEPS {
        match rng.u8(..10) {
            0 | 1 if nodes.len() < 6 => {
                nodes.push(RegisteredNode::join(cluster, member(&format!("node-{step}"))).await);
            }
            2 if nodes.len() > 3 => {
                nodes.swap_remove(rng.usize(1..nodes.len())).leave().await;
            }
            3 if nodes.len() > 3 => drop(nodes.swap_remove(rng.usize(1..nodes.len()))),
            _ => {
                let index = rng.usize(..nodes.len());
                nodes[index].announce(states[rng.usize(..states.len())]).await;
            }
        }
    }
    wait_for_agreement(&mut nodes).await;
}

/// Lists are published in order and never twice in a row, because each one makes every node compute a new view.
pub async fn repeated_announcement_sends_no_notification(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    let mut watched = nodes[0].list.clone();
    let recorder = tokio::spawn(async move {
        let mut lists = vec![watched.borrow_and_update().clone()];
        while watched.changed().await.is_ok() {
            lists.push(watched.borrow_and_update().clone());
        }
        lists
    });
    for _ in 0..3 {
        nodes[0].announce(MemberState::Serving).await;
        nodes[1].announce(MemberState::Serving).await;
        nodes[0].membership.look().await;
        // Yield so that the recorder sees every list, even if the calls above never block.
        tokio::task::yield_now().await;
    }
    nodes[1].announce(MemberState::Draining).await;
    wait_for_agreement(&mut nodes).await;
    drop(nodes);
    let lists = timeout(PROPAGATION_TIMEOUT, recorder).await.expect("the watch channel closes");
    let lists = lists.expect("the recorder does not panic");
    for pair in lists.windows(2) {
        assert!(pair[0] != pair[1], "the same list came twice: {:?}", pair[0]);
        assert!(pair[0].rank() <= pair[1].rank(), "{:?} came after {:?}", pair[1], pair[0]);
    }
}

/// A refresh must finish quickly whatever the cluster's state, because requests wait for it.
pub async fn refresh_completes_within_its_time_limit(cluster: &impl RegistryFixture) {
    let check_refresh = async |node: &RegisteredNode| {
        let refreshed = timeout(LOOK_TIME_MAX + REFRESH_SLACK, node.membership.look()).await;
        assert!(refreshed.is_ok(), "the refresh on {} timed out", node.member.name);
    };
    let alone = RegisteredNode::join(cluster, member("a")).await;
    check_refresh(&alone).await;
    let mut nodes = vec![alone, RegisteredNode::join(cluster, member("b")).await];
    wait_for_agreement(&mut nodes).await;
    for node in &nodes {
        check_refresh(node).await;
    }
    drop(nodes.pop());
    check_refresh(&nodes[0]).await;
}

/// If the backend provides proofs of authority, they contain the current member list and are renewed continually.
pub async fn proofs_contain_the_member_list_and_are_renewed(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    let Some(mut proofs) = nodes[1].membership.authority() else { return };
    nodes[0].announce(MemberState::Draining).await;
    wait_for_agreement(&mut nodes).await;
    let expected = sorted(&[nodes[0].member.clone(), nodes[1].member.clone()]);
    let mut latest = None;
    for _ in 0..3 {
        let next_proof = proofs.wait_for(|proof| {
            proof.as_ref().is_some_and(|proof| proof.members == expected && latest.is_none_or(|then| then < proof.sent))
        });
        let next_proof = timeout(PROPAGATION_TIMEOUT, next_proof).await.expect("a proof comes in time");
        let proof = next_proof.expect("the membership has not ended").clone().expect("a proof is present");
        assert!(proof.sent < proof.until);
        latest = Some(proof.sent);
    }
}

/// Dropping a membership stops its tasks and closes its watch channel.
pub async fn dropping_a_membership_closes_its_channel(cluster: &impl RegistryFixture) {
    let RegisteredNode { membership, mut list, .. } = RegisteredNode::join(cluster, member("a")).await;
    drop(membership);
    let ended = timeout(PROPAGATION_TIMEOUT, async { while list.changed().await.is_ok() {} });
    assert!(ended.await.is_ok(), "the watch channel is still open");
}

/// Generates a module that runs the [contract tests](crate::testing::membership::registered) for self-registering
/// memberships.
///
/// `$cluster` creates each test's [`RegistryFixture`] and may
/// use `.await`. Requires tokio's `macros` and `rt` features.
#[macro_export]
macro_rules! registered_membership_contract {
    ($(#[$attribute:meta])? $name:ident, $cluster:expr) => {
        mod $name {
            use super::*;
            $crate::contract_tests!(
                $crate::testing::membership::registered, cfg_attr(test, $($attribute,)? tokio::test), $cluster,
                joiner_appears_on_all_nodes_with_all_fields
                announced_states_reach_all_nodes
                last_announced_state_wins
                leaving_node_is_removed_promptly
                crashed_node_is_removed_in_time
                restarted_node_replaces_its_previous_incarnation
                duplicate_name_is_rejected
                member_lists_converge_after_churn
                repeated_announcement_sends_no_notification
                refresh_completes_within_its_time_limit
                proofs_contain_the_member_list_and_are_renewed
                dropping_a_membership_closes_its_channel
            );
        }
    };
}
