//! Tests of the events that a group reports to its subscribers.

use futures_util::FutureExt;
use larder_core::{
    Key, Value,
    group::{EVENTS_MAX, Event, GroupEvents},
    peer::Condition,
};
use tokio::time::sleep;

use super::*;

fn key(text: &'static str) -> Key {
    Key::new(text).unwrap()
}

fn pending_events(events: &mut GroupEvents) -> Vec<Event> {
    std::iter::from_fn(|| tokio::task::unconstrained(events.recv()).now_or_never().flatten()).collect()
}

#[tokio::test(start_paused = true)]
async fn only_the_owner_reports_a_load_an_invalidation_and_an_expiry() {
    let ttl = Duration::from_secs(10);
    let cluster =
        Cluster::with_origin(2, &GroupConfig { ttl: Some(ttl), ..GroupConfig::default() }, FakeOrigin::new(1));
    let (owner, other) = (cluster.owner("k"), 1 - cluster.owner("k"));
    let [mut at_owner, mut at_other] = [owner, other].map(|index| cluster.groups[index].events());
    // Enough gets for a hot copy, whose removal is not an event.
    for _ in 0..200 {
        cluster.get(other, "k").await.unwrap();
    }
    assert_eq!(cluster.groups[other].store_stats().hot.items, 1);
    cluster.groups[other].invalidate("k", TIMEOUT).await.unwrap();
    cluster.get(other, "k").await.unwrap();
    sleep(ttl).await;
    cluster.groups.iter().for_each(|group| _ = group.parts().sweep(usize::MAX));
    let expected = [Event::Loaded, Event::Invalidated, Event::Loaded, Event::Expired].map(|event| event(key("k")));
    assert_eq!(pending_events(&mut at_owner), expected);
    assert_eq!(pending_events(&mut at_other), []);
}

#[tokio::test(start_paused = true)]
async fn slow_subscriber_is_told_how_many_evictions_it_missed() {
    let config = GroupConfig { capacity_bytes: 4 << 10, ..GroupConfig::default() };
    let cluster = Cluster::start(1, &config, FakeOrigin::new(1), None);
    let (group, mut events) = (&cluster.groups[0], cluster.groups[0].events());
    for number in 0..EVENTS_MAX + 1_000 {
        group.put(number.to_string(), Value::from("v"), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    let (events, evictions) = (pending_events(&mut events), group.store_stats().main.evictions.capacity);
    assert_eq!(events[0], Event::Lagged(evictions - EVENTS_MAX as u64));
    assert!(events.len() == 1 + EVENTS_MAX && events[1..].iter().all(|event| matches!(event, Event::Evicted(_))));
}

#[tokio::test(start_paused = true)]
async fn fill_is_reported_and_the_subscription_ends_with_the_group() {
    let cluster = Cluster::of(1).start().await;
    let mut events = cluster.groups[0].events();
    cluster.groups[0].get_with("k", async || Ok(Some("v".into()))).await.unwrap();
    cluster.groups[0].get_with("absent", async || Ok(None)).await.unwrap();
    cluster.groups[0].invalidate("absent", TIMEOUT).await.unwrap();
    cluster.block(0);
    drop(cluster);
    assert_eq!([events.recv().await, events.recv().await], [Some(Event::Loaded(key("k"))), None]);
}
