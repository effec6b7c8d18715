//! Drains whose copies take longer than the timeout (H3).

use larder::internal::COPY_OVERTIME_MAX;

use super::*;

/// The default drain timeout. Only a node that keeps it stays longer for its copies.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Five values fill a page, so a copy of all takes half a minute.
const VALUES: u64 = 100;
const VALUE_LEN: usize = 60_000;
const PAGE_TIME: Duration = Duration::from_millis(1_500);

const WARNING: &str = "some slots still lack a copy";

fn owned_and_held(cluster: &Cluster, index: usize) -> (u64, u64) {
    let group = &cluster.groups[index];
    (group.store_stats().main.items, group.copies().unwrap().stats().held_values)
}

/// Returns the owner of an unsharded group, its backup and a third node, all behind slow links.
async fn with_slow_copies() -> (Cluster, [usize; 3]) {
    let config = GroupConfig { keeps_copies: true, is_unsharded: true, ..GroupConfig::default() };
    let cluster = Cluster::of(3).config(&config).start().await;
    sleep(10 * SECOND).await;
    for key in 0..VALUES {
        cluster.put(0, &key.to_string(), &"v".repeat(VALUE_LEN)).await.unwrap();
    }
    (0..3).for_each(|index| cluster.filter(index).delay_pages(PAGE_TIME));
    let mut roles = [0, 1, 2];
    roles.sort_by_key(|index| std::cmp::Reverse(owned_and_held(&cluster, *index)));
    (cluster, roles)
}

#[tokio::test(start_paused = true)]
async fn drain_outlasts_its_timeout_until_its_values_have_a_second_copy() {
    let (cluster, [owner, heir, third]) = with_slow_copies().await;
    let log = LogCapture::start();
    let took = stop(&cluster, owner).await;
    assert_eq!([heir, third].map(|index| owned_and_held(&cluster, index)), [(VALUES, 0), (0, VALUES)]);
    assert!((28..35).contains(&took.as_secs()), "{took:?}");
    assert_eq!(log.count(WARNING), 0);
}

#[tokio::test(start_paused = true)]
async fn draining_backup_stays_with_the_only_copy_if_the_owner_crashes() {
    let (cluster, [owner, backup, third]) = with_slow_copies().await;
    let crash = async {
        sleep(SECOND).await;
        cluster.crash(owner);
        sleep(DEFAULT_TIMEOUT).await;
        cluster.unlist(owner);
    };
    tokio::join!(cluster.shut_down(backup), crash);
    assert_eq!(owned_and_held(&cluster, third), (VALUES, 0));
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_outlasts_a_short_stall_but_not_a_long_one() {
    for (stall, warnings) in [(11 * SECOND, 0), (36 * SECOND, 1)] {
        let (cluster, [owner, heir, third]) = with_slow_copies().await;
        let log = LogCapture::start();
        let stalled = async {
            sleep(SECOND).await;
            cluster.hold(heir);
            cluster.hold(third);
            sleep(stall).await;
            cluster.release(heir);
            cluster.release(third);
        };
        let stopped = async {
            cluster.shut_down(owner).await;
            owned_and_held(&cluster, third)
        };
        let ((_, held), ()) = tokio::join!(stopped, stalled);
        assert_eq!((log.count(WARNING), held == VALUES), (warnings, warnings == 0), "{stall:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_outlasts_a_view_without_the_other_members() {
    let (cluster, [owner, _, third]) = with_slow_copies().await;
    let cut = async {
        sleep(SECOND).await;
        let all = cluster.nodes[owner].view().members().clone();
        cluster.change_views(&[owner], &with_state(&listed(&[owner]), owner, MemberState::Draining));
        sleep(DEFAULT_TIMEOUT).await;
        cluster.change_views(&[owner], &all);
    };
    tokio::join!(cluster.shut_down(owner), cut);
    assert_eq!(owned_and_held(&cluster, third), (0, VALUES));
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_outlasts_a_late_announcement() {
    let (cluster, [owner, heir, third]) = with_slow_copies().await;
    cluster.membership(owner).delay_announcements(DEFAULT_TIMEOUT + 4 * SECOND);
    cluster.shut_down(owner).await;
    assert_eq!([heir, third].map(|index| owned_and_held(&cluster, index)), [(VALUES, 0), (0, VALUES)]);
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_stops_in_time_without_its_registry() {
    let (cluster, nodes) = with_slow_copies().await;
    (0..3).for_each(|index| cluster.membership(index).delay_announcements(COPY_OVERTIME_MAX));
    let took = stop_all(&cluster, nodes, Duration::ZERO).await;
    assert!(took.iter().all(|took| *took <= DEFAULT_TIMEOUT), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_stops_without_waiting_for_copies() {
    let (cluster, nodes) = with_slow_copies().await;
    let took = stop_all(&cluster, nodes, SECOND / 2).await;
    assert!(took.iter().all(|took| *took < 4 * SECOND), "{took:?}");
}
