//! Exports a node's spans with OTLP over HTTP, in batches and from one task.
//!
//! Requests never wait for the receiver. If it is slow or down, the node's bounded queue fills, and further spans are
//! dropped and counted.

mod client;
mod messages;
mod variables;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use larder_core::{
    Error, Node,
    trace::{Span, SpanQueue, TraceConfig},
};
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

pub(crate) use self::client::OtlpClient;
use self::{client::ExportError, messages::Resource, variables::OtelVariables};
use crate::config::Settings;

/// The most spans in one request, as in OpenTelemetry's SDKs. With the longest keys and most links, that stays below
/// the 4 MiB that receivers accept.
const BATCH_LEN_MAX: usize = 512;

/// How long a span waits for others to share its request.
const BATCH_DELAY: Duration = Duration::from_millis(250);

/// The waits before the retries of a batch. They bridge a receiver's restart; the queue could not bridge much more.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(250), Duration::from_secs(1), Duration::from_secs(4)];

/// The longest `Retry-After` that is honoured.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// How long a stopping node tries to send its last spans.
const FINISH_TIME_MAX: Duration = Duration::from_secs(2);

/// The minimum time between two warnings about lost spans.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A client that is replaced when its secrets change.
pub(crate) type SharedOtlpClient = Arc<ArcSwap<OtlpClient>>;

pub(crate) struct SpanExporter {
    client: SharedOtlpClient,
    resource: Resource,
    spans: SpanQueue,
    /// When the last warning was logged, and the count of dropped spans that it gave.
    last_warning: Option<(Instant, u64)>,
}

/// A running [`SpanExporter`]. Dropping it stops the export.
pub(crate) struct ExportTask {
    task: JoinSet<()>,
    /// Dropped to make the task send what is queued and end.
    stop: oneshot::Sender<()>,
}

impl SpanExporter {
    /// Turns on the tracing of `node`, which must not have groups yet.
    pub(crate) fn new(client: SharedOtlpClient, node: &Node, daemon: &Settings) -> Result<Self, Error> {
        let config = &daemon.tracing;
        let sampling = TraceConfig::default().sample_ratio(config.sample_ratio).record_keys(config.record_keys);
        let resource = describe_node(node, daemon);
        Ok(Self { client, resource, spans: node.start_tracing(sampling)?, last_warning: None })
    }

    pub(crate) fn spawn(self) -> ExportTask {
        let (mut task, (stop, stopped)) = (JoinSet::new(), oneshot::channel());
        task.spawn(self.run(stopped));
        ExportTask { task, stop }
    }

    async fn run(mut self, mut stopped: oneshot::Receiver<()>) {
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                _ = &mut stopped => break,
                () = self.collect(&mut batch) => {}
            }
            if batch.is_empty() {
                return;
            }
            self.export(std::mem::take(&mut batch), &RETRY_DELAYS).await;
        }
        loop {
            let room = BATCH_LEN_MAX - batch.len();
            batch.extend(std::iter::from_fn(|| self.spans.try_next()).take(room));
            if batch.is_empty() {
                return;
            }
            self.export(std::mem::take(&mut batch), &[]).await;
        }
    }

    /// Adds spans to `batch` until it is full or its first span has waited long enough.
    async fn collect(&mut self, batch: &mut Vec<Span>) {
        batch.extend(self.spans.next().await);
        let deadline = Instant::now() + BATCH_DELAY;
        while batch.len() < BATCH_LEN_MAX
            && let Ok(Some(span)) = timeout_at(deadline, self.spans.next()).await
        {
            batch.push(span);
        }
    }

    async fn export(&mut self, batch: Vec<Span>, retry_delays: &[Duration]) {
        let count = batch.len() as u64;
        let (body, mut retry_delays) = (messages::encode_request(&self.resource, batch), retry_delays.iter());
        let (lost, reason) = loop {
            match (self.client.load_full().send(body.clone()).await, retry_delays.next()) {
                (Ok(()), _) => break (0, "they ended faster than the receiver took them".to_owned()),
                (Err(ExportError::Unavailable { retry_after, .. }), Some(delay)) => {
                    sleep(retry_after.unwrap_or_default().clamp(*delay, RETRY_DELAY_MAX)).await;
                }
                (Err(ExportError::Unavailable { reason, .. } | ExportError::Rejected(reason)), _) => {
                    break (count, reason);
                }
                (Err(ExportError::PartlyRejected { spans, reason }), _) => break (spans.min(count), reason),
            }
        };
        let dropped = &self.spans.stats().dropped;
        dropped.add(lost);
        let dropped = dropped.sum();
        let is_due = |(at, reported): (Instant, u64)| dropped > reported && at.elapsed() >= WARNING_INTERVAL;
        if self.last_warning.map_or(dropped > 0, is_due) {
            tracing::warn!(dropped, %reason, "spans were lost: check tracing.endpoint, or lower tracing.sample_ratio");
            self.last_warning = Some((Instant::now(), dropped));
        }
    }
}

/// The variables override the defaults, and a configured `service_name` overrides the variables.
fn describe_node(node: &Node, daemon: &Settings) -> Resource {
    let owned = |(key, text): (&str, &str)| (key.to_owned(), text.to_owned());
    let service = ("service.name", daemon.tracing.service_name.as_str());
    let defaults = [
        service,
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.instance.id", &**node.name()),
        ("larder.cluster", daemon.cluster.name.as_str()),
    ];
    let configured = daemon.is_given("tracing.service_name").then(|| owned(service));
    Resource::new(defaults.into_iter().map(owned).chain(OtelVariables::of_process().attributes()).chain(configured))
}

impl ExportTask {
    /// Sends the queued spans, unless that takes past `deadline`.
    pub(crate) async fn finish(self, deadline: Instant) {
        let Self { mut task, stop } = self;
        drop(stop);
        match timeout_at(deadline.min(Instant::now() + FINISH_TIME_MAX), task.join_next()).await {
            Ok(Some(Err(error))) => tracing::error!(%error, "the export of spans failed"),
            Ok(_) => {}
            Err(_) => tracing::warn!("the last spans could not be sent in time"),
        }
    }
}
