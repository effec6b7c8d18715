//! Contract tests for a [`Membership`] whose member list is supplied externally.
//!
//! [`membership_contract!`](crate::membership_contract) generates one test per function. The tests set the list through
//! [`MemberListFixture`] and observe it through [`Membership`], without assuming how updates propagate.

use std::future::Future;

use tokio::{sync::watch, time::timeout};

use super::{PROPAGATION_TIMEOUT, sorted, wait_for_members};
use crate::{Member, MemberState, Members, Membership};

/// Number of back-to-back changes in the burst test.
const CHANGE_COUNT: usize = 50;

/// Lets the tests set the member list from outside the [`Membership`].
pub trait MemberListFixture {
    /// Returns the membership under test, as seen by the node named `self`.
    fn membership(&self) -> &dyn Membership;

    /// Replaces the member list. It always includes the same member named `self`.
    fn set_members(&self, members: Vec<Member>) -> impl Future<Output = ()>;
}

fn local_member() -> Member {
    Member::new("self", "10.0.0.1:5274")
}

fn peer(number: usize) -> Member {
    Member::new(format!("other-{number}"), format!("10.0.1.{number}:5274"))
}

fn list(others: impl IntoIterator<Item = Member>) -> Vec<Member> {
    std::iter::once(local_member()).chain(others).collect()
}

/// Waits until `receiver` is notified of `expected`, which must differ from its current list.
async fn wait_for_change(receiver: &mut watch::Receiver<Members>, expected: &[Member]) {
    let expected = sorted(expected);
    let woken = timeout(PROPAGATION_TIMEOUT, async {
        while {
            receiver.changed().await.expect("the membership has not ended");
            *receiver.borrow_and_update() != expected
        } {}
    });
    assert!(woken.await.is_ok(), "no notification for {expected:?}, current list is {:?}", *receiver.borrow());
}

/// Receivers created before and after a change see the same list.
pub async fn all_receivers_see_the_same_list(cluster: &impl MemberListFixture) {
    let mut early = cluster.membership().members();
    let members = list([peer(1), peer(2)]);
    cluster.set_members(members.clone()).await;
    wait_for_members(&mut early, &members).await;
    let late = cluster.membership().members();
    assert_eq!(*late.borrow(), *early.borrow());
}

/// Every field of a member is propagated.
pub async fn all_member_fields_are_preserved(cluster: &impl MemberListFixture) {
    let member = Member {
        incarnation: 42,
        http: "10.0.1.1:5273".into(),
        weight: 7,
        zone: "eu west/1".into(),
        state: MemberState::Draining,
        ..peer(1)
    };
    let joining = Member { weight: 0, state: MemberState::Joining, ..peer(2) };
    let members = list([member, joining]);
    cluster.set_members(members.clone()).await;
    wait_for_members(&mut cluster.membership().members(), &members).await;
}

/// Receivers are notified when a member joins, leaves or changes.
pub async fn changes_notify_all_receivers(cluster: &impl MemberListFixture) {
    let mut receivers = [cluster.membership().members(), cluster.membership().members()];
    cluster.set_members(list([])).await;
    for receiver in &mut receivers {
        wait_for_members(receiver, &list([])).await;
    }
    let draining = Member { state: MemberState::Draining, ..peer(2) };
    let moved = Member::new("other-1", "10.0.2.1:5274");
    for members in [
        list([peer(1)]),
        list([peer(1), peer(2)]),
        list([peer(1), draining]),
        list([moved.clone()]),
        list([moved, peer(3)]),
        list([]),
    ] {
        cluster.set_members(members.clone()).await;
        for receiver in &mut receivers {
            wait_for_change(receiver, &members).await;
        }
    }
}

/// After a burst of changes, receivers end up with the last list.
pub async fn last_of_many_changes_wins(cluster: &impl MemberListFixture) {
    let mut receiver = cluster.membership().members();
    for number in 0..CHANGE_COUNT {
        cluster.set_members(list([peer(number)])).await;
    }
    let last = list([peer(CHANGE_COUNT)]);
    cluster.set_members(last.clone()).await;
    wait_for_members(&mut receiver, &last).await;
    tokio::task::yield_now().await;
    assert_eq!(*receiver.borrow(), sorted(&last));
}

/// Reordering the list sends no notification, because each change makes every node compute a new view.
pub async fn unchanged_list_sends_no_notification(cluster: &impl MemberListFixture) {
    let mut receiver = cluster.membership().members();
    let mut members = list([peer(1), peer(2), peer(3)]);
    cluster.set_members(members.clone()).await;
    wait_for_members(&mut receiver, &members).await;
    receiver.mark_unchanged();
    members.reverse();
    cluster.set_members(members.clone()).await;
    cluster.set_members(members).await;
    tokio::task::yield_now().await;
    assert!(!receiver.has_changed().expect("the membership has not ended"));
}

/// Updates continue after some or all receivers are dropped.
pub async fn dropping_a_receiver_does_not_stop_updates(cluster: &impl MemberListFixture) {
    let mut receiver = cluster.membership().members();
    drop(cluster.membership().members());
    let members = list([peer(1)]);
    cluster.set_members(members.clone()).await;
    wait_for_members(&mut receiver, &members).await;
    drop(receiver);
    let members = list([peer(2)]);
    cluster.set_members(members.clone()).await;
    wait_for_members(&mut cluster.membership().members(), &members).await;
}

/// Generates a module that runs the [contract tests](crate::testing::membership::configured) for an externally supplied
/// member list.
///
/// `$arrange` creates each test's [`MemberListFixture`].
/// Requires tokio's `macros` and `rt` features.
#[macro_export]
macro_rules! membership_contract {
    ($name:ident, $arrange:expr) => {
        mod $name {
            use super::*;
            $crate::contract_tests!(
                $crate::testing::membership::configured, tokio::test, $arrange,
                all_receivers_see_the_same_list
                all_member_fields_are_preserved
                changes_notify_all_receivers
                last_of_many_changes_wins
                unchanged_list_sends_no_notification
                dropping_a_receiver_does_not_stop_updates
            );
        }
    };
}
