//! The ttl that values get by default, and how far an origin may change the ttl that a group states.

use larder_core::{Reuse, group::Fill};

use crate::{lifetimes::FixedOrigin, *};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

fn exact(ttl: Option<Duration>, never_expires: bool) -> GroupConfig {
    GroupConfig { ttl, never_expires, ttl_jitter: 0.0, ..GroupConfig::default() }
}

#[tokio::test(start_paused = true)]
async fn loaded_written_and_filled_values_get_five_minutes_unless_the_group_says_never() {
    for (never_expires, expected) in [(false, Some(5 * MINUTE)), (true, None)] {
        let config = exact(None, never_expires);
        let cluster = Cluster::of(2).write_through().config(&config).start().await;
        cluster.table.set("loaded", "v");
        cluster.put(cluster.stand_in("written"), "written", "v").await.unwrap();
        for key in ["loaded", "written"] {
            assert_eq!(cluster.get(cluster.stand_in(key), key).await.unwrap().ttl_left, expected, "{key}");
        }

        let plain = Cluster::of(1).config(&config).start().await;
        let Fill::Ticket(ticket) = plain.groups[0].get_or_ticket("filled", TIMEOUT, TIMEOUT).await.unwrap() else {
            panic!("the key is cached");
        };
        assert!(ticket.fill("v".into(), None).await.unwrap());
        assert_eq!(plain.get(0, "filled").await.unwrap().ttl_left, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn put_or_edit_without_an_origin_gets_no_ttl() {
    let cluster = Cluster::of(1).start().await;
    cluster.put(0, "put", "v").await.unwrap();
    cluster.groups[0].increment(&larder_core::Key::new("edited").unwrap(), 1, None, TIMEOUT).await.unwrap();
    advance(HOUR).await;
    cluster.assert_read(0..1, "put", "v").await;
    cluster.assert_read(0..1, "edited", "1").await;
}

#[tokio::test(start_paused = true)]
async fn entries_that_arrive_without_a_ttl_get_one_only_if_they_can_be_loaded_again() {
    for has_origin in [true, false] {
        let loader = has_origin.then(|| Arc::new(FakeOrigin::new(1)) as Arc<dyn Loader>);
        let open = move |node: &Node| node.open_group("g", exact(None, &**node.name() == "n0"), loader.clone());
        let cluster = Cluster::of(2).joining(1).groups(open).start().await;
        let keys = placement_among(2).keys_owned_by(1, 200);
        for key in &keys {
            if !has_origin {
                cluster.put(0, key, "v").await.unwrap();
            }
            assert_eq!(cluster.get(0, key).await.unwrap().ttl_left, None);
        }
        cluster.settle_with_states(&[]).await;
        sleep(SECOND).await;
        let entries = keys.iter().filter_map(|key| cluster.groups[1].get_now(key.as_bytes()));
        let minutes = entries.map(|entry| entry.ttl_left.map(|left| left.as_secs() / 60));
        let expected = if has_origin { Vec::from_iter((0..5).map(Some)) } else { vec![None] };
        assert_eq!(Vec::from_iter(std::collections::BTreeSet::from_iter(minutes)), expected);
    }
}

/// Returns the first answer of a node whose origin answers as an HTTP origin with the default settings does.
async fn answer_of(loaded: Loaded, config: &GroupConfig) -> Answer {
    let origin = FixedOrigin { answer: Ok(loaded).into(), only_shortens_lifetimes: true };
    let cluster = Cluster::of(1).loader(Arc::new(origin)).config(config).start().await;
    cluster.get(0, "k").await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn origins_lifetime_replaces_the_default_but_only_shortens_a_stated_ttl() {
    for (stated, origins, expected) in [(None, HOUR, HOUR), (Some(MINUTE), HOUR, MINUTE), (Some(HOUR), MINUTE, MINUTE)]
    {
        let answer = answer_of(Loaded::value("v").with_ttl(origins), &exact(stated, false)).await;
        assert_eq!(answer.ttl_left, Some(expected), "{stated:?}");
    }
    let config = exact(None, false);
    for (origins, expected) in [(HOUR, config.negative_ttl), (SECOND, SECOND)] {
        assert_eq!(answer_of(Loaded::nothing().with_ttl(origins), &config).await.ttl_left, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn origins_stale_windows_end_no_later_than_those_of_the_group() {
    let reuse = Reuse { stale_while_revalidate: Some(HOUR), stale_if_error: Some(HOUR), ..Reuse::default() };
    let loaded = Loaded::value(Value::from("v").with_reuse(reuse)).with_ttl(MINUTE);
    let config = GroupConfig { stale_if_error: 10 * MINUTE, ..exact(Some(3 * MINUTE), false) };
    let reuse = answer_of(loaded, &config).await.value.unwrap().reuse();
    assert_eq!((reuse.stale_while_revalidate, reuse.stale_if_error), (Some(2 * MINUTE), Some(12 * MINUTE)));
}
