//! Tests of the events that a group reports to its subscribers.

use futures_util::FutureExt;
use larder_core::{
    Key,
    group::{EVENTS_MAX, Event, GroupEvents},
};

use crate::*;

fn key(text: &'static str) -> Key {
    Key::new(text).unwrap()
}

fn pending_events(events: &mut GroupEvents) -> Vec<Event> {
    std::iter::from_fn(|| tokio::task::unconstrained(events.recv()).now_or_never().flatten()).collect()
}

#[tokio::test(start_paused = true)]
async fn only_the_owner_reports_a_load_an_invalidation_and_an_expiry() {
    let ttl = Duration::from_secs(10);
    let config = GroupConfig { ttl: Some(ttl), ..GroupConfig::default() };
    let cluster = Cluster::of(2).loading().config(&config).start().await;
    let (owner, other) = (cluster.owner("k"), 1 - cluster.owner("k"));
    let [mut at_owner, mut at_other] = [owner, other].map(|index| cluster.groups[index].events());
    // The removal of a hot copy is not an event.
    make_hot(&cluster, "k", &[other]).await;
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
    let cluster = Cluster::of(1).config(&config).start().await;
    let (group, mut events) = (&cluster.groups[0], cluster.groups[0].events());
    for number in 0..EVENTS_MAX + 1_000 {
        cluster.put(0, &number.to_string(), "v").await.unwrap();
    }
    let (events, evictions) = (pending_events(&mut events), group.store_stats().main.evictions.capacity);
    assert_eq!(events[0], Event::Lagged(evictions - EVENTS_MAX as u64));
    assert!(events.len() == 1 + EVENTS_MAX && events[1..].iter().all(|event| matches!(event, Event::Evicted(_))));
}

#[tokio::test(start_paused = true)]
async fn fill_is_reported_and_the_subscription_ends_with_the_group() {
    let node = larder::Node::builder().start().await.unwrap();
    let group = node.core().open_group("g", GroupConfig::default(), None).unwrap();
    let mut events = group.events();
    group.get_with("k", async || Ok(Some("v".into()))).await.unwrap();
    group.get_with("absent", async || Ok(None)).await.unwrap();
    group.invalidate("absent", TIMEOUT).await.unwrap();
    drop((group, node));
    assert_eq!([events.recv().await, events.recv().await], [Some(Event::Loaded(key("k"))), None]);
}
