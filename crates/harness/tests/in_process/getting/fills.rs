//! Tests of fill tickets: callers load the keys of a group without an origin, once for the whole cluster (F1, F2).

use std::future::pending;

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use larder_core::{
    group::{Fill, FillTicket, WriteOptions},
    peer::WriteOp,
};
use tokio::task::JoinHandle;

use crate::*;

const FILL_TIME: Duration = Duration::from_secs(2);
const LOAD_TIME: Duration = Duration::from_millis(100);

async fn ticket(cluster: &Cluster, index: usize, key: &str) -> FillTicket {
    expect_ticket(cluster.groups[index].get_or_ticket(key, FILL_TIME, TIMEOUT).await)
}

fn expect_ticket(fill: Result<Fill, Error>) -> FillTicket {
    match fill.unwrap() {
        Fill::Ticket(ticket) => ticket,
        Fill::Found(answer) => panic!("expected a ticket, got {answer:?}"),
    }
}

/// Starts a caller that has to wait for another holder.
async fn spawn_waiter(cluster: &Cluster, index: usize, key: &str) -> JoinHandle<Result<Fill, Error>> {
    let (group, key) = (cluster.groups[index].clone(), key.to_owned());
    let waiter = tokio::spawn(async move { group.get_or_ticket(key, FILL_TIME, TIMEOUT).await });
    run_ready_tasks().await;
    assert!(!waiter.is_finished());
    waiter
}

/// Runs `count` concurrent callers on each of `nodes`. Load number `n` returns `load(n)`. Returns the callers' results
/// and the number of loads.
async fn crowd(
    cluster: &Cluster,
    nodes: &[usize],
    count: usize,
    load: fn(usize) -> Result<Option<Value>, LoadError>,
) -> (Vec<Result<Option<Value>, Error>>, usize) {
    let loads = AtomicUsize::new(0);
    let slow_load = async || {
        let number = loads.fetch_add(1, Relaxed);
        sleep(LOAD_TIME).await;
        load(number)
    };
    let call = async |index: &usize| cluster.groups[*index].get_with("k", slow_load).await.map(|answer| answer.value);
    let callers = FuturesUnordered::from_iter(nodes.iter().cycle().take(count * nodes.len()).map(call));
    (callers.collect().await, loads.load(Relaxed))
}

fn tagged(value: &'static str, tag: &str) -> Value {
    Value::from(value).with_tag_list(many_tags_ending_in(tag))
}

#[tokio::test(start_paused = true)]
async fn a_thousand_callers_on_all_nodes_share_one_fill() {
    let cluster = Cluster::of(4).joining(3).start().await;
    let started = Instant::now();
    let (results, loads) = crowd(&cluster, &[0, 1, 2, 3], 250, |_| Ok(Some("v".into()))).await;
    assert!(results.iter().all(|result| result.as_ref().unwrap().as_deref() == Some(b"v")));
    assert_eq!((loads, started.elapsed()), (1, LOAD_TIME));
    let misses: u64 = cluster.groups.iter().map(|group| group.stats().misses.sum()).sum();
    let gets: u64 = cluster.groups.iter().map(|group| group.stats().gets()).sum();
    assert!(gets == 1_000 && misses > 0, "each caller is counted once: {gets} gets");
}

