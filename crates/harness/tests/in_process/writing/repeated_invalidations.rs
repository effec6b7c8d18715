//! A node repeats an invalidation until it has arrived, and a late one removes nothing newer (T5 to T7).

use futures_util::FutureExt;
use larder_core::{
    Key,
    claim::ControlReply,
    group::{Fill, MARKS_AT_ONCE_MAX},
    internal::INVALIDATION_BACKLOG_MAX,
    version::HybridTime,
};

use super::marks::{cluster_with_skewed_clock, has_value, put, tagged};
use crate::*;

#[derive(Clone, Copy, Debug)]
pub(super) enum By {
    Key,
    Delete,
    Tag,
    Group,
}

impl By {
    pub(super) async fn invalidate(self, group: &Group, key: &str, timeout: Duration) -> Result<(), Error> {
        match self {
            Self::Key => group.invalidate(key, timeout).await,
            Self::Delete => group.delete(key, Condition::Always, timeout).await.map(drop),
            Self::Tag => group.invalidate_tags(&["t"], timeout).await,
            Self::Group => group.invalidate_all(timeout).await,
        }
    }
}

/// The list is static, so that an unreachable member is not excluded (Q4).
pub(super) async fn three_nodes(has_origin: bool) -> (Cluster, String) {
    three_nodes_with(Discovery::Static, has_origin).await
}

/// Also returns a key of node 1, which has an outdated value if there is an origin, and otherwise one with the tag `t`.
pub(super) async fn three_nodes_with(discovery: Discovery, has_origin: bool) -> (Cluster, String) {
    let nodes = Cluster::of(3).discovery(discovery);
    let cluster = if has_origin { nodes.loading() } else { nodes }.start().await;
    sleep(SECOND).await;
    let key = cluster.key_owned_by(1);
    if has_origin {
        cluster.get(1, &key).await.unwrap();
        cluster.origin.change(&key);
    } else {
        put(&cluster, &key, &["t"]).await;
    }
    sleep(SECOND).await;
    (cluster, key)
}

pub(super) async fn wait_for_delivery(cluster: &Cluster) {
    wait_until(2 * TIMEOUT, || cluster.groups[0].courier().stats().pending == 0).await;
}

/// Ends the hold of node 1. Only a repeat can bring it the requests that were held.
fn release_without_requests(cluster: &Cluster) {
    cluster.break_connections(1);
    cluster.release(1);
}

