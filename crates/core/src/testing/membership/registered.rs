//! What every [`Membership`] in which nodes register themselves must do, as one suite.
//!
//! [`registered_membership_contract!`](crate::registered_membership_contract) turns each behaviour below into a test of its
//! own. A node is on the list from its first [`announce`](Membership::announce) on. One whose membership is dropped without
//! [`leave`](Membership::leave) is a node that crashed: nothing of it may go on, and the others have to find out.

use std::{future::Future, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{PROPAGATION_TIMEOUT, sorted, wait_for_members};
use crate::{Error, Member, MemberState, Members, Membership, membership::LOOK_TIME_MAX};

/// How much longer than [`LOOK_TIME_MAX`] a look may seem to take, because a busy machine must not fail a test.
const REFRESH_SLACK: Duration = Duration::from_secs(5);

/// How long everybody may take to notice that a node has left: it said so, and nobody has to find out.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(5);

/// How often nodes do something in the test in which they do many things.
const CHURN_STEPS: usize = 40;

/// A cluster that the suite has nodes join.
pub trait RegistryFixture {
    /// The membership of one more node with these facts, whatever their state: it has not announced any yet.
    fn join(&self, member: Member) -> impl Future<Output = Result<Arc<dyn Membership>, Error>>;

    /// The longest until everybody has noticed that a node ended without a word, with room for a busy machine.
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

/// A node, and what it is to the others.
struct RegisteredNode {
    member: Member,
    membership: Arc<dyn Membership>,
    list: watch::Receiver<Members>,
}

impl RegisteredNode {
    /// Joins, and announces the state that stands in the facts.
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

/// Nodes that are serving, of whom each knows all.
async fn start_nodes(cluster: &impl RegistryFixture, names: &[&str]) -> Vec<RegisteredNode> {
    let mut nodes = Vec::with_capacity(names.len());
    for name in names {
        nodes.push(RegisteredNode::join(cluster, member(name)).await);
    }
    wait_for_agreement(&mut nodes).await;
    nodes
}

/// Waits until each of these nodes has the list of all of them.
async fn wait_for_agreement(nodes: &mut [RegisteredNode]) {
    let members: Vec<Member> = nodes.iter().map(|node| node.member.clone()).collect();
    for node in nodes {
        wait_for_members(&mut node.list, &members).await;
    }
}

/// A list that arrives says everything that the joiner said of itself.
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

/// Also the node itself sees what it announced.
pub async fn announced_states_reach_all_nodes(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    nodes.push(RegisteredNode::join(cluster, with_state(&member("c"), MemberState::Joining)).await);
    wait_for_agreement(&mut nodes).await;
    for state in [MemberState::Serving, MemberState::Draining, MemberState::Serving] {
        nodes[2].announce(state).await;
        wait_for_agreement(&mut nodes).await;
    }
}

/// What was announced last counts, however fast it followed what was announced before.
pub async fn last_announced_state_wins(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b"]).await;
    for state in [MemberState::Draining, MemberState::Serving, MemberState::Joining, MemberState::Draining] {
        nodes[1].announce(state).await;
    }
    wait_for_agreement(&mut nodes).await;
}

/// Nobody has to find out that a node is gone which said so.
pub async fn leaving_node_is_removed_promptly(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b", "c"]).await;
    let leaver = nodes.remove(1);
    let start = Instant::now();
    leaver.leave().await;
    wait_for_agreement(&mut nodes).await;
    assert!(start.elapsed() <= LEAVE_TIME_MAX, "the others had to find out");
    drop(leaver);
    let last = nodes.pop().expect("there are two");
    last.leave().await;
    wait_for_agreement(&mut nodes).await;
}

/// A node that ended without a word is found out, and nobody else is taken for it.
pub async fn crashed_node_is_removed_in_time(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b", "c"]).await;
    drop(nodes.remove(0));
    let start = Instant::now();
    wait_for_agreement(&mut nodes).await;
    let elapsed = start.elapsed();
    assert!(elapsed <= cluster.crash_time_max(), "it took {elapsed:?}");
}

/// A run of a node that has ended doesn't keep the next one from joining, and what the others had of it goes.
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

/// Two nodes of one name would answer for each other's keys: the later one is refused, and nothing becomes of it.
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

/// Equal lists make equal views: whatever nodes did at once, all end with the same list.
pub async fn member_lists_converge_after_churn(cluster: &impl RegistryFixture) {
    let mut nodes = start_nodes(cluster, &["a", "b", "c"]).await;
    let mut rng = fastrand::Rng::with_seed(5);
    let states = [MemberState::Joining, MemberState::Serving, MemberState::Draining];
    for step in 0..CHURN_STEPS {
        match rng.u8(..10) {
            0 | 1 if nodes.len() < 6 => {
                nodes.push(RegisteredNode::join(cluster, member(&format!("node-{step}"))).await)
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

/// Each list costs every node a new view, so that the same one must not come twice in a row; nor may an older one come after
/// a later one.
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
        // So that the recorder sees each list, also where nothing of this takes time.
        tokio::task::yield_now().await;
    }
    nodes[1].announce(MemberState::Draining).await;
    wait_for_agreement(&mut nodes).await;
    drop(nodes);
    let lists = timeout(PROPAGATION_TIMEOUT, recorder).await.expect("who watches is told of the end");
    let lists = lists.expect("the recorder does not panic");
    for pair in lists.windows(2) {
        assert!(pair[0] != pair[1], "the same list came twice: {:?}", pair[0]);
        assert!(pair[0].rank() <= pair[1].rank(), "{:?} came after {:?}", pair[1], pair[0]);
    }
}

/// A question waits for the look, so that it ends soon whatever there is to be seen.
pub async fn refresh_completes_within_its_time_limit(cluster: &impl RegistryFixture) {
    let check_refresh = async |node: &RegisteredNode| {
        let refreshed = timeout(LOOK_TIME_MAX + REFRESH_SLACK, node.membership.look()).await;
        assert!(refreshed.is_ok(), "{} looks too long", node.member.name);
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

/// Where there is authority, what is proved is the list that everybody has, and the proof goes on being renewed.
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
        let proof = next_proof.expect("the membership has not ended").clone().expect("it was waited for");
        assert!(proof.sent < proof.until);
        latest = Some(proof.sent);
    }
}

/// Nothing of a membership stays behind: who watches its lists is told of the end.
pub async fn dropping_a_membership_closes_its_channel(cluster: &impl RegistryFixture) {
    let RegisteredNode { membership, mut list, .. } = RegisteredNode::join(cluster, member("a")).await;
    drop(membership);
    let ended = timeout(PROPAGATION_TIMEOUT, async { while list.changed().await.is_ok() {} });
    assert!(ended.await.is_ok(), "lists still come");
}

/// Makes a module of tests, one for each behaviour of
/// [`testing::membership::registered`](crate::testing::membership::registered); `$cluster` makes the
/// [`RegistryFixture`](crate::testing::membership::registered::RegistryFixture) of one test, in an async context. It needs `tokio` with
/// `macros` and `rt`.
#[macro_export]
macro_rules! registered_membership_contract {
    ($name:ident, $cluster:expr) => {
        $crate::registered_membership_contract!(
            @tests $name, $cluster,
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
    };
    (@tests $name:ident, $cluster:expr, $($behaviour:ident)*) => {
        mod $name {
            use super::*;
            $(
                #[tokio::test]
                async fn $behaviour() {
                    $crate::testing::membership::registered::$behaviour(&$cluster).await;
                }
            )*
        }
    };
}