#[tokio::test(start_paused = true)]
async fn plain_get_does_not_wait_for_a_ticket() {
    let cluster = Cluster::of(3).start().await;
    let (_ticket, started) = (ticket(&cluster, 0, "k").await, Instant::now());
    for index in 0..3 {
        assert_eq!(cluster.read(index, "k").await, None);
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn not_found_is_shared_and_cached_for_the_negative_ttl() {
    let config = GroupConfig::default();
    let cluster = Cluster::of(3).config(&config).start().await;
    let (results, loads) = crowd(&cluster, &[0, 1, 2], 20, |_| Ok(None)).await;
    assert!(loads == 1 && results.iter().all(|result| matches!(result, Ok(None))));
    assert_eq!(crowd(&cluster, &[0, 1, 2], 1, |_| Ok(None)).await.1, 0);
    sleep(config.negative_ttl).await;
    assert_eq!(crowd(&cluster, &[0, 1, 2], 1, |_| Ok(None)).await.1, 1);
}

#[tokio::test(start_paused = true)]
async fn waiters_hear_not_found_even_if_it_is_not_cached() {
    let config = GroupConfig { negative_ttl: Duration::ZERO, ..GroupConfig::default() };
    let cluster = Cluster::of(3).config(&config).start().await;
    let [owner, holder, other] = cluster.roles("k");
    let first = ticket(&cluster, holder, "k").await;
    let mut waiters = Vec::new();
    for index in [owner, other, other, other, other] {
        waiters.push(spawn_waiter(&cluster, index, "k").await);
    }
    assert!(first.not_found().await.unwrap());
    for waiter in waiters {
        assert!(matches!(waiter.await.unwrap(), Ok(Fill::Found(Answer { value: None, .. }))));
    }
    drop(ticket(&cluster, other, "k").await);
}

#[tokio::test(start_paused = true)]
async fn failed_load_fails_the_callers_on_its_node_and_another_node_loads_at_once() {
    let cluster = Cluster::of(3).start().await;
    let started = Instant::now();
    let load = |number| if number < 2 { Err("the database is down".into()) } else { Ok(Some("v".into())) };
    let (results, loads) = crowd(&cluster, &[0, 1, 2], 20, load).await;
    let errors: Vec<&str> = results.iter().filter_map(|result| Some(result.as_ref().err()?.message())).collect();
    assert_eq!((errors, loads), (vec!["the database is down"; 2 * 20], 3));
    assert_eq!(started.elapsed(), 3 * LOAD_TIME);
}

#[tokio::test(start_paused = true)]
async fn failure_reaches_neither_a_waiter_for_a_ticket_nor_a_later_caller() {
    let cluster = Cluster::of(3).start().await;
    let failing = crowd(&cluster, &[0], 5, |_| Err("down".into()));
    let waiting = async {
        sleep(LOAD_TIME / 2).await;
        spawn_waiter(&cluster, 0, "k").await.await.unwrap()
    };
    let ((results, loads), fill) = tokio::join!(failing, waiting);
    assert!(loads == 1 && results.iter().all(Result::is_err));
    drop(expect_ticket(fill));
    assert!(crowd(&cluster, &[0], 5, |_| Ok(Some("v".into()))).await.0.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn waiters_of_get_with_outlast_a_holder_that_is_cancelled_or_fails_after_its_time() {
    for is_cancelled in [true, false] {
        let config = GroupConfig { hard_timeout: FILL_TIME, ..GroupConfig::default() };
        let cluster = Cluster::of(3).config(&config).start().await;
        let group = cluster.groups[0].clone();
        let fail_late = async || {
            sleep(FILL_TIME + LOAD_TIME / 2).await;
            Err("down".into())
        };
        let holder = tokio::spawn(async move { group.get_with("k", fail_late).await });
        run_ready_tasks().await;
        let cancel = async {
            sleep(LOAD_TIME).await;
            if is_cancelled {
                holder.abort();
            }
        };
        let ((results, loads), ()) = tokio::join!(crowd(&cluster, &[0], 5, |_| Ok(Some("v".into()))), cancel);
        assert!(loads == 1 && results.iter().all(Result::is_ok), "{is_cancelled}: {loads} loads, {results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_holder_frees_the_key_at_once() {
    let cluster = Cluster::of(3).start().await;
    let [_, holder, other] = cluster.roles("k");
    let group = cluster.groups[holder].clone();
    let holder = tokio::spawn(async move { group.get_with("k", pending).await });
    run_ready_tasks().await;
    let (waiter, started) = (spawn_waiter(&cluster, other, "k").await, Instant::now());
    holder.abort();
    drop(expect_ticket(waiter.await.unwrap()));
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn ticket_for_a_waiter_that_left_goes_to_the_next() {
    let cluster = Cluster::of(3).start().await;
    let [owner, leaver, other] = cluster.roles("k");
    let first = ticket(&cluster, owner, "k").await;
    spawn_waiter(&cluster, leaver, "k").await.abort();
    let started = Instant::now();
    drop(first);
    run_ready_tasks().await;
    drop(ticket(&cluster, other, "k").await);
    assert_eq!(started.elapsed(), Duration::ZERO);
}

/// To the owner, a holder that hangs and one that was killed look the same.
#[tokio::test(start_paused = true)]
async fn hung_holder_is_replaced_when_its_time_is_up_and_its_late_put_is_refused() {
    let cluster = Cluster::of(3).start().await;
    let [_, holder, other] = cluster.roles("k");
    let (hung, started) = (ticket(&cluster, holder, "k").await, Instant::now());
    let next = expect_ticket(spawn_waiter(&cluster, other, "k").await.await.unwrap());
    assert_eq!(started.elapsed(), FILL_TIME);
    assert!(!hung.fill("late".into(), None).await.unwrap());
    assert!(next.fill("new".into(), None).await.unwrap());
    assert_eq!(text(&cluster.get(holder, "k").await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn ticket_ends_with_its_holders_node_whether_or_not_that_is_removed() {
    for is_removed in [false, true] {
        let cluster = Cluster::of(3).start().await;
        let [_, holder, other] = cluster.roles("k");
        let _held = ticket(&cluster, holder, "k").await;
        let waiter = spawn_waiter(&cluster, other, "k").await;
        let killed_at = Instant::now();
        cluster.crash(holder);
        if is_removed {
            cluster.unlist(holder);
        }
        let next = expect_ticket(waiter.await.unwrap());
        assert!(killed_at.elapsed() < FILL_TIME / 4, "{:?}", killed_at.elapsed());
        assert!(next.fill("new".into(), None).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_times_out_at_its_own_deadline() {
    let cluster = Cluster::of(3).start().await;
    let (_ticket, started) = (ticket(&cluster, 0, "k").await, Instant::now());
    for group in &cluster.groups {
        let error = group.get_or_ticket("k", FILL_TIME, LOAD_TIME).await.unwrap_err();
        assert!(error.kind() == ErrorKind::TimedOut && error.message().contains("another caller"), "{error}");
    }
    assert!(started.elapsed() < 3 * LOAD_TIME + Duration::from_millis(20), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn short_timeout_of_one_caller_does_not_fail_those_that_share_its_request() {
    let cluster = Cluster::of(3).start().await;
    let [owner, index, _] = cluster.roles("k");
    let group = &cluster.groups[index];
    // Both gets miss, and then the owner stalls before it sees the request for a ticket.
    cluster.filter(owner).hold_responses();
    let stall = async {
        run_ready_tasks().await;
        cluster.hold(owner);
        cluster.filter(owner).release_responses();
        sleep(5 * LOAD_TIME).await;
        cluster.release(owner);
    };
    let patient = async {
        tokio::task::yield_now().await;
        let mut get = std::pin::pin!(group.get_or_ticket("k", FILL_TIME, TIMEOUT));
        assert!(get.as_mut().now_or_never().is_none());
        sleep(LOAD_TIME / 2).await;
        get.await
    };
    let (hasty, patient, ()) = tokio::join!(group.get_or_ticket("k", FILL_TIME, LOAD_TIME), patient, stall);
    assert_eq!(hasty.unwrap_err().kind(), ErrorKind::TimedOut);
    drop(expect_ticket(patient));
}

#[tokio::test(start_paused = true)]
async fn fill_that_an_invalidation_overtook_is_refused_and_the_next_waiter_loads() {
    let cluster = Cluster::of(3).start().await;
    let [owner, holder, other] = cluster.roles("k");
    let (overtaken, started) = (ticket(&cluster, holder, "k").await, Instant::now());
    let waiter = spawn_waiter(&cluster, other, "k").await;
    cluster.groups[other].invalidate("k", TIMEOUT).await.unwrap();
    let next = expect_ticket(waiter.await.unwrap());
    assert_eq!(started.elapsed(), Duration::ZERO);
    assert!(!overtaken.fill("old".into(), None).await.unwrap());
    assert_eq!(cluster.get(owner, "k").await.unwrap().value, None);
    assert!(next.fill("new".into(), None).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn put_during_a_load_wins_and_the_holder_still_gets_its_own_value() {
    let cluster = Cluster::of(3).start().await;
    let overtaken = async || {
        cluster.put(1, "k", "put").await?;
        Ok(Some("loaded".into()))
    };
    assert_eq!(text(&cluster.groups[0].get_with("k", overtaken).await.unwrap()), "loaded");
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "put");
}

#[tokio::test(start_paused = true)]
async fn fill_is_refused_if_its_tag_or_group_was_invalidated_during_the_load() {
    let cluster = Cluster::of(3).start().await;
    let red = ticket(&cluster, 0, "r").await;
    let blue = ticket(&cluster, 0, "b").await;
    let absent = ticket(&cluster, 0, "a").await;
    cluster.groups[1].invalidate_tags(&["red"], TIMEOUT).await.unwrap();
    assert!(!red.fill(tagged("v", "red"), None).await.unwrap());
    assert!(blue.fill(tagged("v", "blue"), None).await.unwrap());
    assert!(!absent.not_found().await.unwrap(), "the missing value might have had the tag");
    let untagged = ticket(&cluster, 0, "r").await;
    let (waiter, started) = (spawn_waiter(&cluster, 2, "r").await, Instant::now());
    cluster.groups[1].invalidate_all(TIMEOUT).await.unwrap();
    drop(expect_ticket(waiter.await.unwrap()));
    assert_eq!(started.elapsed(), Duration::ZERO, "waiters do not wait for a fill that must fail");
    assert!(!untagged.fill("v".into(), None).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn ttl_counts_from_the_fill_and_age_from_the_ticket() {
    let cluster = Cluster::of(3).start().await;
    let first = ticket(&cluster, 0, "k").await;
    sleep(SECOND).await;
    assert!(first.fill("v".into(), Some(5 * SECOND)).await.unwrap());
    let owner = cluster.owner("k");
    let answer = cluster.get(owner, "k").await.unwrap();
    let age = answer.age(cluster.nodes[owner].clock());
    assert_eq!((answer.ttl_left, age), (Some(5 * SECOND), SECOND));
}

#[tokio::test(start_paused = true)]
async fn ticket_id_works_once_and_only_for_its_key() {
    let cluster = Cluster::of(3).start().await;
    let id = ticket(&cluster, 0, "k").await.into_id();
    let put = async |key: &str, idempotency_key: Option<&str>| {
        let idempotency_key = idempotency_key.map(Arc::from);
        let options = WriteOptions { condition: Condition::IfVersion(id), idempotency_key, timeout: TIMEOUT };
        let op = WriteOp::Put { value: "v".into(), ttl: None };
        cluster.groups[1].write(key, op, options).await.map_err(|error| error.kind())
    };
    assert_eq!(put("other", None).await, Err(ErrorKind::VersionMismatch));
    let version = put("k", Some("first")).await.unwrap();
    assert_eq!(cluster.get(2, "k").await.unwrap().version, version);
    assert_eq!(put("k", Some("first")).await, Ok(version), "a retry gets the same answer");
    assert_eq!(put("k", None).await, Err(ErrorKind::VersionMismatch));
}

#[tokio::test(start_paused = true)]
async fn ticket_ends_when_its_slot_moves_even_if_the_slot_returns() {
    let cluster = Cluster::of(3).start().await;
    let key = cluster.key_owned_by(2);
    let overtaken = expect_ticket(cluster.groups[0].get_or_ticket(&key, 60 * SECOND, TIMEOUT).await);
    cluster.settle_with_states(&[(2, MemberState::Joining)]).await;
    cluster.groups[1].invalidate(&key, TIMEOUT).await.unwrap();
    cluster.settle_with_states(&[]).await;
    assert!(!overtaken.fill("old".into(), None).await.unwrap());
    assert_eq!(cluster.get(1, &key).await.unwrap().value, None);
}

/// Returns a cluster whose owner of `k` is dead and not replaced, and the two nodes that have stopped waiting for it.
async fn with_owner_down(config: &GroupConfig) -> (Cluster, [usize; 2]) {
    let cluster = Cluster::of(3).discovery(Discovery::Static).config(config).start().await;
    let [owner, others @ ..] = cluster.roles("k");
    cluster.crash(owner);
    for result in join_all(others.map(|index| cluster.groups[index].get("k", FAILOVER_TIME))).await {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    }
    (cluster, others)
}

#[tokio::test(start_paused = true)]
async fn callers_on_a_node_share_uncached_loads_while_the_owner_is_down() {
    let (cluster, [first, second]) = with_owner_down(&GroupConfig::default()).await;
    let (results, loads) = crowd(&cluster, &[first, second], 50, |_| Ok(Some("v".into()))).await;
    assert!(results.iter().all(|result| result.as_ref().unwrap().as_deref() == Some(b"v")));
    assert_eq!(loads, 6, "on each node, two loads start at once and all other callers share the third");
    assert_eq!(crowd(&cluster, &[first], 1, |_| Ok(Some("v".into()))).await.1, 1);
}

#[tokio::test(start_paused = true)]
async fn callers_on_a_node_share_failed_loads_while_the_owner_is_down() {
    let (cluster, [index, _]) = with_owner_down(&GroupConfig::default()).await;
    let (results, loads) = crowd(&cluster, &[index], 50, |_| Err("down".into())).await;
    assert!(results.iter().all(|result| result.as_ref().unwrap_err().message() == "down"));
    assert_eq!(loads, 3);
}

#[tokio::test(start_paused = true)]
async fn hung_loads_do_not_block_a_key_while_its_owner_is_down() {
    let config = GroupConfig { hard_timeout: FILL_TIME, ..GroupConfig::default() };
    let (cluster, [index, _]) = with_owner_down(&config).await;
    for group in [cluster.groups[index].clone(), cluster.groups[index].clone()] {
        tokio::spawn(async move { group.get_with("k", pending).await });
    }
    run_ready_tasks().await;
    let started = Instant::now();
    assert!(crowd(&cluster, &[index], 1, |_| Ok(Some("v".into()))).await.0[0].is_ok());
    assert_eq!(started.elapsed(), FILL_TIME + LOAD_TIME);
}

#[tokio::test(start_paused = true)]
async fn callers_of_a_value_that_cannot_be_cached_do_not_load_one_after_another() {
    let cluster = Cluster::of(3).config(&GroupConfig { value_len_max: 4, ..GroupConfig::default() }).start().await;
    let (results, loads) = crowd(&cluster, &[0, 1], 500, |_| Ok(Some("too long".into()))).await;
    assert!(results.iter().all(|result| result.as_ref().unwrap().as_deref() == Some(b"too long")));
    assert!(loads <= 2 * (4 + 3), "{loads} loads: each node may use four tickets and three shared loads");
}

/// The member that the longer list makes the owner is refused, and the previous owner keeps the key (C4).
#[tokio::test(start_paused = true)]
async fn tickets_work_while_static_member_lists_differ() {
    let mut cluster = Cluster::of(2).discovery(Discovery::Static).start().await;
    cluster.add_node(&listed(&[0, 1, 2]));
    cluster.set_views(&[1], &[0, 1, 2]);
    sleep(TIMEOUT).await;
    let key = placement_among(3).key_on(2, 0);
    drop(ticket(&cluster, 1, &key).await);
    let started = Instant::now();
    assert!(ticket(&cluster, 1, &key).await.fill("v".into(), None).await.unwrap());
    assert!(started.elapsed() < FILL_TIME / 2, "the first ticket was given back");
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "v");
}

#[tokio::test(start_paused = true)]
async fn get_with_loads_without_a_ticket_if_the_owner_issues_none() {
    // The owner's version of the program has a loader that finds nothing, or lacks the group.
    for owner_group in ["g", "other"] {
        let config = GroupConfig { negative_ttl: Duration::ZERO, ..GroupConfig::default() };
        let open = move |node: &Node| match &**node.name() {
            "n0" => node.open_group(owner_group, config.clone(), Some(Arc::new(FakeOrigin::new(1)))),
            _ => node.open_group("g", config.clone(), None),
        };
        let cluster = Cluster::of(2).groups(open).start().await;
        let key = (0..).map(|n| format!("missing{n}")).find(|key| cluster.owner(key) == 0).unwrap();
        let started = Instant::now();
        assert_eq!(text(&cluster.groups[1].get_with(key, async || Ok(Some("v".into()))).await.unwrap()), "v");
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn tickets_are_refused_where_they_cannot_work() {
    let refusal = async |nodes: ClusterBuilder, fill_time| {
        let cluster = nodes.start().await;
        let error = cluster.groups[0].get_or_ticket("k", fill_time, TIMEOUT).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        error.message().to_owned()
    };
    assert!(refusal(Cluster::of(1).loading(), FILL_TIME).await.contains("has an origin"));
    assert!(refusal(Cluster::of(2).without_claims(), FILL_TIME).await.contains("HTTP peer transport"));
    for fill_time in [Duration::ZERO, 61 * SECOND] {
        assert!(refusal(Cluster::of(1), fill_time).await.contains("1 to 60000 ms"));
    }
}

#[tokio::test(start_paused = true)]
async fn caller_gets_its_ticket_from_the_next_owner_if_the_owner_drains_meanwhile() {
    let cluster = Cluster::of(3).start().await;
    let [owner, other, third] = cluster.roles("k");
    let _held = ticket(&cluster, third, "k").await;
    let waiter = spawn_waiter(&cluster, other, "k").await;
    cluster.settle_with_states(&[(owner, MemberState::Draining)]).await;
    cluster.nodes[owner].stop_issuing_tickets();
    drop(expect_ticket(waiter.await.unwrap()));
}

/// The only serving node releases the slot before its own view lists the claimer as serving, so it knows no stand-in.
#[tokio::test(start_paused = true)]
async fn waiter_on_the_only_serving_node_gets_its_ticket_from_a_joiner() {
    let cluster = Cluster::of(2).start().await;
    let key = cluster.key_owned_by(1);
    cluster.settle_with_states(&[(1, MemberState::Joining)]).await;
    let _held = ticket(&cluster, 0, &key).await;
    let waiter = spawn_waiter(&cluster, 0, &key).await;
    cluster.change_views(&[1], &cluster.members_with(&[]));
    drop(expect_ticket(waiter.await.unwrap()));
}

/// A new cluster with a quorum takes its slots only after the leases have expired (Q2).
#[tokio::test(start_paused = true)]
async fn fills_do_not_wait_for_the_leases_of_a_new_node_but_puts_do() {
    let config = GroupConfig { hot_lease: 3 * SECOND, ..GroupConfig::default() };
    let cluster = Cluster::of(3).joining(2).without_quorum().config(&config).start().await;
    let start = Instant::now();
    // The joiner inherits the leases that the others may have granted before they started.
    for (round, joiner) in [MemberState::Joining, MemberState::Serving].into_iter().enumerate() {
        cluster.settle_with_states(&[(2, joiner)]).await;
        for key in (0..40).map(|number| format!("{round}-{number}")) {
            assert!(ticket(&cluster, 0, &key).await.fill("loaded".into(), None).await.unwrap());
        }
    }
    assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
    cluster.put(0, "0-0", "put").await.unwrap();
    assert!(start.elapsed() > 2 * SECOND, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn fill_revokes_the_hot_copies_of_a_value_that_its_owner_has_evicted() {
    let config = GroupConfig { capacity_bytes: 16 << 10, ..GroupConfig::default() };
    let cluster = Cluster::of(3).config(&config).start().await;
    let [owner, other, _] = cluster.roles("k");
    cluster.put(owner, "k", "old").await.unwrap();
    make_hot(&cluster, "k", &[other]).await;
    for key in cluster.keys_owned_by(owner, 1_000) {
        cluster.put(owner, &key, "newer").await.unwrap();
    }
    assert!(ticket(&cluster, owner, "k").await.fill("new".into(), None).await.unwrap());
    cluster.assert_read(0..3, "k", "new").await;
}

#[tokio::test(start_paused = true)]
async fn caller_that_expects_a_miss_gets_the_value_of_an_owner_that_issues_no_tickets() {
    let cluster = Cluster::of(3).start().await;
    let [owner, other, _] = cluster.roles("k");
    cluster.put(owner, "k", "v").await.unwrap();
    for number in 0..20 {
        drop(ticket(&cluster, other, &format!("new{number}")).await);
    }
    cluster.nodes[owner].stop_issuing_tickets();
    let fill = cluster.groups[other].get_or_ticket("k", FILL_TIME, TIMEOUT).await.unwrap();
    assert!(matches!(&fill, Fill::Found(answer) if text(answer) == "v"), "{fill:?}");
}