/// Invalidates through node 0 while node 1 pauses for two seconds. The attempts from that time are lost.
pub(super) async fn invalidate_during_pause(cluster: &Cluster, by: By, key: &str) {
    cluster.hold(1);
    let resume = sleep(2 * SECOND).map(|()| release_without_requests(cluster));
    tokio::join!(by.invalidate(&cluster.groups[0], key, TIMEOUT), resume).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalidation_outlasts_a_pause_within_its_deadline() {
    for by in [By::Key, By::Delete, By::Group] {
        let (cluster, key) = three_nodes(true).await;
        invalidate_during_pause(&cluster, by, &key).await;
        cluster.assert_read(0..3, &key, &format!("{key}=1")).await;
        assert_eq!(cluster.groups[0].counters().failed_requests().writes.sum(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn invalidation_arrives_after_its_deadline_or_its_cancellation() {
    for (by, is_cancelled) in [(By::Key, false), (By::Key, true), (By::Group, false), (By::Group, true)] {
        let (cluster, key) = three_nodes(true).await;
        cluster.hold(1);
        let invalidation = by.invalidate(&cluster.groups[0], &key, SECOND);
        if is_cancelled {
            assert!(invalidation.now_or_never().is_none());
        } else {
            let error = invalidation.await.unwrap_err();
            assert!(error.kind() == ErrorKind::Indeterminate && error.is_retryable(), "{error:?}");
        }
        sleep(20 * SECOND).await;
        assert_eq!(cluster.groups[0].courier().stats().pending, 1);
        release_without_requests(&cluster);
        wait_for_delivery(&cluster).await;
        cluster.assert_read(0..3, &key, &format!("{key}=1")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn late_repeat_removes_only_what_is_older_than_the_first_attempt() {
    for by in [By::Key, By::Tag, By::Group] {
        for is_rewritten in [false, true] {
            let (cluster, key) = three_nodes(false).await;
            cluster.block(1);
            by.invalidate(&cluster.groups[0], &key, SECOND).await.unwrap_err();
            let elsewhere = cluster.key_owned_by(2);
            put(&cluster, &elsewhere, &["t"]).await;
            if is_rewritten {
                let value = cluster.get(1, &key).await.unwrap().value.unwrap();
                cluster.groups[1].put(&key, value, None, Condition::Always, TIMEOUT).await.unwrap();
            }
            sleep(TIMEOUT).await;
            cluster.reconnect(1);
            wait_for_delivery(&cluster).await;
            assert_eq!(has_value(&cluster, 1, &key).await, is_rewritten, "{by:?}");
            assert!(has_value(&cluster, 2, &elsewhere).await, "{by:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_that_keeps_an_edited_value_is_not_acknowledged() {
    let (cluster, key) = three_nodes(false).await;
    cluster.put(1, &key, "1").await.unwrap();
    sleep(SECOND).await;
    cluster.hold(1);
    let edit = async {
        sleep(2 * SECOND).await;
        cluster.groups[1].increment(&Key::copy_from(key.as_bytes()).unwrap(), 1, None, TIMEOUT).await.unwrap();
        release_without_requests(&cluster);
    };
    let (result, ()) = tokio::join!(cluster.groups[0].invalidate(&key, TIMEOUT), edit);
    assert!(result.unwrap_err().message().contains("keeps the newer value"));
    assert!(has_value(&cluster, 0, &key).await);
}

#[tokio::test(start_paused = true)]
async fn repeat_judges_a_value_with_a_new_ttl_by_when_its_content_was_written() {
    for (is_edited, moves) in [(false, false), (false, true), (true, false), (true, true)] {
        let cluster = Cluster::of(3).discovery(Discovery::Static).start().await;
        let name = cluster.key_on(1, 2);
        let key = Key::copy_from(name.as_bytes()).unwrap();
        for _ in 0..2 {
            cluster.groups[2].increment(&key, 1, None, TIMEOUT).await.unwrap();
            sleep(SECOND).await;
        }
        cluster.cut(0, 1);
        cluster.groups[0].invalidate(&name, SECOND).await.unwrap_err();
        if is_edited {
            cluster.groups[2].increment(&key, 1, None, TIMEOUT).await.unwrap();
        }
        for (index, ttl) in [(1, None), (2, Some(60 * SECOND))] {
            let before = cluster.get(1, &name).await.unwrap().version;
            cluster.groups[index].set_ttl(&key, ttl, TIMEOUT).await.unwrap();
            assert!(cluster.get(1, &name).await.unwrap().version > before);
        }
        if moves {
            cluster.set_states(&[(1, MemberState::Draining)]);
        } else {
            cluster.connect(&[0, 1]);
        }
        wait_for_delivery(&cluster).await;
        assert_eq!(has_value(&cluster, 2, &name).await, is_edited, "moves: {moves}");
    }
}

/// Cuts node 1 off, and returns a key whose value there has a later time than the other nodes have seen.
async fn value_from_a_fast_clock() -> (Cluster, String) {
    let cluster = cluster_with_skewed_clock().await;
    sleep(TIMEOUT).await;
    let key = cluster.key_owned_by(1);
    cluster.cut_off(1);
    sleep(SECOND / 10).await;
    let version = cluster.put(1, &key, "old").await.unwrap().unwrap();
    assert!(cluster.nodes[0].identity().reading().wall_ms() + 50 < version.reading().wall_ms());
    (cluster, key)
}

#[tokio::test(start_paused = true)]
async fn repeat_removes_a_value_that_a_fast_clock_has_stamped() {
    for by in [By::Key, By::Group] {
        let (cluster, key) = value_from_a_fast_clock().await;
        cluster.reconnect(1);
        invalidate_during_pause(&cluster, by, &key).await;
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

/// The repeat estimates what the owner's clock showed at the first attempt, which is too early by the reply's transit.
#[tokio::test(start_paused = true)]
async fn repeated_invalidation_covers_a_fill_that_began_in_the_same_millisecond() {
    let cluster = Cluster::of(2).start().await;
    sleep(2 * SECOND + SECOND / 4).await;
    let key = cluster.key_owned_by(1);
    // The owner has been busy in this millisecond, so its ticket gets a later timestamp than the invalidation.
    let busy = HybridTime::from_bits((cluster.nodes[1].clock().wall_ms() << 16) + 1_000);
    cluster.nodes[1].identity().observe(busy).unwrap();
    let fill = cluster.groups[1].get_or_ticket(&key, TIMEOUT, TIMEOUT).await.unwrap();
    let Fill::Ticket(ticket) = fill else { panic!("the key has a value") };
    assert!(cluster.nodes[0].identity().next_version().reading() < busy);

    let owner = cluster.withhold(1, |call| matches!(call, ControlCall::Clock | ControlCall::Raise { .. }));
    owner.reject();
    let answer_late = async {
        sleep(SECOND / 100).await;
        let _in_transit = owner.hold_next_reply(|reply| matches!(reply, ControlReply::Clock { .. }));
        owner.disable();
        sleep(SECOND / 2).await;
    };
    tokio::join!(cluster.groups[0].invalidate_tags(&["t"], TIMEOUT), answer_late).0.unwrap();
    assert!(!ticket.fill(tagged("old", &["t"]), None).await.unwrap());
    assert!(!has_value(&cluster, 1, &key).await);
}

/// The repeat can't tell such a value from one that the caller has put after its invalidation failed.
#[tokio::test(start_paused = true)]
async fn only_a_new_invalidation_removes_a_value_that_is_stamped_after_the_failure() {
    for by in [By::Key, By::Group] {
        let (cluster, key) = value_from_a_fast_clock().await;
        by.invalidate(&cluster.groups[0], &key, SECOND).await.unwrap_err();
        cluster.reconnect(1);
        wait_for_delivery(&cluster).await;
        assert!(has_value(&cluster, 1, &key).await, "{by:?}");
        by.invalidate(&cluster.groups[0], &key, TIMEOUT).await.unwrap();
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_is_not_acknowledged_while_the_first_attempt_can_arrive() {
    let (cluster, key) = three_nodes(false).await;
    let start = Instant::now();
    invalidate_during_pause(&cluster, By::Key, &key).await;
    assert_eq!(start.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn repeat_follows_the_entry_to_its_next_owner() {
    let cluster = Cluster::of(3).discovery(Discovery::Static).start().await;
    let key = cluster.key_on(1, 2);
    let other = key_where(|other| other != key && cluster.roles(other) == [1, 2, 0]);
    put(&cluster, &key, &[]).await;
    put(&cluster, &other, &[]).await;
    cluster.cut(0, 1);
    cluster.groups[0].invalidate(&key, SECOND).await.unwrap_err();
    cluster.set_states(&[(1, MemberState::Draining)]);
    wait_for_delivery(&cluster).await;
    assert!(!has_value(&cluster, 2, &key).await && has_value(&cluster, 2, &other).await);
}

#[tokio::test(start_paused = true)]
async fn dead_owner_holds_up_no_other_keys() {
    let (cluster, key) = three_nodes(true).await;
    let keys: Vec<_> =
        (0..).map(|number| format!("d{number}")).filter(|key| cluster.owner(key) == 2).take(500).collect();
    cluster.block(1);
    cluster.hold(2);
    for _ in 0..3 {
        cluster.groups[0].invalidate_many(&keys, Duration::ZERO).await.unwrap_err();
    }
    cluster.groups[0].invalidate(&key, Duration::ZERO).await.unwrap_err();
    cluster.reconnect(1);
    sleep(3 * SECOND).await;
    cluster.assert_read(1..2, &key, &format!("{key}=1")).await;
    assert!((500..1_000).contains(&cluster.groups[0].courier().stats().pending), "a key is queued once");
}

/// Pauses node 1, and cancels invalidations of unused tags until node 0 has too many.
fn overfill_backlog(cluster: &Cluster) {
    cluster.hold(1);
    let tags: Vec<_> = (0..INVALIDATION_BACKLOG_MAX).map(usize::to_be_bytes).collect();
    for tags in tags.chunks(MARKS_AT_ONCE_MAX) {
        assert!(Box::pin(cluster.groups[0].invalidate_tags(tags, TIMEOUT)).now_or_never().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn full_backlog_drops_a_group_with_an_origin() {
    let (cluster, key) = three_nodes(true).await;
    overfill_backlog(&cluster);
    assert_eq!(cluster.groups[0].courier().stats().pending, 1);
    cluster.release(1);
    wait_for_delivery(&cluster).await;
    cluster.assert_read(0..3, &key, &format!("{key}=1")).await;
}

#[tokio::test(start_paused = true)]
async fn full_backlog_refuses_invalidations_without_an_origin() {
    let (cluster, key) = three_nodes(false).await;
    overfill_backlog(&cluster);
    assert!(cluster.groups[0].courier().stats().is_full);
    assert_eq!(cluster.groups[0].invalidate(&key, TIMEOUT).await.unwrap_err().kind(), ErrorKind::Overloaded);
    cluster.release(1);
    wait_for_delivery(&cluster).await;
    assert!(has_value(&cluster, 0, &key).await);
    cluster.groups[0].invalidate(&key, TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn stopping_node_waits_for_its_backlog() {
    let (cluster, key) = three_nodes(false).await;
    cluster.block(1);
    cluster.groups[0].invalidate(&key, SECOND).await.unwrap_err();
    cluster.reconnect(1);
    cluster.groups[0].courier().wait_until_delivered(Instant::now() + TIMEOUT).await;
    assert!(!has_value(&cluster, 1, &key).await);
}

#[tokio::test(start_paused = true)]
async fn minority_acknowledges_nothing_when_its_view_shrinks() {
    for by in [By::Key, By::Tag, By::Group] {
        let cluster = Cluster::of(3).start().await;
        let [key, refused] = [1, 2].map(|owner| cluster.key_owned_by(owner));
        put(&cluster, &key, &["t"]).await;
        sleep(SECOND).await;
        cluster.cut_off(0);
        let shrink = sleep(SECOND).map(|()| cluster.set_views(&[0], &[0]));
        let (result, ()) = tokio::join!(by.invalidate(&cluster.groups[0], &key, TIMEOUT), shrink);
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Indeterminate, "{by:?}");
        cluster.put(2, &refused, "v").await.unwrap();
        sleep(SECOND).await;
        let refusal = by.invalidate(&cluster.groups[0], &refused, TIMEOUT).await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::NoAuthority);

        cluster.connect(&[0, 1, 2]);
        cluster.set_views(&[0], &[0, 1, 2]);
        wait_for_delivery(&cluster).await;
        assert!(!has_value(&cluster, 1, &key).await && has_value(&cluster, 2, &refused).await, "{by:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn owner_without_the_group_is_skipped_once_the_stand_ins_copies_are_gone() {
    let (cluster, key) = three_nodes(true).await;
    cluster.nodes[1].close_groups(&["g".into()]).unwrap();
    cluster.get(0, &key).await.unwrap();
    for (by, state) in [(By::Key, 2), (By::Delete, 3), (By::Group, 4)] {
        cluster.origin.change(&key);
        by.invalidate(&cluster.groups[0], &key, TIMEOUT).await.unwrap();
        cluster.assert_read(0..1, &key, &format!("{key}={state}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn owner_is_not_skipped_if_it_expects_the_group_or_shards_it_differently() {
    let (cluster, key) = three_nodes(false).await;
    let owner = &cluster.nodes[1];
    owner.close_groups(&["g".into()]).unwrap();
    cluster.groups[0].invalidate(&key, TIMEOUT).await.unwrap();

    let _other = owner.open_group("other", GroupConfig::default(), None).unwrap();
    let expected = owner.expect_groups();
    cluster.groups[0].invalidate(&key, TIMEOUT).await.unwrap_err();
    drop(expected);

    // Without its claim task, the owner does not tell its peers of the disagreement.
    cluster.pause_tasks(1);
    let settings = GroupConfig { is_unsharded: true, ..GroupConfig::default() };
    let _unsharded = owner.open_group("g", settings, None).unwrap();
    for by in [By::Key, By::Tag] {
        by.invalidate(&cluster.groups[0], &key, TIMEOUT).await.unwrap_err();
    }
}
