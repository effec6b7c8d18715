//! The `tracing` spans in which loaders and writers run.

use std::collections::HashMap;

use tracing::{Instrument, Span, info_span};
use tracing_subscriber::{
    Registry,
    layer::{Identity, SubscriberExt},
    registry::LookupSpan,
};

use super::*;

/// The names of the spans that the calls have run in.
#[derive(Clone, Default)]
struct SeenSpans(Arc<Mutex<Vec<&'static str>>>);

impl SeenSpans {
    async fn note<T>(self, result: T) -> Result<T, Error> {
        sleep(SECOND).await;
        self.0.lock().unwrap().push(Span::current().metadata().map_or("none", |span| span.name()));
        Ok(result)
    }
}

/// Runs `request` in a span, and checks that nothing keeps the span open afterwards.
async fn in_request<T>(request: impl Future<Output = T>) -> T {
    let span = info_span!("request");
    let id = span.id().unwrap();
    let output = request.instrument(span).await;
    // Lets the request's tasks end.
    sleep(SECOND / 100).await;
    let is_open = |dispatch: &tracing::Dispatch| dispatch.downcast_ref::<Registry>().unwrap().span(&id).is_some();
    assert!(!tracing::dispatcher::get_default(is_open));
    output
}

#[tokio::test(start_paused = true)]
async fn loaders_and_writers_run_in_the_callers_span_and_a_refresh_in_its_own() {
    // With a single subscriber in the process, a thread that has none could disable a span for good.
    let _second = tracing::Dispatch::new(Registry::default());
    // A registry forgets closed spans only if it has a layer.
    let _subscriber = tracing::subscriber::set_default(Registry::default().with(Identity::new()));
    let ([node], seen) = (start().await, SeenSpans::default());
    let load = |seen: SeenSpans, keys: Vec<u32>| seen.note(keys.into_iter().zip(0..).collect::<HashMap<_, _>>());
    let builder = node.typed_group::<u32, u32>("g").ttl(10 * SECOND).stale_while_revalidate(60 * SECOND);
    let builder = builder.load_many_with(seen.clone(), load);
    let group = builder.write_through_with(seen.clone(), |seen, _, _| seen.note(())).open().unwrap();

    in_request(group.get(1)).await.unwrap();
    in_request(group.get_many([2])).await;
    in_request(group.get_many([3, 4])).await;
    in_request(group.put(5, &5)).await.unwrap();
    sleep(10 * SECOND).await;
    in_request(group.get(1)).await.unwrap();
    sleep(2 * SECOND).await;
    assert_eq!(*seen.0.lock().unwrap(), ["request", "request", "request", "request", "larder.refresh"]);
}
