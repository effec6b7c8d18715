//! Spans, as an application receives them.

use std::{collections::HashSet, iter::from_fn, sync::mpsc};

use larder_core::{
    testing::origin::FakeOriginMode,
    trace::{QUEUED_SPANS_MAX, Span, SpanQueue, TraceConfig, TraceContext},
};

use crate::{
    edit_batches::{Replace, replace_here},
    *,
};

/// Starts a cluster whose origin takes batches, and returns each node's spans. The group `plain` has no origin.
async fn traced_cluster(count: usize, config: TraceConfig) -> (Cluster, Vec<SpanQueue>) {
    let origin = FakeOrigin::new(16);
    let (sender, queues) = mpsc::channel();
    let nodes = Cluster::of(count).origin(origin.clone()).groups(move |node| {
        sender.send(node.start_tracing(config)?).unwrap();
        node.open_group("plain", GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() }, None)?;
        node.open_group("g", GroupConfig::default(), Some(Arc::new(origin.clone())))
    });
    (nodes.start().await, queues.try_iter().collect())
}

fn everything() -> TraceConfig {
    TraceConfig::default().sample_ratio(1.0)
}

fn drain(queue: &mut SpanQueue) -> Vec<Span> {
    from_fn(|| queue.try_next()).collect()
}

fn named<'a>(spans: &'a [Span], name: &str) -> Vec<&'a Span> {
    spans.iter().filter(|span| span.name == name).collect()
}

#[tokio::test(start_paused = true)]
async fn waiters_link_to_the_flight_that_served_them() {
    let (cluster, mut queues) = traced_cluster(2, everything()).await;
    let owner = cluster.owner("k");
    let leader = get_at_gate(&cluster, owner, "k").await;
    let waiters = [cluster.spawn_get(owner, "k"), cluster.spawn_get(1 - owner, "k")];
    run_ready_tasks().await;
    cluster.origin.let_through(1);
    assert_all_succeed(waiters.into_iter().chain([leader])).await;
    let spans = drain(&mut queues[owner]);
    let [flight] = named(&spans, "larder.flight")[..] else { panic!("{spans:#?}") };
    let mut linked: Vec<&Span> = spans.iter().filter(|span| span.links == [flight.context]).collect();
    linked.sort_by_key(|span| span.name);
    assert_eq!(linked.iter().map(|span| span.name).collect::<Vec<_>>(), ["larder.get", "larder.serve.get"]);
    assert!(linked.iter().all(|span| span.context.trace_id() != flight.context.trace_id()));
}

#[tokio::test(start_paused = true)]
async fn traced_misses_still_share_one_origin_request() {
    let (cluster, mut queues) = traced_cluster(1, everything()).await;
    cluster.groups[0].get_many(&["a", "b", "c"], TIMEOUT).await.unwrap();
    assert_eq!(cluster.origin.requests(), 1);
    let spans = drain(&mut queues[0]);
    let [load] = named(&spans, "larder.origin.load")[..] else { panic!("{spans:#?}") };
    assert_eq!(load.attribute("larder.keys"), Some(&3.into()));
    let flights = named(&spans, "larder.flight");
    let leads_to_load =
        |flight: &&Span| Some(flight.links.first().unwrap_or(&flight.context).span_id()) == load.parent_id;
    assert!(flights.len() == 3 && flights.iter().all(leads_to_load), "{spans:#?}");
}

#[tokio::test(start_paused = true)]
async fn waiter_has_no_link_to_an_unsampled_flight() {
    let (cluster, mut queues) = traced_cluster(1, everything()).await;
    let unsampled = TraceContext::new(7, 8, false).unwrap().scope(cluster.get(0, "k"));
    tokio::try_join!(biased; unsampled, cluster.get(0, "k")).unwrap();
    let [get] = &drain(&mut queues[0])[..] else { panic!("only the waiter is recorded") };
    assert_eq!((get.attribute("larder.collapsed"), get.links.len()), (Some(&true.into()), 0));
}

#[tokio::test(start_paused = true)]
async fn ratio_samples_only_the_requests_without_a_parent() {
    let (cluster, mut queues) = traced_cluster(1, TraceConfig::default().sample_ratio(0.25)).await;
    cluster.get(0, "k").await.unwrap();
    drain(&mut queues[0]);
    for (parent, expected) in [(None, 400..600), (Some(true), 2_000..2_001), (Some(false), 0..1)] {
        let gets = async {
            for _ in 0..2_000 {
                cluster.get(0, "k").await.unwrap();
            }
        };
        match parent {
            Some(is_sampled) => TraceContext::new(7, 8, is_sampled).unwrap().scope(gets).await,
            None => gets.await,
        }
        let spans = drain(&mut queues[0]);
        let ids: HashSet<u64> = spans.iter().map(|span| span.context.span_id()).collect();
        assert!(expected.contains(&ids.len()), "{parent:?}: {}", ids.len());
        assert!(spans.iter().all(|span| span.parent_id == parent.map(|_| 8)));
    }
}

#[tokio::test(start_paused = true)]
async fn full_queue_drops_spans_and_counts_them() {
    let (cluster, mut queues) = traced_cluster(1, everything()).await;
    // The miss has three spans.
    for _ in 0..QUEUED_SPANS_MAX + 5 {
        cluster.get(0, "k").await.unwrap();
    }
    assert_eq!(cluster.nodes[0].trace_stats().unwrap().dropped.sum(), 7);
    assert_eq!(drain(&mut queues[0]).len(), QUEUED_SPANS_MAX);
}

#[tokio::test(start_paused = true)]
async fn failed_load_fails_its_flight() {
    let (cluster, mut queues) = traced_cluster(1, everything()).await;
    cluster.origin.set_mode(FakeOriginMode::Failing);
    cluster.get(0, "k").await.unwrap_err();
    assert!(named(&drain(&mut queues[0]), "larder.flight")[0].error.is_some());
}

#[tokio::test(start_paused = true)]
async fn cancelled_get_still_ends_its_span() {
    let (cluster, mut queues) = traced_cluster(1, everything()).await;
    let get = get_at_gate(&cluster, 0, "k").await;
    get.abort();
    let span = queues[0].next().await.unwrap();
    assert_eq!((span.name, span.attribute("larder.cancelled")), ("larder.get", Some(&true.into())));
}

#[tokio::test(start_paused = true)]
async fn tracing_cannot_start_after_a_group_has_opened() {
    let cluster = Cluster::of(1).loading().start().await;
    assert!(cluster.nodes[0].start_tracing(everything()).unwrap_err().is_invalid());
}

#[tokio::test(start_paused = true)]
async fn batch_of_a_traced_node_runs_in_place_with_a_span_for_each_sampled_edit() {
    for (sample_ratio, span_count) in [(0.0, 0), (1.0, 1)] {
        let (cluster, mut queues) = traced_cluster(2, TraceConfig::default().sample_ratio(sample_ratio)).await;
        let node = &cluster.nodes[0];
        let key_of = |owner: &str| key_where(|key| node.place("plain", key.as_bytes()).owner == Some(owner.into()));
        let keys = ["n0", "n1"].map(key_of);
        let mut edits = keys.each_ref().map(|key| Replace::new(key, "v"));
        assert_eq!(replace_here(&node.group("plain").unwrap(), &mut edits).await, [Some(Ok(())), None]);
        let spans = drain(&mut queues[0]);
        assert_eq!((spans.len(), named(&spans, "larder.write").len()), (span_count, span_count), "{spans:#?}");
    }
}
